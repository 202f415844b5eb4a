//! Recognizes a directory on another machine, whose device and inode numbers differ, by a few of
//! its files.

use dlc_protocol::listing::{FileStamp, ListedFile, RelativePath, WITNESSES_MAX, Witness};
use dlc_protocol::types::Digest;

use crate::error::{FileError, RootError, SourceError};
use crate::root::Root;

/// Only this many bytes of a witness are hashed.
const HASHED_BYTES_MAX: u64 = 16 << 20;

/// Hashes some files that are spread over `files`.
pub(crate) fn choose(root: &Root, files: &[ListedFile]) -> Result<Vec<Witness>, RootError> {
    let mut witnesses = Vec::new();
    for part in files.chunks(files.len().div_ceil(WITNESSES_MAX).max(1)) {
        for ListedFile { path, stamp, .. } in part {
            let Ok(stamp @ FileStamp { bytes: 1.., .. }) = *stamp else { continue };
            match hash(root, path, stamp) {
                Ok(digest) => {
                    witnesses.push(Witness { path: path.clone(), stamp, digest });
                    break;
                }
                Err(SourceError::File(_)) => {}
                Err(SourceError::Root(error)) => return Err(error),
            }
        }
    }
    Ok(witnesses)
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
