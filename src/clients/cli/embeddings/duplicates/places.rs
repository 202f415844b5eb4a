//! What the names of grouped rows lead to on this machine. Deleting the names whose `keep` is false
//! must leave a readable file in each group.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::vectors::Vectors;
use crate::jobs::evaluate::DatasetImages;

/// What a row's name leads to. The earlier in this order, the safer it is to keep.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    File,
    /// A URL, an object, the member of a shard, or a file in an unknown directory.
    Unseen,
    /// A symbolic link, and the length of its chain of links.
    Link(usize),
    Missing,
}

/// What tells the files behind two names apart.
#[derive(PartialEq, Eq)]
enum FileId {
    /// The entry that deleting the name would remove, in the real path of its directory.
    Entry(PathBuf),
    /// The size and the times that a directory table has recorded. A link has those of its target,
    /// and a copy has another change time, unless both were written within one tick of the clock.
    Stamp { content: u64, change_time: u32 },
}

/// The places of some rows.
#[derive(Default)]
pub(super) struct Places(HashMap<usize, (Place, Option<FileId>)>);

impl Places {
    /// Examines the files of `rows`. Without `images`, only an absolute path can be examined.
    pub(super) fn find(
        images: Option<&DatasetImages>,
        vectors: &Vectors,
        rows: impl Iterator<Item = usize>,
    ) -> Places {
        let find_row = |row: usize| {
            let file = &vectors.files[row];
            let address = images.map_or(Some(file.clone()), |images| images.address_of_file(file));
            let path = address.map(PathBuf::from).filter(|path| path.is_absolute());
            let place = path.as_deref().map_or(Place::Unseen, place_of);
            let id = match place {
                Place::File | Place::Link(_) => path.as_deref().and_then(entry_of),
                Place::Unseen | Place::Missing => recorded_stamp(vectors, row),
            };
            (row, (place, id))
        };
        Places(rows.map(find_row).collect())
    }

    pub(super) fn of(&self, row: usize) -> Place {
        self.0.get(&row).map_or(Place::Unseen, |(place, _)| *place)
    }

    /// Returns whether two rows may name one file, as through a link to its directory.
    pub(super) fn may_be_one_file(&self, first: usize, second: usize) -> bool {
        let id = |row| self.0.get(&row).and_then(|(_, id)| id.as_ref());
        id(first).is_some() && id(first) == id(second)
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

fn entry_of(path: &Path) -> Option<FileId> {
    Some(FileId::Entry(path.parent()?.canonicalize().ok()?.join(path.file_name()?)))
}

fn recorded_stamp(vectors: &Vectors, row: usize) -> Option<FileId> {
    // Only a file has a change time.
    let identity = vectors.identities[row].filter(|identity| identity.change_time != 0)?;
    Some(FileId::Stamp { content: identity.content, change_time: identity.change_time })
}
