//! Executes the coordinator's replication commands, and reports on this node's replicas.
//!
//! The node deletes an unlisted replica once the coordinator *releases* it.
//!
//! Commands from a deposed coordinator are fenced off by their term (guarantee P10). The rules for
//! which replicas to keep are in `dlc_sdfs::local_replicas`.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_messages::peer::PeerMessage;
use dlc_messages::sdfs::SdfsMessage;
use dlc_types::{BlobId, LocatedBlob, ServerId};

use crate::Node;
use crate::io::Output;

/// The interval between reports of missing and unlisted replicas.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    pub(super) fn handle_sdfs_message(&mut self, from: ServerId, message: SdfsMessage) {
        match message {
            // Ignore a deposed coordinator. A later term is valid: Raft will learn of it soon.
            SdfsMessage::Pull { term, .. } | SdfsMessage::Release { term, .. }
                if term < self.ctx.raft.term() => {}
            SdfsMessage::Pull { blobs, .. } => {
                let blobs = self.replicas.handle_pull(blobs);
                let catalog = &self.ctx.state.catalog;
                // Two kinds of pulls are urgent. A blob that is not in the catalog yet delays an
                // upload. A blob without holders is a lost model file that jobs wait for, and is
                // restored from the local model directory. All other pulls are background repairs.
                let (repairs, urgent): (Vec<LocatedBlob>, Vec<LocatedBlob>) =
                    blobs.into_iter().partition(|located| {
                        catalog.record(&located.blob.id).is_some() && !located.holders.is_empty()
                    });
                for (blobs, are_urgent) in [(repairs, false), (urgent, true)] {
                    if !blobs.is_empty() {
                        self.ctx.outputs.push_back(Output::Fetch { blobs, are_urgent });
                    }
                }
            }
            SdfsMessage::Release { report_id, blobs, .. } => {
                let removed = self.replicas.handle_release(report_id, &blobs);
                self.remove_blobs(removed);
            }
            report => {
                if let SdfsMessage::PullProgress(bytes) = &report
                    && let Some(leaving) = &mut self.leaving
                {
                    leaving.handle_pull_progress(self.ctx.now, *bytes);
                }
                self.with_coordinator(|coordinator, ctx| {
                    coordinator.handle_sdfs_report(ctx, from, report)
                })
            }
        }
    }

    /// Reports pull progress to the coordinator and to leaving members, which extend their
    /// deadlines while data is moving.
    pub(super) fn handle_fetch_progress(&mut self, bytes: u64) {
        let leaving = self.ctx.view.members.values().filter(|member| member.health.is_leaving);
        let waiting =
            leaving.map(|member| member.server_id()).chain(self.ctx.raft.leader().cloned());
        for server in BTreeSet::from_iter(waiting) {
            self.ctx.send(server, PeerMessage::Sdfs(SdfsMessage::PullProgress(bytes)));
        }
    }

    /// Reports which pulls have succeeded and which have failed.
    pub(super) fn handle_fetched(&mut self, results: Vec<(BlobId, bool)>) {
        let report = self.replicas.handle_fetched(results);
        if !report.stored.is_empty() {
            self.ctx.report(SdfsMessage::Stored(report.stored));
        }
        self.report_missing(report.missing);
        self.remove_blobs(report.unwanted);
    }

    pub(super) fn report_missing(&mut self, blobs: Vec<BlobId>) {
        if !blobs.is_empty() {
            self.ctx.report(SdfsMessage::Missing(blobs));
        }
    }

    pub(super) fn has_replicas_to_report(&self) -> bool {
        self.replicas.lost() > 0 || self.replicas.has_orphans() || !self.discarded.is_empty()
    }

    /// Reports missing replicas, and asks the coordinator for permission to delete unlisted
    /// replicas.
    pub(super) fn report_replicas(&mut self) {
        if self.report_at > self.ctx.now || !self.has_replicas_to_report() {
            return;
        }
        self.report_at = self.ctx.now + REPORT_INTERVAL;
        if !self.discarded.is_empty() {
            // `rebuild` has replaced this node's Raft log. First get the old log's files into the
            // catalog. If their replicas were reported as unlisted before that, the coordinator
            // would have them deleted.
            return self.report_discarded();
        }
        let missing = self.replicas.next_missing();
        self.report_missing(missing);
        // A late permission for an earlier report must not delete a replica that is needed again.
        self.report_id = self.report_id.wrapping_add(1);
        let report_id = self.report_id;
        let blobs = self.replicas.begin_release_request(report_id);
        if !blobs.is_empty() {
            self.ctx.report(SdfsMessage::Unlisted { report_id, blobs });
        }
    }

    /// Deletes the replicas of deleted files. Call it after every change to the catalog.
    pub(super) fn remove_deleted(&mut self) {
        let deleted = self.replicas.reconcile(&self.ctx.state.catalog);
        self.remove_blobs(deleted);
    }

    fn remove_blobs(&mut self, blobs: Vec<BlobId>) {
        if !blobs.is_empty() {
            self.ctx.outputs.push_back(Output::Remove(blobs));
        }
    }
}
