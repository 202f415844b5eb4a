//! Ends the publications of models and the temporary datasets that their clients have abandoned, so
//! that their files are deleted.
//!
//! The deadlines are not in the log. A new coordinator restarts them, so an expiry may come late,
//! but never early.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::datasets::{DatasetCommand, TEMPORARY_TTL};
use dlc_messages::model::publication::PublicationCommand;
use dlc_types::failpoints::Failpoint;
use dlc_types::{FileName, RequestId, Time, failpoints};

use crate::context::Context;

/// A client's upload of a model counts as abandoned once one coordinator has known it for this
/// long, which is enough to upload 2 GiB at 5 Mbit/s.
pub(crate) const PUBLICATION_TTL: Duration = Duration::from_secs(3_600);

/// When each model upload in progress and each temporary dataset expires.
#[derive(Default)]
pub(super) struct Deadlines {
    publications: BTreeMap<RequestId, Time>,
    datasets: BTreeMap<FileName, Time>,
}

impl Deadlines {
    /// Proposes to the Raft log to end the expired model uploads and temporary datasets, and gives
    /// new ones their deadlines.
    pub(super) fn advance(&mut self, ctx: &mut Context) {
        let now = ctx.now;
        for (id, _) in self.publications.extract_if(.., |_, deadline| *deadline <= now) {
            ctx.propose(None, PublicationCommand::End(id));
        }
        for (name, _) in self.datasets.extract_if(.., |_, deadline| *deadline <= now) {
            // A dataset that an unfinished job uses does not expire. This check misses a job that
            // is proposed but not applied yet. That is harmless, because a job keeps its input
            // files from being deleted.
            let has_job =
                ctx.state.jobs.unfinished().any(|job| job.spec.temporary_dataset() == Some(&name));
            if !has_job && !failpoints::is_active(Failpoint::UploadNeverExpires) {
                ctx.propose(None, DatasetCommand::Delete(name));
            }
        }
        track(&mut self.publications, ctx.state.publications.ids(), now + PUBLICATION_TTL);
        track(&mut self.datasets, ctx.state.datasets.temporary().cloned(), now + TEMPORARY_TTL);
    }

    pub(super) fn renew(&mut self, now: Time, dataset: FileName) {
        self.datasets.insert(dataset, now + TEMPORARY_TTL);
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.publications.values().chain(self.datasets.values()).copied().min()
    }
}

/// Updates `deadlines` to have exactly the `current` keys. Added keys get the deadline `new`.
fn track<K: Ord>(deadlines: &mut BTreeMap<K, Time>, current: impl Iterator<Item = K>, new: Time) {
    let known = std::mem::take(deadlines);
    for key in current {
        let deadline = known.get(&key).copied().unwrap_or(new);
        deadlines.insert(key, deadline);
    }
}
