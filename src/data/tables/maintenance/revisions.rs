//! Finds the rows that the rows of another revision of their shard replace.
//!
//! The serials of a shard's rows depend on its revision, so these rows are matched by their names.
//! The names are not kept in memory. Each index is read once, in the order of the shards, and the
//! names of a shard are dropped as soon as all its parts have been read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use dlc_types::parts::PartName;
use rangemap::RangeSet;

use crate::error::WriteError;
use crate::part::index::{PartIndex, ShardId};
use crate::storage::batches::Batches;
use crate::table::index_reader::IndexReader;
use crate::table::{Part, range_set};

/// A row from a shard.
struct Record {
    /// A hash of the shard's id and the row's column `file`.
    name: u64,
    revision: u64,
    serial: u64,
    /// The position of the row's part in the table.
    part: usize,
    /// Whether the row is an unread row, which replaces nothing.
    is_unread: bool,
}

/// A shard that has rows of several revisions.
#[derive(Default)]
struct ChangedShard {
    /// The positions of the parts that have rows of the shard, and are not read yet.
    pending_parts: BTreeSet<usize>,
    records: Vec<Record>,
}

/// A part that has rows of changed shards.
struct InvolvedPart {
    position: usize,
    shards: Vec<ShardId>,
}

/// The comparison of the names in all shards that have rows of several revisions.
pub(crate) struct RevisionMatching {
    reader: IndexReader<PartIndex>,
    parts: BTreeMap<PartName, InvolvedPart>,
    shards: BTreeMap<ShardId, ChangedShard>,
}

/// The serials of some replaced rows, and the position of their part.
pub(crate) struct ReplacedRecords {
    pub(crate) position: usize,
    pub(crate) serials: RangeSet<u64>,
}

impl RevisionMatching {
    /// Plans the comparison for `parts`, which are sorted oldest first.
    pub(crate) fn new(parts: &[&Part]) -> RevisionMatching {
        let shards = find_changed_shards(parts);
        // An old part is read close to the new parts that have the same shards, which bounds the
        // number of names in memory.
        let mut ordered = Vec::from_iter(&shards);
        ordered.sort_by_key(|(_, shard)| shard.pending_parts.first());
        let mut involved = BTreeMap::new();
        let mut files = Vec::new();
        for (id, shard) in ordered {
            for &position in &shard.pending_parts {
                let file = parts[position].file;
                let part = involved.entry(file.name).or_insert_with(|| {
                    files.push(file);
                    InvolvedPart { position, shards: Vec::new() }
                });
                part.shards.push(*id);
            }
        }
        RevisionMatching { reader: IndexReader::new(files), parts: involved, shards }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.reader.is_done()
    }

    /// Reads one batch of indexes, and returns the replaced rows of the shards that it completes.
    pub(crate) fn step(&mut self, batches: Batches) -> Result<Vec<ReplacedRecords>, WriteError> {
        let indexes = self.reader.step(batches, |file, part| {
            PartIndex::read(part)?.map_err(|cause| WriteError::Damaged(file.name, cause))
        })?;
        let mut replaced = Vec::new();
        for (file, index) in indexes {
            let part = self.parts.remove(&file.name).expect("each part is read once");
            self.add_records(part.position, &index);
            for id in part.shards {
                let shard = self.shards.get_mut(&id).expect("the shard waits for this part");
                shard.pending_parts.remove(&part.position);
                if shard.pending_parts.is_empty() {
                    replaced.extend(find_replaced(std::mem::take(&mut shard.records)));
                }
            }
        }
        Ok(replaced)
    }

    fn add_records(&mut self, part: usize, index: &PartIndex) {
        for (span, names) in index.named_spans() {
            let Some(shard) = span.shard().and_then(|id| self.shards.get_mut(&id)) else {
                continue;
            };
            let revision = span.first.revision;
            for (serial, &name) in span.serials().zip(names) {
                shard.records.push(Record {
                    name,
                    revision,
                    serial,
                    part,
                    is_unread: span.is_unread,
                });
            }
        }
    }
}

fn find_changed_shards(parts: &[&Part]) -> BTreeMap<ShardId, ChangedShard> {
    let mut first_revisions = BTreeMap::new();
    let mut changed: BTreeMap<ShardId, ChangedShard> = BTreeMap::new();
    for span in parts.iter().flat_map(|part| &part.index.spans) {
        if let Some(id) = span.shard()
            && *first_revisions.entry(id).or_insert(span.first.revision) != span.first.revision
        {
            changed.entry(id).or_default();
        }
    }
    for (position, part) in parts.iter().enumerate() {
        for id in part.index.spans.iter().filter_map(|span| span.shard()) {
            if let Some(shard) = changed.get_mut(&id) {
                shard.pending_parts.insert(position);
            }
        }
    }
    changed
}

/// Returns those `records` of one shard whose name a newer part has in another revision.
fn find_replaced(mut records: Vec<Record>) -> Vec<ReplacedRecords> {
    records.sort_unstable_by_key(|record| (record.name, Reverse(record.part)));
    let mut serials_by_part: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
    for namesakes in records.chunk_by(|first, second| first.name == second.name) {
        let mut newer_revisions = BTreeSet::new();
        // Within one part, no row is newer than another.
        for same_part in namesakes.chunk_by(|first, second| first.part == second.part) {
            for record in same_part {
                if newer_revisions.iter().any(|revision| *revision != record.revision) {
                    serials_by_part.entry(record.part).or_default().push(record.serial);
                }
            }
            let read = same_part.iter().filter(|record| !record.is_unread);
            newer_revisions.extend(read.map(|record| record.revision));
        }
    }
    let mut replaced = Vec::new();
    for (position, mut serials) in serials_by_part {
        serials.sort_unstable();
        let serials = range_set(serials.into_iter().map(|serial| serial..serial + 1));
        replaced.push(ReplacedRecords { position, serials });
    }
    replaced
}
