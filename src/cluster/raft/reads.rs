//! Linearizable reads that bypass the log, using a read index (Ongaro's thesis, section 6.4).
//!
//! A *round* is a counter in the leader's messages that peers echo, to confirm its leadership for
//! reads.

use std::collections::VecDeque;

use dlc_types::failpoints::Failpoint;
use dlc_types::{Index, failpoints};

use crate::quorum::{majority, quorum_value};
use crate::{Output, Raft, ReadId, Role};

/// The linearizable reads whose outcome has not been reported to the driver yet.
#[derive(Debug, Default)]
pub(super) struct Reads {
    pub(super) pending: VecDeque<PendingRead>,
    pub(super) failed: VecDeque<ReadId>,
    next_id: u64,
}

#[derive(Debug)]
pub(super) struct PendingRead {
    pub(super) id: ReadId,
    /// The read index: the read waits until this entry is applied.
    index: Index,
    /// The heartbeat round that a majority must acknowledge before the read is served. The round is
    /// first sent after the read began.
    round: u64,
}

impl Raft {
    /// Begins a linearizable read, or returns `None` if this server is not the leader.
    ///
    /// [`Output::ReadReady`] follows once a majority has confirmed this server's leadership and all
    /// entries committed so far are applied. [`Output::ReadFailed`] follows if leadership is lost
    /// first. Reads begun before the next `poll_output` share one heartbeat round. The caller must
    /// limit the number of pending reads.
    pub fn begin_read(&mut self) -> Option<ReadId> {
        if self.role != Role::Leader {
            return None;
        }
        if !self.leader_state.round_unsent {
            self.round += 1;
            self.leader_state.round_unsent = true;
        }
        for voter in self.log.voters() {
            if let Some(progress) = self.leader_state.peers.get_mut(voter) {
                progress.schedule_append();
            }
        }
        let id = ReadId(self.reads.next_id);
        self.reads.next_id += 1;
        self.reads.pending.push_back(PendingRead {
            id,
            // A new leader does not know yet which entries of earlier terms are committed, but all
            // of them precede its own first entry.
            index: self.commit.max(self.leader_state.term_start),
            round: self.round,
        });
        Some(id)
    }

    /// Returns the latest heartbeat round that a majority of the voters has acknowledged.
    fn confirmed_round(&self) -> u64 {
        let voters = self.log.voters();
        let rounds = voters.iter().map(|voter| match self.leader_state.peers.get(voter) {
            Some(progress) => progress.round,
            None if *voter == self.me => self.round,
            None => 0,
        });
        quorum_value(majority(voters.len()), rounds).unwrap_or(0)
    }

    pub(super) fn next_failed_read(&mut self) -> Option<Output> {
        let id = self.reads.failed.pop_front()?;
        Some(Output::ReadFailed { id })
    }

    pub(super) fn next_read_ready(&mut self) -> Option<Output> {
        if self.reads.pending.is_empty() {
            return None;
        }
        let round = self.confirmed_round();
        let applied = self.applied;
        let skips_round = failpoints::is_active(Failpoint::ReadWithoutConfirmation);
        let read = self
            .reads
            .pending
            .pop_front_if(|read| (read.round <= round || skips_round) && read.index <= applied)?;
        Some(Output::ReadReady { id: read.id })
    }
}
