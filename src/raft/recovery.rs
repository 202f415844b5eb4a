//! `rebuild`: the cluster continues after a majority of its voters is permanently lost.
//!
//! Decides: when the live members may elect a leader without a majority of the voters, and what a
//! server does if its committed entries contradict the log of such a leader. Leaves to others:
//! which members are live, and what the catalog can recover from their disks (`node`).
//!
//! This is the only part of `consensus` that is not Raft. It runs only when an operator asks for
//! it, because entries that only the missing voters had are lost. All live members must grant their
//! votes, so the most up-to-date log among them wins. The new leader starts as the only voter.
//!
//! If the missing voters return after all, there are two logs. The rebuilt one has much higher
//! terms and wins: a server with the old log sees that its committed entries are contradicted,
//! discards its log and copies the rebuilt one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::types::{Index, Server, Term, Time};

use crate::snapshots::PendingInstall;
use crate::{Consensus, Entry, Role, Snapshot};

/// A rebuild gives up if it does not get the votes of all live members within this time.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(5);
/// A rebuild skips at least this many terms, and up to twice as many at random. If both sides of a
/// partition are rebuilt, they must not end up in the same term.
const TERMS_SKIPPED: u64 = 1 << 32;

/// The only voter of a cluster skips fewer terms than this at each of its elections.
const TERMS_SKIPPED_ALONE: u64 = 1 << 24;

#[derive(Debug)]
pub(super) struct PendingRebuild {
    deadline: Time,
    pub(super) first_command: Arc<[u8]>,
}

impl Consensus {
    /// Asks all live members to elect this server without the missing voters. `first_command`
    /// starts the new term. Only for an operator who knows that the missing voters never return. A
    /// member with a more up-to-date log refuses: then that member should rebuild.
    pub fn rebuild(&mut self, now: Time, first_command: Arc<[u8]>) {
        self.now = now;
        if self.role == Role::Leader || self.follower_state.installing.is_some() {
            return;
        }
        let deadline = now + REBUILD_TIMEOUT;
        self.election.rebuild = Some(PendingRebuild { deadline, first_command });
        // Votes of an earlier candidacy must not elect this server without the skipped terms.
        self.election.votes = None;
        self.leader = None;
        self.election.leader_heard = None;
        self.start_pre_vote(now);
    }

    pub fn is_rebuilding(&self) -> bool {
        self.election.rebuild.is_some()
    }

    pub(super) fn expire_rebuild(&mut self, now: Time) {
        self.election.rebuild = self.election.rebuild.take_if(|rebuild| now < rebuild.deadline);
    }

    /// Whether `ballots` win the election: those of a majority of the voters, or, in a rebuild, of
    /// all live members.
    pub(super) fn is_elected_by(&self, ballots: &BTreeSet<Server>) -> bool {
        match self.election.rebuild {
            Some(_) => self.members.live.is_subset(ballots),
            None => self.has_majority(ballots),
        }
    }

    pub(super) fn next_term(&mut self) -> Term {
        let skipped = match self.election.rebuild {
            Some(_) => TERMS_SKIPPED + self.election.rng.below(TERMS_SKIPPED),
            // Nobody else knows of such an election. On a copy of this data directory, another server may win the same
            // one. If the terms differ, the two logs can be told apart when they meet.
            None if self.term > Term(0) && *self.log.voters() == [self.me.clone()] => {
                self.election.rng.below(TERMS_SKIPPED_ALONE)
            }
            None => 0,
        };
        Term(self.term.0 + 1 + skipped)
    }

    /// Whether the leader's entry at `index` has another term than the entry that is committed here.
    pub(super) fn contradicts(&self, index: Index, term: Term) -> bool {
        index <= self.commit
            && match self.log.term(index) {
                Some(own) => own != term,
                // The entry is not in memory any more, but terms never decrease along the log.
                None => self.log.offset_term() < term,
            }
    }

    pub(super) fn is_contradicted(&self, previous: (Index, Term), entries: &[Entry]) -> bool {
        let mut entries = entries.iter().map(|entry| (entry.index, entry.term));
        self.contradicts(previous.0, previous.1)
            || entries.any(|(index, term)| self.contradicts(index, term))
    }

    /// Replaces this log by an empty one, on disk too. Then the leader sends its own.
    pub(super) fn discard_log(&mut self) {
        self.follower_state.incoming = None;
        self.follower_state.verified = Index(0);
        self.follower_state.acknowledged = Index(0);
        self.follower_state.installing = Some(PendingInstall {
            snapshot: Arc::new(Snapshot {
                index: Index(0),
                term: Term(0),
                voters: Vec::new(),
                state: Arc::new([]),
            }),
            ticket: None,
        });
    }
}

#[cfg(test)]
mod tests;
