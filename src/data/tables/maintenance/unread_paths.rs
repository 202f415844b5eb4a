//! The *unread paths* of a run: the directories, lists, shards and members that it could not read,
//! and the gaps in its glob. The inputs below such a path may still exist, so their results are
//! stale rather than vanished, and `--prune` removes nothing.

use std::collections::BTreeMap;

use dlc_types::parts::IdentityKind;
use dlc_types::row::Row;
use dlc_types::source::address::redact;
use dlc_types::source::selection::{Format, literal_start};
use rangemap::RangeSet;

use crate::part::index::identity_of;
use crate::settings::roots::Roots;
use crate::table::destination::Editor;

/// A path that a run could not read, or in which it has found no input.
pub(crate) struct UnreadPath {
    pub(crate) file: String,
    pub(crate) reason: String,
    pub(crate) kind: IdentityKind,
    /// The serials of the run's error rows for this path.
    serials: RangeSet<u64>,
    /// Whether the table has earlier results at or below this path.
    has_results: bool,
}

/// The unread paths of one run.
pub(crate) struct UnreadPaths {
    roots: Roots,
    /// The paths by their absolute addresses. For a glob that matches nothing, the key is its
    /// literal prefix.
    by_address: BTreeMap<String, UnreadPath>,
    /// Whether the table's list entries come from this run's dataset. A dataset of image files has
    /// no lists, and in a table with several datasets the entries may come from any of them.
    has_own_lists: bool,
    /// The address of a path that may be or contain a list. A row does not record its list, so this
    /// path stands for all entries.
    list_address: Option<String>,
}

impl UnreadPaths {
    pub(crate) fn new(editor: &Editor) -> UnreadPaths {
        let settings = &editor.destination.lease.record.settings;
        UnreadPaths {
            roots: settings.roots(),
            by_address: BTreeMap::new(),
            has_own_lists: editor.orders.format != Format::Images && !settings.has_several_datasets,
            list_address: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_address.is_empty()
    }

    /// Adds the path of an unread `row`, which has failed for this `reason`.
    pub(crate) fn add(&mut self, row: &Row, reason: &str) {
        let identity = identity_of(row);
        let kind = identity.kind;
        let path = match kind {
            IdentityKind::Missing => literal_start(&row.file),
            _ => row.file.clone(),
        };
        let address = self.roots.address(identity.root_index(), &path);
        // A path that is unreadable explains missing entries better than an empty directory does.
        let is_better = self.list_address.is_none() || kind != IdentityKind::EmptyDirectory;
        if self.has_own_lists && kind.is_fault() && is_better {
            self.list_address = Some(address.clone());
        }
        let path = self.by_address.entry(address).or_insert_with(|| UnreadPath {
            file: row.file.clone(),
            reason: reason.into(),
            kind,
            serials: RangeSet::new(),
            has_results: false,
        });
        path.serials.insert(identity.serial()..identity.serial() + 1);
    }

    /// Returns the longest path that may contain the input of the earlier `result`, and records
    /// that this path has results.
    pub(crate) fn attribute(&mut self, result: &Row) -> Option<&UnreadPath> {
        let address = match identity_of(result).kind {
            IdentityKind::Entry => self.list_address.clone()?,
            _ => self.find_ancestor(result)?,
        };
        let path = self.by_address.get_mut(&address).expect("the address is that of a path");
        path.has_results = true;
        Some(path)
    }

    fn find_ancestor(&self, row: &Row) -> Option<String> {
        let identity = identity_of(row);
        let address = self.roots.address(identity.root_index(), &row.file);
        for end in (0..=address.len()).rev() {
            let Some((prefix, rest)) = address.split_at_checked(end) else { continue };
            let Some(path) = self.by_address.get(prefix) else { continue };
            // `a` covers `a/1.jpg` and the member `a#1`, but not `ab.jpg`.
            let is_below = rest.is_empty()
                || rest.starts_with('/')
                || rest.starts_with('#') && identity.kind.is_member();
            // The literal prefix of a glob may end within a name.
            if is_below || path.kind == IdentityKind::Missing {
                return Some(prefix.into());
            }
        }
        None
    }

    /// Returns the serials of the error rows that must leave the table. A path keeps its error row
    /// only if it has no results, and if a first run would write that row.
    pub(crate) fn surplus_serials(&self) -> RangeSet<u64> {
        let paths = self.by_address.values();
        let surplus = paths.filter(|path| path.has_results || path.kind.is_skipped());
        surplus.flat_map(|path| path.serials.iter().cloned()).collect()
    }

    /// Describes a path because of which `--prune` must remove nothing, if there is any.
    pub(crate) fn describe_obstacle(&self) -> Option<String> {
        for UnreadPath { file, reason, kind, has_results, .. } in self.by_address.values() {
            let file = redact(file);
            if *kind != IdentityKind::EmptyDirectory {
                return Some(format!("{file} cannot be read ({reason})"));
            }
            if *has_results {
                return Some(format!(
                    "{file} is empty, or has no images (mount or restore it, or delete it if its \
                     images are gone)"
                ));
            }
        }
        None
    }
}
