//! Downloads file versions: locates their replicas, then reads them with [`Puller`].

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use dlc_protocol::client::{NodeRequest, ReadRequest, Refusal, Reply, Request};
use dlc_protocol::sdfs::{LocatedBlob, LocatedVersion};
use dlc_protocol::types::{FileName, JobId, Version};
use dlc_transport::pull::{PullSink, Puller};
use dlc_util::atomic_file::AtomicFile;
use dlc_util::progress;
use indicatif::ProgressBar;

use crate::{Client, ClientError};

/// Attempts to locate and read a file. Replicas move, so a later lookup may return better sources.
const LOCATE_ATTEMPTS_MAX: u32 = 3;
/// Delay between these attempts.
const LOCATE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The result of [`get`].
#[derive(Clone, Debug, PartialEq)]
pub enum Downloaded {
    /// The downloaded versions, newest first.
    Versions(Vec<LocatedVersion>),
    /// Nothing was downloaded, because the name is the result file of an unfinished job. Fetch its
    /// rows with [`ReadRequest::Rows`].
    Job {
        /// The unfinished job.
        job: JobId,
        /// Number of inputs.
        inputs: u32,
    },
}

/// Downloads up to `newest` versions of `name`, each to the local file that `path` returns for it.
///
/// No file appears until all are complete. With `stale`, the lookup uses the node's own catalog
/// instead of the coordinator's, and may miss newer versions.
///
/// # Errors
/// The lookup is refused, a version has no readable replica, or a local file cannot be written.
pub fn get(
    client: &mut Client,
    name: &FileName,
    newest: u64,
    stale: bool,
    path: impl Fn(Version) -> String,
) -> Result<Downloaded, ClientError> {
    let mut puller = Puller::new(client.dialer().clone(), None);
    let mut attempts = 0;
    loop {
        if attempts > 0 {
            std::thread::sleep(LOCATE_RETRY_DELAY);
        }
        attempts += 1;
        let name = name.clone();
        let request: Request = if stale {
            NodeRequest::LocateStale { name, max_versions: newest }.into()
        } else {
            ReadRequest::Locate { name, max_versions: newest }.into()
        };
        let versions = match client.request(request) {
            Ok(Reply::Located(versions)) => versions,
            Ok(Reply::LocatedJob { job, inputs }) => return Ok(Downloaded::Job { job, inputs }),
            Ok(_) => return Err(client.unexpected()),
            Err(ClientError::Refused(Refusal::Busy)) if attempts < LOCATE_ATTEMPTS_MAX => continue,
            Err(error) => return Err(error),
        };
        let files: Vec<LocatedBlob> = versions.iter().map(|it| it.file.clone()).collect();
        let mut sink = FileSink::new(versions.iter().map(|it| path(it.version)), None)?;
        let pulled = puller.read(&files, &mut sink);
        if let Some(error) = pulled.sink_error {
            return Err(error);
        }
        match pulled.results.iter().zip(&versions).find(|(result, _)| result.is_err()) {
            None => {
                sink.targets.iter().try_for_each(AtomicFile::commit)?;
                return Ok(Downloaded::Versions(versions));
            }
            Some(_) if attempts < LOCATE_ATTEMPTS_MAX => {}
            Some((_, LocatedVersion { version, file })) => {
                return Err(unreadable_error(*version, file));
            }
        }
    }
}

/// Reads a located version into memory. This works even if the file has since been deleted.
///
/// # Errors
/// No reachable node has an intact replica.
pub fn read(client: &mut Client, file: &LocatedBlob) -> Result<Vec<u8>, ClientError> {
    let mut content = vec![Vec::new()];
    let mut puller = Puller::new(client.dialer().clone(), None);
    if puller.read(std::slice::from_ref(file), &mut content).results[0].is_ok() {
        return Ok(content.concat());
    }
    let name = &file.blob.name;
    let reason = format!(
        "no live node has an intact replica of {name:?}: start the stopped nodes and try again"
    );
    Err(ClientError::Other(reason))
}

fn unreadable_error(version: Version, file: &LocatedBlob) -> ClientError {
    let name = &file.blob.name;
    let version = version.0;
    ClientError::Other(format!(
        "every replica of {name:?} version {version} is corrupt or unreachable. Corrupt replicas \
         are repaired as long as an intact one exists: try again later, start the stopped nodes, \
         or put the file again"
    ))
}

/// A [`PullSink`] that writes each blob to a local file atomically.
pub struct FileSink {
    /// One for each blob.
    targets: Vec<AtomicFile>,
    /// If set, each file is committed as soon as it is complete, and counted here. Otherwise the
    /// caller commits the files.
    completed: Option<ProgressBar>,
    current_file: Option<File>,
    bar: ProgressBar,
}

impl FileSink {
    /// Creates a sink with one path per blob.
    ///
    /// With `completed`, each file is committed as soon as it is complete, and advances that bar.
    pub fn new(
        paths: impl IntoIterator<Item: AsRef<Path>>,
        completed: Option<ProgressBar>,
    ) -> Result<FileSink, ClientError> {
        let targets = paths.into_iter().map(AtomicFile::new);
        Ok(FileSink {
            targets: targets.collect::<Result<_, _>>()?,
            completed,
            current_file: None,
            bar: ProgressBar::hidden(),
        })
    }
}

impl PullSink for FileSink {
    type Error = ClientError;

    fn begin(&mut self, index: usize, bytes: u64) -> Result<(), ClientError> {
        self.current_file = Some(self.targets[index].create()?);
        self.bar = progress::large_file(bytes, "download");
        Ok(())
    }

    fn append(&mut self, index: usize, bytes: &[u8]) -> Result<(), ClientError> {
        let file = self.current_file.as_mut().expect("`begin` opened the file");
        let written = file.write_all(bytes);
        written.map_err(|error| self.targets[index].error(error))?;
        self.bar.inc(bytes.len() as u64);
        Ok(())
    }

    fn finish(&mut self, index: usize) -> Result<(), ClientError> {
        self.current_file = None;
        self.bar.finish_and_clear();
        if let Some(completed) = &self.completed {
            self.targets[index].commit()?;
            completed.inc(1);
        }
        Ok(())
    }
}
