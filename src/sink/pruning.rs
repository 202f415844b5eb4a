//! Removes the rows that newer rows replace, in one pass over the parts of a table.
//!
//! A job's output table (`--out DIR/`) consists of Parquet files, called *parts*. A *result* is a
//! row that is not an error. A *shard* is a file with many inputs, such as a tar archive. Its
//! inputs are its *records* or *members*, and its versions are its *revisions*.
//!
//! A newer row replaces an older row with the same serial (row number). A record of a shard also
//! replaces the records with its name in other revisions of the shard. Both rules depend only on
//! the parts. The pass begins with the oldest part, so repeating it after a failure gives the same
//! result.
//!
//! A table with `--append` collects results. If a new image has reused the path of an earlier
//! image, the earlier result is therefore copied to `_removed/` before it leaves the table.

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

/// A pass over the Parquet files of a table that removes the rows that newer rows replace.
pub(crate) struct Pruning {
    /// The Parquet parts that the pass has not finished, with the oldest part last.
    candidates: Vec<Candidate>,
    /// The cached schema of the table. Computing it visits all Parquet parts, so it is kept until a
    /// part changes.
    schema: Option<CommonSchema>,
}

/// The column types that all Parquet files must declare, or Arrow cannot read them as one table.
struct CommonSchema {
    kept: Vec<KeptColumn>,
    embedding_length: Option<u32>,
}

/// A Parquet file that may have rows to remove.
struct Candidate {
    file: PartFile,
    /// The serial numbers that newer Parquet parts are known to replace. The ranges may extend
    /// beyond this part.
    replaced: RangeSet<u64>,
    /// The newer Parquet parts that have other revisions of this part's shards, and whose record
    /// names are not compared with this part's yet.
    newer_parts: BTreeSet<PartName>,
    /// The Parquet part's rows that come from shards, keyed by a hash of the shard's id and the
    /// row's column `file`. Only one part at a time loads them.
    records: BTreeMap<u64, Vec<ShardRecord>>,
}

impl Pruning {
    /// Plans a pass over `parts`, which are sorted oldest first.
    pub(crate) fn new(parts: &[Part]) -> Pruning {
        let mut candidates = Vec::new();
        let mut newer_serials = RangeSet::new();
        // The parts that were visited so far, by shard and then by the shard's revision.
        let mut newer_shards: BTreeMap<ShardId, BTreeMap<u64, Vec<PartName>>> = BTreeMap::new();
        for part in parts.iter().rev() {
            let overlaps =
                part.serials.iter().flat_map(|serials| newer_serials.overlapping(serials));
            let replaced = overlaps.cloned().collect();
            newer_serials.extend(part.serials.iter().cloned());

            let spans = part.index.spans.iter();
            let shards = spans.filter_map(|span| Some((span.shard()?, span.first.revision)));
            let mut newer_parts = BTreeSet::new();
            for (shard, revision) in BTreeSet::from_iter(shards) {
                let revisions = newer_shards.entry(shard).or_default();
                for (other_revision, names) in revisions.iter() {
                    if *other_revision != revision {
                        newer_parts.extend(names);
                    }
                }
                revisions.entry(revision).or_default().push(part.file.name);
            }
            // Within one part, no row is newer than another.
            newer_parts.remove(&part.file.name);
            candidates.push(Candidate {
                file: part.file,
                replaced,
                newer_parts,
                records: BTreeMap::new(),
            });
        }
        Pruning { candidates, schema: None }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Compares the oldest remaining Parquet part with one newer part, or rewrites it once all
    /// comparisons are done. `unclaimed` decides about the rows that are not replaced; without it
    /// they all stay.
    pub(crate) fn step(
        &mut self,
        editor: &mut Editor,
        unclaimed: Option<&mut Unclaimed>,
    ) -> Result<(), WriteError> {
        let Some(mut candidate) = self.candidates.pop() else { return Ok(()) };
        let Some(newer) = candidate.newer_parts.pop_first() else {
            return candidate.rewrite(editor, unclaimed, &mut self.schema);
        };
        candidate.compare(editor, newer)?;
        self.candidates.push(candidate);
        Ok(())
    }
}

impl Candidate {
    /// Marks each of this file's rows from a shard as replaced if the Parquet file `newer` has a
    /// row with the same name from another version of that shard.
    fn compare(&mut self, editor: &Editor, newer: PartName) -> Result<(), WriteError> {
        let storage = editor.environment.storage();
        if self.records.is_empty() {
            for record in PartIndex::read(storage, self.file)?.records() {
                self.records.entry(record.name).or_default().push(record);
            }
        }
        let newer = PartIndex::read(storage, editor.destination.table.part(newer).file)?;
        let replaced = newer.records().flat_map(|new| {
            let same_name = self.records.get(&new.name).into_iter().flatten();
            same_name.filter(move |old| old.revision != new.revision)
        });
        self.replaced.extend(range_set(replaced.map(|old| old.serial..old.serial + 1)));
        Ok(())
    }

    /// Returns the serial numbers of the results that would be lost if this file's replaced rows
    /// were deleted. A result is not lost if a newer Parquet file has a result for the same image,
    /// as when a row has only got a new name or label, or was written twice.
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
                // A member's serial depends on its shard's revision, so an equal serial means the
                // same image. Other inputs are compared by their `content` hashes.
                let is_same_image = span.first.kind.is_member()
                    || contents.get(&span.first.serial()) == Some(&span.first.content);
                if is_same_image {
                    overwritten.remove(span.serials());
                }
            }
        }
        overwritten
    }

    /// Rewrites the Parquet file if it loses rows, or if its schema differs from the table's.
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
            // Rewriting a part without rows deletes it.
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
        // A part of release 0.2 may contain both a row and its replacement, and then has fewer
        // serials than rows.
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
            let fate = match &mut unclaimed {
                Some(unclaimed) => unclaimed.judge(&row),
                None => Fate::Stays,
            };
            match fate {
                Fate::Stays => staying.push(row),
                Fate::Removed => removed.push(row),
                Fate::Dropped => {}
            }
        }
        // The copy to `_removed/` is queued before the rewrite, so that a crash between the two
        // changes loses no result.
        editor.save_removed(name, &removed)?;
        if staying.len() as u64 != row_count || has_other_schema {
            *schema = None;
            editor.rewrite(name, &staying)?;
        }
        Ok(())
    }
}
