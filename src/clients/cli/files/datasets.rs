//! The commands for datasets: `upload_data`, `download_data`, `datasets`, `ls --dataset` and
//! `delete --dataset`. [`dlc_client::datasets`] does the work.

use std::path::{Path, PathBuf};

use dlc_client::datasets::{DatasetError, LabelsFile, LocalDataset, UploadReport};
use dlc_client::{Client, ClientError, ErrorKind, datasets};
use dlc_messages::client::{Refusal, StoredVersion};
use dlc_messages::datasets::DatasetInfo;
use dlc_os::progress;
use dlc_os::terminal::{counted, notice};
use dlc_types::FileName;
use dlc_types::source::patterns::compare_natural;
use indicatif::{DecimalBytes, HumanCount};
use serde_json::json;

use crate::error::Failure;
use crate::files::describe_versions;
use crate::output::tables;
use crate::{CommandError, CommandOutput, command_output};

/// Where `make data` writes sample images, below the root of a clone.
const SAMPLES: &str = "data/samples";

/// `upload_data`: uploads up to `count` files of `source`, which is `DIR` or `[DIR/]PATTERN`.
pub(crate) fn upload(
    client: &mut Client,
    source: &str,
    count: Option<usize>,
    name: Option<&str>,
) -> Result<CommandOutput, CommandError> {
    let dataset = if source.ends_with('/') || Path::new(source).is_dir() {
        LocalDataset::from_tree(source.as_ref(), name, count.unwrap_or(usize::MAX))
    } else {
        // A pattern requires a COUNT. Otherwise a mistyped directory would be taken for a pattern,
        // and upload whatever begins with its name.
        let count = count.ok_or_else(|| NotADirectory(source.into()))?;
        select_matching(source, name, count)
    };
    let dataset = dataset.map_err(ClientError::from)?;
    let total = dataset.file_count();
    let bar = progress::files(total as u64, "upload");
    let report = datasets::upload(client, &dataset, &bar).inspect_err(|error| {
        bar.abandon();
        let stored = bar.position();
        if stored > 0 && !matches!(error, ClientError::Refused(Refusal::Dataset(_))) {
            notice(&format!("{stored} of {total} files stored: the same command continues there"));
        }
    })?;
    let json = json!({
        "dataset": dataset.name, "uploaded": total, "labels": dataset.labelled_count(),
        "skipped": report.skipped, "replaced": report.replaced, "deleted": report.deleted,
    });
    let mut text = describe_upload(&dataset, report);
    if let Some(count) = count.filter(|count| *count > total) {
        let directory = dataset.directory.display();
        text += &format!("\nFound only {total} in {directory}, fewer than the {count} requested");
    }
    command_output(text, json)
}

/// Selects the files of `[DIR/]PATTERN`. Without DIR, looks in the working directory, and then in
/// `data/samples`, here or in the clone of this program, if nothing has matched.
fn select_matching(
    source: &str,
    name: Option<&str>,
    count: usize,
) -> Result<LocalDataset, DatasetError> {
    let select = |directory: &str, pattern| {
        LocalDataset::from_pattern(directory.as_ref(), pattern, name, count)
    };
    match source.rsplit_once('/') {
        Some(("", pattern)) => select("/", pattern),
        Some((directory, pattern)) => select(directory, pattern),
        None => select(".", source).or_else(|error| match error {
            DatasetError::NoFiles { .. } => {
                let of_clone = dlc_os::dirs::install_root().join(SAMPLES);
                for directory in [SAMPLES, &of_clone.to_string_lossy()] {
                    if let Ok(samples) = select(directory, source) {
                        notice(&format!(
                            "No match in the working directory: using {directory}/{source}"
                        ));
                        return Ok(samples);
                    }
                }
                Err(error)
            }
            error => Err(error),
        }),
    }
}

fn describe_upload(dataset: &LocalDataset, report: UploadReport) -> String {
    let files = counted(dataset.file_count() as u64, "file");
    let mut text = format!("dataset uploaded successfully\n{:?} has {files}", dataset.name);
    for (count, detail) in [
        (dataset.labelled_count(), "with a label"),
        (report.skipped, "already stored"),
        (report.replaced, "as a new version"),
    ] {
        if count > 0 {
            text += &format!(", {} {detail}", HumanCount(count as u64));
        }
    }
    if report.deleted > 0 {
        text += &format!("; deleted {} of earlier uploads", counted(report.deleted as u64, "file"));
    }
    text
}

/// `download_data`: downloads the files of a dataset, and its labels.
pub(crate) fn download(
    client: &mut Client,
    dataset: &str,
    directory: &str,
) -> Result<CommandOutput, CommandError> {
    let bar = progress::files(0, "download");
    let labels =
        datasets::download(client, dataset, directory.as_ref(), &bar).inspect_err(|_| {
            bar.abandon();
            if bar.position() > 0 {
                notice(&format!(
                    "{directory} has {} of the dataset",
                    counted(bar.position(), "file")
                ));
            }
        })?;
    let downloaded = bar.position();
    bar.finish_and_clear();
    let files = counted(downloaded, "file");
    let mut text = format!("dataset downloaded successfully\n{files} in {directory}");
    match labels {
        LabelsFile::NotNeeded => {}
        LabelsFile::Written(path) => text += &format!(", and labels in {}", path.display()),
        LabelsFile::Occupied(path) => notice(&format!(
            "The labels were not saved, because {} exists: move it, or name another directory",
            path.display()
        )),
    }
    let json = json!({ "dataset": dataset, "downloaded": downloaded, "folder": directory });
    command_output(text, json)
}

/// `datasets`: lists the uploaded datasets.
pub(crate) fn list(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let datasets = datasets::list(client)?;
    let row = |info: &DatasetInfo| {
        vec![
            info.dataset.to_string(),
            info.files.to_string(),
            DecimalBytes(info.bytes).to_string(),
            info.labelled.to_string(),
            info.classes.to_string(),
            info.unfinished.map(|files| counted(files as u64, "file")).unwrap_or_default(),
        ]
    };
    let titles = ["Dataset", "Files", "Size", "Labelled", "Classes", "Unfinished upload"];
    command_output(
        tables::table(&titles, datasets.iter().map(row)),
        json!({ "datasets": datasets }),
    )
}

/// `ls` and `ls --dataset`: lists the files in natural order, so `2.png` precedes `10.png`. An
/// empty `dataset` means all SDFS files.
pub(crate) fn list_files(
    client: &mut Client,
    dataset: &str,
) -> Result<CommandOutput, CommandError> {
    let mut files = Vec::new();
    datasets::files(client, dataset, |file| {
        files.push(StoredVersion { version: file.located.version, blob: file.located.file.blob });
    })?;
    files.sort_by(|a, b| compare_natural(a.blob.name.as_str(), b.blob.name.as_str()));
    let files = describe_versions(&files);
    let columns = [("SDFS File Names", "file"), ("Version", "version"), ("Bytes", "bytes")];
    command_output(tables::from_objects(&files, &columns), json!({ "files": files }))
}

/// `delete --dataset`: deletes a dataset and its files.
pub(crate) fn delete(
    client: &mut Client,
    dataset: &FileName,
) -> Result<CommandOutput, CommandError> {
    let deleted = datasets::delete(client, dataset)?;
    let json = json!({ "dataset": dataset, "deleted": deleted });
    command_output(format!("{} deleted successfully", counted(deleted, "file")), json)
}

/// The error of `upload_data` for a source that is not a directory and has no COUNT.
#[derive(Debug, thiserror::Error)]
#[error("{0} is not a directory: name one, or give a COUNT of files that match this pattern")]
struct NotADirectory(PathBuf);

impl Failure for NotADirectory {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
