//! Lists the files of a destination, and groups them by kind.
//!
//! A *destination* is the directory or bucket prefix of a job's output table (`--out DIR/`). A
//! *part* is one Parquet file of the table. The *writer* is the node that manages the table for the
//! job. The writer holds a *lease*, a lock file whose number (*epoch*) rises with each acquisition.
//! *Deferred rows* are set aside until the end of the run, because their inputs may keep an earlier
//! result.

use dlc_protocol::json::{self, JsonKind};
use dlc_protocol::listing::ByteRange;
use dlc_protocol::parts::{DestinationFile, PartFile};
use serde::de::DeserializeOwned;

use crate::environment::{Storage, StorageError, StoredFile};

/// The maximum number of bytes that are read of a lease or a manifest.
const JSON_BYTES_MAX: u64 = 64 << 20;

/// Whether a listing ends at the first *foreign* file, which dlc has not written. A wrong directory
/// may have millions of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfForeign {
    Stop,
    Continue,
}

/// The files of an output directory. Each list is sorted, oldest first.
#[derive(Default)]
pub(crate) struct Contents {
    pub(crate) parts: Vec<PartFile>,
    /// The numbers (epochs) of the lock files, called leases. Only the holder of the highest may
    /// change the table.
    pub(crate) leases: Vec<u32>,
    /// The temporary files that wait for a rename, each with the number of the lease under which it
    /// was written.
    pub(crate) staged: Vec<(u32, DestinationFile)>,
    /// The files of rows that are set aside until their job ends, because their inputs may keep an
    /// earlier result. Each file comes with the number (epoch) of that job's first lock file.
    pub(crate) deferred: Vec<(u32, DestinationFile)>,
    pub(crate) has_manifest: bool,
    /// The name of a file that dlc has not written, if the listing has found any.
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
        contents.deferred.sort();
        Ok(contents)
    }

    fn add(&mut self, StoredFile { name, bytes }: StoredFile) {
        let (Some(file), Some(bytes)) = (DestinationFile::parse(&name), bytes) else {
            // `_removed/` belongs to the user, whatever is in it.
            let is_in_removed = name.split('/').next() == Some(DestinationFile::REMOVED_DIRECTORY);
            // File systems, file managers and schedulers make these. No reader takes them for rows.
            let is_harmless = name.starts_with('.') || name == "lost+found" || name == "_SUCCESS";
            if !is_in_removed && !is_harmless {
                self.foreign = Some(name);
            }
            return;
        };
        match file {
            DestinationFile::Part(name) => self.parts.push(PartFile { name, bytes }),
            DestinationFile::Manifest => self.has_manifest = true,
            DestinationFile::Lease(epoch) => self.leases.push(epoch),
            DestinationFile::Staged { epoch, .. } | DestinationFile::StagedPart { epoch, .. } => {
                self.staged.push((epoch, file));
            }
            DestinationFile::Deferred { epoch, .. } => self.deferred.push((epoch, file)),
            DestinationFile::Removed { .. } | DestinationFile::Marker { .. } => {}
        }
    }

    /// Returns the number for the next lease file, which is higher than any number used in this
    /// table.
    pub(crate) fn next_epoch(&self) -> u32 {
        // Parts count too, so that their names stay unique if someone has deleted the leases.
        let epochs = self.parts.iter().map(|part| &part.name.epoch).chain(&self.leases);
        epochs.max().map_or(1, |epoch| epoch + 1)
    }
}

/// Lists the Parquet files of an output directory, oldest first. May block.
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
    Ok(json::parse(&content, JsonKind::Table).ok())
}
