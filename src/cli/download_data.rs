//! `download_data`: downloads all files of a dataset to a directory.
//!
//! The coordinator lists the files and their replicas. Each of several threads reads its part over
//! shared connections, because a connection per small file would cost more than the transfer.

use std::path::{Path, PathBuf};

use dlc_client::transfer::LocalFiles;
use dlc_client::{Client, ClientError, transfer};
use dlc_protocol::patterns::Pattern;
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::FileName;
use dlc_transport::pull::{PullError, Puller};
use dlc_util::progress;
use indicatif::ProgressBar;
use rayon::prelude::*;
use serde_json::json;

use crate::datasets::for_each_page;
use crate::{Answer, answer};

/// Downloads `dataset`. Creates the directory if it is missing, but not its parents.
pub fn download_data(
    client: &mut Client,
    dataset: &str,
    folder: &str,
) -> Result<Answer, ClientError> {
    let bar = progress::files(0, "download");
    let result = for_each_page(client, dataset, |client, files| {
        bar.inc_length(files.len() as u64);
        let files: Vec<Located> = files.into_iter().map(|(_, file)| file).collect();
        download_page(client, dataset, Path::new(folder), &files, &bar)
    });
    let downloaded = bar.position();
    result.map_err(|error| {
        bar.abandon();
        match downloaded {
            0 => error,
            count => ClientError::Other(format!("{error} ({count} files are in {folder} already)")),
        }
    })?;
    bar.finish_and_clear();
    answer(
        format!("dataset downloaded successfully\n{downloaded} files in {folder}"),
        json!({ "dataset": dataset, "downloaded": downloaded, "folder": folder }),
    )
}

fn download_page(
    client: &mut Client,
    dataset: &str,
    folder: &Path,
    files: &[Located],
    bar: &ProgressBar,
) -> Result<(), ClientError> {
    let local = |located: &Located| local_path(dataset, folder, &located.blob.name);
    let paths: Vec<PathBuf> = files.iter().map(local).collect::<Result<_, _>>()?;
    if let Some(link) = paths.iter().find(|path| path.is_symlink()) {
        let why = "is a link that could point outside the directory: remove it, or name another \
                   directory";
        return Err(ClientError::local(link, why));
    }
    if !folder.is_dir() {
        let failed =
            |error| ClientError::local(folder, format!("cannot create the directory: {error}"));
        std::fs::create_dir(folder).map_err(failed)?;
    }
    let dialer = client.dialer().clone();
    let read = |(files, paths): (&[Located], &[PathBuf])| {
        let mut local = LocalFiles::new(paths, Some(bar.clone()))?;
        Ok(Puller::new(dialer.clone(), None).read(files, &mut local))
    };
    // For small files, local file system calls take longer than the transfer.
    let part = files.len().div_ceil(rayon::current_num_threads());
    let parts = files.par_chunks(part).zip(paths.par_chunks(part));
    let results: Vec<Vec<_>> = parts.map(read).collect::<Result<_, ClientError>>()?;
    for ((file, path), result) in files.iter().zip(&paths).zip(results.into_iter().flatten()) {
        match result {
            Ok(()) => {}
            Err(PullError::Sink(why)) => return Err(ClientError::Other(why)),
            // The replicas may have moved, so locate the file again.
            Err(_) => {
                let path = |_| path.display().to_string();
                transfer::get(client, &file.blob.name, 1, false, path)?;
                bar.inc(1);
            }
        }
    }
    Ok(())
}

/// Maps an SDFS file of the dataset to a path in `directory`, without the dataset's own directory:
/// `a/lenet3.png` of `a/lenet.png` becomes `lenet3.png`. Rejects names that could escape.
fn local_path(dataset: &str, folder: &Path, name: &FileName) -> Result<PathBuf, ClientError> {
    if !Pattern::new(dataset).matches(name.as_str()) {
        return Err(ClientError::Other(format!(
            "the node offered {name:?}, which is not a file of the dataset {dataset:?}: try another \
             node"
        )));
    }
    let prefix = &dataset[..dataset.rfind('/').map_or(0, |slash| slash + 1)];
    let short = name.as_str().strip_prefix(prefix).unwrap_or(name.as_str());
    if short.contains('/') || matches!(short, "" | "." | "..") {
        return Err(ClientError::Other(format!(
            "{name:?} cannot be a file name in {}: name a dataset without such files, or use \
             `get` for each file",
            folder.display()
        )));
    }
    Ok(folder.join(short))
}
