//! `download_data`: downloads all files of a dataset to a directory.
//!
//! The coordinator lists the files and their replicas. Each of several threads reads its part over
//! shared connections, because a connection per small file would cost more than the transfer.

use std::path::{Path, PathBuf};

use dlc_client::transfer::FileSink;
use dlc_client::{Client, ClientError, transfer};
use dlc_protocol::patterns::Pattern;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::types::FileName;
use dlc_transport::pull::Puller;
use dlc_util::progress;
use indicatif::ProgressBar;
use rayon::prelude::*;
use serde_json::json;

use crate::datasets::for_each_page;
use crate::{CommandOutput, command_output};

/// Downloads `dataset`. Creates the directory if it is missing, but not its parents.
pub fn download_data(
    client: &mut Client,
    dataset: &str,
    directory: &str,
) -> Result<CommandOutput, ClientError> {
    let bar = progress::files(0, "download");
    let result = for_each_page(client, dataset, |client, files| {
        bar.inc_length(files.len() as u64);
        let files: Vec<LocatedBlob> = files.into_iter().map(|it| it.file).collect();
        download_page(client, dataset, Path::new(directory), &files, &bar)
    });
    let downloaded = bar.position();
    result.map_err(|error| {
        bar.abandon();
        match downloaded {
            0 => error,
            count => {
                ClientError::Other(format!("{error} ({count} files are in {directory} already)"))
            }
        }
    })?;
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
) -> Result<(), ClientError> {
    let local = |located: &LocatedBlob| local_path(dataset, directory, &located.blob.name);
    let paths: Vec<PathBuf> = files.iter().map(local).collect::<Result<_, _>>()?;
    if let Some(link) = paths.iter().find(|path| path.is_symlink()) {
        let reason = "is a link that could point outside the directory: remove it, or name \
                      another directory";
        return Err(ClientError::local(link, reason));
    }
    if !directory.is_dir() {
        let failed =
            |error| ClientError::local(directory, format!("cannot create the directory: {error}"));
        std::fs::create_dir(directory).map_err(failed)?;
    }
    let dialer = client.dialer().clone();
    let read = |(files, paths): (&[LocatedBlob], &[PathBuf])| {
        let mut local = FileSink::new(paths, Some(bar.clone()))?;
        let pulled = Puller::new(dialer.clone(), None).read(files, &mut local);
        pulled.sink_error.map_or(Ok(pulled.results), Err)
    };
    // For small files, local file system calls take longer than the transfer.
    let chunk_size = files.len().div_ceil(rayon::current_num_threads());
    let chunks = files.par_chunks(chunk_size).zip(paths.par_chunks(chunk_size));
    let results: Vec<Vec<_>> = chunks.map(read).collect::<Result<_, ClientError>>()?;
    for ((file, path), result) in files.iter().zip(&paths).zip(results.into_iter().flatten()) {
        if result.is_err() {
            // The replicas may have moved, so locate the file again.
            let path = |_| path.display().to_string();
            transfer::get(client, &file.blob.name, 1, false, path)?;
            bar.inc(1);
        }
    }
    Ok(())
}

/// Maps an SDFS file of the dataset to a path in `directory`, without the dataset's own directory:
/// `a/lenet3.png` of `a/lenet.png` becomes `lenet3.png`. Rejects names that could escape.
fn local_path(dataset: &str, directory: &Path, name: &FileName) -> Result<PathBuf, ClientError> {
    if !Pattern::new(dataset).matches(name.as_str()) {
        return Err(ClientError::Other(format!(
            "the node offered {name:?}, which is not a file of the dataset {dataset:?}: try \
             another node"
        )));
    }
    let prefix = &dataset[..dataset.rfind('/').map_or(0, |slash| slash + 1)];
    let relative = name.as_str().strip_prefix(prefix).unwrap_or(name.as_str());
    if relative.contains('/') || matches!(relative, "" | "." | "..") {
        return Err(ClientError::Other(format!(
            "{name:?} cannot be a file name in {}: name a dataset without such files, or use \
             `get` for each file",
            directory.display()
        )));
    }
    Ok(directory.join(relative))
}
