//! The state that a node shares with its coordinator: Raft, the replicated state, the membership
//! view and the output queues. To *locate* a blob is to name its holders.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::client::{Refusal, Reply};
use dlc_messages::log::{Change, LogCommand};
use dlc_messages::model::{Model, ModelFiles};
use dlc_messages::peer::PeerMessage;
use dlc_messages::sdfs::{LocatedVersion, SdfsMessage};
use dlc_raft::Raft;
use dlc_sdfs::catalog::VersionRecord;
use dlc_types::encoding::stored::Stored as _;
use dlc_types::model::FileRef;
use dlc_types::{FileName, LocatedBlob, RequestId, ServerId, Time, View, WallTime};

use crate::io::{Output, RequestToken};
use crate::state::ReplicatedState;

/// A client whose reply is deferred.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitingClient {
    /// Identifies the client's request.
    pub(crate) token: RequestToken,
    /// The latest time at which the client gets its reply.
    pub(crate) deadline: Time,
}

/// The part of a node that its coordinator borrows on every call.
pub(crate) struct Context {
    /// This node's identity.
    pub(crate) me: ServerId,
    /// The time of the latest event. It never goes backwards.
    pub(crate) now: Time,
    /// When the node started.
    pub(super) started: Time,
    /// When the node started, by the wall clock.
    pub(super) started_wall: WallTime,
    /// When the last command or snapshot was applied.
    pub(super) applied_at: Time,
    /// The cluster's uptime at `applied_at`.
    pub(super) applied_uptime: Duration,
    /// This node's Raft instance.
    pub(crate) raft: Raft,
    /// The state as of the last applied entry.
    pub(crate) state: ReplicatedState,
    /// The latest membership view.
    pub(crate) view: View,
    /// The members that this node cannot connect to.
    pub(crate) unreachable: BTreeSet<ServerId>,
    /// During a graceful shutdown: the client that has requested it.
    pub(crate) stopping: Option<WaitingClient>,
    /// The outputs that the driver has not polled yet.
    pub(crate) outputs: VecDeque<Output>,
    /// This node's messages to itself.
    pub(super) loopback: VecDeque<PeerMessage>,
}

impl Context {
    /// Returns the current wall-clock time, for display only.
    pub(crate) fn wall_now(&self) -> WallTime {
        WallTime(self.started_wall.0 + self.now.since(self.started).as_millis() as u64)
    }

    /// Returns the cluster's uptime: the value in the last applied command, plus the time since.
    /// It therefore continues across changes of the leader.
    pub(crate) fn uptime(&self) -> Duration {
        self.applied_uptime + self.now.since(self.applied_at)
    }

    /// Adopts the uptime of the command or snapshot that was just applied.
    pub(super) fn synchronize_uptime(&mut self) {
        let logged = self.state.jobs.uptime;
        // A command has the uptime of its proposal. If the leader went back to that, the time that
        // each commit takes would be lost, and all rates would be too high.
        let is_leader = self.raft.leader() == Some(&self.me);
        self.applied_uptime = if is_leader { logged.max(self.uptime()) } else { logged };
        self.applied_at = self.now;
    }

    /// Proposes a change to the Raft log. `request` is the id that deduplicates a client's retries,
    /// if there is one. The proposal is dropped silently if this node has just lost its leadership,
    /// which Raft reports separately.
    pub(crate) fn propose(&mut self, request: Option<RequestId>, change: impl Into<Change>) {
        let command = self.encode_command(request, change.into());
        let _ = self.raft.propose(self.now, command);
    }

    /// Encodes a change as the payload of a log entry.
    pub(super) fn encode_command(&self, request: Option<RequestId>, change: Change) -> Arc<[u8]> {
        let uptime = self.uptime();
        LogCommand { request, uptime, change }.to_stored().into()
    }

    /// Queues a message for a member, which may be this node itself.
    pub(crate) fn send(&mut self, to: ServerId, message: PeerMessage) {
        if to == self.me {
            self.loopback.push_back(message);
        } else {
            self.outputs.push_back(Output::Send { to, message });
        }
    }

    /// Sends a report about local replicas to the coordinator, if one is known.
    pub(super) fn report(&mut self, report: SdfsMessage) {
        if let Some(leader) = self.raft.leader().cloned() {
            self.send(leader, PeerMessage::Sdfs(report));
        }
    }

    /// Replies to a client of this node.
    pub(super) fn reply(&mut self, token: RequestToken, reply: Reply) {
        self.outputs.push_back(Output::Reply { token, reply });
    }

    /// Returns the blob of `record` with its live holders.
    pub(crate) fn locate_blob(&self, record: &VersionRecord) -> LocatedBlob {
        LocatedBlob::from_holders(&record.blob, &record.replicas, &self.view)
    }

    /// Returns the version number and the blob of `record`, with the blob's live holders.
    pub(crate) fn locate_version(&self, record: &VersionRecord) -> LocatedVersion {
        LocatedVersion { version: record.version, file: self.locate_blob(record) }
    }

    /// Locates one version of a file. Returns `None` if the catalog no longer has it.
    pub(crate) fn locate_file(&self, file: &FileRef) -> Option<LocatedBlob> {
        Some(self.locate_blob(self.state.catalog.record(&file.blob)?))
    }

    /// Locates the files of a published model. Returns `None` if the catalog no longer has them.
    pub(crate) fn model_files(&self, model: &Model) -> Option<ModelFiles> {
        let further = model.further_weights.iter().map(|file| self.locate_file(file));
        Some(ModelFiles {
            key: model.key(),
            manifest: self.locate_file(&model.manifest)?,
            weights: self.locate_file(&model.weights)?,
            further_weights: further.collect::<Option<_>>()?,
        })
    }

    /// Locates the newest versions of a file, according to this node's state.
    pub(crate) fn locate(&self, name: &FileName, max_versions: u64) -> Reply {
        let versions = self.state.catalog.versions(name, max_versions);
        if versions.is_empty() {
            return match name.job().and_then(|id| self.state.jobs.job(id)) {
                // `JOB.csv` is stored only when the job ends, but its rows can be read before. A
                // file that was stored and deleted must stay deleted (guarantee P4 in
                // bin/docs/reference/guarantees.md).
                Some(job) if !self.state.catalog.has_been_put(name) => Reply::LocatedJob(job.id),
                _ => Reply::Refused(self.state.explain_missing(name)),
            };
        }
        let mut located = Vec::with_capacity(versions.len());
        for record in versions {
            let version = self.locate_version(record);
            if version.file.holders.is_empty() {
                return Reply::Refused(Refusal::NoReplicas {
                    name: name.clone(),
                    version: record.version,
                    holders: record.replicas.iter().map(|server| server.node.clone()).collect(),
                });
            }
            located.push(version);
        }
        Reply::Located(located)
    }
}
