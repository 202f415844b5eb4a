//! Downloads file versions: locates their replicas, then reads them with [`Puller`].

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dlc_messages::client::{NodeRequest, ReadRequest, Refusal, Reply, Request};
use dlc_messages::sdfs::LocatedVersion;
use dlc_model::weights::WeightsFile;
use dlc_os::atomic_file::{AtomicFile, WriteError};
use dlc_os::progress;
use dlc_transport::Dialer;
use dlc_transport::pull::{PullError, PullSink, Puller};
use dlc_types::{FileName, LocatedBlob, Version};
use indicatif::ProgressBar;

use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError};

/// The maximum number of attempts to locate and read a file. Replicas move, so a later lookup may
/// return other nodes.
pub(crate) const LOCATE_ATTEMPTS_MAX: u32 = 3;
/// Delay between attempts to locate and read a file.
pub(crate) const LOCATE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Which copy of the SDFS file catalog a lookup reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The coordinator's catalog, which has every acknowledged version.
    Linearizable,
    /// The node's own catalog, which needs no coordinator but may lack newer versions.
    Stale,
}

/// Downloads the most recent versions of `name`, at most `newest` of them, each to the local file
/// that `path` returns for it.
///
/// Returns them newest first. No file appears until all are complete. The rows of a job are read
/// with [`jobs::results`](crate::jobs::results) instead.
///
/// # Errors
/// The lookup is refused, a version has no readable replica, or a local file cannot be written.
pub fn get(
    client: &mut Client,
    name: &FileName,
    newest: u64,
    consistency: Consistency,
    path: impl Fn(Version) -> String,
) -> Result<Vec<LocatedVersion>, ClientError> {
    let mut puller = Puller::new(client.dialer().clone(), None);
    let mut attempts = 0;
    loop {
        if attempts > 0 {
            std::thread::sleep(LOCATE_RETRY_DELAY);
        }
        attempts += 1;
        let name = name.clone();
        let request: Request = match consistency {
            Consistency::Stale => NodeRequest::LocateStale { name, max_versions: newest }.into(),
            Consistency::Linearizable => ReadRequest::Locate { name, max_versions: newest }.into(),
        };
        let versions = match client.request(request) {
            Ok(Reply::Located(versions)) => versions,
            Ok(_) => return Err(client.unexpected()),
            Err(ClientError::Refused(Refusal::Busy)) if attempts < LOCATE_ATTEMPTS_MAX => continue,
            Err(error) => return Err(error),
        };
        let files: Vec<LocatedBlob> = versions.iter().map(|located| located.file.clone()).collect();
        let mut sink =
            FileSink::new(versions.iter().map(|located| path(located.version)), Commit::Deferred)?;
        let results = sink.pull(&mut puller, &files)?.into_iter().zip(&versions);
        let mut failed = results.filter_map(|(result, file)| Some((result.err()?, file)));
        match failed.next() {
            None => {
                sink.targets.iter().try_for_each(AtomicFile::commit)?;
                return Ok(versions);
            }
            Some(_) if attempts < LOCATE_ATTEMPTS_MAX => {}
            Some((last_error, located)) => {
                let name = located.file.blob.name.clone();
                let version = located.version;
                return Err(DownloadError::UnreadableVersion { name, version, last_error }.into());
            }
        }
    }
}

/// Reads a file version into memory, from the nodes that `file` names. This works even if the file
/// has since been deleted.
///
/// # Errors
/// No reachable node has an intact replica.
pub(crate) fn read(client: &mut Client, file: &LocatedBlob) -> Result<Vec<u8>, ClientError> {
    let mut content = vec![Vec::new()];
    let mut puller = Puller::new(client.dialer().clone(), None);
    if puller.read(std::slice::from_ref(file), &mut content).results[0].is_ok() {
        return Ok(content.concat());
    }
    Err(DownloadError::NoIntactReplica(file.blob.name.clone()).into())
}

/// Like [`read`], for the weights of a model. They go into this user's cache instead of memory.
///
/// # Errors
/// As for [`read`], or the cache cannot be written.
pub(crate) fn read_weights(
    client: &mut Client,
    file: &LocatedBlob,
) -> Result<WeightsFile, ClientError> {
    let mut puller = Puller::new(client.dialer().clone(), None);
    let weights = dlc_import::weights_cache().obtain(file.blob.digest, file.blob.bytes, |copy| {
        let pulled = puller.read(std::slice::from_ref(file), copy);
        match (pulled.sink_error, &pulled.results[0]) {
            (Some(error), _) => Err(DownloadError::Cache(error)),
            (None, Err(_)) => Err(DownloadError::NoIntactReplica(file.blob.name.clone())),
            (None, Ok(())) => Ok(()),
        }
    });
    Ok(weights?)
}

/// Downloads each of `files` to the path at the same index of `paths`, over shared connections.
///
/// Each file appears as soon as it is complete, and advances `bar`. Returns a result per file.
///
/// # Errors
/// A local file cannot be written.
pub(crate) fn save_each(
    dialer: &Dialer,
    files: &[LocatedBlob],
    paths: &[PathBuf],
    bar: &ProgressBar,
) -> Result<Vec<Result<(), PullError>>, WriteError> {
    let mut sink = FileSink::new(paths, Commit::Immediate { completed: bar.clone() })?;
    sink.pull(&mut Puller::new(dialer.clone(), None), files)
}

/// When the files of a [`FileSink`] get their final names.
enum Commit {
    /// The files get their names when the caller commits them.
    Deferred,
    /// Each file gets its name as soon as it is complete, and advances the bar `completed`.
    Immediate { completed: ProgressBar },
}

/// A [`PullSink`] that writes each downloaded file version to a local file atomically.
struct FileSink {
    /// The local file for each file version.
    targets: Vec<AtomicFile>,
    commit: Commit,
    current_file: Option<File>,
    bar: ProgressBar,
}

impl FileSink {
    fn new(
        paths: impl IntoIterator<Item: AsRef<Path>>,
        commit: Commit,
    ) -> Result<FileSink, WriteError> {
        let targets = paths.into_iter().map(AtomicFile::new);
        Ok(FileSink {
            targets: targets.collect::<Result<_, _>>()?,
            commit,
            current_file: None,
            bar: ProgressBar::hidden(),
        })
    }

    /// Downloads `files`, and returns a result for each.
    fn pull(
        &mut self,
        puller: &mut Puller,
        files: &[LocatedBlob],
    ) -> Result<Vec<Result<(), PullError>>, WriteError> {
        let pulled = puller.read(files, self);
        pulled.sink_error.map_or(Ok(pulled.results), Err)
    }
}

impl PullSink for FileSink {
    type Error = WriteError;

    fn begin(&mut self, index: usize, bytes: u64) -> Result<(), WriteError> {
        self.current_file = Some(self.targets[index].create()?);
        self.bar = progress::large_file(bytes, "download");
        Ok(())
    }

    fn append(&mut self, index: usize, bytes: &[u8]) -> Result<(), WriteError> {
        let file = self.current_file.as_mut().expect("`begin` opened the file");
        file.write_all(bytes).map_err(|error| self.targets[index].error(error))?;
        self.bar.inc(bytes.len() as u64);
        Ok(())
    }

    fn finish(&mut self, index: usize) -> Result<(), WriteError> {
        self.current_file = None;
        self.bar.finish_and_clear();
        if let Commit::Immediate { completed } = &self.commit {
            self.targets[index].commit()?;
            completed.inc(1);
        }
        Ok(())
    }
}

/// Why a download has failed.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// No reachable node has an intact replica of this file.
    #[error("no live node has an intact replica of {0:?}: start the stopped nodes and try again")]
    NoIntactReplica(FileName),
    /// The weights of a model cannot be stored in this user's cache.
    #[error(
        "dlc cannot keep a copy of the model ({0}): check the space in ~/.cache/dlc, and try again"
    )]
    Cache(#[from] std::io::Error),
    /// A version stayed unreadable although its replicas were looked up several times.
    #[error(
        "every replica of {name:?} version {} is corrupt or unreachable. Corrupt replicas are \
         repaired as long as an intact one exists: try again later, start the stopped nodes, or \
         put the file again. The last error was: {last_error}",
        .version.0
    )]
    UnreadableVersion {
        /// The SDFS file.
        name: FileName,
        /// The unreadable version.
        version: Version,
        /// Why the last replica that was tried could not be read.
        last_error: PullError,
    },
}

impl OperationError for DownloadError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Unavailable
    }
}
