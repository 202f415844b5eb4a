//! `upload_data`: uploads the local files of a dataset, and their labels.
//!
//! The dataset `DIR/lenet.png` means every local file `DIR/lenet*.png`, in natural order. They
//! become the SDFS files `lenet0.png`, `lenet1.png`, and so on. If the user asks for more files
//! than exist, the local files repeat. Files that SDFS already has are skipped, so an interrupted
//! upload can be resumed.
//!
//! A `labels.csv` in the same directory (columns `file` and `label`) is uploaded too, with the new
//! names. Jobs on the dataset compute their accuracy from it.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use dlc_client::transfer::Content;
use dlc_client::{Client, ClientError, transfer};
use dlc_protocol::client::{PUT_FILES_MAX, Refusal};
use dlc_protocol::patterns::{Pattern, compare_natural};
use dlc_protocol::types::{Digest, FileName, Version};
use dlc_util::progress;
use dlc_util::terminal::notice;
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::datasets::for_each_page;
use crate::error::DatasetError;
use crate::{CommandError, CommandOutput, command_output};

/// Target duration of a batch. An interruption loses at most one batch.
const BATCH_SECONDS: f64 = 3.0;
/// Lower and upper bound of the batch size, which adapts to the measured throughput.
const BATCH_BYTES: [u64; 2] = [1 << 20, 64 << 20];
/// Where `make data` writes sample images, relative to the working directory.
const SAMPLES: &str = "data/samples";

/// Uploads `count` files of `dataset`, which is `[DIR/]DATASET`.
pub(crate) fn upload_data(
    client: &mut Client,
    dataset: &str,
    count: u64,
) -> Result<CommandOutput, CommandError> {
    let (directory, dataset) = choose_directory(dataset);
    let files = find_files(Path::new(directory), dataset)?;
    let bar = progress::files(count, "upload");
    let uploaded = upload_files(client, dataset, &files, count, &bar);
    let UploadCounts { replaced, skipped } = uploaded.inspect_err(|_| {
        bar.abandon();
        notice(&format!(
            "{} of {count} files are stored: run the same command again to continue",
            bar.position()
        ));
    })?;
    bar.finish_and_clear();
    let mut text = format!("dataset uploaded successfully\n{count} files");
    if let Some((first, _)) = name_files(dataset, &files, count).next() {
        text += &format!(", numbered from {first} on");
    }
    if count > files.len() as u64 {
        text += &format!(" (only {} are in {directory}, so they repeat)", files.len());
    }
    if skipped > 0 {
        text += &format!("; {skipped} of them were there already");
    }
    if replaced > 0 {
        text += &format!("; {replaced} of these names already existed, and now have a new version");
    }
    let labels_name = FileName::for_labels(dataset)?;
    let labelled = match read_labels(Path::new(directory), dataset, &files, count) {
        Ok(None) => 0,
        Ok(Some((table, labelled))) => {
            transfer::put_one(client, table.into(), &labels_name)?;
            text += &format!(", labels of {labelled} of them");
            labelled
        }
        Err(reason) => {
            text += &format!("; labels.csv beside them is not used: {reason}");
            0
        }
    };
    if labelled == 0 && transfer::locate(client, &labels_name, 1).is_ok() {
        text += &format!(
            "\nSDFS still has the labels of an earlier upload, and jobs use them: `delete \
             {labels_name}` if they do not belong to these files"
        );
    }
    command_output(
        text,
        json!({ "dataset": dataset, "uploaded": count, "replaced": replaced, "skipped": skipped, "labels": labelled }),
    )
}

/// Splits `[DIR/]DATASET`. Without DIR, falls back to the samples if only they match.
fn choose_directory(argument: &str) -> (&str, &str) {
    let has_files = |directory: &str| find_files(Path::new(directory), argument).is_ok();
    if !argument.contains('/') && !has_files(".") && has_files(SAMPLES) {
        notice(&format!("No match in the working directory: using {SAMPLES}/{argument}"));
        return (SAMPLES, argument);
    }
    split_directory(argument)
}

fn split_directory(dataset: &str) -> (&str, &str) {
    match dataset.rsplit_once('/') {
        Some(("", dataset)) => ("/", dataset),
        Some((directory, dataset)) => (directory, dataset),
        None => (".", dataset),
    }
}

/// Returns the files of the dataset in `directory`, in natural order. There is at least one.
fn find_files(directory: &Path, dataset: &str) -> Result<Vec<PathBuf>, DatasetError> {
    let list_error =
        |cause| DatasetError::List { path: directory.into(), dataset: dataset.into(), cause };
    let entries = std::fs::read_dir(directory).map_err(list_error)?;
    let entries = entries.collect::<Result<Vec<_>, _>>().map_err(list_error)?;
    let pattern = Pattern::new(dataset);
    let names = entries.iter().flat_map(|it| it.file_name().into_string());
    let is_match = |name: &String| pattern.matches(name) && directory.join(name).is_file();
    let mut names: Vec<String> = names.filter(is_match).collect();
    names.sort_by(|a, b| compare_natural(a, b));
    if names.is_empty() {
        let glob = format!("{}*{}", pattern.stem(), pattern.extension());
        return Err(DatasetError::NoFiles { path: directory.into(), glob });
    }
    Ok(names.into_iter().map(|name| directory.join(name)).collect())
}

/// Returns `count` SDFS names, each with its local file.
fn name_files<'a>(
    dataset: &str,
    files: &'a [PathBuf],
    count: u64,
) -> impl Iterator<Item = (String, &'a PathBuf)> {
    let pattern = Pattern::new(dataset);
    (0..count).zip(files.iter().cycle()).map(move |(number, path)| {
        let name = format!("{}{number}{}", pattern.stem(), pattern.extension());
        (name, path)
    })
}

/// Returns the length and digest of each file of the dataset that has a live replica.
fn find_stored(
    client: &mut Client,
    dataset: &str,
) -> Result<HashMap<FileName, (u64, Digest)>, ClientError> {
    let mut stored = HashMap::new();
    let listed = for_each_page(client, dataset, |_, page| {
        let blobs =
            page.into_iter().filter(|it| !it.file.sources.is_empty()).map(|it| it.file.blob);
        stored.extend(blobs.map(|blob| (blob.name, (blob.bytes, blob.digest))));
        Ok(())
    });
    match listed {
        Ok(()) | Err(ClientError::Refused(Refusal::EmptyDataset(_))) => Ok(stored),
        Err(error) => Err(error),
    }
}

struct UploadCounts {
    /// Files that replaced an older version.
    replaced: usize,
    /// Files that SDFS already had.
    skipped: usize,
}

/// Uploads `count` files in batches, and advances `bar`.
fn upload_files(
    client: &mut Client,
    dataset: &str,
    files: &[PathBuf],
    count: u64,
    bar: &ProgressBar,
) -> Result<UploadCounts, ClientError> {
    let mut batch: Vec<(FileName, Content)> = Vec::new();
    let mut bytes = 0;
    let mut replaced = 0;
    let mut skipped = 0;
    let stored = find_stored(client, dataset)?;
    let mut batch_limit = BATCH_BYTES[0];
    let mut named = name_files(dataset, files, count).peekable();
    while let Some((name, path)) = named.next() {
        let name = FileName::new(&name)?;
        let content = Content::file(path)?;
        let existing = stored.get(&name).filter(|it| it.0 == content.bytes());
        if existing.is_some_and(|it| Some(it.1) == content.digest()) {
            skipped += 1;
            bar.inc(1);
        } else {
            bytes += content.bytes();
            batch.push((name, content));
        }
        if batch.len() == PUT_FILES_MAX || bytes >= batch_limit || named.peek().is_none() {
            let uploaded = batch.len() as u64;
            let started = std::time::Instant::now();
            let versions =
                transfer::put(client, std::mem::take(&mut batch), &ProgressBar::hidden())?;
            let newer = versions.iter().filter(|it| it.version > Version(0));
            replaced += newer.count();
            bar.inc(uploaded);
            let rate = bytes as f64 / started.elapsed().as_secs_f64();
            bytes = 0;
            batch_limit = ((rate * BATCH_SECONDS) as u64).clamp(BATCH_BYTES[0], BATCH_BYTES[1]);
        }
    }
    Ok(UploadCounts { replaced, skipped })
}

/// Why a `labels.csv` is not used.
#[derive(Debug, thiserror::Error)]
enum LabelFileError {
    /// It cannot be opened.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It is malformed, or lacks a column.
    #[error(transparent)]
    Csv(#[from] csv::Error),
    /// Two rows contradict each other.
    #[error("{file:?} has two labels, {first:?} and {second:?}")]
    Contradiction { file: String, first: String, second: String },
    /// It belongs to other files.
    #[error("it names none of these files")]
    NoMatch,
}

/// Returns the labels of the uploaded files as CSV with their SDFS names, and how many files have
/// one. Returns `None` if the directory has no `labels.csv`.
fn read_labels(
    directory: &Path,
    dataset: &str,
    files: &[PathBuf],
    count: u64,
) -> Result<Option<(Vec<u8>, u64)>, LabelFileError> {
    let mut reader = match File::open(directory.join("labels.csv")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => csv::Reader::from_reader(file?),
    };
    let mut labels: HashMap<String, String> = HashMap::new();
    for row in reader.deserialize() {
        let LabelRow { file, label } = row?;
        if let Some(other) = labels.get(&file).filter(|other| **other != label) {
            return Err(LabelFileError::Contradiction {
                file,
                first: other.clone(),
                second: label,
            });
        }
        labels.insert(file, label);
    }
    let mut writer = csv::Writer::from_writer(Vec::new());
    let mut labelled = 0;
    for (file, path) in name_files(dataset, files, count) {
        let label = path.file_name().and_then(|name| labels.get(name.to_str()?));
        if let Some(label) = label.cloned() {
            let row = LabelRow { file, label };
            writer.serialize(row)?;
            labelled += 1;
        }
    }
    if labelled == 0 {
        return Err(LabelFileError::NoMatch);
    }
    let table = writer.into_inner().map_err(|error| error.into_error())?;
    Ok(Some((table, labelled)))
}

#[derive(Serialize, Deserialize)]
struct LabelRow {
    file: String,
    label: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dataset_matches_only_files_in_natural_order() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["lenet10.png", "lenet2.png", "lenet.png", "lenet1.jpg", "other1.png"] {
            std::fs::write(directory.path().join(name), "x").unwrap();
        }
        std::fs::create_dir(directory.path().join("lenet3.png")).unwrap();
        let found = find_files(directory.path(), "lenet.png").unwrap();
        let names: Vec<_> =
            found.iter().map(|path| path.file_name().unwrap().to_str().unwrap()).collect();
        assert_eq!(names, ["lenet.png", "lenet2.png", "lenet10.png"]);
        assert!(
            find_files(directory.path(), "rose.png").unwrap_err().to_string().contains("rose*.png")
        );
        assert!(
            find_files(&directory.path().join("none"), "a.png")
                .unwrap_err()
                .to_string()
                .contains("cannot list")
        );
    }

    #[test]
    fn labels_get_the_new_names_and_contradictions_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["a0.png", "a1.png"].map(|name| directory.path().join(name));
        let table = |text: &str| {
            std::fs::write(directory.path().join("labels.csv"), text).unwrap();
            read_labels(directory.path(), "a.png", &files, 3).map_err(|error| error.to_string())
        };
        let (text, count) =
            table("file,label\na1.png,one\na1.png,one\nb.png,two\n").unwrap().unwrap();
        assert_eq!((text, count), (b"file,label\na1.png,one\n".to_vec(), 1));
        let (text, count) = table("file,label\na1.png,one\na0.png,zero\n").unwrap().unwrap();
        let expected = "file,label\na0.png,zero\na1.png,one\na2.png,zero\n";
        assert_eq!((text, count), (expected.as_bytes().to_vec(), 3));
        assert!(table("file,label\n").unwrap_err().contains("none"));
        let refused = table("file,label\na1.png,one\na1.png,two\n").unwrap_err();
        assert_eq!(refused, r#""a1.png" has two labels, "one" and "two""#);
        assert!(table("file,class\na1.png,one\n").unwrap_err().contains("label"));
    }

    #[test]
    fn the_directory_ends_at_the_last_slash() {
        assert_eq!(split_directory("a/b/lenet.png"), ("a/b", "lenet.png"));
        assert_eq!(split_directory("/lenet.png"), ("/", "lenet.png"));
        assert_eq!(split_directory("lenet.png"), (".", "lenet.png"));
    }
}
