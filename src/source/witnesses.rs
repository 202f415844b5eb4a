//! Recognizes a root on another machine by a few of its files. Device and inode numbers differ
//! between machines, and so may the S3 endpoints.

use dlc_protocol::listing::{FileStamp, ListedFile, Locator, RelativePath, WITNESSES_MAX, Witness};
use dlc_protocol::types::Digest;

use crate::error::{FileError, RootError, SourceError};
use crate::s3::FIRST_KEYS;
use crate::source::{Item, Source};
use crate::store::Store;

/// Only this many bytes of a witness are hashed.
const HASHED_BYTES_MAX: u64 = 16 << 20;

/// The number of files that are tried for one witness.
const CANDIDATES_MAX: usize = 32;

/// The number of entries in a [`fingerprint`]. Every node examines them before a job can start.
const FINGERPRINT_ENTRIES: usize = 200;

/// Hashes the paths, sizes and times of the first inputs, and the content of one. Before there are
/// witnesses, this shows which nodes have the same directory.
///
/// # Errors
/// The failure of the root.
pub fn fingerprint(source: &dyn Source) -> Result<Digest, RootError> {
    // A long response could be stuck behind the downloads of the nodes that have already started.
    let count = if source.store().is_remote() { FIRST_KEYS } else { FINGERPRINT_ENTRIES };
    let mut files = Vec::new();
    for item in source.list(None)? {
        if let Item::Input { file, .. } = item? {
            files.push(file);
        }
        if files.len() == count {
            break;
        }
    }
    let witness = first_witness(source.store(), &files)?;
    if let (None, Some(file)) = (&witness, files.first()) {
        // Credentials that may list but not read would give each object an error row.
        // An image file whose first bytes were denied has no locator, but its key is its path.
        let key = RelativePath(file.key.as_bytes().into());
        source.store().check_permission(file.locator.as_ref().map_or(&key, |at| &at.path))?;
    }
    Ok(Digest::of(&dlc_protocol::encode(&(files, witness))))
}

/// Hashes some files that are spread over `files`.
pub(crate) fn choose(root: &dyn Store, files: &[ListedFile]) -> Result<Vec<Witness>, RootError> {
    let mut witnesses = Vec::new();
    for part in files.chunks(files.len().div_ceil(WITNESSES_MAX).max(1)) {
        witnesses.extend(first_witness(root, part)?);
    }
    Ok(witnesses)
}

/// Hashes the first of `files` that is readable and not empty.
fn first_witness(root: &dyn Store, files: &[ListedFile]) -> Result<Option<Witness>, RootError> {
    let candidates = files.iter().take(CANDIDATES_MAX).flat_map(|file| &file.locator);
    for &Locator { ref path, stamp, .. } in candidates.filter(|locator| locator.stamp.bytes > 0) {
        match hash(root, path, stamp) {
            Ok(digest) => return Ok(Some(Witness { path: path.clone(), stamp, digest })),
            Err(SourceError::File(_)) => {}
            Err(SourceError::Root(error)) => return Err(error),
        }
    }
    Ok(None)
}

/// Checks that `root` is the directory that the `witnesses` come from.
///
/// Files may have changed since they were listed, so one match is enough. But a file with the same
/// size and time and another content shows that no stamp in this directory can be trusted.
///
/// # Errors
/// [`RootError::Different`], or the failure of the root.
pub fn verify(root: &dyn Store, witnesses: &[Witness]) -> Result<(), RootError> {
    let different = |witness: &Witness, reason| RootError::Different {
        path: root.path().into(),
        file: witness.path.to_string(),
        reason,
    };
    let mut has_match = false;
    let mut mismatch = None;
    for witness in witnesses {
        let reason = match hash(root, &witness.path, witness.stamp) {
            Ok(digest) if digest == witness.digest => {
                has_match = true;
                continue;
            }
            Ok(_) => return Err(different(witness, "has another content")),
            Err(SourceError::Root(error)) => return Err(error),
            Err(SourceError::File(FileError::Changed)) => "has another size or time",
            Err(SourceError::File(FileError::Missing | FileError::ObjectMissing)) => "is missing",
            Err(SourceError::File(_)) => "cannot be read",
        };
        mismatch.get_or_insert_with(|| different(witness, reason));
    }
    mismatch.filter(|_| !has_match).map_or(Ok(()), Err)
}

fn hash(root: &dyn Store, path: &RelativePath, stamp: FileStamp) -> Result<Digest, SourceError> {
    let start = Locator::whole(path.clone(), stamp).part(0, HASHED_BYTES_MAX);
    Ok(Digest::of(&root.read(&start)?))
}
