//! This node's side of [held rows](dlc_messages::scheduler::held): it writes them as parts on the
//! coordinator's orders, and shows them to clients. Before the node stops or leaves, it drains.

use std::time::Duration;

use dlc_messages::client::Reply;
use dlc_messages::peer::PeerMessage;
use dlc_messages::scheduler::SchedulerMessage;
use dlc_messages::scheduler::held::{PartOrder, PartReport};
use dlc_messages::timeouts::{DRAIN_TIMEOUT, ELECTION_TIMEOUT_MAX};
use dlc_scheduler::worker::row_store::OrderAction;
use dlc_types::{JobId, ServerId, Time, is_shorter};

use crate::Node;
use crate::io::Output;

/// How long a stopping or leaving node waits while it knows no coordinator. This time suffices for
/// an election.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);
const _: () = assert!(is_shorter(ELECTION_TIMEOUT_MAX.saturating_mul(2), LEADERLESS_TIMEOUT));

/// The progress of storing the rows in a node's memory before the node stops or leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Drain {
    /// The node has not been asked to stop or to leave.
    NotBegun,
    /// The node waits for the coordinator to confirm that the rows are stored.
    Waiting { since: Time, leader_seen_at: Time },
    /// The rows are stored, or the wait has timed out, so the node may stop or leave.
    Ended,
}

impl Node {
    pub(super) fn handle_part_order(&mut self, from: ServerId, order: Box<PartOrder>) {
        // The order is from a deposed coordinator, which could not commit the part.
        if order.id.term < self.ctx.raft.term() {
            return;
        }
        let PartOrder { job, is_aborted, .. } = *order;
        match self.worker.rows.handle_order(self.ctx.now, &order) {
            OrderAction::Write(rows) => {
                self.ctx.outputs.push_back(Output::WritePart { order, rows })
            }
            OrderAction::Reply(report) => {
                self.ctx.send(from, PeerMessage::Scheduler(SchedulerMessage::PartReport(report)));
            }
        }
        if is_aborted {
            // The parts of an aborted job get only a limited time for their encoding.
            self.ctx.outputs.push_back(Output::LimitParts(job));
        }
    }

    pub(super) fn handle_part_written(&mut self, report: Box<PartReport>) {
        self.worker.rows.handle_written(&report);
        self.send_to_leader(SchedulerMessage::PartReport(report));
    }

    pub(super) fn held_rows(&self, job: JobId, before: u32, count: u32) -> Reply {
        let Some(job) = self.ctx.state.jobs.job(job) else { return Reply::Rows(Vec::new()) };
        Reply::Rows(self.worker.rows.last_rows(job, &self.ctx.me.node, before, count))
    }

    /// Asks the coordinator to have this node's rows stored, because the node is about to go.
    pub(super) fn begin_drain(&mut self) {
        if self.drain != Drain::NotBegun {
            return;
        }
        // Wait if any job holds rows in its workers' memory. Even a node without rows waits,
        // because committing the parts of other nodes may need its Raft vote.
        let may_lose_rows = self.ctx.state.jobs.unfinished().any(|job| !job.logs_rows());
        let must_wait = may_lose_rows && self.joining.member.is_some();
        let now = self.ctx.now;
        self.drain = if must_wait {
            Drain::Waiting { since: now, leader_seen_at: now }
        } else {
            Drain::Ended
        };
        self.worker.is_draining = true;
        self.worker.report_now();
    }

    pub(super) fn handle_drained(&mut self) {
        if let Drain::Waiting { .. } = self.drain {
            self.drain = Drain::Ended;
        }
    }

    /// Returns when a stopping or leaving node gives up waiting for its rows to be stored.
    pub(super) fn drain_deadline(&self) -> Option<Time> {
        let Drain::Waiting { since, leader_seen_at } = self.drain else { return None };
        Some((since + DRAIN_TIMEOUT).min(leader_seen_at + LEADERLESS_TIMEOUT))
    }

    /// Frees the rows that are no longer needed, and ends a stopping node's wait for its rows to be
    /// stored if that takes too long.
    pub(super) fn advance_held_rows(&mut self) {
        let ctx = &self.ctx;
        self.worker.rows.prune(ctx.now, &ctx.state.jobs, &ctx.me.node);
        if let Drain::Waiting { leader_seen_at, .. } = &mut self.drain
            && ctx.raft.leader().is_some()
        {
            *leader_seen_at = ctx.now;
        }
        if self.drain_deadline().is_none_or(|deadline| ctx.now < deadline) {
            return;
        }
        self.drain = Drain::Ended;
        for job in ctx.state.jobs.unfinished().filter(|job| job.held.contains_key(&ctx.me.node)) {
            log::warn!(
                "the last rows of job {} are not stored, and will be computed again",
                job.id
            );
        }
    }
}
