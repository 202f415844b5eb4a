//! The `join` command, from the request until this node is a member and has the cluster's log.
//!
//! Membership handles the admission. This module tracks the waiting clients, and tells them why a
//! join takes long.

use std::time::Duration;

use dlc_messages::client::{Refusal, Reply};
use dlc_messages::membership::{JoinRefusal, JoinStatus};
use dlc_raft::Role;
use dlc_types::{ClusterId, Index, Member, NodeId, Time};

use crate::Node;
use crate::context::WaitingClient;
use crate::io::{Output, RequestToken};

/// How long a client waits for `join`. The node keeps trying afterwards.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Joining {
    /// This node's member record, once it has joined.
    pub(super) member: Option<Member>,
    /// Why the join is delayed or was refused.
    pub(super) status: Option<JoinStatus>,
    /// Whether unsolicited datagrams fail to reach this node.
    pub(super) lacks_datagrams: bool,
    /// The cluster that this node joins as soon as its log is ready.
    cluster: Option<ClusterId>,
    /// The last known coordinator, and when it was last known. On a slow link, heartbeats queue
    /// behind the chunks of a snapshot, so Raft forgets a live leader between two chunks.
    coordinator: Option<(NodeId, Time)>,
    /// The clients that have requested the join.
    clients: Vec<WaitingClient>,
}

impl Joining {
    /// Returns the earliest deadline of a waiting client.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.clients.iter().map(|client| client.deadline).min()
    }
}

impl Node {
    /// Returns whether this node has joined with `--worker`, so that it never votes or holds a
    /// replica.
    pub(super) fn is_worker(&self) -> bool {
        self.joining.member.as_ref().is_some_and(|member| member.is_worker)
    }

    /// Handles a client's request to join. With `is_new`, the node bootstraps a new cluster, unless
    /// it already belongs to one.
    pub(super) fn join(&mut self, client: RequestToken, is_new: bool) {
        let deadline = self.ctx.now + JOIN_TIMEOUT;
        self.joining.clients.push(WaitingClient { token: client, deadline });
        // `join` is idempotent: a member only waits for the reply.
        if self.joining.member.is_none() {
            self.ctx.outputs.push_back(Output::Join { is_new });
        }
    }

    pub(super) fn handle_prepare_join(&mut self, cluster: ClusterId, bootstrap: bool) {
        if bootstrap {
            self.ctx.raft.bootstrap(self.ctx.now);
        }
        self.joining.cluster = Some(cluster);
    }

    pub(super) fn handle_joined(&mut self, member: Member) {
        self.worker.handle_incarnation(member.incarnation);
        self.joining.status = None;
        self.joining.member = Some(member);
    }

    pub(super) fn handle_join_refused(&mut self, reason: JoinRefusal) {
        self.joining.status = Some(JoinStatus::Refused(reason.clone()));
        for client in std::mem::take(&mut self.joining.clients) {
            let refusal = Refusal::JoinRefused(Box::new(reason.clone()));
            self.ctx.reply(client.token, Reply::Refused(refusal));
        }
    }

    /// Persists the cluster id once the log is ready, and replies to the waiting clients.
    pub(super) fn advance_join(&mut self) {
        // A node that bootstraps the cluster must persist the log first. Otherwise a crash could
        // leave a cluster without a log. It has done so once it is the leader. A node that joins an
        // existing cluster has an empty log, and need not wait.
        let raft = &self.ctx.raft;
        let is_ready = raft.last_index() == Index(0) || raft.role() == Role::Leader;
        if is_ready && let Some(cluster) = self.joining.cluster.take() {
            self.ctx.outputs.push_back(Output::SaveCluster(cluster));
        }
        if let Some(leader) = self.ctx.raft.leader() {
            self.joining.coordinator = Some((leader.node.clone(), self.ctx.now));
        }
        if self.joining.clients.is_empty() {
            return;
        }
        let missing_log_reason = self.missing_log_reason();
        // The client's next command needs a coordinator, so membership alone is no success.
        if let Some(member) = &self.joining.member
            && missing_log_reason.is_none()
        {
            let id = member.process_id();
            for client in std::mem::take(&mut self.joining.clients) {
                self.ctx.reply(client.token, Reply::Identity(id.clone()));
            }
        }
        let now = self.ctx.now;
        for client in self.joining.clients.extract_if(.., |client| client.deadline <= now) {
            let reason = match &self.joining.member {
                Some(_) => missing_log_reason.clone(),
                None => self.joining.status.clone(),
            };
            let refusal = Refusal::JoinTimedOut(Box::new(reason.unwrap_or(JoinStatus::Started)));
            self.ctx.reply(client.token, Reply::Refused(refusal));
        }
    }

    /// Returns why this node has not received the cluster's Raft log yet, or `None` if it has.
    /// Without this check, joining a cluster whose voters have all failed would seem to succeed,
    /// although no command works.
    fn missing_log_reason(&self) -> Option<JoinStatus> {
        if self.ctx.raft.commit() > Index(0) {
            return None;
        }
        if let Some((coordinator, known_at)) = &self.joining.coordinator
            && self.ctx.now.since(*known_at) < JOIN_TIMEOUT
        {
            return Some(JoinStatus::ReceivingState(coordinator.clone()));
        }
        let failed: Vec<NodeId> = self.ctx.view.failed.iter().cloned().collect();
        Some(if failed.is_empty() {
            JoinStatus::NoCoordinator
        } else {
            JoinStatus::MembersFailed(failed)
        })
    }
}
