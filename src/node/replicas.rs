//! The copies of files on this node's disk: orders of the coordinator, and reports to it.
//!
//! Decides: that orders of a deposed coordinator are refused (P10). Leaves to others: which copies
//! stay (`store::local_copies`), and the disk itself (`threads`).

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_protocol::peer::PeerMessage;
use dlc_protocol::sdfs::{Located, StoreMessage};
use dlc_protocol::types::{BlobId, Server};

use crate::Node;
use crate::io::Output;

/// Time between two reports of copies that are missing or not in the catalog.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

impl Node {
    pub(super) fn handle_store_message(&mut self, from: Server, message: StoreMessage) {
        match message {
            // Orders of a deposed coordinator. One of a later term is valid: this node's log hears of that term soon.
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

    /// So many bytes of copies have arrived. The coordinator waits while they move, and so do the members that leave.
    pub(super) fn handle_fetching(&mut self, bytes: u64) {
        let leaving = self.ctx.view.members.values().filter(|it| it.condition.is_leaving);
        let waiting = leaving.map(|it| it.server()).chain(self.ctx.consensus.leader().cloned());
        for server in BTreeSet::from_iter(waiting) {
            self.ctx.send(server, PeerMessage::Store(StoreMessage::Copying(bytes)));
        }
    }

    /// Copies that were ordered are on disk, or could not be made.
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

    /// Reports the copies that should be here and are missing, and asks the coordinator whether
    /// copies that the catalog does not list may go.
    pub(super) fn report_copies(&mut self) {
        if self.report_at > self.ctx.now || !self.has_copies_to_report() {
            return;
        }
        self.report_at = self.ctx.now + REPORT_PERIOD;
        if !self.discarded.is_empty() {
            // Until the catalog has their files, the coordinator would have the copies deleted.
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

    /// Removes the copies of files that were deleted. Call this whenever the catalog has changed.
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
