//! What the names of grouped rows lead to on this machine. Deleting the names whose `keep` is false
//! must leave a readable file in each group.

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use dlc_os::progress;
use dlc_types::parts::{Identity, hash};
use dlc_types::source::address::is_in_bucket;

use super::located::{LocatedRows, is_escaped};
use super::vectors::Vectors;

/// What the name of a row, or of its shard, leads to. The variants are sorted, with the best one
/// to keep first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    /// A file or an object that was found.
    File,
    /// A URL, or anything in a dataset that is unknown or out of reach.
    Unseen,
    /// A symbolic link, and the length of its chain of links.
    Link(usize),
    Missing,
}

/// The directory entry that deleting a name would remove.
#[derive(PartialEq, Eq)]
struct Entry {
    /// The device and the inode of the directory, which may have several paths.
    device: u64,
    inode: u64,
    name: OsString,
}

/// The size and the times that a directory table has recorded. A link has the stamp of its target.
/// A copy has another change time, unless both files were written within one tick of the clock.
#[derive(PartialEq, Eq)]
struct Stamp {
    content: u64,
    change_time: u32,
}

/// What is known about the file of one row.
struct Examined {
    place: Place,
    entry: Option<Entry>,
    /// A hash of the name of the row's shard, which the other fields then describe.
    shard: Option<u64>,
    stamp: Option<Stamp>,
}

/// The places of some rows.
#[derive(Default)]
pub(super) struct Places(HashMap<usize, Examined>);

impl Places {
    /// Examines the files of `rows`. Unless a row is `located` in a dataset, only an absolute path
    /// can be examined.
    pub(super) fn find(located: Option<&LocatedRows>, vectors: &Vectors, rows: &[usize]) -> Places {
        let find_row = |&row: &usize| {
            let found = located.and_then(|located| located.get(&row));
            let (place, entry) = match found {
                Some(found) if is_in_bucket(&found.address) => {
                    (found.stamp.map_or(Place::Missing, |_| Place::File), None)
                }
                Some(found) => examine(&found.address),
                None => examine(&vectors.files[row]),
            };
            let identity = vectors.identities[row];
            let member = identity.filter(|identity| identity.kind.is_member());
            let (shard, stamp) = match (found, member) {
                (Some(found), _) if found.is_in_shard => {
                    (Some(hash(&found.address.as_ref())), None)
                }
                (_, Some(member)) => (Some(member.key[0]), Some(stamp_of_shard(member))),
                _ => (None, identity.and_then(stamp_of)),
            };
            (row, Examined { place, entry, shard, stamp })
        };
        Places(rows.iter().map(find_row).collect())
    }

    pub(super) fn of(&self, row: usize) -> Place {
        self.0.get(&row).map_or(Place::Unseen, |examined| examined.place)
    }

    /// Returns whether two rows may name one file, as through a link to its directory.
    pub(super) fn may_be_one_file(&self, first: usize, second: usize) -> bool {
        let (Some(first), Some(second)) = (self.0.get(&first), self.0.get(&second)) else {
            return false;
        };
        if first.shard.is_some() && first.shard == second.shard {
            return false;
        }
        match (&first.entry, &second.entry) {
            (Some(first), Some(second)) => first == second,
            _ => first.stamp.is_some() && first.stamp == second.stamp,
        }
    }
}

fn examine(name: &str) -> (Place, Option<Entry>) {
    let path = Path::new(name);
    if !path.is_absolute() {
        return (Place::Unseen, None);
    }
    let _watch = progress::watch(path);
    if path.is_file() {
        (place_of_file(path), entry_of(path))
    } else if is_escaped(name) {
        (Place::Unseen, None)
    } else {
        (Place::Missing, None)
    }
}

fn place_of_file(path: &Path) -> Place {
    let target = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    match std::iter::successors(target(&path.into()), target).count() {
        0 => Place::File,
        links => Place::Link(links),
    }
}

fn entry_of(path: &Path) -> Option<Entry> {
    let directory = path.parent()?.metadata().ok()?;
    Some(Entry { device: directory.dev(), inode: directory.ino(), name: path.file_name()?.into() })
}

fn stamp_of(Identity { content, change_time, .. }: Identity) -> Option<Stamp> {
    // An object and a URL have no change time, and cannot be links.
    (change_time != 0).then_some(Stamp { content, change_time })
}

/// A table records the size and the modification time of a shard, but not its change time.
fn stamp_of_shard(member: Identity) -> Stamp {
    Stamp { content: member.revision, change_time: 0 }
}
