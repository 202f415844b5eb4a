//! Restores model files that have lost all readable SDFS replicas, using the copies in the nodes'
//! local model directories.
//!
//! The coordinator does not know which node has which files there, so it tells every storage node
//! to pull the lost files, but names no node to download them from. A node that finds a local copy
//! with the right digest stores it under the same blob id. The repair planner adds that replica to
//! the catalog, and repairs the file from it.

use std::time::Duration;

use dlc_sdfs::Candidates;
use dlc_types::LocatedBlob;

use super::Coordinator;
use crate::context::Context;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Coordinator {
    /// Requests the lost files of the published models and of the models of unfinished jobs.
    pub(super) fn restore_lost_models(&mut self, ctx: &mut Context) {
        if ctx.now < self.check_models_at {
            return;
        }
        self.check_models_at = ctx.now + CHECK_INTERVAL;
        let blobs = ctx.state.jobs.model_blobs();
        let lost: Vec<LocatedBlob> = blobs
            .iter()
            .filter_map(|blob| ctx.state.catalog.record(blob))
            .filter(|record| self.planner.readable_holders(record, &ctx.view).next().is_none())
            .map(|record| LocatedBlob { blob: record.blob.clone(), holders: Vec::new() })
            .collect();
        if lost.is_empty() {
            return;
        }
        let members = Candidates::new(&ctx.view, &self.unreachable);
        let pulls = members.accepting().map(|server| (server, lost.clone())).collect();
        self.send_pulls(ctx, pulls);
    }
}
