//! The in-memory Raft log, with its voter configurations and its persistence state.
//!
//! On disk, the log starts at the latest snapshot, if there is one. In memory it starts after
//! `offset`, which may be earlier, so that a slightly lagging peer can be sent entries instead of
//! the whole snapshot.

use std::collections::VecDeque;
use std::sync::Arc;

use dlc_messages::raft::{Entry, Payload, Snapshot};
use dlc_types::{Index, ServerId, Term};

use crate::{CORRUPT_LOG_ADVICE, LogWrite};

/// A write that was handed to the driver and has not completed yet.
#[derive(Debug)]
struct PendingWrite {
    ticket: u64,
    /// The last entry that is on disk once the write completes. Truncation lowers this index.
    through: Index,
}

#[derive(Debug, Default)]
pub(super) struct Log {
    /// Index of the last entry that was dropped from memory.
    offset: Index,
    offset_term: Term,
    /// All entries after `offset`, without gaps. Their terms never decrease.
    entries: Vec<Entry>,
    snapshot: Option<Arc<Snapshot>>,
    /// Whether `snapshot` has yet to be submitted for writing to disk.
    snapshot_due: bool,
    /// Voter configurations, oldest first. At most one of them is at or before `offset`.
    voters: Vec<(Index, Vec<ServerId>)>,
    /// Entries up to this index have been submitted for writing, but may not be on disk yet.
    written: Index,
    /// Entries up to this index are on disk.
    persisted: Index,
    /// The index from which the next write deletes the entries on disk.
    truncate_from: Option<Index>,
    pending_writes: VecDeque<PendingWrite>,
}

impl Log {
    /// Builds the log from the snapshot and the entries read at startup. Panics if an index is
    /// skipped or a term decreases.
    pub(super) fn recovered(snapshot: Option<Arc<Snapshot>>, entries: Vec<Entry>) -> Log {
        let mut log = Log::default();
        if let Some(snapshot) = snapshot {
            log.reset(snapshot);
        }
        for entry in entries {
            assert!(
                entry.index.0 == log.last_index().0 + 1 && entry.term >= log.last_term(),
                "the log on disk is corrupt: {:?} of {:?} follows {:?} of {:?}; \
                 {CORRUPT_LOG_ADVICE}",
                entry.index,
                entry.term,
                log.last_index(),
                log.last_term(),
            );
            log.append(entry);
        }
        log.written = log.last_index();
        log.persisted = log.last_index();
        log
    }

    /// Replaces the whole log with `snapshot`, which must already be on disk.
    pub(super) fn reset(&mut self, snapshot: Arc<Snapshot>) {
        let index = snapshot.index;
        self.offset = index;
        self.offset_term = snapshot.term;
        self.entries.clear();
        self.snapshot_due = false;
        self.voters = vec![(index, snapshot.voters.clone())];
        self.written = index;
        self.persisted = index;
        self.truncate_from = None;
        for write in &mut self.pending_writes {
            write.through = index;
        }
        self.snapshot = Some(snapshot);
    }

    /// Creates a snapshot from `state`, the applied state as of `index`, and drops the entries it
    /// covers except for the last `retained` bytes.
    pub(super) fn compact(&mut self, index: Index, state: Arc<[u8]>, retained: usize) {
        let Some(term) = self.term(index) else {
            return;
        };
        debug_assert!(index <= self.persisted);
        self.snapshot =
            Some(Arc::new(Snapshot { index, term, voters: self.voters_at(index).to_vec(), state }));
        self.snapshot_due = true;
        let covered = (index.0 - self.offset.0) as usize;
        let mut total_bytes = 0;
        let mut fitting = 0;
        for entry in self.entries[..covered].iter().rev() {
            total_bytes += entry_size(entry);
            if total_bytes > retained {
                break;
            }
            fitting += 1;
        }
        let Some(dropped) = (covered - fitting).checked_sub(1) else {
            return;
        };
        let last = &self.entries[dropped];
        self.offset = last.index;
        self.offset_term = last.term;
        self.entries.drain(..=dropped);
        let offset = self.offset;
        // Keep the configuration that is in effect at `offset`, and drop the older ones.
        let before = self.voters.partition_point(|(index, _)| *index <= offset);
        self.voters.drain(..before.saturating_sub(1));
    }

    /// Returns the index of the last entry that was dropped from memory.
    pub(super) fn offset(&self) -> Index {
        self.offset
    }

    pub(super) fn offset_term(&self) -> Term {
        self.offset_term
    }

    pub(super) fn snapshot(&self) -> Option<&Arc<Snapshot>> {
        self.snapshot.as_ref()
    }

    pub(super) fn last_index(&self) -> Index {
        Index(self.offset.0 + self.entries.len() as u64)
    }

    pub(super) fn last_term(&self) -> Term {
        self.entries.last().map_or(self.offset_term, |e| e.term)
    }

    /// Returns the index of the last entry that is on disk.
    pub(super) fn persisted(&self) -> Index {
        self.persisted
    }

    pub(super) fn pending_writes(&self) -> usize {
        self.pending_writes.len()
    }

    pub(super) fn get(&self, index: Index) -> Option<&Entry> {
        let position = index.0.checked_sub(self.offset.0 + 1)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    /// Returns the term of the entry at `index`, or `None` if `index` is before `offset` or after
    /// the last entry. Index 0 has term 0.
    pub(super) fn term(&self, index: Index) -> Option<Term> {
        if index == self.offset {
            return Some(self.offset_term);
        }
        self.get(index).map(|entry| entry.term)
    }

    /// Returns as many entries starting at `from` as fit into `bytes_max`, but at least one.
    pub(super) fn batch(&self, from: Index, bytes_max: usize) -> Vec<Entry> {
        let mut bytes = 0;
        let mut batch = Vec::new();
        let mut index = from;
        while let Some(entry) = self.get(index) {
            bytes += entry_size(entry);
            if bytes > bytes_max && !batch.is_empty() {
                break;
            }
            batch.push(entry.clone());
            index.0 += 1;
        }
        batch
    }

    /// Returns the index and term of the last entry up to `bound` whose term is at most `term`. If
    /// no such entry is in memory, returns the index and term of the last dropped entry.
    pub(super) fn last_at_most(&self, bound: Index, term: Term) -> (Index, Term) {
        let end = bound.0.saturating_sub(self.offset.0);
        let end = end.min(self.entries.len() as u64) as usize;
        let count = self.entries[..end].partition_point(|entry| entry.term <= term);
        let index = Index(self.offset.0 + count as u64);
        (index, self.term(index).unwrap_or_default())
    }

    /// Returns whether a log that ends at `index` with `term` is at least as up-to-date as this one
    /// (Raft, section 5.4.1).
    pub(super) fn is_up_to_date(&self, index: Index, term: Term) -> bool {
        (term, index) >= (self.last_term(), self.last_index())
    }

    pub(super) fn append(&mut self, entry: Entry) {
        debug_assert_eq!(entry.index.0, self.last_index().0 + 1);
        debug_assert!(entry.term >= self.last_term());
        if let Payload::Voters(voters) = &entry.payload {
            self.voters.push((entry.index, voters.clone()));
        }
        self.entries.push(entry);
    }

    /// Deletes `from` and all later entries, reverting any configuration changes among them.
    pub(super) fn truncate(&mut self, from: Index) {
        debug_assert!(from > self.offset);
        let before = Index(from.0 - 1);
        self.entries.truncate((before.0 - self.offset.0) as usize);
        self.voters.retain(|(index, _)| *index < from);
        if from <= self.written {
            self.truncate_from = Some(self.truncate_from.map_or(from, |old| old.min(from)));
            self.written = before;
        }
        self.persisted = self.persisted.min(before);
        for write in &mut self.pending_writes {
            write.through = write.through.min(before);
        }
    }

    /// Returns the current voters, sorted. A configuration takes effect as soon as it is in the
    /// log, committed or not (Ongaro's thesis, section 4.1).
    pub(super) fn voters(&self) -> &[ServerId] {
        self.voters.last().map_or(&[], |(_, voters)| voters)
    }

    /// Returns the voters in effect at `index`, which must not be before `offset`.
    pub(super) fn voters_at(&self, index: Index) -> &[ServerId] {
        let before = self.voters.partition_point(|(at, _)| *at <= index);
        before.checked_sub(1).map_or(&[], |at| &self.voters[at].1)
    }

    /// Returns the index of the latest configuration change, or 0 if there is none.
    pub(super) fn voters_index(&self) -> Index {
        self.voters.last().map_or(Index(0), |(index, _)| *index)
    }

    /// Returns whether any change has not been submitted for writing to disk yet.
    pub(super) fn has_changes(&self) -> bool {
        self.snapshot_due || self.truncate_from.is_some() || self.written < self.last_index()
    }

    /// Moves all changes that were not yet handed to the driver into the write numbered `ticket`.
    pub(super) fn take_changes(&mut self, ticket: u64) -> LogWrite {
        let snapshot = if self.snapshot_due { self.snapshot.clone() } else { None };
        // A new snapshot replaces the log on disk, so all entries after it are written again.
        let after = snapshot.as_ref().map_or(self.written, |new| new.index);
        let entries = self.entries[(after.0 - self.offset.0) as usize..].to_vec();
        let truncate_from = self.truncate_from.take();
        let after_snapshot = snapshot.as_ref().map(|new| Index(new.index.0 + 1));
        self.snapshot_due = false;
        self.written = self.last_index();
        self.record_write(ticket);
        LogWrite {
            ticket,
            snapshot,
            truncate_from: after_snapshot.or(truncate_from),
            entries,
            ..LogWrite::default()
        }
    }

    /// Registers the write numbered `ticket`. Its completion persists all entries handed to the
    /// driver so far.
    pub(super) fn record_write(&mut self, ticket: u64) {
        self.pending_writes.push_back(PendingWrite { ticket, through: self.written });
    }

    /// Records that the write numbered `ticket` and all earlier writes are on disk.
    pub(super) fn finish_writes(&mut self, ticket: u64) {
        while let Some(write) = self.pending_writes.pop_front_if(|write| write.ticket <= ticket) {
            self.persisted = self.persisted.max(write.through);
        }
    }

    /// Panics if an invariant of the log is violated.
    pub(super) fn check_invariants(&self) {
        let mut term = self.offset_term;
        let mut voters = Vec::new();
        for (position, entry) in self.entries.iter().enumerate() {
            assert_eq!(entry.index.0, self.offset.0 + position as u64 + 1);
            assert!(entry.term >= term, "entry terms must not decrease");
            term = entry.term;
            if let Payload::Voters(configuration) = &entry.payload {
                voters.push((entry.index, configuration.clone()));
            }
        }
        let before = self.voters.partition_point(|(at, _)| *at <= self.offset);
        assert!(
            before <= 1 && voters == self.voters[before..],
            "the voters differ from those in the log"
        );
        assert!(self.offset <= self.persisted);
        if let Some(snapshot) = &self.snapshot {
            assert!(self.offset <= snapshot.index && snapshot.index <= self.persisted);
            assert_eq!(self.term(snapshot.index), Some(snapshot.term));
        } else {
            assert_eq!(self.offset, Index(0));
        }
        assert!(self.persisted <= self.written && self.written <= self.last_index());
        let mut through = self.persisted;
        for write in &self.pending_writes {
            assert!(write.through <= self.written);
            through = through.max(write.through);
        }
        assert_eq!(through, self.written, "an entry is neither persisted nor in a pending write");
    }
}

/// Returns the approximate size of an entry in bytes: in memory, on disk or on the wire.
pub(super) fn entry_size(entry: &Entry) -> usize {
    const OVERHEAD: usize = 24;
    entry.payload.size() + OVERHEAD
}
