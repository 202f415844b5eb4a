//! Leader election: pre-vote, voting, leader stickiness and the leader's quorum check (Raft,
//! section 5.2).
//!
//! When the failure detector reports the leader as failed, the voters skip the usual timeout and
//! campaign in staggered order, which shortens failover.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_types::failpoints::Failpoint;
use dlc_types::{Index, Rng, ServerId, Term, Time, failpoints};

use crate::config::{
    DISK_STALL_TIMEOUT, ELECTION_STAGGER, ELECTION_TIMEOUT_MAX, ELECTION_TIMEOUT_MIN,
};
use crate::quorum::{majority, quorum_value};
use crate::recovery::PendingRebuild;
use crate::{MessageBody, Raft, Role, VoteRequest};

#[derive(Debug)]
pub(super) struct Election {
    pub(super) rng: Rng,
    /// When to start an election, unless a leader makes contact first.
    pub(super) deadline: Time,
    /// Time of the last message from the leader of this term.
    pub(super) leader_heard: Option<Time>,
    /// When the failure detector reported the leader as failed. Cleared once a leader makes
    /// contact.
    pub(super) leader_lost: Option<Time>,
    /// The servers that granted this pre-candidate a pre-vote.
    pub(super) pre_votes: BTreeSet<ServerId>,
    /// The votes received in this term, or `None` if this server is not a candidate in it. Late
    /// votes still count, because a slow disk can take longer than an election timeout.
    pub(super) votes: Option<BTreeSet<ServerId>>,
    pub(super) rebuild: Option<PendingRebuild>,
    /// The term and leader last reported to the driver.
    pub(super) announced: (Term, Option<ServerId>),
}

impl Election {
    pub(super) fn new(seed: u64, now: Time, term: Term) -> Election {
        Election {
            rng: Rng::new(seed),
            deadline: now,
            leader_heard: None,
            leader_lost: None,
            pre_votes: BTreeSet::new(),
            votes: None,
            rebuild: None,
            announced: (term, None),
        }
    }
}

impl Raft {
    /// Draws a new election deadline: usually the randomized timeout. If the leader has just
    /// failed, the delay is short, and grows with this server's position among the live voters.
    pub(super) fn reset_election_timer(&mut self, now: Time) {
        let wait = match self.election_rank(now) {
            Some(rank) => {
                let step = ELECTION_STAGGER;
                step * rank + self.election.rng.duration_between(step / 2, step)
            }
            None => {
                let latest = self.longest_election_timeout();
                self.election.rng.duration_between(ELECTION_TIMEOUT_MIN, latest)
            }
        };
        self.election.deadline = now + wait;
    }

    /// Returns the upper bound of the randomized election timeout.
    ///
    /// A vote requires a write on both the candidate and the voter. The timeout therefore grows
    /// with write latency, or candidates with slow disks would keep preempting each other.
    fn longest_election_timeout(&self) -> Duration {
        ELECTION_TIMEOUT_MAX + self.writes.last_latency * 4
    }

    /// Records the latency of a write. A write that stalled does not predict the next one, so it
    /// does not lengthen the election timeout.
    pub(super) fn record_write_latency(&mut self, now: Time, duration: Duration) {
        if duration < DISK_STALL_TIMEOUT {
            self.writes.last_latency = duration;
        }
        let latest = now + self.longest_election_timeout();
        self.election.deadline = self.election.deadline.min(latest);
    }

    /// Reports that this server processed no input during the last `duration`.
    ///
    /// The server cannot tell which peers were silent in that time, so all timeouts are extended by
    /// as much.
    pub fn handle_stall(&mut self, now: Time, duration: Duration) {
        let later = |heard: Time| now.min(heard + duration);
        self.election.leader_heard = self.election.leader_heard.map(later);
        for progress in self.leader_state.peers.values_mut() {
            progress.replied = later(progress.replied);
        }
        self.writes.busy_since = self.writes.busy_since.map(later);
        if self.election.leader_lost.is_none() {
            let latest = now + ELECTION_TIMEOUT_MAX;
            let deadline = latest.min(self.election.deadline + duration);
            self.election.deadline = self.election.deadline.max(deadline);
        }
    }

    /// Schedules a staggered election after the failure detector reported the leader as failed.
    ///
    /// The report affects only failover time, not safety: if it is wrong, the voters follow the
    /// leader again as soon as it makes contact.
    pub(super) fn handle_leader_failure(&mut self, now: Time) {
        self.election.leader_lost = Some(now);
        self.election.leader_heard = None;
        self.reset_election_timer(now);
    }

    /// Returns this server's rank among the live voters in a staggered election, or `None` if no
    /// leader failed within the last election timeout.
    fn election_rank(&self, now: Time) -> Option<u32> {
        let lost = self.election.leader_lost?;
        if now.since(lost) >= ELECTION_TIMEOUT_MAX {
            return None;
        }
        let voters = self.log.voters();
        let mut live = self.members.live.iter().filter(|member| voters.contains(member));
        live.position(|member| *member == self.me).map(|rank| rank as u32)
    }

    /// Returns whether this server is the leader or has recently heard from the leader. Such a
    /// server grants no votes (leader stickiness; thesis, section 4.2.3).
    fn has_live_leader(&self, now: Time) -> bool {
        self.role == Role::Leader
            || self
                .election
                .leader_heard
                .is_some_and(|heard| now.since(heard) < ELECTION_TIMEOUT_MIN)
    }

    /// Returns whether this server may start an election when its timeout expires.
    pub(super) fn can_campaign(&self) -> bool {
        self.may_be_needed_for_quorum() || self.election.rebuild.is_some()
    }

    /// Returns whether this server is a voter, or its removal is not committed yet.
    pub fn may_be_needed_for_quorum(&self) -> bool {
        self.is_voter() || self.is_voter_until_commit()
    }

    /// Returns whether this server was a voter before the latest, still uncommitted configuration
    /// change.
    ///
    /// Such a server may hold the only log with that change. No candidate with a shorter log can
    /// get its vote, so it must be able to win the election itself (thesis, section 4.2.2).
    pub(super) fn is_voter_until_commit(&self) -> bool {
        let change = self.log.voters_index();
        let before = Index(change.0.saturating_sub(1));
        change > self.commit && self.log.voters_at(before).contains(&self.me)
    }

    /// Polls the voters without incrementing the term (thesis, section 9.6).
    pub(super) fn start_pre_vote(&mut self, now: Time) {
        assert_ne!(self.role, Role::Leader, "a leader must step down before it campaigns");
        self.role = Role::PreCandidate;
        self.election.pre_votes = [self.me.clone()].into();
        self.reset_election_timer(now);
        if self.is_elected_by(&self.election.pre_votes) {
            self.campaign(now)
        } else {
            self.send_to_voters(MessageBody::PreVote(self.candidacy()))
        }
    }

    /// Starts a new term and requests votes. The server's own vote counts once it is on disk.
    pub(super) fn campaign(&mut self, now: Time) {
        if self.term >= crate::TERM_MAX {
            return;
        }
        let term = self.next_term();
        self.enter_term(now, term);
        self.set_hard_state(self.term, Some(self.me.clone()));
        self.role = Role::Candidate;
        self.election.votes = Some(BTreeSet::new());
        self.reset_election_timer(now);
        self.send_to_voters(MessageBody::Vote(self.candidacy()));
    }

    fn candidacy(&self) -> VoteRequest {
        VoteRequest { last_index: self.log.last_index(), last_term: self.log.last_term() }
    }

    /// Returns whether the candidate's log is at least as up-to-date as the local one.
    fn is_up_to_date(&self, candidacy: VoteRequest) -> bool {
        self.log.is_up_to_date(candidacy.last_index, candidacy.last_term)
            || failpoints::is_active(Failpoint::VoteForShorterLog)
    }

    /// Sends `request` to the other voters and, during an operator's `rebuild` after a lost quorum,
    /// to all other live members too.
    fn send_to_voters(&mut self, request: MessageBody) {
        let mut voters: BTreeSet<ServerId> = self.log.voters().iter().cloned().collect();
        if self.election.rebuild.is_some() {
            voters.extend(self.members.live.iter().cloned());
        }
        voters.remove(&self.me);
        for mut voter in voters {
            if failpoints::is_active(Failpoint::WipedVoterVotes) {
                let same_name = self.members.live.iter().find(|server| server.node == voter.node);
                voter = same_name.cloned().unwrap_or(voter);
            }
            self.send(voter, request.clone());
        }
    }

    pub(super) fn has_majority(&self, ballots: &BTreeSet<ServerId>) -> bool {
        let voters = self.log.voters();
        let wiped = failpoints::is_active(Failpoint::WipedVoterVotes);
        let has_granted = |voter: &&ServerId| {
            ballots.contains(*voter) || wiped && ballots.iter().any(|from| from.node == voter.node)
        };
        let granted = voters.iter().filter(has_granted).count();
        let twice = failpoints::is_active(Failpoint::VoteTwice) && ballots.len() > 1;
        granted + usize::from(twice) >= majority(voters.len())
    }

    /// Enters a newer term as a follower that has not voted.
    pub(super) fn enter_term(&mut self, now: Time, term: Term) {
        debug_assert!(term > self.term);
        self.set_hard_state(term, None);
        self.follower_state.verified = Index(0);
        self.follower_state.acknowledged = Index(0);
        self.follower_state.incoming = None;
        self.election.leader_heard = None;
        self.become_follower(now, None);
        self.round = 0;
    }

    /// Becomes a follower of `leader`. A leader that steps down fails its pending reads.
    pub(super) fn become_follower(&mut self, now: Time, leader: Option<ServerId>) {
        if self.role == Role::Leader {
            self.reads.failed.extend(self.reads.pending.drain(..).map(|read| read.id));
            self.leader_state.peers.clear();
            self.reset_election_timer(now);
        }
        self.role = Role::Follower;
        self.leader = leader;
        self.election.votes = None;
    }

    pub(super) fn handle_pre_vote(
        &mut self,
        now: Time,
        from: ServerId,
        term: Term,
        candidacy: VoteRequest,
    ) {
        // A pre-vote changes no state, not even the term.
        let granted =
            term >= self.term && !self.has_live_leader(now) && self.is_up_to_date(candidacy);
        let request_term = term;
        self.send(from, MessageBody::PreVoteReply { request_term, granted });
    }

    pub(super) fn handle_pre_vote_reply(
        &mut self,
        now: Time,
        from: ServerId,
        term: Term,
        request_term: Term,
        granted: bool,
    ) {
        if term > self.term {
            self.enter_term(now, term);
            return;
        }
        if self.role != Role::PreCandidate || request_term != self.term || !granted {
            return;
        }
        self.election.pre_votes.insert(from);
        if self.is_elected_by(&self.election.pre_votes) {
            self.campaign(now);
        }
    }

    pub(super) fn handle_vote(
        &mut self,
        now: Time,
        from: ServerId,
        term: Term,
        candidacy: VoteRequest,
    ) {
        if self.has_live_leader(now) {
            return;
        }
        if term > self.term {
            self.enter_term(now, term);
        }
        let has_free_vote = self.vote.as_ref().is_none_or(|vote| *vote == from);
        let granted = term == self.term && has_free_vote && self.is_up_to_date(candidacy);
        if granted {
            if self.vote.is_none() {
                self.set_hard_state(self.term, Some(from.clone()));
            }
            self.reset_election_timer(now);
        }
        self.send(from, MessageBody::VoteReply { granted });
    }

    pub(super) fn handle_vote_reply(
        &mut self,
        now: Time,
        from: ServerId,
        term: Term,
        granted: bool,
    ) {
        if term > self.term {
            self.enter_term(now, term);
        } else if term == self.term && granted {
            self.count_vote(now, from);
        }
    }

    /// Counts the candidate's vote for itself once that vote is on disk.
    pub(super) fn count_own_vote(&mut self, now: Time) {
        if self.is_hard_state_persisted() {
            self.count_vote(now, self.me.clone());
        }
    }

    /// Records a granted vote, and makes this server the leader if that wins the election.
    fn count_vote(&mut self, now: Time, from: ServerId) {
        let Some(votes) = &mut self.election.votes else {
            return;
        };
        votes.insert(from);
        let has_won = self.election.votes.as_ref().is_some_and(|votes| self.is_elected_by(votes));
        if has_won && self.is_hard_state_persisted() {
            self.become_leader(now);
        }
    }

    /// Returns when the leader steps down unless a majority replies first (thesis, section 6.2).
    pub(super) fn quorum_deadline(&self) -> Time {
        self.majority_replied().map_or(Time::MAX, |replied| replied + ELECTION_TIMEOUT_MAX)
    }

    /// Leader only: returns the latest time since which a majority of the voters has replied.
    fn majority_replied(&self) -> Option<Time> {
        let voters = self.log.voters();
        let replied = voters.iter().map(|voter| self.last_reply(voter));
        quorum_value(majority(voters.len()), replied)
    }

    /// Returns when `voter` last replied to this leader. For the leader itself this is `Time::MAX`,
    /// so that it always counts toward the majority.
    fn last_reply(&self, voter: &ServerId) -> Time {
        if *voter == self.me {
            return Time::MAX;
        }
        self.leader_state.peers.get(voter).map_or(Time(0), |progress| progress.replied)
    }

    /// Returns whether this server, or the leader it follows, can reach a majority of the voters.
    pub fn is_quorum_reachable(&self, now: Time) -> bool {
        if self.role == Role::Leader {
            let replied = self.majority_replied();
            return replied.is_some_and(|replied| now.since(replied) < ELECTION_TIMEOUT_MIN);
        }
        if self.has_live_leader(now) {
            return true;
        }
        let silent = self.unreachable_voters(now);
        let voters = self.log.voters();
        let reachable = voters
            .iter()
            .filter(|voter| self.members.live.contains(*voter) && !silent.contains(*voter));
        reachable.count() >= majority(voters.len())
    }

    /// Returns the voters that have been silent recently, to explain to users why there is no
    /// leader.
    ///
    /// Not meaningful on a follower with a leader, which receives messages only from that leader.
    pub fn unreachable_voters(&self, now: Time) -> Vec<ServerId> {
        // Without a leader, voters exchange messages only once per election timeout.
        let timeout = ELECTION_TIMEOUT_MAX * 2;
        let mut silent = Vec::new();
        for voter in self.log.voters() {
            let last_heard = self.members.last_heard.get(voter);
            if *voter != self.me && last_heard.is_none_or(|heard| now.since(*heard) >= timeout) {
                silent.push(voter.clone());
            }
        }
        silent
    }
}
