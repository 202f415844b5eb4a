//! Removes the rows that newer rows replace, in one scan of the parts of a table.
//!
//! A newer row replaces an older row with the same serial. A row from a shard also replaces the
//! rows with its name in other [revisions](crate::maintenance::revisions) of the shard. Both rules
//! depend only on the parts. The scan begins with the oldest parts, so repeating it after a failure
//! gives the same result. It rewrites several parts at once.
//!
//! A table with `--append` collects results. If a new image has reused the path of an earlier
//! image, the earlier result is therefore copied to `_removed/` before it leaves the table.

use std::collections::{BTreeSet, VecDeque};

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::parts::{Identity, PartName};
use dlc_protocol::results::Row;
use dlc_protocol::scheduler::held::PART_BYTES;
use rangemap::RangeSet;

use crate::error::WriteError;
use crate::maintenance::revisions::{ReplacedRecords, RevisionMatching};
use crate::maintenance::unclaimed::{Fate, Unclaimed};
use crate::part::index::identity_of;
use crate::table::destination::{DECODED_PARTS_MAX, Editor, PartRows, Schema};
use crate::table::{Part, count, covers, result_serials};

/// A batch takes no further part once its rows have this size, which is three full parts. The writer
/// needs about five times as much memory to rewrite them.
const BATCH_ROW_BYTES: u64 = 3 * PART_BYTES;

/// A scan of the parts of a table that removes the rows that newer rows replace.
pub(crate) struct Pruning {
    /// The search for replaced rows of shards, which ends before the first part changes.
    matching: RevisionMatching,
    /// The parts that the scan has not reached, oldest first.
    candidates: VecDeque<Candidate>,
    /// The parts of the current batch whose rows are not read yet.
    unread: VecDeque<Rewrite>,
    /// The other parts of the current batch, with their rows.
    read: Vec<(Rewrite, Vec<Row>)>,
    /// The schema that all parts get, or `None` if each part keeps its schema.
    schema: Option<Schema>,
}

/// A part that may have rows to remove.
struct Candidate {
    name: PartName,
    /// The serials that newer parts replace. The ranges may extend beyond this part.
    replaced: RangeSet<u64>,
    /// With `--append`, the serials for which a newer part has a result of the same image, as when
    /// a row has only got a new name or label, or was written twice.
    preserved: RangeSet<u64>,
}

/// What must be done to a part.
struct Rewrite {
    name: PartName,
    replaced: RangeSet<u64>,
    /// The serials of the replaced results that are copied to `_removed/`.
    overwritten: RangeSet<u64>,
    /// Whether the rows must be decoded. If not, the index shows that no row stays or is copied.
    needs_rows: bool,
    /// Whether the part has rows whose fate [`Unclaimed`] decides.
    has_unclaimed: bool,
}

impl Pruning {
    /// Plans a scan of all parts, which also gives them one schema.
    pub(crate) fn of_all_parts(editor: &Editor) -> Pruning {
        let parts = Vec::from_iter(editor.destination.table.parts());
        Pruning { schema: Some(editor.common_schema()), ..Pruning::new(editor, &parts) }
    }

    /// Plans a scan of the parts of earlier runs.
    pub(crate) fn of_earlier_parts(editor: &Editor) -> Pruning {
        let first_epoch = editor.destination.lease.record.first_epoch;
        Pruning::new(editor, &Vec::from_iter(editor.destination.table.earlier(first_epoch)))
    }

    fn new(editor: &Editor, parts: &[&Part]) -> Pruning {
        let mut candidates = VecDeque::new();
        let mut newer_serials = RangeSet::new();
        for part in parts.iter().rev() {
            let overlaps =
                part.serials.iter().flat_map(|serials| newer_serials.overlapping(serials));
            let replaced = overlaps.cloned().collect();
            newer_serials.extend(part.serials.iter().cloned());
            let preserved = RangeSet::new();
            candidates.push_front(Candidate { name: part.file.name, replaced, preserved });
        }
        if editor.destination.lease.record.settings.append {
            find_preserved(parts, &mut candidates);
        }
        Pruning {
            matching: RevisionMatching::new(parts),
            candidates,
            unread: VecDeque::new(),
            read: Vec::new(),
            schema: None,
        }
    }

    pub(crate) fn parts_left(&self) -> usize {
        self.candidates.len() + self.unread.len()
    }

    pub(crate) fn is_done(&self) -> bool {
        self.parts_left() == 0
    }

    /// Reads one batch of indexes or of parts, and queues the rewriting of those parts. `unclaimed`
    /// decides about the rows that are not replaced; without it they all stay.
    pub(crate) fn step(
        &mut self,
        editor: &mut Editor,
        unclaimed: Option<&mut Unclaimed>,
    ) -> Result<(), WriteError> {
        if !self.matching.is_done() {
            for ReplacedRecords { position, serials } in self.matching.step(editor.batches)? {
                self.candidates[position].replaced.extend(serials);
            }
            return Ok(());
        }
        if self.unread.is_empty() {
            self.select_batch(editor, unclaimed.as_deref());
        }
        editor.batches.run(&mut self.unread, &mut self.read, |rewrite| {
            if rewrite.needs_rows { editor.read_rows(rewrite.name) } else { Ok(Vec::new()) }
        })?;
        if self.unread.is_empty() { self.rewrite_batch(editor, unclaimed) } else { Ok(()) }
    }

    /// Moves the oldest parts that must change to `unread`.
    fn select_batch(&mut self, editor: &Editor, unclaimed: Option<&Unclaimed>) {
        let mut decoded = 0;
        let mut row_bytes = 0;
        while self.unread.len() < editor.batches.size_max()
            && decoded < DECODED_PARTS_MAX
            && row_bytes < BATCH_ROW_BYTES
            && let Some(candidate) = self.candidates.pop_front()
        {
            let Some(rewrite) = candidate.plan(editor, unclaimed, self.schema.as_ref()) else {
                continue;
            };
            if rewrite.needs_rows {
                decoded += 1;
                row_bytes += u64::from(editor.destination.table.part(rewrite.name).index.row_bytes);
            }
            self.unread.push_back(rewrite);
        }
    }

    fn rewrite_batch(
        &mut self,
        editor: &mut Editor,
        mut unclaimed: Option<&mut Unclaimed>,
    ) -> Result<(), WriteError> {
        // A successor numbers the files in `_removed/` in the same order, whatever its batches are.
        self.read.sort_by_key(|(rewrite, _)| rewrite.name);
        let mut all_removed = Vec::new();
        let mut changed = Vec::new();
        for (rewrite, rows) in self.read.drain(..) {
            let (staying, removed) = rewrite.separate(rows, unclaimed.as_deref_mut());
            let name = rewrite.name;
            let index = &editor.destination.table.part(name).index;
            let is_unchanged = !staying.is_empty()
                && !editor.destination.is_endangered(name)
                && staying.len() as u64 == index.rows()
                && self.schema.iter().all(|schema| schema.is_declared_by(index));
            if !is_unchanged {
                changed.push(PartRows { name, rows: staying });
            }
            all_removed.push(PartRows { name, rows: removed });
        }
        // The copies are queued first, so that a crash between the two changes loses no result.
        editor.save_removed(all_removed)?;
        editor.rewrite(changed, self.schema.as_ref())
    }
}

/// Sets [`Candidate::preserved`] for each of `parts`.
fn find_preserved(parts: &[&Part], candidates: &mut VecDeque<Candidate>) {
    let all_replaced = candidates.iter().flat_map(|candidate| candidate.replaced.iter().cloned());
    let duplicated = RangeSet::from_iter(all_replaced);
    // A member's serial depends on its shard's revision, so an equal serial means the same image.
    // Other inputs are compared by their `content` hashes.
    let mut newer_members = RangeSet::new();
    let mut newer_images = BTreeSet::new();
    for (part, candidate) in parts.iter().zip(candidates).rev() {
        let results = part.index.spans.iter().filter(|span| !span.is_error);
        let results = results.filter(|span| duplicated.overlaps(&span.serials()));
        for span in results.clone() {
            candidate.preserved.extend(newer_members.overlapping(&span.serials()).cloned());
            if newer_images.contains(&(span.first.serial(), span.first.content)) {
                candidate.preserved.insert(span.serials());
            }
        }
        for span in results {
            if span.first.kind.is_member() {
                newer_members.insert(span.serials());
            } else if span.first.content != Identity::UNKNOWN {
                newer_images.insert((span.first.serial(), span.first.content));
            }
        }
    }
}

impl Candidate {
    /// Returns what must be done to the part, or `None` if its index shows that it stays as it is.
    fn plan(
        mut self,
        editor: &Editor,
        unclaimed: Option<&Unclaimed>,
        schema: Option<&Schema>,
    ) -> Option<Rewrite> {
        if failpoints::is_active(Failpoint::ReplacedRowKept) {
            self.replaced.clear();
        }
        let Candidate { name, replaced, preserved } = self;
        let part = editor.destination.table.part(name);
        let mut overwritten = RangeSet::new();
        if editor.destination.lease.record.settings.append && !replaced.is_empty() {
            overwritten = &result_serials([part].into_iter()) & &replaced;
            for serials in preserved {
                overwritten.remove(serials);
            }
        }
        let is_replaced = part.serials.iter().all(|serials| covers(&replaced, serials));
        let needs_rows = !is_replaced || !overwritten.is_empty();
        let has_unclaimed = unclaimed.is_some_and(|unclaimed| unclaimed.concerns(part, &replaced));
        // A part of release 0.2 may contain both a row and its replacement, and then has fewer
        // serials than rows.
        let has_surplus = !replaced.is_empty() || count(&part.serials) < part.index.rows();
        let has_schema = schema.is_none_or(|schema| schema.is_declared_by(&part.index));
        let may_stay = needs_rows && !editor.destination.is_endangered(name);
        if may_stay && !has_surplus && !has_unclaimed && has_schema {
            return None;
        }
        Some(Rewrite { name, replaced, overwritten, needs_rows, has_unclaimed })
    }
}

impl Rewrite {
    /// Returns the `rows` that stay in the part, and then the rows that move to `_removed/`.
    fn separate(&self, rows: Vec<Row>, unclaimed: Option<&mut Unclaimed>) -> (Vec<Row>, Vec<Row>) {
        let mut unclaimed = unclaimed.filter(|_| self.has_unclaimed);
        let mut staying = Vec::new();
        let mut removed = Vec::new();
        let mut seen = BTreeSet::new();
        for row in rows {
            let serial = identity_of(&row).serial();
            let fate = match &mut unclaimed {
                _ if !seen.insert(serial) => Fate::Dropped,
                _ if self.overwritten.contains(&serial) => Fate::Removed,
                _ if self.replaced.contains(&serial) => Fate::Dropped,
                Some(unclaimed) => unclaimed.judge(&row),
                None => Fate::Stays,
            };
            match fate {
                Fate::Stays => staying.push(row),
                Fate::Removed => removed.push(row),
                Fate::Dropped => {}
            }
        }
        (staying, removed)
    }
}
