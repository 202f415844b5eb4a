//! Has the URLs of a list downloaded before they become tasks, so that no task waits for a server.
//!
//! The leader *lends* each URL to one node, and polls until the node has *settled* it: it has the
//! image, or has given up. Only then does the URL enter a task, on that node. A server's answer is
//! final, so URLs need neither [`blame`](crate::blame) nor controls. A URL moves only if its node
//! may be at fault. A new leader does not know the loans, which costs a second download.

mod loans;
mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::downloads::{DownloadOrder, DownloadReport, DownloadState, OrderId};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::types::{JobId, NodeId, Term, Time};

use self::loans::Borrower;
use self::queue::{Setback, UrlInput, UrlQueue};
use crate::backlog::Backlog;
use crate::blame::{NODES_MAX, STARTUP_PATIENCE};
use crate::jobs::Job;
use crate::timer::Timer;
use crate::{ActiveJob, Scheduler, SchedulerOutput};

/// The time between a report and the next order, while a node's downloads make progress.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The same while they make none.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Added for each node, which bounds the leader's work.
const POLL_INTERVAL_PER_NODE: Duration = Duration::from_millis(3);
/// Retransmission interval of an order.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// An idle node downloads again half of what another node's model would need this long for.
const STEALING_TIME_MIN: Duration = Duration::from_secs(10);
/// A node's speed is known once its tasks have taken this long.
const MEASURING_TIME: Duration = Duration::from_secs(2);

/// The URLs in the open pages of one job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Downloads {
    queue: UrlQueue,
    borrowers: BTreeMap<NodeId, Borrower>,
    /// The nodes that can run the job, or are expected to soon.
    candidates: Vec<NodeId>,
    order_count: u64,
}

impl Downloads {
    pub(crate) fn add(&mut self, index: u32, url: Arc<str>) {
        self.queue.push(UrlInput::new(index, url));
    }

    /// Drops what is left of the earlier downloads of `inputs`, whose rows were lost.
    pub(crate) fn forget(&mut self, inputs: &BTreeSet<u32>) {
        for borrower in self.borrowers.values_mut() {
            borrower.loans.retain(|index, _| !inputs.contains(index));
        }
        let mut earlier = std::mem::take(&mut self.queue);
        while let Some(input) = earlier.pop(0, |_| true) {
            if !inputs.contains(&input.index) {
                self.queue.push(input);
            }
        }
    }

    /// Says what the downloads wait for.
    pub(crate) fn explain(&self) -> Option<String> {
        self.borrowers.iter().find_map(|(node, borrower)| {
            Some(format!("{node} waits for {}", borrower.delay.as_ref()?))
        })
    }

    /// Returns the orders that make all nodes drop their downloads.
    pub(crate) fn cancel(self, job: JobId, term: Term) -> impl Iterator<Item = SchedulerOutput> {
        let id = OrderId { job, term, counter: 0 };
        let order = DownloadOrder { id, inputs: Vec::new(), urls: Vec::new() };
        self.borrowers.into_keys().map(move |node| SchedulerOutput::Download(node, order.clone()))
    }

    fn is_idle(&self) -> bool {
        let is_idle = |borrower: &Borrower| borrower.ordered == 0 && borrower.unanswered.is_none();
        self.queue.len() == 0 && self.borrowers.values().all(is_idle)
    }

    /// Updates the candidates, and takes back the loans of all other nodes.
    fn follow_nodes(
        &mut self,
        now: Time,
        ready: &[NodeId],
        starting: &[NodeId],
        backlog: &mut Backlog,
    ) {
        self.candidates.clear();
        for node in ready.iter().chain(starting) {
            let new = || Borrower { ready_at: now, ..Borrower::default() };
            let borrower = self.borrowers.entry(node.clone()).or_insert_with(new);
            if !starting.contains(node) {
                borrower.ready_at = now;
            }
            if now < borrower.ready_at + STARTUP_PATIENCE {
                self.candidates.push(node.clone());
            }
        }
        for (node, borrower) in &mut self.borrowers {
            if !self.candidates.contains(node) {
                for (index, loan) in std::mem::take(&mut borrower.loans) {
                    backlog.set_downloaded(index, None);
                    self.queue.push(loan.input);
                }
            }
        }
    }

    fn take_back(&mut self, node: &NodeId, index: u32, backlog: &mut Backlog) {
        let borrower = self.borrowers.get_mut(node);
        if let Some(loan) = borrower.and_then(|borrower| borrower.loans.remove(&index)) {
            backlog.set_downloaded(index, None);
            self.queue.push(loan.input);
        }
    }

    /// Records a `setback`, and takes the URL back if another node has better prospects. Returns
    /// whether it stays with `node`.
    fn record_setback(
        &mut self,
        node: &NodeId,
        index: u32,
        setback: Setback,
        backlog: &mut Backlog,
    ) -> bool {
        let borrower = self.borrowers.get_mut(node);
        let Some(loan) = borrower.and_then(|borrower| borrower.loans.get_mut(&index)) else {
            return false;
        };
        loan.input.route.setbacks.insert(node.clone(), setback);
        let route = loan.input.route.clone();
        // The failure of a node without any route says nothing about the URL.
        let is_connected =
            |node: &&NodeId| self.borrowers.get(node).is_some_and(|other| other.is_connected);
        let stays = route.suits(node, &self.candidates)
            || route.setbacks.keys().filter(is_connected).count() >= NODES_MAX;
        if !stays {
            self.take_back(node, index, backlog);
        }
        stays
    }

    fn set_settled(&mut self, node: &NodeId, index: u32, is_settled: bool, backlog: &mut Backlog) {
        let borrower = self.borrowers.get_mut(node);
        if let Some(loan) = borrower.and_then(|borrower| borrower.loans.get_mut(&index)) {
            loan.is_settled = is_settled;
            backlog.set_downloaded(index, is_settled.then_some(node));
        }
    }

    fn handle_report(
        &mut self,
        now: Time,
        node: &NodeId,
        report: DownloadReport,
        backlog: &mut Backlog,
    ) {
        let Some(borrower) = self.borrowers.get_mut(node) else { return };
        let Some(order) = borrower.unanswered.take_if(|order| order.id == report.id) else {
            return;
        };
        borrower.delay = report.delay;
        borrower.is_connected |= report.states.contains(&DownloadState::Settled);
        let is_change = |(index, state): &(u32, DownloadState)| match state {
            DownloadState::Missing => true,
            DownloadState::Pending => false,
            _ => borrower.loans.get(index).is_some_and(|loan| !loan.is_settled),
        };
        let changes = Vec::from_iter(order.inputs.into_iter().zip(report.states).filter(is_change));
        let is_idle = changes.is_empty() && order.urls.is_empty();
        let interval = if is_idle { IDLE_POLL_INTERVAL } else { POLL_INTERVAL };
        borrower.next_order_at =
            now + interval + POLL_INTERVAL_PER_NODE * self.candidates.len() as u32;
        for (index, state) in changes {
            if state == DownloadState::Missing {
                self.take_back(node, index, backlog);
            } else if state == DownloadState::Settled
                || self.record_setback(node, index, Setback::NoAccess, backlog)
            {
                self.set_settled(node, index, true, backlog);
            }
        }
    }
}

impl ActiveJob {
    /// Returns whether the `outcome` of a task on `node` becomes the row of a URL.
    pub(crate) fn accept_url(
        &mut self,
        node: &NodeId,
        task_size: usize,
        input: u32,
        outcome: &Outcome,
    ) -> bool {
        let ActiveJob { downloads, backlog, .. } = self;
        match outcome {
            Outcome::Row(_) => true,
            // The task of an earlier leader may report what only its own node could not reach.
            Outcome::Unreadable(_) => backlog.is_downloaded_on(node, input),
            Outcome::Error(_) if backlog.confirm_error(node, task_size, input) => true,
            Outcome::Unavailable(_) => {
                downloads.record_setback(node, input, Setback::NoAccess, backlog)
            }
            Outcome::Error(_) | Outcome::Postponed(_) | Outcome::Retained => {
                if downloads.record_setback(node, input, Setback::NoRow, backlog) {
                    // The next report says whether the node still has it.
                    downloads.set_settled(node, input, false, backlog);
                }
                false
            }
        }
    }

    /// Takes some downloads from the node that is furthest behind, if one of the `ready` nodes has
    /// none. No URL is taken twice.
    fn balance_downloads(&mut self, ready: &[NodeId]) {
        let Downloads { queue, borrowers, .. } = &self.downloads;
        if queue.len() > 0 || ready.iter().all(|node| !borrowers[node].loans.is_empty()) {
            return;
        }
        let backlog_of = |node| {
            self.node_stats.get(node).filter(|stats| stats.elapsed >= MEASURING_TIME)?;
            let count = self.backlog.downloaded(node).count();
            Some((self.query_time(node)? * count as u32, count, node))
        };
        let longest = ready.iter().filter_map(backlog_of).max();
        let Some((_, count, node)) = longest.filter(|(time, ..)| *time >= STEALING_TIME_MIN) else {
            return;
        };
        let is_unmoved = |index: &u32| borrowers[node].loans[index].input.route.setbacks.is_empty();
        let later_half = self.backlog.downloaded(node).skip(count.div_ceil(2));
        for index in Vec::from_iter(later_half.filter(is_unmoved)) {
            self.downloads.record_setback(node, index, Setback::NoRow, &mut self.backlog);
        }
    }

    /// Returns the order for `node`, if one is due. Only a node that is `ready` gets new URLs.
    fn next_order(
        &mut self,
        now: Time,
        term: Term,
        job: &Job,
        node: &NodeId,
        ready: &[NodeId],
    ) -> Option<DownloadOrder> {
        let is_throttled = self.is_throttled();
        let Downloads { queue, borrowers, candidates, order_count } = &mut self.downloads;
        let borrower = borrowers.get_mut(node).filter(|borrower| borrower.next_order_at <= now)?;
        if borrower.unanswered.is_none() {
            borrower.loans.retain(|index, _| self.backlog.needs_row(job, *index));
            let may_borrow = !is_throttled && ready.contains(node);
            let urls =
                if may_borrow { borrower.borrow(queue, node, candidates) } else { Vec::new() };
            if borrower.loans.is_empty() && borrower.ordered == 0 {
                borrower.next_order_at = now + IDLE_POLL_INTERVAL;
                return None;
            }
            *order_count += 1;
            let id = OrderId { job: job.id, term, counter: *order_count };
            let inputs = Vec::from_iter(borrower.loans.keys().copied());
            borrower.ordered = inputs.len();
            borrower.unanswered = Some(DownloadOrder { id, inputs, urls });
        }
        borrower.next_order_at = now + RESEND_INTERVAL;
        borrower.unanswered.clone()
    }
}

impl Scheduler {
    /// Lends the URLs of `job` to its nodes, and asks them about earlier loans.
    pub(crate) fn plan_downloads(&mut self, now: Time, job: &Job, timer: &mut Timer) {
        let Some(active) = self.jobs.get(&job.id).filter(|active| !active.downloads.is_idle())
        else {
            return;
        };
        let ready = self.readers(active).nodes;
        let starting = self.nodes.iter().filter(|(_, node)| node.is_starting(active));
        let starting = Vec::from_iter(starting.map(|(name, _)| name.clone()));
        let Some(active) = self.jobs.get_mut(&job.id) else { return };
        active.downloads.follow_nodes(now, &ready, &starting, &mut active.backlog);
        active.downloads.borrowers.retain(|node, _| self.nodes.contains_key(node));
        active.balance_downloads(&ready);
        for node in self.nodes.keys() {
            let order = active.next_order(now, self.term, job, node, &ready);
            self.outputs.extend(order.map(|order| SchedulerOutput::Download(node.clone(), order)));
        }
        for borrower in active.downloads.borrowers.values() {
            timer.wake_at(borrower.next_order_at);
        }
        self.competition_stale |= active.sync_share();
    }

    /// Handles the reply of `node` to a [`SchedulerOutput::Download`].
    pub fn handle_downloads(&mut self, now: Time, node: &NodeId, report: DownloadReport) {
        let Some(active) = self.jobs.get_mut(&report.id.job) else { return };
        active.downloads.handle_report(now, node, report, &mut active.backlog);
        self.competition_stale |= active.sync_share();
        self.files_stale = true;
        self.wake();
    }
}
