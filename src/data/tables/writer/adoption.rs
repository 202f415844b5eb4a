//! Adds the committed parts to a job's table (*adopts* them).
//!
//! The [writer](crate::Writer) reads only the index and the footer of a part, and never decodes the
//! rows. It renames a part that a worker has staged, and copies a part that is in SDFS. The log
//! determines the name of each part, so a new writer adopts no part a second time. A new writer
//! deletes the parts that are still staged, and their rows are computed again.

use dlc_types::encoding::stored::Stored as _;
use dlc_types::part_format::PartKind;
use dlc_types::parts::{DestinationFile, PartFile, PartName};
use dlc_types::row::Row;
use dlc_types::source::listing::ByteRange;
use dlc_types::{Blob, BlobId, Digest};

use crate::environment::{Environment, StorageError};
use crate::error::WriteError;
use crate::orders::PendingPart;
use crate::part::footer::has_intact_footer;
use crate::part::index::PartIndex;
use crate::part::part_reader::PartReader;
use crate::table::destination::Editor;
use crate::table::table_lease::Rename;

/// Which of the committed parts are in the table, and which are lost, once the queued file
/// operations are done.
#[derive(Default)]
pub(crate) struct Adopted {
    /// The parts that are in the table.
    pub(crate) written: Vec<BlobId>,
    /// The workers' temporary files that are gone, or cannot be read.
    pub(crate) lost: Vec<BlobId>,
    /// Whether a staged part was lost although the table lease has not changed hands since it was
    /// written. This node may then be unable to read any worker's files, for example because the
    /// workers run as another user.
    pub(crate) is_staging_broken: bool,
}

/// A committed part that is still staged.
struct StagedPart<'a> {
    blob: &'a Blob,
    /// The epoch in which the worker has written the file.
    epoch: u32,
    /// The size of the file's header and index. The digest in `blob` is that of these bytes.
    head_bytes: u64,
    name: PartName,
}

impl StagedPart<'_> {
    fn file(&self) -> DestinationFile {
        DestinationFile::StagedPart { epoch: self.epoch, id: self.blob.id }
    }

    /// Reads the index, and verifies the head and the footer. Returns `None` if they have changed.
    fn read_index(&self, environment: &dyn Environment) -> Result<Option<PartIndex>, WriteError> {
        let storage = environment.storage();
        let head = storage.read(self.file(), ByteRange { offset: 0, length: self.head_bytes })?;
        if Digest::of(&head) != self.blob.digest {
            return Ok(None);
        }
        let index = PartIndex::of_head(&head, self.blob.bytes);
        let index = index.map_err(|cause| WriteError::Damaged(self.name, cause))?;
        let reader = PartReader::new(storage, self.file(), self.blob.bytes, &head);
        Ok(has_intact_footer(&reader, &index)?.then_some(index))
    }
}

/// Queues the changes that add the next `pending` parts to the table. Returns `None` if no part is
/// pending, or none can be read now.
pub(crate) fn adopt(
    editor: &mut Editor,
    pending: &[&PendingPart],
) -> Result<Option<Adopted>, WriteError> {
    let mut staged = Vec::new();
    for part in pending {
        let blob = &part.file.blob;
        let name = editor.destination.committed_name(part.sequence);
        let written = Adopted { written: vec![blob.id], ..Adopted::default() };
        // A previous writer has added the part to the table, and has died before the log knew.
        if editor.destination.table.contains(name) {
            return Ok(Some(written));
        }
        if let PartKind::Staged { epoch, head_bytes } = part.kind {
            staged.push(StagedPart { blob, epoch, head_bytes, name });
            continue;
        }
        // This part is in SDFS. It waits for a later call if older staged parts must be renamed
        // first. If it cannot be read now, it is skipped, so that it holds up no other part.
        if staged.is_empty()
            && let Some(content) = editor.batches.environment().read_stored(&part.file)
        {
            match part.kind {
                PartKind::Settled => write_settled(editor, name, &content)?,
                _ => copy(editor, name, content)?,
            }
            return Ok(Some(written));
        }
    }
    if staged.is_empty() {
        return Ok(None);
    }
    staged.truncate(editor.batches.size_max());
    rename(editor, &staged).map(Some)
}

/// Verifies each of the staged `parts`, and queues its rename. A file that is missing, inaccessible
/// or changed is reported as lost.
fn rename(editor: &mut Editor, parts: &[StagedPart]) -> Result<Adopted, WriteError> {
    let environment = editor.batches.environment();
    let indexes = editor.batches.map(parts, |part| match part.read_index(environment) {
        Err(WriteError::Storage(
            StorageError::Missing | StorageError::Denied(_) | StorageError::Unusable(_),
        )) => Ok(None),
        result => result,
    });
    // Nothing changes unless all reads have succeeded, so that the step can be repeated.
    let indexes = indexes.into_iter().collect::<Result<Vec<_>, _>>()?;
    let mut adopted = Adopted::default();
    let mut renames = Vec::new();
    for (part, index) in parts.iter().zip(indexes) {
        let StagedPart { blob, name, .. } = *part;
        let Some(index) = index else {
            adopted.lost.push(blob.id);
            adopted.is_staging_broken |= part.epoch == editor.destination.lease.epoch;
            continue;
        };
        editor.destination.insert(PartFile { name, bytes: blob.bytes }, index)?;
        renames.push(Rename { from: part.file(), to: DestinationFile::Part(name) });
        adopted.written.push(blob.id);
    }
    // This also queues a check of the table lease, which is needed even without renames: the parts
    // may be missing because a new writer has taken over the table.
    editor.destination.lease.rename_all(renames);
    Ok(adopted)
}

/// Queues the writing of a part whose `content` was read from SDFS.
fn copy(editor: &mut Editor, name: PartName, content: Vec<u8>) -> Result<(), WriteError> {
    let index = PartIndex::of_file(&content).map_err(|cause| WriteError::Damaged(name, cause))?;
    editor.destination.insert(PartFile { name, bytes: content.len() as u64 }, index)?;
    editor.destination.lease.publish(DestinationFile::Part(name), content);
    Ok(())
}

/// Queues the writing of rows for which no model has run, as for unreadable inputs.
fn write_settled(editor: &mut Editor, name: PartName, content: &[u8]) -> Result<(), WriteError> {
    let rows =
        Vec::<Row>::from_stored(content).map_err(|cause| WriteError::Encode(cause.into()))?;
    editor.publish(name, &rows)
}
