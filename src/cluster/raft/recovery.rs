//! Disaster recovery after the permanent loss of a majority of the voters (the `rebuild` command).
//!
//! This is the only part of the crate that is not Raft. It runs only at an operator's request,
//! because entries held only by the lost voters are gone. All live members must grant their votes,
//! so the most up-to-date log among them wins. The new leader starts as the only voter. Recovering
//! files from the members' disks is up to the `node` crate.
//!
//! If the lost voters return after all, there are two divergent logs. The rebuilt log has much
//! higher terms and wins: a server with the old log detects a conflict with its committed entries,
//! discards its log and replicates the rebuilt one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dlc_types::{Index, ServerId, Term, Time};

use crate::snapshots::PendingInstall;
use crate::{Entry, Raft, Role, Snapshot};

/// An operator's `rebuild` after a lost quorum is abandoned unless all live members vote for it
/// within this time.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(5);

/// A sole voter skips a random number of terms below this bound in each election, so that two
/// copies of its data directory are unlikely to win the same term.
const SOLE_VOTER_TERM_SKIP: u64 = 1 << 24;

/// A call of [`Raft::rebuild`] whose election has not been won yet.
#[derive(Debug)]
pub(super) struct PendingRebuild {
    deadline: Time,
    pub(super) first_command: Arc<[u8]>,
}

impl Raft {
    /// Asks all live members to elect this server without a quorum of the voters.
    ///
    /// `first_command` is the first command of the new term. Use this only if the operator knows
    /// that the missing voters will never return. A member with a more up-to-date log refuses its
    /// vote, in which case the rebuild should run on that member.
    pub fn rebuild(&mut self, now: Time, first_command: Arc<[u8]>) {
        self.now = now;
        if self.role == Role::Leader || self.follower_state.installing.is_some() {
            return;
        }
        let deadline = now + REBUILD_TIMEOUT;
        self.election.rebuild = Some(PendingRebuild { deadline, first_command });
        // Votes from an earlier candidacy must not elect this server before it has skipped terms.
        self.election.votes = None;
        self.leader = None;
        self.election.leader_heard = None;
        self.start_pre_vote(now);
    }

    /// Returns whether this server is still running the election that the `rebuild` command forces
    /// after a lost quorum.
    pub fn is_rebuilding(&self) -> bool {
        self.election.rebuild.is_some()
    }

    pub(super) fn expire_rebuild(&mut self, now: Time) {
        if self.election.rebuild.as_ref().is_some_and(|rebuild| rebuild.deadline <= now) {
            self.election.rebuild = None;
        }
    }

    /// Returns whether these votes win the election, which takes a majority of the voters or,
    /// during a rebuild, all live members.
    pub(super) fn is_elected_by(&self, ballots: &BTreeSet<ServerId>) -> bool {
        match self.election.rebuild {
            Some(_) => self.members.live.is_subset(ballots),
            None => self.has_majority(ballots),
        }
    }

    /// Chooses the term of this server's next candidacy. A rebuild skips far ahead, so that its log
    /// wins against the old log if the lost voters return.
    pub(super) fn next_term(&mut self) -> Term {
        let skipped = match self.election.rebuild {
            Some(_) => Term::REBUILD_SKIP + self.election.rng.below(Term::REBUILD_SKIP),
            // No other server learns of this election, so a server running on a clone of this data
            // directory could win the same term. Random terms make the two logs distinguishable if
            // they ever meet.
            None if self.term > Term(0) && *self.log.voters() == [self.me.clone()] => {
                self.election.rng.below(SOLE_VOTER_TERM_SKIP)
            }
            None => 0,
        };
        Term(self.term.0 + 1 + skipped)
    }

    /// Returns whether the leader's entry at `index` conflicts with a locally committed entry.
    pub(super) fn conflicts_with_committed(&self, index: Index, term: Term) -> bool {
        index <= self.commit
            && match self.log.term(index) {
                Some(local) => local != term,
                // The entry is no longer in memory, but terms never decrease along the log.
                None => self.log.offset_term() < term,
            }
    }

    /// Returns whether an append's `previous` entry, or any of its `entries`, conflicts with a
    /// locally committed entry.
    pub(super) fn append_conflicts_with_committed(
        &self,
        previous: (Index, Term),
        entries: &[Entry],
    ) -> bool {
        let mut entries = entries.iter().map(|entry| (entry.index, entry.term));
        self.conflicts_with_committed(previous.0, previous.1)
            || entries.any(|(index, term)| self.conflicts_with_committed(index, term))
    }

    /// Replaces the log with an empty one, in memory and on disk. The leader then sends its own.
    pub(super) fn discard_log(&mut self) {
        assert_eq!(self.role, Role::Follower, "only a follower discards its log");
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
