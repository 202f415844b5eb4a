//! Downloads file versions: locates their replicas, then reads them with [`Puller`].

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use dlc_protocol::client::{NodeRequest, ReadRequest, Refusal, Reply, Request};
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::{FileName, JobId, Version};
use dlc_transport::pull::{PullError, PullSink, Puller};
use dlc_util::atomic_file::AtomicFile;
use dlc_util::progress;
use indicatif::ProgressBar;

use crate::{Client, ClientError};

/// Attempts to locate and read a file. Replicas move, so a later lookup may return better sources.
const LOCATES_MAX: u32 = 3;
/// Delay between these attempts.
const LOCATE_WAIT: Duration = Duration::from_millis(500);

/// The result of [`get`].
#[derive(Clone, Debug, PartialEq)]
pub enum Downloaded {
    /// The downloaded versions, newest first.
    Versions(Vec<(Version, Located)>),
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
    let mut locates = 0;
    loop {
        if locates > 0 {
            std::thread::sleep(LOCATE_WAIT);
        }
        locates += 1;
        let name = name.clone();
        let request: Request = if stale {
            NodeRequest::LocateStale { name, newest }.into()
        } else {
            ReadRequest::Locate { name, newest }.into()
        };
        let versions = match client.request(request) {
            Ok(Reply::Located(versions)) => versions,
            Ok(Reply::LocatedJob { job, inputs }) => return Ok(Downloaded::Job { job, inputs }),
            Ok(_) => return Err(client.unexpected()),
            Err(ClientError::Refused(Refusal::Busy)) if locates < LOCATES_MAX => continue,
            Err(error) => return Err(error),
        };
        let (numbers, files): (Vec<Version>, Vec<Located>) = versions.iter().cloned().unzip();
        let mut local = LocalFiles::new(numbers.into_iter().map(&path), None)?;
        let results = puller.read(&files, &mut local).into_iter().zip(&versions);
        let mut failed = results.filter_map(|(it, file)| Some((it.err()?, file)));
        match failed.next() {
            None => {
                local.targets.iter().try_for_each(AtomicFile::commit)?;
                return Ok(Downloaded::Versions(versions));
            }
            Some((PullError::Sink(why), _)) => return Err(ClientError::Other(why)),
            Some(_) if locates < LOCATES_MAX => {}
            Some((_, (version, file))) => return Err(unreadable(*version, file)),
        }
    }
}

/// Reads a located version into memory. This works even if the file has since been deleted.
///
/// # Errors
/// No reachable node has an intact replica.
pub fn read(client: &mut Client, file: &Located) -> Result<Vec<u8>, ClientError> {
    let mut content = vec![Vec::new()];
    let mut puller = Puller::new(client.dialer().clone(), None);
    if puller.read(std::slice::from_ref(file), &mut content)[0].is_ok() {
        return Ok(content.concat());
    }
    let name = &file.blob.name;
    let why = format!(
        "no live node has an intact replica of {name:?}: start the stopped nodes and try again"
    );
    Err(ClientError::Other(why))
}

fn unreadable(version: Version, file: &Located) -> ClientError {
    let (name, version) = (&file.blob.name, version.0);
    ClientError::Other(format!(
        "every replica of {name:?} version {version} is corrupt or unreachable. Corrupt replicas \
         are repaired as long as an intact one exists: try again later, start the stopped nodes, \
         or put the file again"
    ))
}

/// A [`PullSink`] that writes each blob to a local file atomically.
pub struct LocalFiles {
    /// One for each blob.
    targets: Vec<AtomicFile>,
    /// If set, each file is committed as soon as it is complete, and counted here. Otherwise the
    /// caller commits the files.
    complete: Option<ProgressBar>,
    open: Option<File>,
    bar: ProgressBar,
}

impl LocalFiles {
    /// Creates a sink with one path per blob.
    ///
    /// With `completed`, each file is committed as soon as it is complete, and advances that bar.
    pub fn new(
        paths: impl IntoIterator<Item: AsRef<Path>>,
        complete: Option<ProgressBar>,
    ) -> Result<LocalFiles, ClientError> {
        let targets = paths.into_iter().map(AtomicFile::new);
        Ok(LocalFiles {
            targets: targets.collect::<Result<_, _>>()?,
            complete,
            open: None,
            bar: ProgressBar::hidden(),
        })
    }
}

impl PullSink for LocalFiles {
    fn begin(&mut self, number: usize, bytes: u64) -> Result<(), String> {
        let created = self.targets[number].create();
        self.open = Some(created.map_err(|error| error.to_string())?);
        self.bar = progress::large_file(bytes, "download");
        Ok(())
    }

    fn add(&mut self, number: usize, bytes: &[u8]) -> Result<(), String> {
        let file = self.open.as_mut().expect("`begin` opened the file");
        let written = file.write_all(bytes);
        written.map_err(|error| self.targets[number].error(error).to_string())?;
        self.bar.inc(bytes.len() as u64);
        Ok(())
    }

    fn end(&mut self, number: usize) -> Result<(), String> {
        self.open = None;
        self.bar.finish_and_clear();
        if let Some(complete) = &self.complete {
            let committed = self.targets[number].commit();
            committed.map_err(|error| error.to_string())?;
            complete.inc(1);
        }
        Ok(())
    }
}
