//! Compares a stored dataset with local files, so that a name never means two things.

use std::collections::HashMap;
use std::path::Path;

use dlc_datasets::Source;
use dlc_os::progress;
use dlc_types::FileName;
use dlc_types::source::selection::Selection;

use super::{DatasetError, LocalDataset};
use crate::error::{ErrorKind, OperationError};
use crate::transfer::Content;
use crate::{Client, ClientError};

/// Refuses to upload `local` if that would delete or replace the files of another directory.
pub(super) fn check_replacement(
    client: &mut Client,
    local: &LocalDataset,
) -> Result<(), ClientError> {
    let Some(stored) = super::find(client, local.name.as_str())? else { return Ok(()) };
    let directory = stored.origin.map(|origin| origin.directory);
    if directory.as_ref() == Some(&local.origin.directory) {
        return Ok(());
    }
    let comparison = compare(client, local)?;
    // If an upload has not recorded its directory, a file that both have stands for that.
    let is_same_directory = directory.is_none() && comparison.same > 0;
    match comparison.lost.filter(|_| !is_same_directory) {
        None => Ok(()),
        Some(file) => {
            let directory = directory.unwrap_or("another directory".into());
            Err(AmbiguousName::OtherDirectory { name: local.name.clone(), directory, file }.into())
        }
    }
}

/// Checks that the stored dataset `name` is what the local directory `name` would upload now.
///
/// # Errors
/// The dataset and the directory differ in their files or true labels, or a request fails.
pub fn check_same_as_directory(client: &mut Client, name: &str) -> Result<(), ClientError> {
    let name = name.trim_end_matches('/');
    let origin = super::origin(client, name)?;
    let (pattern, limit) = origin.map_or((None, None), |origin| (origin.pattern, origin.limit));
    let limit = limit.unwrap_or(usize::MAX);
    let local = match pattern {
        Some(pattern) => LocalDataset::from_pattern(Path::new(name), &pattern, Some(name), limit),
        None => LocalDataset::from_tree(Path::new(name), Some(name), limit),
    };
    let is_same = match local {
        // Without images or shards, the directory is no dataset, and the name has one meaning.
        Err(DatasetError::NoImages(_) | DatasetError::Root(_)) => {
            let source = Source::local(name.as_ref(), Selection::default());
            !source.and_then(|source| source.detect_format()?.has_inputs()).unwrap_or(false)
        }
        Err(_) => false,
        Ok(local) => {
            let Comparison { same, lost, is_relabelled } = compare(client, &local)?;
            same == local.file_count() && lost.is_none() && !is_relabelled
        }
    };
    if is_same { Ok(()) } else { Err(AmbiguousName::Changed(name.into()).into()) }
}

#[derive(Default)]
struct Comparison {
    /// The number of stored files that the local dataset has, with the same content.
    same: usize,
    /// One of the other stored files.
    lost: Option<FileName>,
    /// Whether one of the same files has another true label.
    is_relabelled: bool,
}

/// Compares `local` with the stored dataset of its name.
fn compare(client: &mut Client, local: &LocalDataset) -> Result<Comparison, ClientError> {
    let files: HashMap<_, _> = local.files.iter().map(|file| (&file.name, file)).collect();
    let bar = progress::files(files.len() as u64, "comparing with the upload");
    let mut comparison = Comparison::default();
    super::files(client, local.name.as_str(), |stored| {
        let blob = stored.located.file.blob;
        let is_same = |content: Content| {
            content.bytes() == blob.bytes && content.digest() == Some(blob.digest)
        };
        match files.get(&blob.name) {
            Some(file) if Content::file(&local.path_of(file)).is_ok_and(is_same) => {
                comparison.same += 1;
                comparison.is_relabelled |= file.truth != stored.truth;
            }
            _ => _ = comparison.lost.get_or_insert(blob.name),
        }
        bar.inc(1);
    })?;
    bar.finish_and_clear();
    Ok(comparison)
}

/// A name stands for both a stored dataset and other local files.
#[derive(Debug, thiserror::Error)]
enum AmbiguousName {
    #[error(
        "the dataset {name} was uploaded from {directory}, and this upload would delete its files, \
         such as {file}: choose another name with --name, or first run `delete --dataset {name}`"
    )]
    OtherDirectory { name: FileName, directory: String, file: FileName },
    #[error(
        "{0} is ambiguous, because the uploaded dataset differs from the local directory: write \
         ./{0} for the directory, or run `upload_data {0}` again. For the uploaded files, run the \
         command in another directory"
    )]
    Changed(String),
}

impl OperationError for AmbiguousName {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }
}
