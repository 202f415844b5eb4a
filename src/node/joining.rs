//! `join`: from the first command until this node is a member and has the cluster's log.
//!
//! Decides: what the clients that wait are told. Leaves to others: the admission (`membership`).

use std::time::Duration;

use super::Node;
use super::io::{Output, RequestToken};
use crate::consensus::Role;
use crate::types::{ClusterId, Index, Member, Time};
use crate::wire::client::{Refusal, Reply};

/// How long a client waits for `join`. The node keeps trying after that.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Joining {
    /// This node as a member, once it has joined.
    pub(super) member: Option<Member>,
    /// What the join waits for, if it takes long.
    pub(super) status: Option<String>,
    /// Only those datagrams arrive that this node has asked for.
    pub(super) lacks_datagrams: bool,
    /// The cluster that this node joins as soon as its log is ready.
    cluster: Option<ClusterId>,
    /// The clients that wait, and until when.
    clients: Vec<(RequestToken, Time)>,
}

impl Joining {
    /// When the first client has waited too long.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.clients.iter().map(|(_, deadline)| *deadline).min()
    }
}

impl Node {
    /// A client of this node asks it to join.
    pub(super) fn join(&mut self, client: RequestToken, is_new: bool) {
        let deadline = self.ctx.now + PATIENCE;
        self.joining.clients.push((client, deadline));
        if self.joining.member.is_none() {
            self.ctx.outputs.push_back(Output::Join { is_new });
        }
    }

    pub(super) fn handle_enter(&mut self, cluster: ClusterId, begins: bool) {
        if begins {
            self.ctx.consensus.bootstrap(self.ctx.now);
        }
        self.joining.cluster = Some(cluster);
    }

    pub(super) fn handle_joined(&mut self, member: Member) {
        self.worker.handle_incarnation(member.incarnation);
        self.joining.status = None;
        self.joining.member = Some(member);
    }

    pub(super) fn handle_join_refused(&mut self, reason: String) {
        self.joining.status = Some(reason.clone());
        for (client, _) in std::mem::take(&mut self.joining.clients) {
            let refusal = Refusal::JoinRefused(reason.clone());
            self.ctx.reply(client, Reply::Refused(refusal));
        }
    }

    /// Enters the first cluster once the log is ready, and answers the clients that wait.
    pub(super) fn advance_join(&mut self) {
        // If this node begins the cluster, the log must be on disk first. Otherwise a crash could
        // leave a cluster without a log.
        let consensus = &self.ctx.consensus;
        let is_ready = consensus.last_index() == Index(0) || consensus.role() == Role::Leader;
        if let Some(cluster) = self.joining.cluster.take_if(|_| is_ready) {
            self.ctx.outputs.push_back(Output::SaveCluster(cluster));
        }
        if self.joining.clients.is_empty() {
            return;
        }
        let lacks_log = self.lacks_log();
        if let Some(member) = &self.joining.member
            && lacks_log.is_none()
        {
            let id = member.process_id();
            for (client, _) in std::mem::take(&mut self.joining.clients) {
                self.ctx.reply(client, Reply::Identity(id.clone()));
            }
        }
        let now = self.ctx.now;
        let is_late = |(_, deadline): &mut (RequestToken, Time)| *deadline <= now;
        for (client, _) in self.joining.clients.extract_if(.., is_late) {
            let why = match &self.joining.member {
                Some(_) => lacks_log.clone(),
                None => self.joining.status.clone(),
            };
            let why = why.unwrap_or("no introducer has answered yet".into());
            let refusal = Refusal::JoinRefused(format!("{why}. This node keeps trying"));
            self.ctx.reply(client, Reply::Refused(refusal));
        }
    }

    /// What this node waits for if it is a member without the cluster's log. If all voters have
    /// failed, such a member would look healthy although no command works.
    fn lacks_log(&self) -> Option<String> {
        if self.ctx.consensus.commit() > Index(0) {
            return None;
        }
        let failed = self.ctx.view.failed.iter();
        let failed: Vec<&str> = failed.map(|node| node.as_str()).collect();
        let failed = if failed.is_empty() {
            String::new()
        } else {
            format!(" Failed: {}.", failed.join(", "))
        };
        Some(format!(
            "it waits for the coordinator, and no member knows one.{failed} Start the missing \
             nodes again; if they are permanently lost, run `rebuild`"
        ))
    }
}
