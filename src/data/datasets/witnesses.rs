//! Recognizes a root on another machine by a few of its files, the *witnesses*. Device and inode
//! numbers differ between machines, and so may the S3 endpoints.
//!
//! A missing witness may just have been deleted, so the node may still read inputs. The witnesses
//! detect two faults that cause no read error: a node with a different directory would list the
//! wrong files, and a node with different contents under the same names, sizes and times would
//! compute wrong rows.
//!
//! A repeated run assumes that equal stamps mean equal contents anyway, so it compares only the
//! stamps.

use dlc_types::Digest;
use dlc_types::source::listing::{
    Access, FilePart, FileStamp, RelativePath, WITNESSES_MAX, Witness,
};

use crate::source::Source;
use dlc_storage::{Entry, EntryKind, FIRST_KEYS, FileError, RootError, SourceError, Store};

/// Only this many bytes are hashed of each sample file by which nodes compare their directories.
const HASHED_BYTES_MAX: u64 = 128 << 10;

/// The number of files that are tried to find one readable sample file.
const CANDIDATES_MAX: usize = 4;

/// The number of entries in a [`fingerprint`]. Every node examines them before a job can start.
const FINGERPRINT_ENTRIES: usize = 200;

/// Hashes the paths, sizes and times of the first inputs, and the first bytes of one input. Before
/// the dataset is listed, this shows which nodes have the same directory. An outdated cache of NFS
/// may tell two such nodes apart, which only leaves fewer candidates for listing the first page.
///
/// # Errors
/// As for [`Source::detect_format`].
pub fn fingerprint(source: &Source) -> Result<Digest, RootError> {
    let source = &source.clone().detect_format()?;
    // A bucket gets only one short listing request, because a long response could be stuck behind
    // the downloads of the nodes that have already started.
    let count = if source.store().is_remote() { FIRST_KEYS } else { FINGERPRINT_ENTRIES };
    let inputs = source
        .preview()?
        .filter(|entry| !matches!(entry, Ok(Entry { kind: EntryKind::Skipped(_), .. })));
    let mut paths = Vec::new();
    let mut files = Vec::new();
    for entry in inputs.take(count) {
        let Entry { path, kind } = entry?;
        if let EntryKind::File(stamp, _) = kind {
            files.push(FilePart::whole(path.clone(), stamp));
        }
        paths.push(path);
    }
    let witness = first_witness(source, &files);
    Ok(Digest::of(&dlc_types::encode(&(paths, files, witness))))
}

/// Chooses up to [`WITNESSES_MAX`] witnesses, spread evenly over `files`.
pub(crate) fn choose(source: &Source, files: &[FilePart]) -> Vec<Witness> {
    let parts = files.chunks(files.len().div_ceil(WITNESSES_MAX).max(1));
    parts.filter_map(|part| first_witness(source, part)).collect()
}

/// Returns the first of `files` that is readable and not empty as a witness: a sample file by which
/// nodes check that they see the same directory. A job that updates an existing table does not read
/// the file, so its witness has no digest.
fn first_witness(source: &Source, files: &[FilePart]) -> Option<Witness> {
    for FilePart { path, stamp, .. } in files.iter().take(CANDIDATES_MAX) {
        if stamp.bytes == 0 {
            continue;
        }
        if source.selection.is_repeated() {
            return Some(Witness { path: path.clone(), stamp: *stamp, digest: None });
        }
        if let Ok(digest) = hash(source.store(), path, *stamp) {
            return Some(Witness { path: path.clone(), stamp: *stamp, digest: Some(digest) });
        }
    }
    None
}

/// Compares `root` with the directory that was listed, by its `witnesses`. Files may have changed
/// since they were listed, so one match is enough for [`Access::Ready`].
///
/// # Errors
/// A witness has the expected size and time, but a different content. Sizes and times then do not
/// identify the files on this node.
pub fn verify(root: &dyn Store, witnesses: &[Witness]) -> Result<Access, RootError> {
    let mut has_match = false;
    let mut mismatch = None;
    for Witness { path, stamp, digest } in witnesses {
        let found = match digest {
            Some(_) => hash(root, path, *stamp).map(Some),
            None => check_stamp(root, path, *stamp).map(|()| None),
        };
        match found {
            Ok(found) if found == *digest => has_match = true,
            Ok(_) => return Err(RootError::Different(root.path().into(), path.clone())),
            Err(error) => mismatch = mismatch.or(Some((path, error))),
        }
    }
    if !has_match && let Some((path, error)) = mismatch {
        let root = root.path().display();
        let reason = format!("cannot tell that {root} is the listed directory: {path}: {error}");
        return Ok(Access::Unconfirmed(reason));
    }
    Ok(Access::Ready)
}

fn check_stamp(root: &dyn Store, path: &RelativePath, stamp: FileStamp) -> Result<(), SourceError> {
    if stamp.matches(root.stamp(path)?) { Ok(()) } else { Err(FileError::Changed.into()) }
}

fn hash(root: &dyn Store, path: &RelativePath, stamp: FileStamp) -> Result<Digest, SourceError> {
    let start = FilePart::whole(path.clone(), stamp).part(0, HASHED_BYTES_MAX);
    Ok(Digest::of(&root.read(&start)?))
}
