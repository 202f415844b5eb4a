//! A worker's side of adding a part to a table: it stages the part in the destination.
//!
//! A worker needs no [table lease](crate::table::table_lease), because readers ignore staged files,
//! and only the writer renames them. So a worker that is paused at any step can leave only a staged
//! file, which the next holder of the lease deletes.

use dlc_types::part_format::{PartKind, StagingArea};
use dlc_types::parts::DestinationFile;
use dlc_types::{Blob, BlobId, Digest, FileName, UploadedFile};

use crate::environment::{Storage, StorageError};
use crate::part::head_of;
use crate::storage::contents::read_json;
use crate::table::table_lease::TableLeaseRecord;

/// Why a worker cannot stage a part. Each message can follow "cannot write to DESTINATION: ".
#[derive(Debug, thiserror::Error)]
pub enum StagingError {
    /// An access has failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The writer has been replaced or has finished, or it sees a different directory at this path
    /// than the worker does.
    #[error("this node does not see the current lease of the job there")]
    NoLease,
}

/// The next access to the destination.
#[derive(Clone, Copy)]
enum Step {
    /// Reads the table lease, to check that this node sees the same directory as the writer.
    CheckBefore,
    Create,
    /// Reads the table lease again, to check that a writer will still rename or delete the file.
    CheckAfter,
}

/// The state machine with which a worker stages one part.
pub struct Staging {
    area: StagingArea,
    blob: Blob,
    /// The length of the file's start, up to the end of the index that dlc embeds in it. The digest
    /// in `blob` covers only these bytes.
    head_bytes: u64,
    content: Vec<u8>,
    next: Step,
}

impl Staging {
    /// Begins to stage the `content` of the part to which the coordinator has given this `id` and
    /// `name`.
    ///
    /// # Panics
    /// If `content` is not a result of [`encode_part`](crate::part::encode_part).
    pub fn new(id: BlobId, name: FileName, area: StagingArea, content: Vec<u8>) -> Staging {
        let head = head_of(&content).expect("the content is a part");
        let bytes = content.len() as u64;
        let blob = Blob { id, name, bytes, digest: Digest::of(head) };
        Staging { area, blob, head_bytes: head.len() as u64, content, next: Step::CheckBefore }
    }

    /// Makes the next access to the storage, which may block. Once the file is stored, returns its
    /// description for the Raft log.
    ///
    /// # Errors
    /// The part is not stored, and no further step may be made.
    pub fn step(
        &mut self,
        storage: &dyn Storage,
    ) -> Result<Option<(UploadedFile, PartKind)>, StagingError> {
        let epoch = self.area.epoch;
        let file = DestinationFile::StagedPart { epoch, id: self.blob.id };
        match self.next {
            Step::CheckBefore => {
                self.check_table_lease(storage)?;
                self.next = Step::Create;
                Ok(None)
            }
            Step::Create => {
                // A request that has failed may still have taken effect.
                storage.create(file, &self.content).inspect_err(|_| discard(storage, file))?;
                self.next = Step::CheckAfter;
                Ok(None)
            }
            Step::CheckAfter => {
                self.check_table_lease(storage).inspect_err(|_| discard(storage, file))?;
                let staged = UploadedFile { blob: self.blob.clone(), replicas: Vec::new() };
                Ok(Some((staged, PartKind::Staged { epoch, head_bytes: self.head_bytes })))
            }
        }
    }

    fn check_table_lease(&self, storage: &dyn Storage) -> Result<(), StagingError> {
        match read_json::<TableLeaseRecord>(storage, DestinationFile::TableLease(self.area.epoch)) {
            Ok(Some(lease)) if lease.run == self.area.run.to_string() && !lease.is_released => {
                Ok(())
            }
            Ok(_) | Err(StorageError::Missing) => Err(StagingError::NoLease),
            Err(error) => Err(error.into()),
        }
    }
}

fn discard(storage: &dyn Storage, file: DestinationFile) {
    // If this fails, the end of this run or the start of the next run deletes the file.
    let _ = storage.delete(file);
}
