//! Executes the coordinator's replication commands, and reports on this node's replicas.
//!
//! Commands from a deposed coordinator are fenced off by their term (guarantee P10). The rules for
//! which replicas to keep are in `dlc_sdfs::local_replicas`.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_protocol::peer::PeerMessage;
use dlc_protocol::sdfs::{Located, StoreMessage};
use dlc_protocol::types::{BlobId, Server};

use crate::Node;
use crate::io::Output;

/// The interval between reports of missing and unlisted replicas.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

impl Node {
    pub(super) fn handle_store_message(&mut self, from: Server, message: StoreMessage) {
        match message {
            // Ignore a deposed coordinator. A later term is valid: Raft will learn of it soon.
            StoreMessage::Pull { term, .. } | StoreMessage::Release { term, .. }
                if term < self.ctx.consensus.term() => {}
            StoreMessage::Pull { blobs, .. } => {
                let blobs = self.copies.handle_pull(blobs);
                let catalog = &self.ctx.state.catalog;
                let is_listed = |located: &Located| catalog.record(&located.blob.id).is_some();
                let (listed, new) = blobs.into_iter().partition(is_listed);
                for (blobs, are_new) in [(listed, false), (new, true)] {
                    if !Vec::is_empty(&blobs) {
                        self.ctx.outputs.push_back(Output::Fetch { blobs, are_new });
                    }
                }
            }
            StoreMessage::Release { question, blobs, .. } => {
                let removed = self.copies.handle_release(question, &blobs);
                self.remove(removed);
            }
            report => {
                if let (StoreMessage::Copying(bytes), Some(leaving)) = (&report, &mut self.leaving)
                {
                    leaving.handle_copying(self.ctx.now, *bytes);
                }
                self.as_leader(|it, ctx| it.handle_store_report(ctx, from, report))
            }
        }
    }

    /// Reports pull progress to the coordinator and to leaving members, which extend their
    /// deadlines while data is moving.
    pub(super) fn handle_fetching(&mut self, bytes: u64) {
        let leaving = self.ctx.view.members.values().filter(|it| it.condition.is_leaving);
        let waiting = leaving.map(|it| it.server()).chain(self.ctx.consensus.leader().cloned());
        for server in BTreeSet::from_iter(waiting) {
            self.ctx.send(server, PeerMessage::Store(StoreMessage::Copying(bytes)));
        }
    }

    /// Reports which pulls have succeeded and which have failed.
    pub(super) fn handle_fetched(&mut self, results: Vec<(BlobId, bool)>) {
        let report = self.copies.handle_fetched(results);
        if !report.stored.is_empty() {
            self.ctx.report(StoreMessage::Stored(report.stored));
        }
        self.report_missing(report.missing);
        self.remove(report.unwanted);
    }

    pub(super) fn report_missing(&mut self, blobs: Vec<BlobId>) {
        if !blobs.is_empty() {
            self.ctx.report(StoreMessage::Missing(blobs));
        }
    }

    pub(super) fn has_copies_to_report(&self) -> bool {
        self.copies.lost() > 0 || self.copies.has_unlisted() || !self.discarded.is_empty()
    }

    /// Reports missing replicas, and asks the coordinator for permission to delete unlisted ones.
    pub(super) fn report_copies(&mut self) {
        if self.report_at > self.ctx.now || !self.has_copies_to_report() {
            return;
        }
        self.report_at = self.ctx.now + REPORT_PERIOD;
        if !self.discarded.is_empty() {
            // The coordinator would release these replicas until the catalog has their files.
            return self.report_discarded();
        }
        let missing = self.copies.missing();
        self.report_missing(missing);
        self.question = self.question.wrapping_add(1);
        let question = self.question;
        let blobs = self.copies.ask_of_unlisted(question);
        if !blobs.is_empty() {
            self.ctx.report(StoreMessage::Unlisted { question, blobs });
        }
    }

    /// Deletes the replicas of deleted files. Call it after every change to the catalog.
    pub(super) fn remove_deleted(&mut self) {
        let deleted = self.copies.sweep(&self.ctx.state.catalog);
        self.remove(deleted);
    }

    fn remove(&mut self, blobs: Vec<BlobId>) {
        if !blobs.is_empty() {
            self.ctx.outputs.push_back(Output::Remove(blobs));
        }
    }
}
