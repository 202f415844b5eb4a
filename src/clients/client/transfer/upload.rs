//! The I/O driver of the [`Upload`] state machine.
//!
//! Each replication chain gets a thread that streams the files to the head of the chain, and
//! reports events to the thread that runs the state machine.
//!
//! The targets form a chain, in which each node forwards the bytes to the next.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufRead as _, Read};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded};
use dlc_messages::CHUNK_MAX;
use dlc_messages::client::{ConnectionRequest, Refusal, Reply, UploadRequest};
use dlc_messages::peer::{BlobHeader, TargetAck};
use dlc_messages::sdfs::LocatedVersion;
use dlc_model::weights::WeightsFile;
use dlc_os::progress;
use dlc_sdfs::upload::{Transfer, Upload, UploadOutput};
use dlc_transport::Dialer;
use dlc_transport::push::{BlobSource, PushEvent, PushSink, StreamError, Targets, push};
use dlc_types::{Blob, BlobId, Digest, FileName, Time};
use indicatif::ProgressBar;

use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError};

/// How long to wait for an event if the state machine has set no timeout.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Capacity of the event channel. Transfer threads block while it is full.
const EVENTS_MAX: usize = 1024;

/// The content of a file to upload.
#[derive(Clone, Debug)]
pub enum Content {
    /// A local file, and its length when the upload began.
    File(PathBuf, u64),
    /// Bytes in memory, and their digest.
    Bytes(Arc<Vec<u8>>, Digest),
    /// The whole file of a model's weights, and its digest.
    Weights(WeightsFile, Digest),
}

impl From<Vec<u8>> for Content {
    fn from(bytes: Vec<u8>) -> Content {
        let digest = Digest::of(&bytes);
        Content::Bytes(bytes.into(), digest)
    }
}

impl Content {
    /// Creates the content for a local file.
    ///
    /// # Errors
    /// `path` is not a readable regular file.
    pub fn file(path: &Path) -> Result<Content, ClientError> {
        let read_error = |cause| UploadError::Read { path: path.into(), cause };
        let _watch = progress::watch(path);
        let metadata = std::fs::metadata(path).map_err(read_error)?;
        if metadata.is_dir() {
            return Err(UploadError::IsDirectory(path.into()).into());
        }
        if !metadata.is_file() {
            return Err(UploadError::NotRegular(path.into()).into());
        }
        File::open(path).map_err(read_error)?;
        Ok(Content::File(path.into(), metadata.len()))
    }

    /// Returns the length in bytes.
    pub fn bytes(&self) -> u64 {
        match self {
            Content::File(_, length) => *length,
            Content::Bytes(bytes, _) => bytes.len() as u64,
            Content::Weights(file, _) => file.bytes(),
        }
    }

    /// Returns the digest, reading the whole file if necessary. `None` if it cannot be read.
    pub fn digest(&self) -> Option<Digest> {
        self.read(&mut |_| Ok(())).ok()
    }

    /// Streams the content to `sink` in chunks, and returns its digest.
    fn read(&self, sink: &mut PushSink) -> Result<Digest, StreamError<UploadError>> {
        let (path, length) = match self {
            Content::Bytes(bytes, digest) => return Ok(sink(bytes).map(|()| *digest)?),
            Content::Weights(file, digest) => return stream_weights(file, sink).map(|()| *digest),
            Content::File(path, length) => (path, *length),
        };
        let read_error =
            |cause| StreamError::Source(UploadError::Read { path: path.clone(), cause });
        let watch = progress::watch(path);
        let mut file = File::open(path).map_err(read_error)?.take(length);
        drop(watch);
        let mut buffer = vec![0; CHUNK_MAX.min(length as usize + 1)];
        let mut hasher = blake3::Hasher::new();
        while hasher.count() < length {
            // Watch only the read for stalls, so that a slow `sink` is not blamed on the file.
            let watch = progress::watch(path);
            let count = file.read(&mut buffer).map_err(read_error)?;
            drop(watch);
            if count == 0 {
                return Err(StreamError::Source(UploadError::Truncated(path.clone())));
            }
            hasher.update(&buffer[..count]);
            sink(&buffer[..count])?;
        }
        Ok(Digest(*hasher.finalize().as_bytes()))
    }

    /// Returns the file's inode number and ctime (seconds, nanoseconds), which reveal a change:
    /// programs can set mtime, but not ctime. `None` for bytes in memory, or if `stat` fails.
    fn change_stamp(&self) -> Option<(u64, i64, i64)> {
        let Content::File(path, _) = self else {
            return None;
        };
        let metadata = std::fs::metadata(path).ok()?;
        Some((metadata.ino(), metadata.ctime(), metadata.ctime_nsec()))
    }
}

fn stream_weights(file: &WeightsFile, sink: &mut PushSink) -> Result<(), StreamError<UploadError>> {
    let mut reader = file.reader();
    loop {
        let chunk = reader.fill_buf();
        let chunk = chunk.map_err(|cause| StreamError::Source(UploadError::ReadWeights(cause)))?;
        if chunk.is_empty() {
            return Ok(());
        }
        let count = chunk.len();
        sink(chunk)?;
        reader.consume(count);
    }
}

/// Uploads one file as the next version of `name`, with a progress bar if it is large.
///
/// # Errors
/// As for [`put`].
pub fn put_one(
    client: &mut Client,
    content: Content,
    name: &FileName,
) -> Result<LocatedVersion, ClientError> {
    let bar = progress::large_file(content.bytes(), "store");
    let versions = put(client, vec![(name.clone(), content)], &bar);
    // A transfer thread may still hold a clone of the bar, so dropping it is not enough.
    bar.finish_and_clear();
    versions?.pop().ok_or_else(|| client.unexpected())
}

/// Uploads up to [`dlc_messages::client::PUT_FILES_MAX`] files, and returns their new versions.
///
/// # Errors
/// A local file cannot be read or changes during the upload, too few replicas were written, the
/// commit is refused, or the node is unreachable.
pub fn put(
    client: &mut Client,
    files: Vec<(FileName, Content)>,
    bar: &ProgressBar,
) -> Result<Vec<LocatedVersion>, ClientError> {
    let started = Instant::now();
    let now = || Time(started.elapsed().as_nanos() as u64);
    let sizes = files.iter().map(|(name, content)| (name.clone(), content.bytes()));
    let mut upload = Upload::new(sizes.collect(), client.next_request_id());
    let mut local_error = None;
    let mut target_error = None;
    let files: Arc<[(FileName, Content)]> = files.into();
    let (sender, events) = bounded(EVENTS_MAX);
    loop {
        while let Some(output) = upload.poll_output() {
            match output {
                UploadOutput::Request(request) => {
                    let reply = match client.request(request) {
                        // The state machine decides whether to retry.
                        Err(ClientError::Refused(refusal)) => Reply::Refused(refusal),
                        reply => reply?,
                    };
                    upload.handle_reply(now(), reply);
                }
                UploadOutput::Abort(blobs) => drop(client.request(UploadRequest::PutAbort(blobs))),
                UploadOutput::Transfer(transfer) => {
                    if let Some(digest) = lend(client, &transfer, &files) {
                        let stored = TargetAck { index: 0, has_stored: true };
                        upload.handle_transfer(now(), &transfer, &[stored], &[digest]);
                        continue;
                    }
                    let task = TransferTask {
                        transfer,
                        files: files.clone(),
                        digests: RefCell::default(),
                        events: sender.clone(),
                    };
                    let dialer = client.dialer().clone();
                    let bar = bar.clone();
                    std::thread::spawn(move || task.run(&dialer, &bar));
                }
                UploadOutput::Done(result) => {
                    // A local read error has aborted the upload, so it is the real cause.
                    if let Some(error) = local_error {
                        return Err(error);
                    }
                    let reply =
                        result.map_err(|refusal| with_target_error(refusal, target_error))?;
                    return match reply {
                        Reply::Located(versions) => Ok(versions),
                        _ => Err(client.unexpected()),
                    };
                }
            }
        }
        let timeout = upload.poll_timeout();
        let timeout = timeout.map_or(WAIT_MAX, |at| at.since(now()));
        match events.recv_timeout(timeout) {
            Ok(Event::TargetFailed(reason)) => target_error = Some(reason),
            Ok(Event::Finished { transfer, replies, digests }) => {
                upload.handle_transfer(now(), &transfer, &replies, &digests);
            }
            Ok(Event::ReadFailed(error)) => {
                upload.abort(Refusal::Failed(error.to_string()));
                local_error.get_or_insert(error.into());
            }
            Ok(Event::Heartbeat) | Err(_) => {}
        }
        upload.handle_timeout(now());
    }
}

/// Has this process's own node use a weights file where it is, if that node is the only target of
/// the `transfer`. Returns the digest of the file, or `None` if it must be uploaded.
fn lend(client: &mut Client, transfer: &Transfer, files: &[(FileName, Content)]) -> Option<Digest> {
    if !client.has_own_node {
        return None;
    }
    let ([holder], [(id, index)]) = (&transfer.targets[..], &transfer.files[..]) else {
        return None;
    };
    let (name, Content::Weights(file, digest)) = &files[*index] else { return None };
    // Unlike the file's own path, this still leads to the file if it is evicted or has no name.
    let process = std::fs::read_link("/proc/self").ok()?;
    let path = format!("/proc/{}/fd/{}", process.display(), file.as_fd().as_raw_fd());
    let blob = Blob { id: *id, name: name.clone(), bytes: file.bytes(), digest: *digest };
    client
        .request(ConnectionRequest::BorrowFile { blob, holder: holder.server_id(), path })
        .ok()?;
    Some(*digest)
}

/// Appends the last error of a receiving node to `refusal`, if the upload failed for lack of
/// replicas.
fn with_target_error(refusal: Refusal, target_error: Option<String>) -> ClientError {
    match (&refusal, target_error) {
        (Refusal::TooFewReplicas { .. }, Some(last_error)) => {
            UploadError::TargetsFailed { refusal, last_error }.into()
        }
        _ => refusal.into(),
    }
}

enum Event {
    /// The transfer is still running. The event has no effect, but a failure to send it tells the
    /// transfer thread that the upload has ended.
    Heartbeat,
    /// A node that was to store a replica failed with this error.
    TargetFailed(String),
    /// The transfer finished, with the receiving nodes' replies and the digests of the files sent.
    Finished { transfer: Transfer, replies: Vec<TargetAck>, digests: Vec<Digest> },
    /// A local file cannot be read, which aborts the whole upload.
    ReadFailed(UploadError),
}

/// The state of one transfer thread.
struct TransferTask {
    transfer: Transfer,
    files: Arc<[(FileName, Content)]>,
    /// The digests of all files, from the latest complete read.
    digests: RefCell<Option<Vec<Digest>>>,
    events: Sender<Event>,
}

impl TransferTask {
    /// Pushes the files down the chain of receiving nodes, and waits until those nodes have stored
    /// them durably.
    fn run(self, dialer: &Dialer, bar: &ProgressBar) {
        let targets = &self.transfer.targets;
        let files = &self.transfer.files;
        let header = |(blob, index): &(BlobId, usize)| BlobHeader {
            blob: *blob,
            name: self.files[*index].0.clone(),
            bytes: self.files[*index].1.bytes(),
        };
        let headers: Vec<BlobHeader> = files.iter().map(header).collect();
        let addresses: Vec<SocketAddr> = targets.iter().map(|target| target.addr).collect();
        let mut on_event = |push_event| {
            if let PushEvent::Sent(bytes) = push_event {
                bar.set_position(bytes);
            }
            let event = match push_event {
                PushEvent::Reply(position, Err(reason)) => {
                    Event::TargetFailed(format!("{}: {reason}", targets[position].node))
                }
                _ => Event::Heartbeat,
            };
            // The receiver is gone once the upload has ended.
            self.events.send(event).is_ok()
        };
        let change_stamps = || -> Vec<_> {
            let times = files.iter().map(|pending| self.files[pending.1].1.change_stamp());
            times.collect()
        };
        let before = change_stamps();
        let chain = Targets { addresses: &addresses, replicas: self.transfer.replica_count };
        let pushed = push(dialer, &headers, chain, &self, &mut on_event);
        let ended = pushed.and_then(|replies| {
            // Appending to a file is harmless, but an overwrite could have produced a mix of old
            // and new content. Reading the files again compares their digests.
            if change_stamps() != before
                && let Err(StreamError::Source(error)) = self.read(&mut |_| Ok(()))
            {
                return Err(error);
            }
            Ok(replies)
        });
        let digests = self.digests.take().unwrap_or_default();
        let _ = self.events.send(match ended {
            Ok(replies) => Event::Finished { transfer: self.transfer, replies, digests },
            Err(error) => Event::ReadFailed(error),
        });
    }
}

impl BlobSource for TransferTask {
    type Error = UploadError;

    fn read(&self, sink: &mut PushSink) -> Result<Vec<Digest>, StreamError<UploadError>> {
        let mut digests = Vec::with_capacity(self.transfer.files.len());
        for (_, index) in &self.transfer.files {
            digests.push(self.files[*index].1.read(sink)?);
        }
        // Every read must produce the same digests.
        let previous = self.digests.replace(Some(digests.clone()));
        let changed =
            previous.and_then(|previous| previous.iter().zip(&digests).position(|(a, b)| a != b));
        if let Some(position) = changed {
            let (name, content) = &self.files[self.transfer.files[position].1];
            let path = match content {
                Content::File(path, _) => path.as_path(),
                Content::Bytes(..) | Content::Weights(..) => name.as_str().as_ref(),
            };
            return Err(StreamError::Source(UploadError::Modified(path.into())));
        }
        Ok(digests)
    }
}

/// Why an upload has failed.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// A local file cannot be read.
    #[error("cannot read {path}: {cause}")]
    Read {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The cached file of a model cannot be read.
    #[error("cannot read the model's file in dlc's cache ({0}): run the command again")]
    ReadWeights(io::Error),
    /// The file to upload is a directory.
    #[error("{0} is a directory: `put` uploads a single file; use `upload_data` for many")]
    IsDirectory(PathBuf),
    /// The file to upload is a pipe, a device or a socket.
    #[error("{0} is not a regular file: copy its content to a file first")]
    NotRegular(PathBuf),
    /// The file became shorter during its upload.
    #[error("{0} was truncated during the upload: put it again")]
    Truncated(PathBuf),
    /// The file was overwritten during its upload.
    #[error("{0} was modified during the upload: put it again when nothing is writing to it")]
    Modified(PathBuf),
    /// Too few replicas were written, because their nodes failed.
    #[error("{refusal}. The last error was: {last_error}")]
    TargetsFailed {
        /// The refusal, which says how many replicas were written.
        refusal: Refusal,
        /// The last failed node's name and diagnostic.
        last_error: String,
    },
}

impl OperationError for UploadError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Read { .. } | Self::IsDirectory(..) | Self::NotRegular(..) => {
                ErrorKind::InvalidInput
            }
            Self::Truncated(..) | Self::Modified(..) => ErrorKind::Conflict,
            Self::ReadWeights(_) => ErrorKind::Internal,
            Self::TargetsFailed { .. } => ErrorKind::Unavailable,
        }
    }
}
