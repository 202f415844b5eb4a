//! One pass over some parts, which removes the rows that newer ones replace.
//!
//! A newer row replaces an older one with the same serial. A record of a shard also replaces those
//! with its name in other revisions of the shard. Both follow from the parts alone. The pass begins
//! with the oldest part, so whoever repeats it after a failure comes to the same result.
//!
//! A table with `--append` collects results. If a new image has reused the path of an earlier image,
//! the earlier result is therefore copied to `_removed/` before it leaves the table.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::kept::KeptColumn;
use dlc_protocol::parts::{Identity, PartFile, PartName};
use rangemap::RangeSet;

use crate::destination::Editor;
use crate::error::WriteError;
use crate::index::{PartIndex, ShardId, ShardRecord, identity_of};
use crate::table::{Part, Table, count, covers, range_set, result_serials};
use crate::unclaimed::{Fate, Unclaimed};

/// One pass over some parts.
pub(crate) struct Pruning {
    /// The parts that the pass has not finished, with the oldest part last.
    candidates: Vec<Candidate>,
    /// Finding the schema visits all parts, so it is kept until a part changes.
    schema: Option<CommonSchema>,
}

/// What all parts must declare, or Arrow cannot read them as one table.
struct CommonSchema {
    kept: Vec<KeptColumn>,
    embedding_length: Option<u32>,
}

struct Candidate {
    file: PartFile,
    /// The serials of its rows that are known to be replaced.
    replaced: RangeSet<u64>,
    /// The newer parts with other revisions of its shards, whose names are not compared yet.
    rivals: BTreeSet<PartName>,
    /// Its records by name. They are in memory for only one part at a time.
    records: BTreeMap<u64, Vec<ShardRecord>>,
}

impl Pruning {
    pub(crate) fn new(parts: &[Part]) -> Pruning {
        let mut candidates = Vec::new();
        let mut newer_serials = RangeSet::new();
        let mut newer_shards: BTreeMap<ShardId, BTreeMap<u64, Vec<PartName>>> = BTreeMap::new();
        for part in parts.iter().rev() {
            let overlaps =
                part.serials.iter().flat_map(|serials| newer_serials.overlapping(serials));
            let replaced = overlaps.cloned().collect();
            newer_serials.extend(part.serials.iter().cloned());

            let spans = part.index.spans.iter();
            let shards = spans.filter_map(|span| Some((span.shard()?, span.first.revision)));
            let mut rivals = BTreeSet::new();
            for (shard, revision) in BTreeSet::from_iter(shards) {
                let revisions = newer_shards.entry(shard).or_default();
                let others = revisions.iter().filter(|(other, _)| **other != revision);
                rivals.extend(others.flat_map(|(_, names)| names));
                revisions.entry(revision).or_default().push(part.file.name);
            }
            // Within one part, no row is newer than another.
            rivals.remove(&part.file.name);
            candidates.push(Candidate {
                file: part.file,
                replaced,
                rivals,
                records: BTreeMap::new(),
            });
        }
        Pruning { candidates, schema: None }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Compares the next part with one rival, or else rewrites it. `unclaimed` judges the rows that
    /// are not replaced, which otherwise all stay.
    pub(crate) fn step(
        &mut self,
        editor: &mut Editor,
        unclaimed: Option<&mut Unclaimed>,
    ) -> Result<(), WriteError> {
        let Some(mut candidate) = self.candidates.pop() else { return Ok(()) };
        let Some(rival) = candidate.rivals.pop_first() else {
            return candidate.rewrite(editor, unclaimed, &mut self.schema);
        };
        candidate.compare(editor, rival)?;
        self.candidates.push(candidate);
        Ok(())
    }
}

impl Candidate {
    fn compare(&mut self, editor: &Editor, rival: PartName) -> Result<(), WriteError> {
        let storage = editor.environment.storage();
        if self.records.is_empty() {
            for record in PartIndex::read(storage, self.file)?.records() {
                self.records.entry(record.name).or_default().push(record);
            }
        }
        let rival = PartIndex::read(storage, editor.destination.table.part(rival).file)?;
        let replaced = rival.records().flat_map(|new| {
            let namesakes = self.records.get(&new.name).into_iter().flatten();
            namesakes.filter(move |old| old.revision != new.revision)
        });
        self.replaced.extend(range_set(replaced.map(|old| old.serial..old.serial + 1)));
        Ok(())
    }

    /// Returns the serials of the replaced results for whose image no newer part has a result. A row
    /// that has only got a new name or label, or was written twice, loses nothing.
    fn overwritten_results(&self, table: &Table) -> RangeSet<u64> {
        let part = table.part(self.file.name);
        if self.replaced.is_empty() {
            return RangeSet::new();
        }
        let mut overwritten = &result_serials(std::slice::from_ref(part)) & &self.replaced;
        let mut contents = BTreeMap::new();
        for span in part.index.spans.iter().filter(|span| span.first.content != Identity::UNKNOWN) {
            contents.insert(span.first.serial(), span.first.content);
        }
        for newer in table.after(self.file.name) {
            if !newer.serials.iter().any(|serials| overwritten.overlaps(serials)) {
                continue;
            }
            for span in newer.index.spans.iter().filter(|span| !span.is_error) {
                // The serial of a member follows from the revision of its shard.
                let is_same_image = span.first.kind.is_member()
                    || contents.get(&span.first.serial()) == Some(&span.first.content);
                if is_same_image {
                    overwritten.remove(span.serials());
                }
            }
        }
        overwritten
    }

    fn rewrite(
        mut self,
        editor: &mut Editor,
        unclaimed: Option<&mut Unclaimed>,
        schema: &mut Option<CommonSchema>,
    ) -> Result<(), WriteError> {
        if failpoints::is_active(Failpoint::ReplacedRowKept) {
            self.replaced.clear();
        }
        let name = self.file.name;
        let table = &editor.destination.table;
        let part = table.part(name);
        let is_appending = editor.destination.lease.record.settings.append;
        let overwritten =
            if is_appending { self.overwritten_results(table) } else { RangeSet::new() };
        // The index alone shows that no row stays, so the part need not be decoded.
        if overwritten.is_empty()
            && part.serials.iter().all(|serials| covers(&self.replaced, serials))
        {
            *schema = None;
            return editor.rewrite(name, &[]);
        }
        let mut unclaimed = unclaimed.filter(|unclaimed| unclaimed.concerns(part, &self.replaced));
        let common = schema.get_or_insert_with(|| CommonSchema {
            kept: editor.columns().kept,
            embedding_length: table.lengths().common(),
        });
        let mut kept = part.index.columns.kept.iter().zip(&common.kept);
        let has_other_schema = part.index.declared_length != common.embedding_length
            || kept.any(|(own, common)| own.kind != common.kind);
        // Release 0.2 may have written a row beside its own replacement.
        let row_count = part.index.rows();
        let has_surplus = count(&part.serials) < row_count || !self.replaced.is_empty();
        if !has_surplus && unclaimed.is_none() && !has_other_schema {
            return Ok(());
        }
        let mut staying = Vec::new();
        let mut removed = Vec::new();
        let mut seen = BTreeSet::new();
        for row in editor.read_rows(name)? {
            let serial = identity_of(&row).serial();
            if !seen.insert(serial) {
                continue;
            }
            if self.replaced.contains(&serial) {
                if overwritten.contains(&serial) {
                    removed.push(row);
                }
                continue;
            }
            match unclaimed.as_mut().map_or(Fate::Stays, |unclaimed| unclaimed.judge(&row)) {
                Fate::Stays => staying.push(row),
                Fate::Removed => removed.push(row),
                Fate::Dropped => {}
            }
        }
        // The copy is queued first, so that a crash between the two changes loses no result.
        editor.save_removed(name, &removed)?;
        if staying.len() as u64 != row_count || has_other_schema {
            *schema = None;
            editor.rewrite(name, &staying)?;
        }
        Ok(())
    }
}
