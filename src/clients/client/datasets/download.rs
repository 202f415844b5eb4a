//! Downloads all files of a dataset to a directory.
//!
//! The coordinator lists the files and their replicas, in several replies. Each of several threads
//! reads some of a reply's files over shared connections, because a connection per small file would
//! cost more than the transfer.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use dlc_datasets::LABELS_FILE;
use dlc_messages::datasets::DatasetFile;
use dlc_os::{atomic_file, links};
use dlc_rows::FormulaEscape;
use dlc_transport::pull::PullError;
use dlc_types::{FileName, FileRole, LocatedBlob};
use indicatif::ProgressBar;
use rayon::prelude::*;

use super::pages::{Cursor, Page};
use crate::error::{ErrorKind, OperationError};
use crate::transfer::{self, DownloadError, LOCATE_ATTEMPTS_MAX, LOCATE_RETRY_DELAY};
use crate::{Client, ClientError};

/// Where the ground-truth labels are after a [`download`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LabelsFile {
    /// The dataset has no labels, or the names of its subdirectories are the labels.
    NotNeeded,
    /// The labels are in this `labels.csv`.
    Written(PathBuf),
    /// The labels were not saved, because this `labels.csv` exists with other content.
    Occupied(PathBuf),
}

/// Downloads the files of `dataset` to their relative paths in `directory`, which it creates if it
/// is missing, but not its parents. Advances `bar` by one per file.
///
/// # Errors
/// A name or a link would lead out of `directory`, a file has no readable replica or cannot be
/// written, or as for [`files`](super::files). The files that are complete remain.
pub fn download(
    client: &mut Client,
    dataset: &str,
    directory: &Path,
    bar: &ProgressBar,
) -> Result<LabelsFile, ClientError> {
    let mut labels = LabelTable::new();
    let mut count = 0;
    let mut page = Cursor::Start.read(client, dataset)?;
    while !page.files.is_empty() {
        page.files.retain(is_user_file);
        count += page.files.len();
        bar.inc_length(page.files.len() as u64);
        for file in &page.files {
            let name = &file.located.file.blob.name;
            labels.add(relative_path(&page.prefix, name, directory)?, file.truth.as_deref());
        }
        let next = download_page(client, dataset, directory, page, bar)?;
        page = next.read(client, dataset)?;
    }
    if count == 0 {
        return Err(DatasetDownloadError::OnlyResults(dataset.into()).into());
    }
    labels.save(directory)
}

/// Downloads the files on one `page` of the dataset's file list, and returns the position of the
/// next page.
fn download_page(
    client: &mut Client,
    dataset: &str,
    directory: &Path,
    mut page: Page,
    bar: &ProgressBar,
) -> Result<Cursor, ClientError> {
    let mut saved: HashSet<FileName> = HashSet::new();
    let mut attempts = 0;
    loop {
        attempts += 1;
        page.files.retain(|entry| !saved.contains(&entry.located.file.blob.name));
        let results = save_all(client, directory, &page, bar)?;
        let mut failed = None;
        for (DatasetFile { located, .. }, result) in page.files.into_iter().zip(results) {
            if let Err(error) = result {
                failed.get_or_insert((error, located));
            } else {
                saved.insert(located.file.blob.name);
            }
        }
        match failed {
            None => return Ok(page.next),
            Some((last_error, located)) if attempts == LOCATE_ATTEMPTS_MAX => {
                let name = located.file.blob.name;
                let version = located.version;
                return Err(DownloadError::UnreadableVersion { name, version, last_error }.into());
            }
            // The replicas may have moved, so locate the files again.
            Some(_) => std::thread::sleep(LOCATE_RETRY_DELAY),
        }
        page = page.again.read(client, dataset)?;
        page.files.retain(is_user_file);
    }
}

/// Returns whether a user has stored `entry`. The parts of jobs are not downloaded, because they
/// have an internal format.
fn is_user_file(entry: &DatasetFile) -> bool {
    entry.located.file.blob.name.role() == FileRole::User
}

/// Tries once to download each file on a `page` of the dataset's file list, and returns a result
/// per file.
fn save_all(
    client: &Client,
    directory: &Path,
    page: &Page,
    bar: &ProgressBar,
) -> Result<Vec<Result<(), PullError>>, ClientError> {
    let files: Vec<LocatedBlob> =
        page.files.iter().map(|entry| entry.located.file.clone()).collect();
    // This refuses a link of another user before any directory is created where it leads.
    links::resolve(directory).map_err(atomic_file::WriteError::from)?;
    let paths = prepare_paths(directory, &page.prefix, &files)?;
    let dialer = client.dialer();
    let save = |(files, paths)| transfer::save_each(dialer, files, paths, bar);
    // Use several threads: for small files, file system calls take longer than the transfer.
    let chunk_size = files.len().div_ceil(rayon::current_num_threads()).max(1);
    let chunks = files.par_chunks(chunk_size).zip(paths.par_chunks(chunk_size));
    let results: Vec<Vec<_>> = chunks.map(save).collect::<Result<_, _>>()?;
    Ok(results.concat())
}

/// Returns the local path of each file, and creates the directories. Follows no link below
/// `directory`.
fn prepare_paths(
    directory: &Path,
    prefix: &str,
    files: &[LocatedBlob],
) -> Result<Vec<PathBuf>, DatasetDownloadError> {
    create_directory(directory)?;
    let mut prepared = HashSet::new();
    let mut paths = Vec::with_capacity(files.len());
    for file in files {
        let relative = relative_path(prefix, &file.blob.name, directory)?;
        for (slash, _) in relative.match_indices('/') {
            if prepared.insert(&relative[..slash]) {
                create_directory(&refuse_link(directory.join(&relative[..slash]))?)?;
            }
        }
        paths.push(refuse_link(directory.join(relative))?);
    }
    Ok(paths)
}

/// Returns `name` without `prefix`. Rejects a result that is not a path below `directory`.
fn relative_path<'a>(
    prefix: &str,
    name: &'a FileName,
    directory: &Path,
) -> Result<&'a str, DatasetDownloadError> {
    let is_below =
        |path: &&str| path.split('/').all(|component| !matches!(component, "" | "." | ".."));
    let relative = name.as_str().strip_prefix(prefix).filter(is_below);
    relative.ok_or_else(|| DatasetDownloadError::UnsafeName {
        name: name.clone(),
        path: directory.into(),
    })
}

fn refuse_link(path: PathBuf) -> Result<PathBuf, DatasetDownloadError> {
    if path.is_symlink() { Err(DatasetDownloadError::Link(path)) } else { Ok(path) }
}

fn create_directory(path: &Path) -> Result<(), DatasetDownloadError> {
    // A missing parent is probably a typing error, so it is not created.
    let parent = Path::new(".").join(path).with_file_name("").metadata();
    let created = parent.and_then(|_| links::create_directories(path, 0o777));
    created.map_err(|cause| DatasetDownloadError::CreateDirectory { path: path.into(), cause })
}

/// Builds the `labels.csv` of a dataset while its files are downloaded.
struct LabelTable {
    rows: csv::Writer<Vec<u8>>,
    has_labels: bool,
    /// Whether each file's label equals the name of its top-level subdirectory.
    matches_subdirectories: bool,
}

impl LabelTable {
    fn new() -> LabelTable {
        let rows = csv::Writer::from_writer(b"file,label\n".to_vec());
        LabelTable { rows, has_labels: false, matches_subdirectories: true }
    }

    fn add(&mut self, file: &str, truth: Option<&str>) {
        self.matches_subdirectories &= truth == file.split_once('/').map(|(first, _)| first);
        if let Some(label) = truth {
            self.has_labels = true;
            let cells = [FormulaEscape::Path.apply(file), FormulaEscape::Text.apply(label)];
            self.rows
                .write_record(cells.iter().map(|cell| cell.as_bytes()))
                .expect("a vector accepts any row");
        }
    }

    /// Writes `labels.csv`, unless there are no labels or the subdirectories' names already give
    /// them. Never replaces a file.
    fn save(self, directory: &Path) -> Result<LabelsFile, ClientError> {
        if !self.has_labels || self.matches_subdirectories {
            return Ok(LabelsFile::NotNeeded);
        }
        let path = directory.join(LABELS_FILE);
        let table = self.rows.into_inner().expect("a vector accepts any row");
        if path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            atomic_file::write(&path, &table)?;
        } else if !path.is_file() || std::fs::read(&path).ok() != Some(table) {
            return Ok(LabelsFile::Occupied(path));
        }
        Ok(LabelsFile::Written(path))
    }
}

/// Why a dataset cannot be saved in a local directory.
#[derive(Debug, thiserror::Error)]
enum DatasetDownloadError {
    /// The pattern matches only files that dlc has created itself, such as the results of jobs.
    #[error("{0:?} matches only the results of jobs: `results JOB FILE` downloads those")]
    OnlyResults(String),
    /// The destination cannot be created.
    #[error("cannot create the directory {path}: {cause}")]
    CreateDirectory {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// A file or directory below the destination is a symbolic link.
    #[error(
        "{0} is a link that could point outside the directory: remove it, or name another \
         directory"
    )]
    Link(PathBuf),
    /// An SDFS name would lead out of the destination.
    #[error(
        "{name:?} cannot be a file name in {path}: name a dataset without such files, or use \
         `get` for each file"
    )]
    UnsafeName {
        /// The SDFS file.
        name: FileName,
        /// The destination.
        path: PathBuf,
    },
}

impl OperationError for DatasetDownloadError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_leads_out_of_the_directory() {
        let is_safe =
            |name| relative_path("d/", &FileName::new(name).unwrap(), ".".as_ref()).is_ok();
        assert!(is_safe("d/a/..b/c.png"));
        for name in ["d/../x", "d/a/../../x", "d//etc/x", "d/", "d/a/", "d/.", "e/x"] {
            assert!(!is_safe(name), "{name}");
        }
    }
}
