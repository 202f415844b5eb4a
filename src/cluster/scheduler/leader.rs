//! The leader's side of scheduling. Its state is volatile: a new leader rebuilds it from the log
//! and from the nodes' reports.
//!
//! [`Scheduler`] only routes. It passes each [event](events) to the job or the node that it
//! concerns, and then runs the steps that are on its [`Agenda`]:
//!
//! 1. [Rank](active_jobs) the jobs: find the jobs that compete for the nodes.
//! 2. [Dispatch](dispatch): give each free node a task of the job that is
//!    [furthest behind](fairness).
//! 3. [Reconcile](ActiveJob::reconcile): let each job start whatever else it needs and has not
//!    begun yet.
//!
//! An [`ActiveJob`] consists of parts with private state. Read these four first:
//!
//! | part | answers |
//! |---|---|
//! | [`discovery`] | Which inputs does the job have, and where are they? |
//! | [`leases`] | Which node owns each input that has no row? |
//! | [`retries`] | Does a failed input get another attempt, or an error row? |
//! | [`output`] | When are rows written, and by which node? |
//!
//! # When a node dies
//!
//! [`Scheduler::handle_members`] revokes its leases, so their inputs are free for the other nodes.
//! They are also [suspect](suspects), but a death counts as no failure of an input. The rows that
//! the node held in memory are lost, so [`output`] has the log drop them. Their inputs are then
//! free too.

mod active_jobs;
mod agenda;
mod blame;
mod context;
mod discovery;
mod dispatch;
mod draining;
mod events;
mod failing_runners;
mod fairness;
mod input_kind;
mod job;
mod job_file;
mod leases;
mod nodes;
mod outbox;
mod output;
pub(crate) mod proposals;
mod readers;
mod retries;
mod source_health;
mod speeds;
mod status;
mod suspects;
mod task;

use dlc_messages::scheduler::FinishedTask;
use dlc_types::{Term, Time};

use self::active_jobs::ActiveJobs;
use self::agenda::Agenda;
use self::context::{Context, Holders};
pub use self::discovery::apply_verdicts;
use self::dispatch::Dispatch;
#[cfg(doc)]
use self::job::ActiveJob;
pub use self::job_file::{JobFile, JobFileContent};
use self::nodes::Nodes;
use self::outbox::Outbox;
pub use self::outbox::{PartRequest, SchedulerOutput};
use crate::state::Jobs;

/// The leader's scheduling state for one term.
#[derive(Clone, Debug)]
pub struct Scheduler {
    term: Term,
    /// The [`Jobs::revision`] with which the scheduler has last caught up.
    revision: Option<u64>,
    nodes: Nodes,
    jobs: ActiveJobs,
    agenda: Agenda,
    outbox: Outbox,
}

impl Scheduler {
    /// Creates the scheduler of a leader that was elected for `term` at `now`.
    pub fn new(term: Term, now: Time) -> Scheduler {
        Scheduler {
            term,
            revision: None,
            nodes: Nodes::new(now),
            jobs: ActiveJobs::default(),
            agenda: Agenda::default(),
            outbox: Outbox::new(term),
        }
    }

    /// Returns the next output. After each event, call it until it returns `None`.
    pub fn poll_output(
        &mut self,
        now: Time,
        state: &Jobs,
        holders: Holders,
    ) -> Option<SchedulerOutput> {
        self.handle_applied(state);
        // A node must get its messages in the order in which they were made.
        while self.outbox.is_empty() && self.advance(now, state, holders) {}
        if let Some(output) = self.outbox.pop() {
            return Some(output);
        }
        let (node, assignment) = self.nodes.poll_retransmission(now)?;
        Some(SchedulerOutput::Assign(node, assignment.into()))
    }

    /// Runs the most urgent step that is due. Returns `false` if there is none.
    fn advance(&mut self, now: Time, state: &Jobs, holders: Holders) -> bool {
        if self.outbox.propose_if_due(now) {
            return true;
        }
        if self.agenda.must_dispatch() && !self.nodes.awaits_first_reports(now) {
            self.dispatch(now, state, holders);
            return true;
        }
        if self.agenda.reconcile_at().is_some_and(|at| at <= now) {
            self.reconcile(now, state, holders);
            return true;
        }
        false
    }

    /// Assigns one task, if a free node can get one.
    fn dispatch(&mut self, now: Time, state: &Jobs, holders: Holders) {
        let Scheduler { nodes, jobs, agenda, outbox, .. } = self;
        if agenda.must_rank() {
            jobs.rank(now, nodes);
            agenda.finish_ranking();
        }
        match (Dispatch { now, state, holders, nodes, jobs, outbox }).assign_next() {
            Some((node, job)) => agenda.record(jobs.classify(&node, &[job])),
            None => agenda.finish_dispatch(),
        }
    }

    fn reconcile(&mut self, now: Time, state: &Jobs, holders: Holders) {
        let Scheduler { nodes, jobs, agenda, outbox, .. } = self;
        outbox.clear_timer();
        let behind = jobs.furthest_behind();
        for job in state.unfinished() {
            let ctx = &mut Context { now, state, job, nodes, holders, outbox };
            jobs[job.id].reconcile(ctx, behind.as_ref());
        }
        draining::release_nodes(state, jobs, nodes, outbox);
        agenda.finish_reconciling(now, state.unfinished().count() + nodes.count());
    }

    /// Returns when to call [`Scheduler::handle_timeout`] next.
    pub fn poll_timeout(&self) -> Option<Time> {
        let deadlines = self.nodes.tasks().map(|(_, task)| self.jobs.deadline(task));
        // Dispatch stays due while reports are awaited. Later the end of that wait is in the past,
        // and would make the driver spin.
        let grace_end = self.nodes.grace_end().filter(|_| self.agenda.must_dispatch());
        let reconcile_at = self.agenda.reconcile_at().or(self.outbox.timer());
        let others = [self.nodes.poll_timeout(), grace_end, self.outbox.propose_at(), reconcile_at];
        deadlines.chain(others).flatten().min()
    }

    /// Dequeues as many finished tasks as fit into one log entry, even if their batching delay has
    /// not passed. Returns `None` if no task is waiting.
    pub fn take_proposal(&mut self) -> Option<Vec<FinishedTask>> {
        self.outbox.proposals().take_tasks()
    }

    /// Checks the invariants in the crate documentation, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self, state: &Jobs) {
        let has_caught_up = self.revision == Some(state.revision());
        for active in self.jobs.running() {
            active.leases().check_tasks(active.id(), &self.nodes);
            if has_caught_up {
                let job = state.job(active.id()).expect("an active job is in the log");
                active.leases().check_states(job);
            }
        }
        // Jobs are charged and admitted before the next task, and the bound holds from then on.
        if !self.agenda.must_rank() {
            self.jobs.check_fairness();
        }
    }
}
