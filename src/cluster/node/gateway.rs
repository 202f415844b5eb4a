//! Forwards the requests that only the coordinator can serve, with retransmission and timeouts.
//!
//! Retransmission is safe because every change carries a request id, which makes it idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::client::{Refusal, Reply, Request};
use dlc_messages::peer::PeerMessage;
use dlc_messages::timeouts::{ELECTION_TIMEOUT_MAX, REQUEST_TIMEOUT};
use dlc_types::failpoints::Failpoint;
use dlc_types::{DiskState, NodeId, Time, failpoints, is_shorter};

use crate::Node;
use crate::io::RequestToken;

/// How long a request waits while no leader is known. Long enough for several elections.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(4);
const _: () = assert!(is_shorter(ELECTION_TIMEOUT_MAX.saturating_mul(3), LEADERLESS_TIMEOUT));
const _: () = assert!(is_shorter(LEADERLESS_TIMEOUT, REQUEST_TIMEOUT));
/// A request without a reply is retransmitted after this time, in case either was lost.
const RESEND_INTERVAL: Duration = Duration::from_millis(1000);
const _: () = assert!(is_shorter(RESEND_INTERVAL.saturating_mul(3), REQUEST_TIMEOUT));
/// The delay before retrying a request that the coordinator was not ready for.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of pending requests per node. Further ones are refused as busy (backpressure).
const PENDING_MAX: usize = 1024;

#[derive(Clone, Debug)]
struct PendingRequest {
    client: RequestToken,
    request: Request,
    enqueued_at: Time,
    send_at: Time,
}

impl PendingRequest {
    /// Returns when the request times out, which is sooner while no leader is known.
    fn deadline(&self, leaderless_since: Option<Time>) -> Time {
        let deadline = self.enqueued_at + REQUEST_TIMEOUT;
        let Some(leaderless_since) = leaderless_since else { return deadline };
        // The wait for an election counts from the request or from the loss of the leader,
        // whichever is later, so that an older request does not fail as soon as its leader dies.
        deadline.min(self.enqueued_at.max(leaderless_since) + LEADERLESS_TIMEOUT)
    }
}

/// The requests of this node's clients that wait for the leader.
#[derive(Clone, Debug)]
pub(crate) struct Gateway {
    last_token: u64,
    pending: BTreeMap<u64, PendingRequest>,
    leaderless_since: Option<Time>,
}

impl Gateway {
    /// Creates a gateway that knows no leader. The tokens that match replies to forwarded requests
    /// count up from `base`, which must be random so that replies meant for an earlier process are
    /// ignored.
    pub(crate) fn new(base: u64, now: Time) -> Gateway {
        Gateway { last_token: base, pending: BTreeMap::new(), leaderless_since: Some(now) }
    }

    /// Queues a request. Returns false if the queue is full.
    pub(crate) fn enqueue(&mut self, now: Time, client: RequestToken, request: Request) -> bool {
        if self.pending.len() >= PENDING_MAX {
            return false;
        }
        self.last_token = self.last_token.wrapping_add(1);
        let pending = PendingRequest { client, request, enqueued_at: now, send_at: now };
        self.pending.insert(self.last_token, pending);
        true
    }

    /// Handles a leader change: all requests are retransmitted as soon as a leader is known.
    pub(crate) fn handle_leader(&mut self, now: Time, has_leader: bool) {
        // Each failed election is another change, and must not extend the wait of the clients.
        self.leaderless_since = if has_leader { None } else { self.leaderless_since.or(Some(now)) };
        for pending in self.pending.values_mut() {
            pending.send_at = now;
        }
    }

    /// Schedules a retry, because the receiver was not the leader or was not ready.
    pub(crate) fn handle_retry(&mut self, now: Time, token: u64) {
        if let Some(pending) = self.pending.get_mut(&token) {
            pending.send_at = now + RETRY_DELAY;
        }
    }

    /// Returns the number of pending requests.
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Completes a request and returns its client, or `None` if it is no longer pending.
    pub(crate) fn handle_reply(&mut self, token: u64) -> Option<RequestToken> {
        self.pending.remove(&token).map(|pending| pending.client)
    }

    /// Returns the requests to send now, and schedules their retransmission. Call it only while a
    /// leader is known.
    pub(crate) fn poll_due(&mut self, now: Time) -> Vec<(u64, Request)> {
        let mut due = Vec::new();
        for (token, pending) in &mut self.pending {
            if pending.send_at <= now {
                pending.send_at = if failpoints::is_active(Failpoint::ResendWithoutDelay) {
                    now + Duration::from_micros(1)
                } else {
                    now + RESEND_INTERVAL
                };
                due.push((*token, pending.request.clone()));
            }
        }
        due
    }

    /// Removes the requests that have timed out, and returns their clients.
    pub(crate) fn take_expired(&mut self, now: Time) -> Vec<RequestToken> {
        let leaderless_since = self.leaderless_since;
        let expired =
            self.pending.extract_if(.., |_, pending| pending.deadline(leaderless_since) <= now);
        expired.map(|(_, pending)| pending.client).collect()
    }

    /// Returns when the next request must be sent or times out.
    ///
    /// `has_leader` says whether Raft knows a leader now. Without a leader, nothing can be sent, so
    /// only the timeouts count. The gateway's own record may be out of date: if this node's disk
    /// hangs, Raft may lose its leader before [`Gateway::handle_leader`] is called.
    pub(crate) fn poll_timeout(&self, has_leader: bool) -> Option<Time> {
        let can_send = has_leader && self.leaderless_since.is_none();
        let next = |pending: &PendingRequest| {
            let deadline = pending.deadline(self.leaderless_since);
            if can_send { deadline.min(pending.send_at) } else { deadline }
        };
        self.pending.values().map(next).min()
    }
}

impl Node {
    /// Sends the requests that are due, and refuses those that have timed out.
    pub(super) fn forward_requests(&mut self) {
        let now = self.ctx.now;
        if let Some(leader) = self.ctx.raft.leader().cloned() {
            for (token, request) in self.gateway.poll_due(now) {
                let message = PeerMessage::Forward { token, request };
                self.ctx.send(leader.clone(), message);
            }
        }
        for client in self.gateway.take_expired(now) {
            // A node in a minority partition must say so instead of hanging. A change that was
            // forwarded may still be committed.
            let refusal = Refusal::NoQuorum(self.missing_voters());
            self.ctx.reply(client, Reply::Refused(refusal));
        }
    }

    /// Returns the voters that may be missing from a quorum: those that have failed, did not reply
    /// to a candidate, or have a hanging disk.
    fn missing_voters(&self) -> Vec<NodeId> {
        let raft = &self.ctx.raft;
        let view = &self.ctx.view;
        let mut missing = BTreeSet::new();
        for voter in raft.voters() {
            let member = view.live_member(voter);
            if member.is_none_or(|member| member.health.disk == DiskState::Hanging) {
                missing.insert(voter.node.clone());
            }
        }
        // Only a voter hears from the other voters.
        if raft.leader().is_none() && raft.voters().contains(&self.ctx.me) {
            missing
                .extend(raft.unreachable_voters(self.ctx.now).into_iter().map(|voter| voter.node));
        }
        if raft.voters().is_empty() {
            // Without the log this node knows no voters, but they are among the failed members.
            missing.extend(view.failed.iter().cloned());
        }
        missing.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use dlc_messages::client::ReadRequest;
    use dlc_types::FileName;

    use super::*;

    fn locate(name: &str) -> Request {
        let name = FileName::new(name).unwrap();
        ReadRequest::Locate { name, max_versions: 1 }.into()
    }

    #[test]
    fn no_send_is_scheduled_without_a_leader() {
        let mut gateway = Gateway::new(0, Time(0));
        gateway.handle_leader(Time(0), true);
        gateway.enqueue(Time(1), RequestToken(1), locate("file"));
        assert_eq!(gateway.poll_timeout(true), Some(Time(1)));
        assert_eq!(gateway.poll_timeout(false), Some(Time(1) + REQUEST_TIMEOUT));
    }

    #[test]
    fn a_reply_to_an_earlier_process_is_ignored() {
        let mut previous = Gateway::new(1 << 40, Time(0));
        let mut current = Gateway::new(u64::MAX, Time(0));
        previous.enqueue(Time(0), RequestToken(1), locate("old"));
        current.enqueue(Time(0), RequestToken(1), locate("new"));
        let (sent, _) = previous.poll_due(Time(0)).remove(0);
        assert_eq!(current.handle_reply(sent), None);
        let (sent, _) = current.poll_due(Time(0)).remove(0);
        assert_eq!(current.handle_reply(sent), Some(RequestToken(1)));
    }
}
