//! What the names of grouped rows lead to on this machine. Deleting the names whose `keep` is false
//! must leave a readable file in each group.

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use dlc_os::progress;
use dlc_types::parts::Identity;

use super::vectors::Vectors;
use crate::jobs::evaluate::DatasetImages;

/// What a row's name leads to. The variants are sorted, with the best one to keep first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    File,
    /// A URL, an object, the member of a shard, or a file in an unknown directory.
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
    stamp: Option<Stamp>,
}

/// The places of some rows.
#[derive(Default)]
pub(super) struct Places(HashMap<usize, Examined>);

impl Places {
    /// Examines the files of `rows`. Without `images`, only an absolute path can be examined.
    pub(super) fn find(
        images: Option<&DatasetImages>,
        vectors: &Vectors,
        rows: &[usize],
    ) -> Places {
        let find_row = |&row: &usize| {
            let file = &vectors.files[row];
            let address = images.map_or(Some(file.clone()), |images| images.address_of_file(file));
            let path = address.map(PathBuf::from).filter(|path| path.is_absolute());
            let _watch = path.as_deref().map(progress::watch);
            let place = path.as_deref().map_or(Place::Unseen, place_of);
            let entry = path.filter(|_| matches!(place, Place::File | Place::Link(_)));
            let entry = entry.as_deref().and_then(entry_of);
            (row, Examined { place, entry, stamp: vectors.identities[row].and_then(stamp_of) })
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
        match (&first.entry, &second.entry) {
            (Some(first), Some(second)) => first == second,
            _ => first.stamp.is_some() && first.stamp == second.stamp,
        }
    }
}

fn place_of(path: &Path) -> Place {
    if !path.is_file() {
        // A path that is not UTF-8 is escaped in its row, and cannot be restored.
        let is_escaped = path.to_string_lossy().contains("\\x");
        return if is_escaped { Place::Unseen } else { Place::Missing };
    }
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
    // An object, a URL and the member of a shard have no change time, and cannot be links.
    (change_time != 0).then_some(Stamp { content, change_time })
}
