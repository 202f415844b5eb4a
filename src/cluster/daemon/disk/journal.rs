//! The write-ahead log that persists Raft state: an append-only file of checksummed frames.
//!
//! ```text
//! file:   HEADER, frame, frame, ...
//! frame:  MAGIC: u32, length(payload): u32, crc32(offset of the frame, payload): u32, payload
//! payload: records, each with its length: u32
//! ```
//!
//! Each [`LogWrite`] becomes one frame, with one write and one sync. A crash can therefore tear
//! only the last frame. No message depends on a torn frame, so recovery truncates it. An invalid
//! frame followed by a valid one is corruption, and is never truncated: this server may have sent
//! votes or acknowledgements that depend on the lost data.
//!
//! A write with a snapshot compacts the log by atomically replacing the file. The first frame of
//! the new file holds the snapshot, the hard state and the entries after the snapshot.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_messages::raft::{Entry, HardState};
use dlc_os::links;
use dlc_os::links::Opening;
use dlc_raft::{LogWrite, PersistentState, Snapshot};
use dlc_types::Index;
use rustix::fs::{FallocateFlags, fallocate};
use serde::{Deserialize, Serialize};

use super::blobs::FREE_BYTES_MIN;
use super::durable::{install_replacement, replace_file, write_replacement};
use super::error::{DiskError, LogDamage, io_error};

/// The first bytes of a log file, which end with the format version of the frames and records.
/// Commands and snapshots are versioned separately.
const HEADER: [u8; 8] = *b"DLCLOG01";
const MAGIC: [u8; 4] = *b"\x01fr\x02";
const FRAME_HEADER_BYTES: usize = 12;
/// Bytes preallocated beyond the end of the log, so that it stays writable when other programs fill
/// the disk.
const PREALLOCATED_BYTES: u64 = 16 << 20;
/// The preallocation is extended each time the log grows by this many bytes.
const PREALLOCATION_STEP: u64 = 4 << 20;

/// One change to the log.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Record {
    HardState(HardState),
    /// Deletes the entry at this index and all later entries.
    Truncate(Index),
    Entry(Entry),
    /// Replaces everything before this record.
    Snapshot(Arc<Snapshot>),
    Commit(Index),
}

/// The open log file.
#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    file: File,
    /// Byte offset of the end of the last complete frame.
    end: u64,
    /// Size of the state in the latest snapshot.
    state_bytes: u64,
    /// Whether a failed write has left the content of the file unknown, which forbids more writes.
    poisoned: bool,
}

impl Journal {
    /// Opens and replays the log in the data directory `directory`, creating it if the directory is
    /// new. A torn final frame is truncated.
    ///
    /// # Errors
    ///
    /// [`DiskError::LogDamaged`] if a frame before the last is invalid, or the log is missing from
    /// an initialized directory. This server may have sent votes that depend on the lost data.
    pub fn open(directory: &Path) -> Result<(Journal, PersistentState), DiskError> {
        let path = directory.join("log");
        // The file `format` marks an initialized data directory.
        if !path.exists() && directory.join("format").exists() {
            return Err(damaged(&path, 0, LogDamage::Missing));
        }
        create(directory)?;
        // A crash may have interrupted a compaction.
        let _ = std::fs::remove_file(path.with_extension("new"));
        let bytes = std::fs::read(&path).map_err(io_error("read", &path))?;
        let (recovered, end) = replay(&path, &bytes)?;
        let file = open(&path)?;
        if end < bytes.len() {
            // A crash tears only the last frame.
            if let Some(next) = (end + 1..bytes.len()).find(|at| frame(&bytes, *at).is_some()) {
                return Err(damaged(&path, end, LogDamage::InvalidFrame { next }));
            }
            log::warn!(
                "{}: truncated {} bytes of a write that was interrupted by a crash",
                path.display(),
                bytes.len() - end
            );
            file.set_len(end as u64)
                .and_then(|()| file.sync_all())
                .map_err(io_error("truncate", &path))?;
        }
        let journal = Journal {
            path,
            file,
            end: end as u64,
            state_bytes: state_bytes(&recovered.snapshot),
            poisoned: false,
        };
        journal.preallocate();
        Ok((journal, recovered))
    }

    /// Appends `write` and syncs it to disk.
    ///
    /// # Errors
    ///
    /// If the disk is full, the same write may be retried. After any other error all later calls
    /// fail too, because the content of the file is unknown.
    pub(crate) fn append(&mut self, write: &LogWrite) -> Result<(), DiskError> {
        if self.poisoned {
            return Err(DiskError::LogPoisoned(self.path.clone()));
        }
        // Assume failure until the write is complete, so that an early return poisons the log.
        self.poisoned = true;
        let end = match write.snapshot {
            Some(_) => HEADER.len() as u64,
            None => self.end,
        };
        let frame = encode_frame(write, end)
            .ok_or_else(|| DiskError::LogWriteTooLarge(self.path.clone()))?;
        let written = match write.snapshot {
            Some(_) => write_replacement(&self.path, &[&HEADER, &frame]).map(Some),
            None => self.write_frame(&frame, end).map(|()| None),
        };
        let replacement = written.inspect_err(|error| {
            // A partial frame is harmless: the next write overwrites it, or recovery truncates it.
            self.poisoned = !error.is_full();
        })?;
        self.end = end + frame.len() as u64;
        let crossed_step = end / PREALLOCATION_STEP != self.end / PREALLOCATION_STEP;
        if let Some(file) = replacement {
            install_replacement(&self.path)?;
            self.file = file;
            self.state_bytes = state_bytes(&write.snapshot);
        }
        // A snapshot has replaced the file, and the new file has no preallocated space.
        if crossed_step || write.snapshot.is_some() {
            self.preallocate();
        }
        self.poisoned = false;
        Ok(())
    }

    fn write_frame(&self, frame: &[u8], offset: u64) -> Result<(), DiskError> {
        self.file.write_all_at(frame, offset).map_err(io_error("write", &self.path))?;
        self.file.sync_data().map_err(io_error("sync", &self.path))
    }

    /// Preallocates space for the next frames. The file length is unchanged, because it marks the
    /// end of the log.
    fn preallocate(&self) {
        // Best effort: the file system may not support it, or may be full.
        let _ = fallocate(&self.file, FallocateFlags::KEEP_SIZE, self.end, PREALLOCATED_BYTES);
    }

    /// The disk space, in bytes, that uploads must leave free for the log.
    ///
    /// The log grows by twice the state size before the next snapshot. Then the new log, of up to
    /// three times the state size, is written next to the old one.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        FREE_BYTES_MIN + 5 * self.state_bytes
    }
}

/// Applies the valid frames in `bytes`, the content of the log `path`. Also returns the offset at
/// which they end.
fn replay(path: &Path, bytes: &[u8]) -> Result<(PersistentState, usize), DiskError> {
    if !bytes.starts_with(&HEADER) {
        return Err(damaged(path, 0, LogDamage::Header));
    }
    let mut recovered = PersistentState::default();
    let mut end = HEADER.len();
    while let Some(payload) = frame(bytes, end) {
        decode_write(payload)
            .and_then(|write| recovered.apply(write).map_err(LogDamage::Gap))
            .map_err(|damage| damaged(path, end, damage))?;
        end += FRAME_HEADER_BYTES + payload.len();
    }
    Ok((recovered, end))
}

fn state_bytes(snapshot: &Option<Arc<Snapshot>>) -> u64 {
    snapshot.as_ref().map_or(0, |snapshot| snapshot.state.len() as u64)
}

fn open(path: &Path) -> Result<File, DiskError> {
    links::open_for_writing(path, Opening::Existing).map_err(io_error("open", path))
}

/// Creates an empty log if `directory` has none.
pub(crate) fn create(directory: &Path) -> Result<(), DiskError> {
    let path = directory.join("log");
    if path.exists() { Ok(()) } else { replace_file(&path, &[&HEADER]) }
}

/// Deletes all frames from the log in `directory`.
pub(crate) fn discard(directory: &Path) -> Result<(), DiskError> {
    let path = directory.join("log");
    match std::fs::metadata(&path) {
        // Truncation works even on a full disk.
        Ok(log) if log.len() > HEADER.len() as u64 => {
            open(&path)?.set_len(HEADER.len() as u64).map_err(io_error("truncate", &path))
        }
        _ => Ok(()),
    }
}

/// Returns the CRC-32 of a frame. The checksum covers the offset, so that a frame is valid only at
/// its original position.
fn checksum(offset: u64, payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&offset.to_le_bytes());
    hasher.update(payload);
    hasher.finalize()
}

fn damaged(path: &Path, offset: usize, damage: LogDamage) -> DiskError {
    DiskError::LogDamaged { path: path.into(), offset, damage }
}

/// Encodes `write` as a frame at `offset`. Returns `None` if the payload exceeds 4 GiB.
fn encode_frame(write: &LogWrite, offset: u64) -> Option<Vec<u8>> {
    let records = (write.snapshot.iter().cloned().map(Record::Snapshot))
        .chain(write.hard_state.clone().map(Record::HardState))
        .chain(write.truncate_from.map(Record::Truncate))
        .chain(write.entries.iter().cloned().map(Record::Entry))
        .chain(write.commit.map(Record::Commit));
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    for record in records {
        let bytes = dlc_types::encode(&record);
        frame.extend((bytes.len() as u32).to_le_bytes());
        frame.extend(bytes);
    }
    let (header, payload) = frame.split_at_mut(FRAME_HEADER_BYTES);
    let length = u32::try_from(payload.len()).ok()?.to_le_bytes();
    let crc = checksum(offset, payload).to_le_bytes();
    header.copy_from_slice([MAGIC, length, crc].as_flattened());
    Some(frame)
}

/// Returns the payload of the frame at `offset`, or `None` if no valid frame starts there.
fn frame(bytes: &[u8], offset: usize) -> Option<&[u8]> {
    let (magic, rest) = bytes.get(offset..)?.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (crc, rest) = rest.split_first_chunk()?;
    let payload = rest.get(..u32::from_le_bytes(*length) as usize)?;
    let is_valid = *magic == MAGIC && checksum(offset as u64, payload) == u32::from_le_bytes(*crc);
    is_valid.then_some(payload)
}

fn decode_write(mut payload: &[u8]) -> Result<LogWrite, LogDamage> {
    let mut write = LogWrite::default();
    while !payload.is_empty() {
        let (length, rest) = payload.split_first_chunk().ok_or(LogDamage::RecordLength)?;
        let (record, rest) = rest
            .split_at_checked(u32::from_le_bytes(*length) as usize)
            .ok_or(LogDamage::RecordLength)?;
        payload = rest;
        match dlc_types::decode_large(record)? {
            Record::Snapshot(snapshot) => write.snapshot = Some(snapshot),
            Record::HardState(state) => write.hard_state = Some(state),
            Record::Truncate(index) => write.truncate_from = Some(index),
            Record::Entry(entry) => write.entries.push(entry),
            Record::Commit(index) => write.commit = Some(index),
        }
    }
    Ok(write)
}

#[cfg(test)]
mod tests;
