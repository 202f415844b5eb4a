//! The files of a log that another one has replaced.
//!
//! `rebuild` may run on one side of a cut network while the other side still stores files. Or a copy of a node's data
//! directory was the coordinator of a cluster of its own. When the two meet, the nodes of one side discard their log. Decides: which of its files the cluster's catalog has never had.
//! Leaves to others: adding them as the newest versions (`coordinator`).

use dlc_protocol::client::PUT_FILES_MAX;
use dlc_protocol::sdfs::StoreMessage;
use dlc_sdfs::catalog::{Catalog, VersionRecord};

use crate::Node;

impl Node {
    /// This node discards its log, and with it the catalog `former`.
    pub(super) fn keep_discarded(&mut self, former: &Catalog) {
        log::warn!(
            "the cluster has another log than this node, which copies that one in place of its own. Files that only \
             this node knew become the newest versions; its own deletions and jobs are lost"
        );
        // A job of the cluster may have the same number as one of this log, and needs the name of its result file.
        let is_file = |record: &&VersionRecord| !record.deleted && !record.blob.name.is_reserved();
        let files = former.records().filter(is_file);
        self.discarded.extend(files.map(|record| self.ctx.located_version(record)));
    }

    /// Tells the coordinator which of these files its catalog has never had.
    pub(super) fn report_discarded(&mut self) {
        // Before this node has applied an entry of the leader's term, its catalog is incomplete.
        if self.ctx.consensus.leader().is_none() || self.ctx.state.term != self.ctx.consensus.term()
        {
            return;
        }
        let catalog = &self.ctx.state.catalog;
        self.discarded.retain(|(version, file)| !catalog.has_had(*version, &file.blob));
        if self.discarded.is_empty() {
            return;
        }
        let files = self.discarded.iter().take(PUT_FILES_MAX).cloned();
        self.ctx.report(StoreMessage::Discarded(files.collect()));
    }
}
