//! The entry point for client requests. Serves those that need only this node, and passes the rest
//! to the gateway, which forwards them to the coordinator.

use dlc_messages::client::{
    BLOB_SHARDS, LogState, MemberInfo, NodeRequest, Refusal, Reply, Request, Role, ShardReplicas,
    StoredVersion,
};
use dlc_messages::log::Change;
use dlc_messages::sdfs::CatalogCommand;
use dlc_raft::Role as LogRole;
use dlc_types::Member;

use crate::Node;
use crate::io::RequestToken;

impl Node {
    /// Replies to a request, or queues it until its reply is available.
    pub(super) fn handle_request(&mut self, token: RequestToken, request: Request) {
        let reply = match request {
            // Only these three requests make sense on a node that is not a member.
            Request::Node(NodeRequest::Join { is_new }) => return self.join(token, is_new),
            Request::Node(NodeRequest::Leave) => return self.leave(token),
            Request::Node(NodeRequest::PrepareStop) => return self.prepare_stop(token),
            _ if self.joining.member.is_none() => {
                let status = self.joining.status.clone().map(Box::new);
                Reply::Refused(status.map_or(Refusal::NotJoined, Refusal::Joining))
            }
            Request::Node(NodeRequest::Identity) => {
                let member = self.joining.member.as_ref();
                Reply::Identity(member.map(Member::process_id).unwrap_or_default())
            }
            Request::Node(NodeRequest::Members) => Reply::Members(self.members()),
            Request::Node(NodeRequest::StoredVersions) => {
                Reply::StoredVersions(self.stored_versions())
            }
            Request::Node(NodeRequest::LocateStale { name, max_versions: newest }) => {
                self.ctx.locate(&name, newest)
            }
            Request::Node(NodeRequest::HeldRows { job, before, count }) => {
                self.held_rows(job, before, count)
            }
            Request::Node(NodeRequest::RateChart) => {
                Reply::RateChart(self.rate_history.chart(self.ctx.now))
            }
            Request::Node(NodeRequest::LogState) => Reply::LogState(self.log_state()),
            Request::Node(NodeRequest::ForceNewCluster) => return self.rebuild(token),
            Request::Node(NodeRequest::TryModel(files)) => {
                self.worker.models.try_model(self.ctx.now, *files)
            }
            Request::Node(NodeRequest::ShardReplicas(shard)) => {
                Reply::ShardReplicas(self.shard_replicas(shard))
            }
            Request::Node(NodeRequest::LostReplicas { skip }) => {
                Reply::LostReplicas(self.list_losses(skip))
            }
            Request::Upload(_) | Request::Read(_) | Request::Change(..) => {
                return self.forward(token, request);
            }
            // Never reached: the connection's thread serves these.
            Request::Connection(_) => Reply::Refused(Refusal::ProtocolViolation),
        };
        self.ctx.reply(token, reply);
    }

    /// Queues a request for the coordinator. The gateway sends it at the end of this iteration.
    fn forward(&mut self, token: RequestToken, request: Request) {
        if !self.gateway.enqueue(self.ctx.now, token, request) {
            self.ctx.reply(token, Reply::Refused(Refusal::Busy));
        }
    }

    fn members(&self) -> Vec<MemberInfo> {
        let voters = self.ctx.raft.voters();
        let leader = self.ctx.raft.leader();
        let mut members = Vec::new();
        for member in self.ctx.view.members.values() {
            let server = member.server_id();
            let role = if leader == Some(&server) {
                Role::Coordinator
            } else if voters.contains(&server) {
                Role::Standby
            } else if member.is_worker {
                Role::Worker
            } else {
                Role::Member
            };
            members.push(MemberInfo {
                id: member.process_id(),
                name: member.node.clone(),
                addr: member.addr,
                state: member.state,
                incarnation: member.incarnation,
                role,
                disk: member.health.disk,
                slow: member.health.is_slow,
                reachable: !self.ctx.unreachable.contains(&server),
                gets_datagrams: !self.joining.lacks_datagrams || server != self.ctx.me,
            });
        }
        members
    }

    fn log_state(&self) -> LogState {
        let raft = &self.ctx.raft;
        let catalog = &self.ctx.state.catalog;
        let voters = raft.voters().iter();
        let missing = voters.filter(|voter| self.ctx.view.live_member(voter).is_none());
        LogState {
            last_term: raft.last_term(),
            last_index: raft.last_index(),
            files: catalog.file_count() as u64,
            newest_blob: catalog.newest_blob(),
            has_quorum: raft.is_quorum_reachable(self.ctx.now),
            missing_voters: missing.map(|voter| voter.node.clone()).collect(),
            is_rebuilding: self.ctx.state.is_rebuilding,
        }
    }

    /// Forces a new cluster from this node's log, without the lost voters.
    ///
    /// While there is a quorum, only the coordinator accepts this, and only if the catalog has
    /// never contained a file or an interrupted `rebuild` is being resumed.
    fn rebuild(&mut self, token: RequestToken) {
        if self.is_worker() {
            return self.ctx.reply(token, Reply::Refused(Refusal::WorkerCannotLead));
        }
        // The client of an interrupted `rebuild` continues where it was.
        if self.coordinator.is_some() && self.ctx.state.is_rebuilding {
            return self.ctx.reply(token, Reply::Done);
        }
        let begin_rebuild = Change::Catalog(CatalogCommand::BeginRebuild);
        if self.coordinator.is_some() && self.ctx.state.catalog.revision() == 0 {
            // The catalog has never had a file. This is the case after all Raft logs were lost: the
            // nodes have formed a new cluster with a quorum, and only need to add the files on
            // their disks to the catalog.
            self.ctx.propose(None, begin_rebuild);
        } else if self.coordinator.is_some() || self.ctx.raft.is_quorum_reachable(self.ctx.now) {
            // Forcing a second log beside a working one would split the cluster.
            let refusal = Reply::Refused(Refusal::HasQuorum);
            return self.ctx.reply(token, refusal);
        } else {
            let command = self.ctx.encode_command(None, begin_rebuild);
            self.ctx.raft.rebuild(self.ctx.now, command);
        }
        self.rebuild_waiters.push(token);
    }

    /// Replies to the clients that wait for `rebuild`, once it has succeeded or failed.
    pub(super) fn reply_to_rebuild_waiters(&mut self) {
        let raft = &self.ctx.raft;
        if self.rebuild_waiters.is_empty() || raft.is_rebuilding() {
            return;
        }
        let reply = match raft.role() {
            LogRole::Leader if self.ctx.state.is_rebuilding => Reply::Done,
            // The client's next request would be refused until `BeginRebuild` is applied.
            LogRole::Leader => return,
            _ => Reply::Refused(Refusal::NotAgreed),
        };
        for token in std::mem::take(&mut self.rebuild_waiters) {
            self.ctx.reply(token, reply.clone());
        }
    }

    /// Lists the versions of SDFS files that this node stores, sorted by name and version.
    fn stored_versions(&self) -> Vec<StoredVersion> {
        let listed = self.ctx.state.catalog.held_by(&self.ctx.me);
        // A deleted version stays in the catalog while something such as a job still needs it, but
        // users must not see it.
        let held = listed.filter(|record| !record.deleted && self.replicas.holds(&record.blob.id));
        let mut stored_versions: Vec<StoredVersion> = held
            .map(|record| StoredVersion { version: record.version, blob: record.blob.clone() })
            .collect();
        stored_versions.sort_by(|a, b| (&a.blob.name, a.version).cmp(&(&b.blob.name, b.version)));
        stored_versions
    }

    /// Lists the local replicas in one of the [`BLOB_SHARDS`] partitions of the blob ids.
    fn shard_replicas(&self, shard: u8) -> ShardReplicas {
        let shards = u64::from(BLOB_SHARDS);
        let blobs = self.replicas.held();
        let mut held = ShardReplicas::default();
        for blob in blobs.filter(|blob| blob.counter % shards == u64::from(shard)) {
            let record = self.ctx.state.catalog.record(&blob);
            match record.filter(|record| record.replicas.contains(&self.ctx.me)) {
                Some(record) => held.replicas.push((blob, record.blob.bytes)),
                None => held.orphaned += 1,
            }
        }
        held
    }
}
