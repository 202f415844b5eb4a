//! Downloads one file from the hub, and resumes where a failed attempt has stopped.
//!
//! If a command gives up or is interrupted, it [sets aside](super::partial) what it has.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::time::Instant;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dlc_os::progress;
use dlc_os::signals::Interruptible;
use dlc_types::source::address::redact;
use indicatif::ProgressBar;
use url::Url;

use super::partial::{self, Extent};
use super::request::{RemoteFile, Retries, Version, Wanted, request};
use super::{CHUNK_BYTES, HubError, POLL_PERIOD, settings};

/// The most chunks that wait to be written.
const CHUNKS_MAX: usize = 8;

/// Downloads `url`, a file of at most `bytes_max`, to `path`. Returns whether the file exists.
/// `commit` is the commit that the URL names, if any.
pub(super) fn download(
    url: &Url,
    commit: Option<&str>,
    path: &Path,
    bytes_max: u64,
) -> Result<bool, HubError> {
    // Only the file of a commit is sure to be the same file in a later command.
    let is_pinned = commit.is_some();
    if is_pinned && partial::restore(url, Extent::Whole, path) {
        return Ok(true);
    }
    if !(is_pinned && partial::restore(url, Extent::Start, path)) {
        File::create(path).map_err(HubError::Write)?;
    }
    let file = File::options().append(true).open(path).map_err(HubError::Write)?;
    let saved = file.metadata().map_err(HubError::Write)?.len();
    let bar = progress::bytes(0, "download");
    let mut download = Download { url, commit, bytes_max, file, saved, version: None, bar };
    let result = download.run();
    download.bar.finish_and_clear();
    if !matches!(result, Ok(true)) {
        let is_worth_keeping =
            is_pinned && result.as_ref().is_err_and(HubError::is_resumable) && download.saved > 0;
        if !(is_worth_keeping && partial::set_aside(url, Extent::Start, path)) {
            fs::remove_file(path).map_err(HubError::Write)?;
        }
        return result;
    }
    if let Some(digest) = download.version.and_then(|version| version.digest)
        && !digest.matches(path).map_err(HubError::Write)?
    {
        return Err(HubError::WrongDigest(redact(url.as_str())));
    }
    Ok(true)
}

struct Download<'a> {
    url: &'a Url,
    commit: Option<&'a str>,
    bytes_max: u64,
    /// The local file, which is open for appending.
    file: File,
    /// The length of `file`.
    saved: u64,
    /// What the last response has said about the file, or `None` before the first response.
    version: Option<Version>,
    bar: ProgressBar,
}

/// What the thread that reads a response sends.
enum Event {
    Missing,
    Headers { version: Version, offset: u64 },
    Chunk(Vec<u8>),
    End,
}

impl Download<'_> {
    /// Makes attempts until the file is complete, and returns whether it exists.
    fn run(&mut self) -> Result<bool, HubError> {
        let mut retries = Retries::new();
        let mut most_saved = self.saved;
        loop {
            let error = match self.attempt() {
                Ok(exists) => return Ok(exists),
                Err(error) => error,
            };
            // A hub that has answered a moment ago is probably unreachable only for a moment.
            let has_answered = self.version.is_some();
            if !(error.is_transient() || has_answered && error.is_outage()) {
                return Err(error);
            }
            // A large file may need many connections, so only attempts without progress count.
            if self.saved > most_saved {
                most_saved = self.saved;
                retries = Retries::new();
            }
            retries.wait(error)?;
        }
    }

    fn attempt(&mut self) -> Result<bool, HubError> {
        let interruptible = Interruptible::begin();
        let (sender, events) = bounded(CHUNKS_MAX);
        let url = self.url.clone();
        let offset = self.saved;
        // A read cannot be interrupted, so it gets its own thread, which ends with `events`.
        std::thread::spawn(move || {
            let end = read_response(&url, offset, &sender);
            let _ = sender.send(end);
        });
        loop {
            match receive(&events, &interruptible)? {
                Event::Missing => return Ok(false),
                Event::Headers { version, offset } => self.begin(version, offset)?,
                Event::Chunk(chunk) => self.append(&chunk)?,
                Event::End => break,
            }
        }
        match self.version.as_ref().and_then(|version| version.bytes) {
            Some(bytes) if bytes != self.saved => {
                Err(HubError::Broken("the file ended early".into()))
            }
            _ => Ok(true),
        }
    }

    /// Prepares the local file for a response whose body begins at `offset`.
    fn begin(&mut self, version: Version, offset: u64) -> Result<(), HubError> {
        if let (Some(wanted), Some(served)) = (self.commit, &version.commit)
            && !wanted.eq_ignore_ascii_case(served)
        {
            return Err(HubError::OtherCommit(served.clone()));
        }
        self.check_size(version.bytes.unwrap_or(0))?;
        self.bar.set_length(version.bytes.unwrap_or(0));
        let is_same_file = self.version.as_ref().is_none_or(|earlier| *earlier == version);
        self.version = Some(version);
        if is_same_file && offset == self.saved {
            return Ok(());
        }
        // The server has ignored the range, or the file has changed.
        self.file.set_len(0).map_err(HubError::Write)?;
        self.saved = 0;
        if offset > 0 { Err(HubError::Broken("the file has changed".into())) } else { Ok(()) }
    }

    fn append(&mut self, chunk: &[u8]) -> Result<(), HubError> {
        self.check_size(self.saved + chunk.len() as u64)?;
        self.file.write_all(chunk).map_err(HubError::Write)?;
        self.saved += chunk.len() as u64;
        self.bar.set_position(self.saved);
        Ok(())
    }

    fn check_size(&self, bytes: u64) -> Result<(), HubError> {
        if bytes <= self.bytes_max {
            return Ok(());
        }
        Err(HubError::TooLarge { url: redact(self.url.as_str()), bytes_max: self.bytes_max })
    }
}

/// Requests `url` from `offset` on, sends all events but the last, and returns the last event.
fn read_response(
    url: &Url,
    offset: u64,
    events: &Sender<Result<Event, HubError>>,
) -> Result<Event, HubError> {
    let Some(RemoteFile { mut body, version, offset }) = request(url, Wanted::Content(offset))?
    else {
        return Ok(Event::Missing);
    };
    let mut reader = body.as_reader();
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut event = Event::Headers { version, offset };
    while events.send(Ok(event)).is_ok() {
        match reader.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => event = Event::Chunk(buffer[..count].into()),
            Err(error) => return Err(HubError::Broken(dlc_http_client::describe(error.into()))),
        }
    }
    Ok(Event::End)
}

/// Waits for the next event, unless the download stalls or the user presses Ctrl-C.
fn receive(
    events: &Receiver<Result<Event, HubError>>,
    interruptible: &Interruptible,
) -> Result<Event, HubError> {
    let started = Instant::now();
    loop {
        interruptible.check()?;
        match events.recv_timeout(POLL_PERIOD) {
            Ok(event) => return event,
            Err(RecvTimeoutError::Disconnected) => panic!("the thread of a download has panicked"),
            Err(RecvTimeoutError::Timeout) if started.elapsed() > settings::stall_timeout() => {
                return Err(HubError::Broken(format!(
                    "no data for {} s",
                    started.elapsed().as_secs()
                )));
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}
