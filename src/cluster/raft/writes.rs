//! Batching of log writes (group commit), and detection of a stalled disk.
//!
//! Changes made while the maximum number of writes is outstanding are batched into the next write.
//! The on-disk format is up to the driver.
//!
//! The driver performs the disk writes. The *hard state* is the term and the vote.

use std::time::Duration;

use dlc_types::failpoints::Failpoint;
use dlc_types::{Index, ServerId, Term, Time, failpoints};

use crate::config::DISK_STALL_TIMEOUT;
use crate::{HardState, LogWrite, Output, Raft, Role};

/// A disk that writes a snapshot slower than this, in bytes per second, is considered stalled.
const SNAPSHOT_RATE_MIN: u64 = 16 << 20;

/// The state of the disk writes. A *ticket* is the sequence number of a write, counted from 1.
#[derive(Debug)]
pub(super) struct Writes {
    pub(super) next_ticket: u64,
    /// The sequence number of the last completed write, or 0 if there is none.
    pub(super) persisted_ticket: u64,
    /// Whether the term or the vote has changed since the last write.
    hard_state_dirty: bool,
    /// The sequence number of the write that makes the current term and vote durable.
    pub(super) hard_state_ticket: u64,
    /// The commit index that will be on disk once the pending writes complete.
    pub(super) commit: Index,
    /// Whether the commit index needs its own write, because there were no recent entries to
    /// piggyback on.
    pub(super) commit_due: bool,
    /// When the disk last completed a write or stopped being idle. `None` if no write is pending.
    pub(super) busy_since: Option<Time>,
    /// Latency of the last write, ignoring writes during which the disk was stalled.
    pub(super) last_latency: Duration,
    /// Extra time allowed for a pending snapshot before the disk is considered stalled.
    snapshot_allowance: Duration,
}

impl Writes {
    pub(super) fn new(commit: Index) -> Writes {
        Writes {
            next_ticket: 1,
            persisted_ticket: 0,
            hard_state_dirty: false,
            hard_state_ticket: 0,
            commit,
            commit_due: false,
            busy_since: None,
            last_latency: Duration::ZERO,
            snapshot_allowance: Duration::ZERO,
        }
    }
}

impl Raft {
    /// Reports that the write numbered `ticket` and all earlier writes are on disk.
    pub fn handle_persisted(&mut self, now: Time, ticket: u64) {
        self.now = now;
        if ticket <= self.writes.persisted_ticket || ticket >= self.writes.next_ticket {
            return;
        }
        self.writes.persisted_ticket = ticket;
        self.log.finish_writes(ticket);
        let is_busy = self.log.pending_writes() > 0;
        let started = self.writes.busy_since.take();
        if is_busy {
            self.writes.busy_since = Some(now);
        } else {
            self.writes.snapshot_allowance = Duration::ZERO;
        }
        if let Some(started) = started {
            self.record_write_latency(now, now.since(started));
        }
        self.finish_installing(ticket);
        match self.role {
            Role::Candidate | Role::PreCandidate => self.count_own_vote(now),
            Role::Leader => self.advance_commit(now),
            Role::Follower => self.acknowledge_persisted(),
        }
    }

    /// Returns when the local disk will be considered stalled unless it completes a write, or
    /// `None` if no write is pending.
    pub fn disk_deadline(&self) -> Option<Time> {
        let timeout = DISK_STALL_TIMEOUT + self.writes.snapshot_allowance;
        self.writes.busy_since.map(|since| since + timeout)
    }

    /// Returns whether [`Raft::disk_deadline`] has passed.
    pub fn is_disk_stalled(&self, now: Time) -> bool {
        self.disk_deadline().is_some_and(|deadline| deadline <= now)
    }

    /// Batches all unwritten changes into one write. Returns `None` if there are no changes, or if
    /// too many writes are outstanding.
    pub(super) fn next_write(&mut self) -> Option<Output> {
        let installing = self.follower_state.installing.as_mut();
        // While a snapshot from the leader is being installed, log entries are not written, because
        // it replaces them. The snapshot itself is due until it has been assigned to a write.
        let is_log_due = match &installing {
            Some(installing) => installing.ticket.is_none(),
            None => self.log.has_changes(),
        };
        let is_commit_due = self.writes.commit_due && installing.is_none();
        if !self.writes.hard_state_dirty && !is_log_due && !is_commit_due {
            return None;
        }
        if self.log.pending_writes() >= self.config.writes_max {
            return None;
        }
        let ticket = self.writes.next_ticket;
        self.writes.next_ticket += 1;
        self.writes.busy_since.get_or_insert(self.now);
        let is_installing = installing.is_some();
        let mut write = match installing {
            Some(installing) => {
                self.log.record_write(ticket);
                LogWrite {
                    ticket,
                    snapshot: installing.take_snapshot(ticket),
                    ..LogWrite::default()
                }
            }
            None => self.log.take_changes(ticket),
        };
        if let Some(snapshot) = &write.snapshot {
            let seconds = snapshot.state.len() as u64 / SNAPSHOT_RATE_MIN;
            self.writes.snapshot_allowance = Duration::from_secs(seconds);
            // A snapshot starts a new log file, without a commit index.
            self.writes.commit = Index(0);
        }
        let has_hard_state = self.writes.hard_state_dirty || write.snapshot.is_some();
        if has_hard_state && !failpoints::is_active(Failpoint::TermNotPersisted) {
            write.hard_state = Some(HardState { term: self.term, vote: self.vote.clone() });
        }
        self.writes.hard_state_dirty = false;
        self.writes.commit_due = false;
        // While a snapshot is being installed, `self.commit` refers to the old log, and may denote
        // a different entry in the new one.
        if self.commit > self.writes.commit && !is_installing {
            write.commit = Some(self.commit);
            self.writes.commit = self.commit;
        }
        Some(Output::Persist(write))
    }

    /// Sets the term and the vote. A new term drops all messages still waiting for the disk.
    pub(super) fn set_hard_state(&mut self, term: Term, vote: Option<ServerId>) {
        assert!(term >= self.term, "the term must not decrease");
        if term > self.term {
            self.outbox.clear();
        }
        self.term = term;
        self.vote = vote;
        self.writes.hard_state_dirty = true;
        self.writes.hard_state_ticket = self.writes.next_ticket;
    }

    pub(super) fn is_hard_state_persisted(&self) -> bool {
        self.writes.hard_state_ticket <= self.writes.persisted_ticket
    }
}
