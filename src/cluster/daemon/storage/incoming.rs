//! Receives an upload: writes its [blobs](dlc_types::Blob) to disk and verifies them
//! against the sender's digests.
//!
//! The blobs can be read while they arrive, so that forwarding to other nodes is pipelined.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::client::Refusal;
use dlc_messages::peer::BlobHeader;
use dlc_messages::{CHUNK_MAX, Frame, WireError, read_frame_into, read_message};
use dlc_transport::push::{BlobSource, PushSink, StreamError};
use dlc_transport::secure::Channel;
use dlc_types::{BlobId, Digest};
use parking_lot::{Condvar, Mutex};

use crate::disk::{BlobBatch, BlobStore, BlobWriter, DiskError};

/// How long to wait for an aborted upload to end, once a retry of the same files has arrived.
/// Bounded, because its disk write may hang.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The uploads in progress, keyed by their first blob.
#[derive(Default)]
pub(crate) struct ActiveUploads {
    open: Mutex<BTreeMap<BlobId, Arc<TcpStream>>>,
    ended: Condvar,
}

impl ActiveUploads {
    /// Registers an upload. Drop the permit once all its bytes have been received.
    ///
    /// An earlier upload of the same blobs has lost its sender, and is aborted so that it releases
    /// its disk reservation.
    pub(crate) fn begin(&self, headers: &[BlobHeader], stream: Arc<TcpStream>) -> UploadPermit<'_> {
        let permit = UploadPermit {
            uploads: self,
            blob: headers.first().map(|header| header.blob),
            stream: stream.clone(),
        };
        if let Some(blob) = permit.blob {
            let mut open = self.open.lock();
            if let Some(earlier) = open.get(&blob) {
                let _ = earlier.shutdown(Shutdown::Both);
                let is_open = |open: &mut BTreeMap<_, _>| open.contains_key(&blob);
                self.ended.wait_while_for(&mut open, is_open, ABORT_TIMEOUT);
            }
            open.insert(blob, stream);
        }
        permit
    }

    /// Aborts all uploads from other machines.
    pub(crate) fn abort_remote(&self) {
        let ip = |addr: std::io::Result<SocketAddr>| addr.map(|addr| addr.ip()).ok();
        for stream in self.open.lock().values() {
            if ip(stream.peer_addr()) != ip(stream.local_addr()) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        }
    }
}

/// Keeps an upload registered until it is dropped.
pub(crate) struct UploadPermit<'a> {
    uploads: &'a ActiveUploads,
    blob: Option<BlobId>,
    stream: Arc<TcpStream>,
}

impl Drop for UploadPermit<'_> {
    fn drop(&mut self) {
        let mut open = self.uploads.open.lock();
        // A newer upload of the same blob may have replaced this upload's entry.
        if let Some(blob) = self.blob
            && open.get(&blob).is_some_and(|stream| Arc::ptr_eq(stream, &self.stream))
        {
            open.remove(&blob);
            self.uploads.ended.notify_all();
        }
    }
}

/// The blobs of one upload request, whose bytes arrive as a single stream.
pub(crate) struct IncomingUpload<'a> {
    blobs: &'a BlobStore,
    headers: &'a [BlobHeader],
    progress: Mutex<UploadProgress>,
    changed: Condvar,
}

#[derive(Default)]
struct UploadProgress {
    /// The temporary file of each blob started so far.
    files: Vec<PathBuf>,
    /// Total bytes written to the temporary files.
    bytes: u64,
    /// The digest of each blob, once all blobs have been received and verified.
    digests: Option<Vec<Digest>>,
    /// The upload has completed or was aborted, so readers must stop.
    is_closed: bool,
}

/// Why an upload could not be stored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("digest mismatch: the data changed in transit; check the RAM of the machines involved")]
    DigestMismatch,
    /// The blobs are on disk, but the state machine did not record them in time.
    #[error("{}", Refusal::Busy)]
    NotRecorded,
    #[error(transparent)]
    Wire(#[from] WireError),
}

/// The most recently received chunk, of which `consumed` bytes have been written.
#[derive(Default)]
struct Chunk {
    bytes: Vec<u8>,
    consumed: usize,
}

impl<'a> IncomingUpload<'a> {
    pub(crate) fn new(blobs: &'a BlobStore, headers: &'a [BlobHeader]) -> IncomingUpload<'a> {
        IncomingUpload { blobs, headers, progress: Mutex::default(), changed: Condvar::new() }
    }

    /// Receives the blobs and writes them to disk. They are durable only once the returned batch is
    /// committed.
    pub(crate) fn store(&self, from: &mut Channel) -> Result<BlobBatch<'a>, StoreError> {
        let total = self.headers.iter().map(|header| header.bytes).sum();
        let mut reservation = self.blobs.reserve_space(total)?;
        let mut batch = self.blobs.batch()?;
        let mut chunk = Chunk::default();
        let mut digests = Vec::with_capacity(self.headers.len());
        for header in self.headers {
            let mut writer = reservation.create(header.blob, &header.name, header.bytes)?;
            self.progress.lock().files.push(writer.path().into());
            self.write(from, &mut chunk, &mut writer, header.bytes)?;
            digests.push(batch.add(writer)?);
        }
        if chunk.consumed < chunk.bytes.len() {
            return Err(WireError::Malformed("more bytes than declared".into()).into());
        }
        if read_message::<Vec<Digest>>(from)? != digests {
            return Err(StoreError::DigestMismatch);
        }
        self.progress.lock().digests = Some(digests);
        self.changed.notify_all();
        Ok(batch)
    }

    fn write(
        &self,
        from: &mut Channel,
        chunk: &mut Chunk,
        writer: &mut BlobWriter<'_>,
        mut remaining: u64,
    ) -> Result<(), StoreError> {
        while remaining > 0 {
            if chunk.consumed == chunk.bytes.len() {
                let buffer = std::mem::take(&mut chunk.bytes);
                chunk.bytes = match read_frame_into(from, buffer)? {
                    Frame::Chunk(bytes) if !bytes.is_empty() => bytes,
                    _ => return Err(WireError::Malformed("expected a data chunk".into()).into()),
                };
                chunk.consumed = 0;
            }
            let end = chunk.bytes.len().min(chunk.consumed + remaining as usize);
            let part = &chunk.bytes[chunk.consumed..end];
            writer.write(part)?;
            remaining -= part.len() as u64;
            self.progress.lock().bytes += part.len() as u64;
            self.changed.notify_all();
            chunk.consumed = end;
        }
        Ok(())
    }

    /// Returns a guard that closes the upload on drop, which stops the thread that forwards it.
    pub(crate) fn close_on_drop(&self) -> impl Drop {
        struct CloseGuard<'a, 'b>(&'b IncomingUpload<'a>);
        impl Drop for CloseGuard<'_, '_> {
            fn drop(&mut self) {
                self.0.progress.lock().is_closed = true;
                self.0.changed.notify_all();
            }
        }
        CloseGuard(self)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.progress.lock().is_closed
    }

    /// Blocks until `ready` returns `Some`, or the upload is closed.
    fn wait<T>(&self, ready: impl Fn(&mut UploadProgress) -> Option<T>) -> Result<T, UploadClosed> {
        let mut progress = self.progress.lock();
        while !progress.is_closed {
            if let Some(value) = ready(&mut progress) {
                return Ok(value);
            }
            self.changed.wait(&mut progress);
        }
        Err(UploadClosed)
    }

    fn open(&self, index: usize) -> Result<File, UploadClosed> {
        let temporary = self.progress.lock().files[index].clone();
        let opened = self.blobs.open_incoming(&temporary, self.headers[index].blob);
        opened.map_err(|_| UploadClosed)
    }
}

/// The upload ended before all of its bytes could be read.
pub(crate) struct UploadClosed;

impl From<UploadClosed> for StreamError<UploadClosed> {
    fn from(closed: UploadClosed) -> Self {
        StreamError::Source(closed)
    }
}

impl BlobSource for IncomingUpload<'_> {
    type Error = UploadClosed;

    fn read(&self, sink: &mut PushSink) -> Result<Vec<Digest>, StreamError<UploadClosed>> {
        let mut start = 0;
        let mut buffer = Vec::new();
        for (index, header) in self.headers.iter().enumerate() {
            let mut position = 0;
            let mut file = None;
            while position < header.bytes {
                let next = start + position;
                let ready = self
                    .wait(|progress| progress.bytes.checked_sub(next).filter(|bytes| *bytes > 0))?;
                let count = ready.min(header.bytes - position);
                buffer.resize(count.min(CHUNK_MAX as u64) as usize, 0);
                let file = match &file {
                    Some(file) => file,
                    None => file.insert(self.open(index)?),
                };
                file.read_exact_at(&mut buffer, position).map_err(|_| UploadClosed)?;
                sink(&buffer)?;
                position += buffer.len() as u64;
            }
            start += header.bytes;
        }
        Ok(self.wait(|progress| progress.digests.clone())?)
    }
}
