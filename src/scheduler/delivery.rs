//! Delivers the rows of an ephemeral job to its client, without putting them into the log. Each
//! delivery also says how many images the cluster can take, and which shares all nodes have.
//!
//! Rows wait in a buffer on the leader. Only when the client has acknowledged them are their inputs
//! logged as done. A new leader therefore computes again whatever the client may lack (guarantee
//! P7).

use std::collections::BTreeSet;

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::listing::is_below;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::LoggedRow;
use dlc_protocol::staging::{CommonShares, Delivery, RowCursor};
use dlc_protocol::types::{JobId, Time};

use crate::jobs::Jobs;
use crate::{PROPOSAL_DELAY_MAX, Scheduler};

impl Scheduler {
    /// Queues the rows before `cursor` for the log as delivered, and returns those after it.
    /// Returns `None` if `job` is not running.
    pub fn deliver(
        &mut self,
        now: Time,
        jobs: &Jobs,
        job: JobId,
        cursor: RowCursor,
    ) -> Option<Delivery> {
        self.handle_applied(jobs);
        let buffer = &mut self.jobs.get_mut(&job)?.buffer;
        let was_full = buffer.is_full();
        let is_own_cursor =
            cursor.term == self.term || failpoints::is_active(Failpoint::CursorSurvivesTakeover);
        let mut delivered = buffer.acknowledge(if is_own_cursor { cursor.tasks } else { 0 });
        let delivery = buffer.peek(self.term);
        if failpoints::is_active(Failpoint::DoneBeforeDelivery) {
            delivered.extend(buffer.acknowledge(delivery.cursor.tasks));
        }
        if was_full {
            self.competition_stale = true;
            self.wake();
        }
        let encode = |outcome: &Outcome| LoggedRow::Delivered { is_error: outcome.is_error() };
        for task in delivered {
            self.queue_for_log(now + PROPOSAL_DELAY_MAX, task.record(job, encode));
        }
        let parallelism = self.statuses().map(|(_, status)| u32::from(status.parallelism)).sum();
        Some(Delivery { parallelism, shares: self.common_shares(), ..delivery })
    }

    fn common_shares(&self) -> CommonShares {
        let shares = || self.statuses().map(|(_, status)| &status.shares);
        // The intersection of two shares is the inner one.
        let candidates: BTreeSet<&String> = shares().flatten().collect();
        let is_common = |path: &&String| {
            shares().all(|of_node| of_node.iter().any(|share| is_below(path, share)))
        };
        let paths = candidates.into_iter().filter(is_common).cloned().collect();
        CommonShares { paths, nodes: shares().count() as u32 }
    }

    /// Returns the number of inputs of `job` that are waiting or running.
    pub fn uncomputed(&self, job: JobId) -> u64 {
        self.jobs.get(&job).map_or(0, |active| active.backlog.uncomputed(active.row_count))
    }
}
