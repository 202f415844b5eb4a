//! Serves the [parts](dlc_types::parts) of a table to clients, which may lack the mount or the
//! credentials for the destination.

use dlc_messages::client::{PART_CHUNK_MAX, Refusal, Reply};
use dlc_storage::Writable;
use dlc_tables::{StorageError, list_parts, recorded_commits};
use dlc_types::parts::{DestinationFile, PartName};
use dlc_types::source::listing::ByteRange;

/// Lists the parts of the table in the directory `root`. May block.
pub(crate) fn list(writable: &Writable, root: &str) -> Reply {
    let parts = writable.destination(root).and_then(|storage| list_parts(&*storage));
    parts.map_or_else(|error| refuse(root, &error), Reply::Parts)
}

/// Returns the Hugging Face commits of the models that computed the table in `root`. May block.
pub(crate) fn commits(writable: &Writable, root: &str) -> Reply {
    let commits = writable.destination(root).and_then(|storage| recorded_commits(&*storage));
    commits.map_or_else(|error| refuse(root, &error), Reply::TableCommits)
}

/// Reads up to [`PART_CHUNK_MAX`] bytes at `offset` of the part `name` in `root`. May block.
pub(crate) fn read(writable: &Writable, root: &str, name: PartName, offset: u64) -> Reply {
    let range = ByteRange { offset: offset.min(i64::MAX as u64), length: PART_CHUNK_MAX };
    let storage = writable.destination(root);
    match storage.and_then(|storage| storage.read(DestinationFile::Part(name), range)) {
        Ok(bytes) => Reply::Bytes(bytes),
        // The client notices the deletion, because it gets fewer bytes than the listed size.
        Err(StorageError::Missing) => Reply::Bytes(Vec::new()),
        Err(error) => refuse(root, &error),
    }
}

fn refuse(root: &str, error: &StorageError) -> Reply {
    Reply::Refused(Refusal::Failed(format!("cannot read {root}: {error}")))
}
