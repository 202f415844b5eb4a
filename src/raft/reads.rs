//! Linearizable reads without a write: Raft's read index (thesis, section 6.4).
//!
//! Decides: when a read may be served. Leaves to others: what is read.

use std::collections::VecDeque;

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::types::Index;

use crate::quorum::{majority, reached_by};
use crate::{Consensus, Output, ReadId, Role};

#[derive(Debug, Default)]
pub(super) struct Reads {
    pub(super) pending: VecDeque<PendingRead>,
    pub(super) failed: VecDeque<ReadId>,
    next_id: u64,
}

#[derive(Debug)]
pub(super) struct PendingRead {
    pub(super) id: ReadId,
    /// The read waits until this entry is applied.
    index: Index,
    /// The read waits until a majority has replied to this round, which began after the read did.
    round: u64,
}

impl Consensus {
    /// Begins a read. `None` if this server is not the leader.
    ///
    /// [`Output::ReadReady`] follows when a majority has confirmed that this server is still the leader,
    /// and when all entries are applied that are committed by now. [`Output::ReadFailed`] follows if this
    /// server loses leadership first. Reads that begin before the next `poll_output` share one round of
    /// messages. The caller bounds how many reads are pending.
    pub fn read(&mut self) -> Option<ReadId> {
        if self.role != Role::Leader {
            return None;
        }
        if !self.leader_state.round_unsent {
            self.round += 1;
            self.leader_state.round_unsent = true;
        }
        for voter in self.log.voters() {
            if let Some(progress) = self.leader_state.peers.get_mut(voter) {
                progress.want_append();
            }
        }
        let id = ReadId(self.reads.next_id);
        self.reads.next_id += 1;
        self.reads.pending.push_back(PendingRead {
            id,
            // A new leader does not know yet which entries of earlier terms are committed. All of them
            // are before its own first entry.
            index: self.commit.max(self.leader_state.term_start),
            round: self.round,
        });
        Some(id)
    }

    /// The newest round that a majority of the voters has replied to.
    fn confirmed_round(&self) -> u64 {
        let voters = self.log.voters();
        let rounds = voters.iter().map(|voter| match self.leader_state.peers.get(voter) {
            Some(progress) => progress.round,
            None if *voter == self.me => self.round,
            None => 0,
        });
        reached_by(majority(voters.len()), rounds).unwrap_or(0)
    }

    pub(super) fn next_failed_read(&mut self) -> Option<Output> {
        let id = self.reads.failed.pop_front()?;
        Some(Output::ReadFailed { id })
    }

    pub(super) fn next_read_ready(&mut self) -> Option<Output> {
        if self.reads.pending.is_empty() {
            return None;
        }
        let (round, applied) = (self.confirmed_round(), self.applied);
        let skips_round = failpoints::is(Bug::ReadWithoutConfirmation);
        let read = self
            .reads
            .pending
            .pop_front_if(|read| (read.round <= round || skips_round) && read.index <= applied)?;
        Some(Output::ReadReady { id: read.id })
    }
}
