//! What a node and its coordinator share: the log, the applied state, the members as the node
//! sees them, and the way to send messages.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::client::{Refusal, Reply};
use dlc_protocol::peer::{Change, LogCommand, PeerMessage};
use dlc_protocol::scheduler::{Model, ModelFiles};
use dlc_protocol::sdfs::{Located, StoreMessage};
use dlc_protocol::types::{FileName, RequestId, Server, Time, Version, View, WallTime};
use dlc_raft::Consensus;
use dlc_sdfs::catalog::VersionRecord;

use crate::io::{Output, RequestToken};
use crate::state::State;

pub struct Context {
    pub me: Server,
    pub now: Time,
    /// One moment on both clocks.
    pub(super) wall: (Time, WallTime),
    /// When the last entry of the log was applied.
    pub(super) applied: Time,
    pub consensus: Consensus,
    pub state: State,
    pub view: View,
    /// The members to which this node cannot connect.
    pub unreachable: BTreeSet<Server>,
    /// While this node is about to be shut down: who waits for that, and until when.
    pub stopping: Option<(RequestToken, Time)>,
    pub outputs: VecDeque<Output>,
    /// Messages of this node to itself.
    pub(super) local: VecDeque<PeerMessage>,
}

impl Context {
    /// The wall clock, for what is shown to people.
    pub fn wall_now(&self) -> WallTime {
        WallTime(self.wall.1.0 + self.now.since(self.wall.0).as_millis() as u64)
    }

    /// How long the cluster has run. A new leader continues where the log ends.
    pub fn uptime(&self) -> Duration {
        self.state.jobs.uptime + self.now.since(self.applied)
    }

    /// Proposes a change to the log. Fails silently where this node has just lost the leadership:
    /// then the consensus core announces that.
    pub fn propose(&mut self, request: Option<RequestId>, change: impl Into<Change>) {
        let command = self.command(request, change.into());
        let _ = self.consensus.propose(self.now, command);
    }

    /// A change as the log has it.
    pub(super) fn command(&self, request: Option<RequestId>, change: Change) -> Arc<[u8]> {
        let uptime = self.uptime();
        LogCommand { request, uptime, change }.encode()
    }

    pub fn send(&mut self, to: Server, message: PeerMessage) {
        if to == self.me {
            self.local.push_back(message);
        } else {
            self.outputs.push_back(Output::Send { to, message });
        }
    }

    /// Tells the coordinator something about the copies on this disk, if there is a coordinator.
    pub(super) fn report(&mut self, report: StoreMessage) {
        if let Some(leader) = self.consensus.leader().cloned() {
            self.send(leader, PeerMessage::Store(report));
        }
    }

    /// Answers a client of this node.
    pub(super) fn reply(&mut self, token: RequestToken, reply: Reply) {
        self.outputs.push_back(Output::Reply { token, reply });
    }

    /// A blob and its live holders.
    pub fn located(&self, record: &VersionRecord) -> Located {
        Located::at(&record.blob, &record.replicas, &self.view)
    }

    pub fn located_version(&self, record: &VersionRecord) -> (Version, Located) {
        (record.version, self.located(record))
    }

    /// Where a published network can be read. `None` if its files are gone.
    pub fn model_files(&self, model: &Model) -> Option<ModelFiles> {
        let located = |blob| Some(self.located(self.state.catalog.record(blob)?));
        Some(ModelFiles {
            name: model.name.clone(),
            digest: model.digest,
            manifest: located(&model.manifest.1)?,
            weights: located(&model.weights.1)?,
        })
    }

    /// Where the newest versions of a file can be read, as this node knows it.
    pub fn locate(&self, name: &FileName, newest: u64) -> Reply {
        let versions = self.state.catalog.versions(name, newest);
        if versions.is_empty() {
            return match name.job().and_then(|id| self.state.jobs.job(id)) {
                Some(job) if !self.state.catalog.has_been_put(name) => {
                    Reply::LocatedJob { job: job.id, inputs: job.total as u32 }
                }
                _ => Reply::Refused(Refusal::NotFound(name.clone())),
            };
        }
        let located = versions.iter().map(|record| self.located_version(record));
        let located: Vec<(Version, Located)> = located.collect();
        let lost = located.iter().position(|(_, it)| it.sources.is_empty());
        match lost.map(|at| versions[at]) {
            Some(record) => {
                let holders = record.replicas.iter();
                Reply::Refused(Refusal::NoCopies {
                    name: name.clone(),
                    version: record.version,
                    holders: holders.map(|server| server.node.clone()).collect(),
                })
            }
            None => Reply::Located(located),
        }
    }
}
