//! Downloads versions of files: asks the node where they are, and reads them with [`Puller`].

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

/// How often a file is located, and the pause in between. Copies move, so the coordinator may know better holders by then.
const LOCATES_MAX: u32 = 3;
const LOCATE_WAIT: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, PartialEq)]
pub enum Downloaded {
    /// Newest first.
    Versions(Vec<(Version, Located)>),
    /// The result file of a job that is not complete. Request its rows with `Rows`.
    Job {
        job: JobId,
        /// Number of inputs.
        inputs: u32,
    },
}

/// Downloads the `newest` versions of `name`, each to the file that `path` names. The files appear together, when all are
/// complete.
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

/// Reads a version into memory, also if the file was deleted meanwhile.
pub fn read(client: &mut Client, file: &Located) -> Result<Vec<u8>, ClientError> {
    let mut content = vec![Vec::new()];
    let mut puller = Puller::new(client.dialer().clone(), None);
    if puller.read(std::slice::from_ref(file), &mut content)[0].is_ok() {
        return Ok(content.concat());
    }
    let name = &file.blob.name;
    let why = format!("no live node has a good copy of {name:?}: start the others, and try again");
    Err(ClientError::Other(why))
}

fn unreadable(version: Version, file: &Located) -> ClientError {
    let (name, version) = (&file.blob.name, version.0);
    ClientError::Other(format!(
        "every copy of {name:?} version {version} is corrupt or out of reach. Nodes replace corrupt copies while there is a good \
         one: try again later, start nodes that are off, or put the file again"
    ))
}

/// Local files that are being downloaded.
pub struct LocalFiles {
    /// One for each blob.
    targets: Vec<AtomicFile>,
    /// Counts the files that are complete. With it, each one appears at once. Otherwise the caller commits them.
    complete: Option<ProgressBar>,
    open: Option<File>,
    bar: ProgressBar,
}

impl LocalFiles {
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
        let file = self.open.as_mut().expect("begun");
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
