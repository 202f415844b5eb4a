//! Reads whole files, from a local or a remote replica, and verifies their digests.
//!
//! The `Scrubber` gives access to this node's SDFS replicas, and reports damaged replicas.

use std::io;
use std::ops::Range;
use std::time::Duration;

use dlc_model::onnx::FILE_BYTES_MAX;
use dlc_model::weights::{WeightsCache, WeightsFile};
use dlc_transport::Dialer;
use dlc_transport::pull::{PullError, Puller};
use dlc_types::{Blob, LocatedBlob, Time};

use super::scrub::Scrubber;
use crate::disk::DiskError;

/// Why a file could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    /// The file exceeds the caller's size limit. This is the only permanent read error.
    #[error("the file has {bytes} bytes, and the limit is {bytes_max} bytes: use a smaller file")]
    TooLarge { bytes: u64, bytes_max: u64 },
    #[error("no replica could be read: start a node that holds one")]
    NoReplica,
    #[error(transparent)]
    Local(DiskError),
    #[error("no replica could be read: {0}")]
    Remote(PullError),
    #[error("its download cannot be stored ({0}): check the disk of the data directory")]
    Download(#[from] io::Error),
}

pub(crate) struct ReplicaReader {
    pub(crate) scrubber: Scrubber,
    puller: Puller,
    /// Start and end of the last remote read.
    last_remote_read: Range<Time>,
}

impl ReplicaReader {
    pub(crate) fn new(scrubber: &Scrubber) -> ReplicaReader {
        let keyring = scrubber.shared.keyring.clone();
        let me = scrubber.shared.me.clone();
        ReplicaReader {
            scrubber: scrubber.clone(),
            puller: Puller::new(Dialer::for_member(keyring), Some(me)),
            last_remote_read: Default::default(),
        }
    }

    /// Opens a model's file without reading it into memory. That is the local replica, or else a
    /// copy from another node, which is kept in `downloads`.
    pub(crate) fn open(
        &mut self,
        file: &LocatedBlob,
        downloads: &WeightsCache,
    ) -> Result<WeightsFile, ReadError> {
        let Blob { id, bytes, digest, .. } = file.blob;
        if bytes > FILE_BYTES_MAX {
            return Err(ReadError::TooLarge { bytes, bytes_max: FILE_BYTES_MAX });
        }
        let local_error = match self.scrubber.blobs.open_expecting(id, digest) {
            Ok(replica) => return Ok(WeightsFile::new(replica, 0..bytes).with_digest(digest)),
            Err(DiskError::BlobNotFound(_)) => ReadError::NoReplica,
            Err(error) => ReadError::Local(self.scrubber.report_if_lost(id, error)),
        };
        let copy = downloads.obtain(digest, bytes, |copy| {
            let mut pulled = self.puller.read(std::slice::from_ref(file), copy);
            match (pulled.sink_error, pulled.results.remove(0)) {
                (Some(error), _) => Err(error.into()),
                (None, result) => result.map_err(ReadError::Remote),
            }
        });
        match copy {
            Err(ReadError::Remote(PullError::NoSource)) => Err(local_error),
            copy => copy,
        }
    }

    /// Reads a file into memory from the local replica, falling back to other nodes.
    pub(crate) fn read(
        &mut self,
        file: &LocatedBlob,
        bytes_max: u64,
    ) -> Result<Vec<u8>, ReadError> {
        match read_local(&self.scrubber, file, bytes_max) {
            // A file that exceeds the limit would be too large on any node.
            Err(error) if file.blob.bytes <= bytes_max => {
                let mut contents = self.read_remote(std::slice::from_ref(file), vec![error]);
                contents.pop().expect("one result per file")
            }
            content => content,
        }
    }

    /// Returns how long the last read from another node went on after `time`.
    pub(crate) fn waited_since(&self, time: Time) -> Duration {
        self.last_remote_read.end.since(self.last_remote_read.start.max(time))
    }

    /// Reads files from other nodes. `local_errors` holds the reason why each local read failed,
    /// which is returned for a file that has no other holder.
    pub(crate) fn read_remote(
        &mut self,
        files: &[LocatedBlob],
        local_errors: Vec<ReadError>,
    ) -> Vec<Result<Vec<u8>, ReadError>> {
        let mut contents = vec![Vec::new(); files.len()];
        let clock = self.scrubber.shared.clock;
        let started = clock.now();
        let results = self.puller.read(files, &mut contents).results;
        self.last_remote_read = started..clock.now();
        let outcomes = results.into_iter().zip(contents).zip(local_errors);
        let outcomes = outcomes.map(|((result, content), local_error)| match result {
            Ok(()) => Ok(content),
            Err(PullError::NoSource) => Err(local_error),
            Err(error) => Err(ReadError::Remote(error)),
        });
        outcomes.collect()
    }
}

pub(crate) fn read_local(
    scrubber: &Scrubber,
    file: &LocatedBlob,
    bytes_max: u64,
) -> Result<Vec<u8>, ReadError> {
    if file.blob.bytes > bytes_max {
        return Err(ReadError::TooLarge { bytes: file.blob.bytes, bytes_max });
    }
    match scrubber.blobs.read_expecting(file.blob.id, file.blob.bytes, file.blob.digest) {
        Ok(content) => Ok(content),
        Err(DiskError::BlobNotFound(_)) => Err(ReadError::NoReplica),
        Err(error) => Err(ReadError::Local(scrubber.report_if_lost(file.blob.id, error))),
    }
}
