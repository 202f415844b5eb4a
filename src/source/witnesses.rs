//! Recognizes a directory on another machine, whose device and inode numbers differ, by a few of
//! its files.

use dlc_protocol::listing::{FileStamp, ListedFile, RelativePath, WITNESSES_MAX, Witness};
use dlc_protocol::types::Digest;

use crate::error::{FileError, RootError, SourceError};
use crate::root::Root;
use crate::walk::{Entry, Walk};

/// Only this many bytes of a witness are hashed.
const HASHED_BYTES_MAX: u64 = 16 << 20;

/// The number of entries in a [`fingerprint`]. Every node examines them before a job can start.
const FINGERPRINT_ENTRIES: usize = 200;

/// Hashes the paths, sizes and times of the first inputs, and the content of one. Before there are
/// witnesses, this shows which nodes have the same directory.
///
/// # Errors
/// The failure of the root.
pub fn fingerprint(root: Root) -> Result<Digest, RootError> {
    let mut walk = Walk::new(root, None)?;
    let mut files = Vec::new();
    for entry in walk.by_ref().take(FINGERPRINT_ENTRIES) {
        let Entry { path, stamp } = entry?;
        files.push(ListedFile { path, truth: None, stamp: stamp.map_err(|it| it.to_string()) });
    }
    let witness = first_witness(walk.root(), &files)?;
    Ok(Digest::of(&dlc_protocol::encode(&(files, witness))))
}

/// Hashes some files that are spread over `files`.
pub(crate) fn choose(root: &Root, files: &[ListedFile]) -> Result<Vec<Witness>, RootError> {
    let mut witnesses = Vec::new();
    for part in files.chunks(files.len().div_ceil(WITNESSES_MAX).max(1)) {
        witnesses.extend(first_witness(root, part)?);
    }
    Ok(witnesses)
}

/// Hashes the first of `files` that is readable and not empty.
fn first_witness(root: &Root, files: &[ListedFile]) -> Result<Option<Witness>, RootError> {
    for ListedFile { path, stamp, .. } in files {
        let Ok(stamp @ FileStamp { bytes: 1.., .. }) = *stamp else { continue };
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
pub fn verify(root: &Root, witnesses: &[Witness]) -> Result<(), RootError> {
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
            Err(SourceError::File(FileError::Missing)) => "is missing",
            Err(SourceError::File(_)) => "cannot be read",
        };
        mismatch.get_or_insert_with(|| different(witness, reason));
    }
    mismatch.filter(|_| !has_match).map_or(Ok(()), Err)
}

fn hash(root: &Root, path: &RelativePath, stamp: FileStamp) -> Result<Digest, SourceError> {
    let file = root.open_file(path)?;
    if file.stamp != stamp {
        return Err(FileError::Changed.into());
    }
    Ok(Digest::of(&file.read_up_to(HASHED_BYTES_MAX)?))
}
