//! Salvages the SDFS files of a Raft log that has been replaced by another one.
//!
//! Two logs can diverge if `rebuild` runs on one side of a network partition while the other side
//! still stores files, or if a node with a cloned data directory led a cluster of its own. When the
//! sides meet, the nodes of one side discard their log. They then report the files that the
//! surviving catalog has never contained, and the coordinator adopts them as the newest versions.

use dlc_messages::client::PUT_FILES_MAX;
use dlc_messages::sdfs::SdfsMessage;
use dlc_sdfs::catalog::Catalog;
use dlc_types::FileRole;

use crate::Node;

impl Node {
    /// Remembers the files of the `previous` catalog, which is being discarded with its log.
    pub(super) fn salvage_files(&mut self, previous: &Catalog) {
        log::warn!(
            "this node's log has diverged from the cluster's and is being replaced. Files known \
             only to this node become the newest versions; its own deletions, datasets and jobs \
             are lost"
        );
        // Skip result files: a job of the cluster may have the same id, and needs that file name.
        for record in previous.records() {
            if !record.deleted && record.blob.name.role() == FileRole::User {
                self.discarded.push(self.ctx.locate_version(record));
            }
        }
    }

    /// Tells the coordinator which files of this node's discarded Raft log the current catalog has
    /// never contained, so that the coordinator adopts them.
    pub(super) fn report_discarded(&mut self) {
        // The local catalog is incomplete until an entry of the leader's term has been applied.
        if self.ctx.raft.leader().is_none() || self.ctx.state.term != self.ctx.raft.term() {
            return;
        }
        let catalog = &self.ctx.state.catalog;
        self.discarded
            .retain(|located| !catalog.has_ever_contained(located.version, &located.file.blob));
        if self.discarded.is_empty() {
            return;
        }
        // The files stay in the list until the catalog has them, because the report may be lost.
        let files = self.discarded.iter().take(PUT_FILES_MAX).cloned();
        self.ctx.report(SdfsMessage::Discarded(files.collect()));
    }
}
