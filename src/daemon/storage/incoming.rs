//! Writes the blobs of an upload to this disk, and compares them with the digests of the sender. Meanwhile they can be read, so that
//! they are passed on to other nodes.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::peer::BlobHeader;
use dlc_protocol::types::{BlobId, Digest};
use dlc_protocol::{CHUNK_MAX, Frame, WireError, read_frame_into, read_message};
use dlc_transport::push::{PushSink, Source};
use dlc_transport::secure::Channel;
use parking_lot::{Condvar, Mutex};

use crate::storage::disk::{BlobBatch, BlobWriter, Blobs, DiskError};

/// For the end of an earlier upload. Its disk may hang.
const END_TIME: Duration = Duration::from_secs(1);

/// The uploads that arrive, by their first blobs.
#[derive(Default)]
pub(crate) struct Uploads {
    open: Mutex<BTreeMap<BlobId, Arc<TcpStream>>>,
    ended: Condvar,
}

impl Uploads {
    /// Ends an earlier upload of the same blobs, whose sender has failed, so that it gives its disk space back. Drop the result when
    /// the new one is here.
    pub(crate) fn begin(&self, headers: &[BlobHeader], stream: Arc<TcpStream>) -> Turn<'_> {
        let turn = Turn {
            uploads: self,
            blob: headers.first().map(|header| header.blob),
            stream: stream.clone(),
        };
        if let Some(blob) = turn.blob {
            let mut open = self.open.lock();
            if let Some(earlier) = open.get(&blob) {
                let _ = earlier.shutdown(Shutdown::Both);
                let is_open = |open: &mut BTreeMap<_, _>| open.contains_key(&blob);
                self.ended.wait_while_for(&mut open, is_open, END_TIME);
            }
            open.insert(blob, stream);
        }
        turn
    }

    /// Ends the uploads that come from other machines.
    pub(crate) fn end_all(&self) {
        let ip = |addr: std::io::Result<SocketAddr>| addr.map(|it| it.ip()).ok();
        for stream in
            self.open.lock().values().filter(|it| ip(it.peer_addr()) != ip(it.local_addr()))
        {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

/// The time in which an upload arrives.
pub(crate) struct Turn<'a> {
    uploads: &'a Uploads,
    blob: Option<BlobId>,
    stream: Arc<TcpStream>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut open = self.uploads.open.lock();
        let own = |stream: &Arc<TcpStream>| Arc::ptr_eq(stream, &self.stream);
        if let Some(blob) = self.blob.filter(|blob| open.get(blob).is_some_and(own)) {
            open.remove(&blob);
            self.uploads.ended.notify_all();
        }
    }
}

/// The blobs of one request. Their bytes arrive as one stream.
pub(crate) struct Incoming<'a> {
    blobs: &'a Blobs,
    headers: &'a [BlobHeader],
    arrived: Mutex<Arrived>,
    changed: Condvar,
}

#[derive(Default)]
struct Arrived {
    /// The temporary file of each blob that has begun.
    files: Vec<PathBuf>,
    /// The bytes of all blobs that are in these files.
    bytes: u64,
    /// The digests of the blobs, once all are here.
    digests: Option<Vec<Digest>>,
    /// Nobody needs the blobs any more, or no more will come.
    has_ended: bool,
}

/// Why not all blobs are here.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("the bytes changed on their way: check the memory of the machines in between")]
    Changed,
    #[error(transparent)]
    Wire(#[from] WireError),
}

/// The last bytes that have arrived, of which `taken` are written.
#[derive(Default)]
struct Chunk {
    bytes: Vec<u8>,
    taken: usize,
}

impl<'a> Incoming<'a> {
    pub(crate) fn new(blobs: &'a Blobs, headers: &'a [BlobHeader]) -> Incoming<'a> {
        Incoming { blobs, headers, arrived: Mutex::default(), changed: Condvar::new() }
    }

    /// Writes the blobs to disk. They are not durable yet.
    pub(crate) fn store(&self, from: &mut Channel) -> Result<BlobBatch<'a>, StoreError> {
        let total = self.headers.iter().map(|header| header.bytes).sum();
        let mut room = self.blobs.reserve_space(total)?;
        let (mut batch, mut chunk) = (self.blobs.batch()?, Chunk::default());
        let mut digests = Vec::with_capacity(self.headers.len());
        for header in self.headers {
            let mut writer = room.create(header.blob, &header.name, header.bytes)?;
            self.arrived.lock().files.push(writer.path().into());
            self.write(from, &mut chunk, &mut writer, header.bytes)?;
            digests.push(batch.add(writer)?);
        }
        if chunk.taken < chunk.bytes.len() {
            return Err(WireError::Malformed("more bytes than announced".into()).into());
        }
        if read_message::<Vec<Digest>>(from)? != digests {
            return Err(StoreError::Changed);
        }
        self.arrived.lock().digests = Some(digests);
        self.changed.notify_all();
        Ok(batch)
    }

    fn write(
        &self,
        from: &mut Channel,
        chunk: &mut Chunk,
        writer: &mut BlobWriter<'_>,
        mut left: u64,
    ) -> Result<(), StoreError> {
        while left > 0 {
            if chunk.taken == chunk.bytes.len() {
                let buffer = std::mem::take(&mut chunk.bytes);
                chunk.bytes = match read_frame_into(from, buffer)? {
                    Frame::Chunk(bytes) if !bytes.is_empty() => bytes,
                    _ => return Err(WireError::Malformed("not the announced bytes".into()).into()),
                };
                chunk.taken = 0;
            }
            let end = chunk.bytes.len().min(chunk.taken + left as usize);
            let part = &chunk.bytes[chunk.taken..end];
            writer.write(part)?;
            left -= part.len() as u64;
            self.arrived.lock().bytes += part.len() as u64;
            self.changed.notify_all();
            chunk.taken = end;
        }
        Ok(())
    }

    /// Ends the thread that reads the blobs, when this is dropped.
    pub(crate) fn end_later(&self) -> impl Drop {
        struct End<'a, 'b>(&'b Incoming<'a>);
        impl Drop for End<'_, '_> {
            fn drop(&mut self) {
                self.0.arrived.lock().has_ended = true;
                self.0.changed.notify_all();
            }
        }
        End(self)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.arrived.lock().has_ended
    }

    /// Waits until `ready` finds what it needs.
    fn wait<T>(&self, ready: impl Fn(&mut Arrived) -> Option<T>) -> Result<T, Ended> {
        let mut arrived = self.arrived.lock();
        while !arrived.has_ended {
            if let Some(found) = ready(&mut arrived) {
                return Ok(found);
            }
            self.changed.wait(&mut arrived);
        }
        Err(Ended)
    }

    fn open(&self, number: usize) -> Result<File, Ended> {
        let temporary = self.arrived.lock().files[number].clone();
        let opened = self.blobs.open_incoming(&temporary, self.headers[number].blob);
        opened.map_err(|_| Ended)
    }
}

/// The blobs do not all arrive here.
pub(crate) struct Ended;

impl Source for Incoming<'_> {
    type Error = Ended;

    fn read(&self, sink: &mut PushSink) -> Result<Result<Vec<Digest>, WireError>, Ended> {
        let (mut start, mut buffer) = (0, Vec::new());
        for (number, header) in self.headers.iter().enumerate() {
            let (mut position, mut file) = (0, None);
            while position < header.bytes {
                let next = start + position;
                let ready = self.wait(|it| it.bytes.checked_sub(next).filter(|it| *it > 0))?;
                let count = ready.min(header.bytes - position);
                buffer.resize(count.min(CHUNK_MAX as u64) as usize, 0);
                let file = match &file {
                    Some(file) => file,
                    None => file.insert(self.open(number)?),
                };
                file.read_exact_at(&mut buffer, position).map_err(|_| Ended)?;
                if let Err(error) = sink(&buffer) {
                    return Ok(Err(error));
                }
                position += buffer.len() as u64;
            }
            start += header.bytes;
        }
        Ok(Ok(self.wait(|it| it.digests.clone())?))
    }
}
