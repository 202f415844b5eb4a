//! Sorts the files of a destination by what they are.

use dlc_protocol::listing::ByteRange;
use dlc_protocol::parts::{DestinationFile, PartFile};
use serde::de::DeserializeOwned;

use crate::environment::{Storage, StorageError, StoredFile};

/// No lease or manifest of ours is larger, in bytes.
const JSON_BYTES_MAX: u64 = 64 << 20;

/// Whether a listing ends at the first foreign file, as there may be millions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfForeign {
    Stop,
    Continue,
}

/// The files of a destination. Each list is sorted, oldest first.
#[derive(Default)]
pub(crate) struct Contents {
    pub(crate) parts: Vec<PartFile>,
    pub(crate) leases: Vec<u32>,
    /// Each with the epoch of its writer.
    pub(crate) staged: Vec<(u32, DestinationFile)>,
    /// Likewise.
    pub(crate) notes: Vec<(u32, DestinationFile)>,
    pub(crate) has_manifest: bool,
    /// The name of a foreign file.
    pub(crate) foreign: Option<String>,
}

impl Contents {
    /// Lists the files whose names begin with `prefix`.
    pub(crate) fn list(
        storage: &dyn Storage,
        prefix: &str,
        if_foreign: IfForeign,
    ) -> Result<Contents, StorageError> {
        let mut contents = Contents::default();
        for file in storage.list(prefix)? {
            contents.add(file?);
            if contents.foreign.is_some() && if_foreign == IfForeign::Stop {
                break;
            }
        }
        contents.parts.sort();
        contents.parts.dedup();
        contents.leases.sort();
        contents.staged.sort();
        contents.notes.sort();
        Ok(contents)
    }

    fn add(&mut self, StoredFile { name, bytes }: StoredFile) {
        match DestinationFile::parse(&name).zip(bytes) {
            Some((DestinationFile::Part(name), bytes)) => self.parts.push(PartFile { name, bytes }),
            Some((DestinationFile::Manifest, _)) => self.has_manifest = true,
            Some((DestinationFile::Lease(epoch), _)) => self.leases.push(epoch),
            Some((
                file @ (DestinationFile::Staged { epoch, .. }
                | DestinationFile::StagedPart { epoch, .. }),
                _,
            )) => self.staged.push((epoch, file)),
            Some((file @ DestinationFile::Deferred { epoch, .. }, _)) => {
                self.notes.push((epoch, file))
            }
            // That directory belongs to the user, whatever is in it.
            Some((DestinationFile::Removed { .. }, _)) => {}
            None if name.split('/').next() == Some(DestinationFile::REMOVED_DIRECTORY) => {}
            // File systems, file managers and schedulers make these. No reader takes them for rows.
            None if name.starts_with('.') || name == "lost+found" || name == "_SUCCESS" => {}
            None => self.foreign = Some(name),
        }
    }

    /// Returns an epoch that no writer has used.
    pub(crate) fn next_epoch(&self) -> u32 {
        // Parts count too, so that their names stay unique if someone has deleted the leases.
        let epochs = self.parts.iter().map(|part| &part.name.epoch).chain(&self.leases);
        epochs.max().map_or(1, |epoch| epoch + 1)
    }
}

/// Lists the parts of a destination, oldest first. May block.
///
/// # Errors
/// The storage fails.
pub fn list_parts(storage: &dyn Storage) -> Result<Vec<PartFile>, StorageError> {
    Ok(Contents::list(storage, "part-", IfForeign::Continue)?.parts)
}

/// Reads a lease or a manifest. Returns `None` if it is not valid.
pub(crate) fn read_json<T: DeserializeOwned>(
    storage: &dyn Storage,
    file: DestinationFile,
) -> Result<Option<T>, StorageError> {
    let content = storage.read(file, ByteRange { offset: 0, length: JSON_BYTES_MAX })?;
    Ok(serde_json::from_slice(&content).ok())
}
