//! `download_data`: downloads all files of a dataset to a directory.
//!
//! The coordinator lists the files and their replicas. Each of several threads reads its part over
//! shared connections, because a connection per small file would cost more than the transfer.

use std::path::{Path, PathBuf};

use dlc_client::transfer::Consistency;
use dlc_client::{Client, transfer};
use dlc_protocol::patterns::Pattern;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::types::FileName;
use dlc_util::progress;
use indicatif::ProgressBar;
use rayon::prelude::*;
use serde_json::json;

use crate::datasets::for_each_page;
use crate::error::DatasetError;
use crate::{CommandError, CommandOutput, command_output};

/// Downloads `dataset`. Creates the directory if it is missing, but not its parents.
pub(crate) fn download_data(
    client: &mut Client,
    dataset: &str,
    directory: &str,
) -> Result<CommandOutput, CommandError> {
    let bar = progress::files(0, "download");
    let result = for_each_page(client, dataset, |client, files| {
        bar.inc_length(files.len() as u64);
        let files: Vec<LocatedBlob> = files.into_iter().map(|it| it.file).collect();
        download_page(client, dataset, Path::new(directory), &files, &bar)
    });
    let downloaded = bar.position();
    if let Err(error) = result {
        bar.abandon();
        if downloaded == 0 {
            return Err(error);
        }
        let path = directory.into();
        let cause = Box::new(error);
        return Err(DatasetError::PartialDownload { path, count: downloaded, cause }.into());
    }
    bar.finish_and_clear();
    command_output(
        format!("dataset downloaded successfully\n{downloaded} files in {directory}"),
        json!({ "dataset": dataset, "downloaded": downloaded, "folder": directory }),
    )
}

fn download_page(
    client: &mut Client,
    dataset: &str,
    directory: &Path,
    files: &[LocatedBlob],
    bar: &ProgressBar,
) -> Result<(), CommandError> {
    let local = |located: &LocatedBlob| local_path(dataset, directory, &located.blob.name);
    let paths: Vec<PathBuf> = files.iter().map(local).collect::<Result<_, _>>()?;
    if let Some(link) = paths.iter().find(|path| path.is_symlink()) {
        return Err(DatasetError::Link(link.clone()).into());
    }
    if !directory.is_dir() {
        let failed = |cause| DatasetError::CreateDirectory { path: directory.into(), cause };
        std::fs::create_dir(directory).map_err(failed)?;
    }
    let dialer = client.dialer().clone();
    let save = |(files, paths)| transfer::save_each(&dialer, files, paths, bar);
    // For small files, local file system calls take longer than the transfer.
    let chunk_size = files.len().div_ceil(rayon::current_num_threads());
    let chunks = files.par_chunks(chunk_size).zip(paths.par_chunks(chunk_size));
    let results: Vec<Vec<_>> = chunks.map(save).collect::<Result<_, _>>()?;
    for ((file, path), result) in files.iter().zip(&paths).zip(results.into_iter().flatten()) {
        if result.is_err() {
            // The replicas may have moved, so locate the file again.
            let path = |_| path.display().to_string();
            transfer::get(client, &file.blob.name, 1, Consistency::Linearizable, path)?;
            bar.inc(1);
        }
    }
    Ok(())
}

/// Maps an SDFS file of the dataset to a path in `directory`, without the dataset's own directory:
/// `a/lenet3.png` of `a/lenet.png` becomes `lenet3.png`. Rejects names that could escape.
fn local_path(dataset: &str, directory: &Path, name: &FileName) -> Result<PathBuf, DatasetError> {
    if !Pattern::new(dataset).matches(name.as_str()) {
        return Err(DatasetError::ForeignFile { name: name.clone(), dataset: dataset.into() });
    }
    let prefix = &dataset[..dataset.rfind('/').map_or(0, |slash| slash + 1)];
    let relative = name.as_str().strip_prefix(prefix).unwrap_or(name.as_str());
    if relative.contains('/') || matches!(relative, "" | "." | "..") {
        return Err(DatasetError::UnsafeName { name: name.clone(), path: directory.into() });
    }
    Ok(directory.join(relative))
}
