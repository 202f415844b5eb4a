//! All unfinished jobs on the leader, and what depends on more than one of them.
//!
//! A job that is not aborted is *running*, even while it is paused. An aborted job gets no task,
//! but stays until its rows are stored.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use dlc_messages::timeouts::TASK_DEADLINE_MIN;
use dlc_types::{JobId, NodeId, Term, Time};

use super::agenda::Change;
use super::fairness::{FairShare, Standing};
use super::job::ActiveJob;
use super::nodes::{Nodes, WorkerRecord};
use super::task::AssignedTask;
use crate::state::Jobs;

/// The unfinished jobs, in order of submission.
#[derive(Clone, Debug, Default)]
pub(crate) struct ActiveJobs(BTreeMap<JobId, ActiveJob>);

impl Index<JobId> for ActiveJobs {
    type Output = ActiveJob;

    fn index(&self, job: JobId) -> &ActiveJob {
        self.get(job).expect("the job is unfinished")
    }
}

impl IndexMut<JobId> for ActiveJobs {
    fn index_mut(&mut self, job: JobId) -> &mut ActiveJob {
        self.get_mut(job).expect("the job is unfinished")
    }
}

impl ActiveJobs {
    pub(crate) fn get(&self, job: JobId) -> Option<&ActiveJob> {
        self.0.get(&job)
    }

    pub(crate) fn get_mut(&mut self, job: JobId) -> Option<&mut ActiveJob> {
        self.0.get_mut(&job)
    }

    pub(crate) fn get_running(&self, job: JobId) -> Option<&ActiveJob> {
        self.get(job).filter(|active| !active.is_aborted())
    }

    pub(crate) fn get_running_mut(&mut self, job: JobId) -> Option<&mut ActiveJob> {
        self.get_mut(job).filter(|active| !active.is_aborted())
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &ActiveJob> + Clone {
        self.0.values().filter(|active| !active.is_aborted())
    }

    pub(crate) fn running_mut(&mut self) -> impl Iterator<Item = &mut ActiveJob> {
        self.0.values_mut().filter(|active| !active.is_aborted())
    }

    pub(crate) fn unpaused(&self) -> impl Iterator<Item = &ActiveJob> {
        self.running().filter(|active| !active.is_paused())
    }

    /// Adds the new jobs of `state`, removes the ended jobs, and updates all others.
    pub(crate) fn catch_up(&mut self, term: Term, state: &Jobs, nodes: &Nodes) {
        self.0.retain(|id, _| state.job(*id).is_some_and(|job| !job.has_ended()));
        for job in state.unfinished() {
            let active = self.0.entry(job.id).or_insert_with(|| ActiveJob::new(job, term));
            active.catch_up(term, job, nodes);
        }
    }

    /// Returns whether the row of `input` is accepted, and on its way into the log.
    pub(crate) fn is_unlogged(&self, job: JobId, input: u32) -> bool {
        self.get(job).is_some_and(|active| active.leases().finished().contains(&input))
    }

    /// Records that `node` runs `task`.
    pub(crate) fn begin_task(
        &mut self,
        node: &NodeId,
        record: &mut WorkerRecord,
        task: AssignedTask,
    ) {
        if let Some(active) = self.get_running_mut(task.job()) {
            active.begin_task(node, &task);
        }
        record.begin_task(task);
    }

    /// Ends the task of `node` without a result. The node's report says which inputs it still has.
    pub(crate) fn drop_task(&mut self, node: &NodeId, record: &mut WorkerRecord) {
        if let Some(active) = record.drop_task().and_then(|task| self.get_running_mut(task.job())) {
            active.drop_task(node);
        }
    }

    /// Returns when `task` becomes late, or `None` if it already is.
    pub(crate) fn deadline(&self, task: &AssignedTask) -> Option<Time> {
        if task.is_late() {
            return None;
        }
        // The job may have ended without this task.
        let active = self.get_running(task.job());
        Some(task.dispatched() + active.map_or(TASK_DEADLINE_MIN, |active| active.time_limit(task)))
    }

    /// Ends all leases of `node`, which has crashed or hangs.
    pub(crate) fn handle_crash_or_hang(&mut self, node: &NodeId) {
        self.running_mut().for_each(|active| active.handle_crash_or_hang(node));
    }

    /// Returns how much a task of `node` changes in the jobs `affected`. A routine change is not
    /// followed by [`ActiveJobs::rank`], so this also charges those jobs.
    pub(crate) fn classify(&mut self, node: &NodeId, affected: &[JobId]) -> Change {
        for job in affected {
            let Some(active) = self.get_running_mut(*job) else { continue };
            if !active.is_steady_on(node) {
                return Change::Major;
            }
            active.charge();
        }
        Change::Routine
    }

    /// Charges each job for the inputs that it was served, and updates its [`Standing`]. A job
    /// whose standing rises enters fair sharing anew.
    pub(crate) fn rank(&mut self, now: Time, nodes: &mut Nodes) {
        self.running_mut().for_each(ActiveJob::charge);
        for node in nodes.records_mut() {
            // Waiting is of no use to a job that would get no task on this node anyway.
            let served = self
                .unpaused()
                .filter(|active| active.needs_model() && active.may_have_access(node));
            let needed = served.map(ActiveJob::model).collect();
            node.update_load_wait(now, needed);
        }
        let working = self.working_nodes(nodes);
        let mut entering = Vec::new();
        for active in self.running_mut() {
            let standing = active.standing_on(&working);
            if standing > active.share().standing() {
                // The job's virtual time is out of date, and must not count as the smallest below.
                // Otherwise the job would take all nodes until it had caught up.
                entering.push((active.id(), standing));
                active.share_mut().demote(Standing::Idle);
            } else {
                active.share_mut().demote(standing);
            }
        }
        for (job, standing) in entering {
            let behind = self.furthest_behind();
            self[job].share_mut().enter(standing, behind.as_ref());
        }
    }

    /// Returns the nodes that can run some job with work, and are neither late nor in a load wait.
    /// Other nodes favor no job, and counting them would leave no job competing.
    fn working_nodes<'a>(&self, nodes: &'a Nodes) -> Vec<(&'a NodeId, &'a WorkerRecord)> {
        let sharing = self.running().filter(|active| !active.calls_endpoint());
        let with_work = Vec::from_iter(sharing.filter(|active| active.has_work()));
        let mut working = Vec::new();
        for (name, node) in nodes.iter() {
            let is_available = !node.is_late() && !node.is_in_load_wait();
            if is_available && with_work.iter().any(|active| active.can_run_on(name, node)) {
                working.push((name, node));
            }
        }
        working
    }

    /// Returns the share with the smallest virtual time among the competing jobs, or else among the
    /// runnable jobs.
    pub(crate) fn furthest_behind(&self) -> Option<FairShare> {
        let shares = self.runnable().map(ActiveJob::share);
        shares
            .min_by_key(|share| (std::cmp::Reverse(share.standing()), share.virtual_time()))
            .cloned()
    }

    pub(crate) fn runnable(&self) -> impl Iterator<Item = &ActiveJob> {
        self.running().filter(|active| active.share().standing() >= Standing::Runnable)
    }

    /// Checks the bound in [`fairness`](super::fairness) for all pairs of competing jobs.
    pub(crate) fn check_fairness(&self) {
        for active in self.running() {
            let id = active.id();
            let share = active.share();
            assert_eq!(share.served(), active.leases().served(), "job {id} was not charged");
        }
        let competing =
            self.running().filter(|active| active.share().standing() == Standing::Competing);
        for ahead in competing.clone() {
            for behind in competing.clone() {
                let high = ahead.share();
                let low = behind.share();
                assert!(
                    high.is_within_bound(low),
                    "job {} is too far ahead of job {}: {high:?}, {low:?}",
                    ahead.id(),
                    behind.id()
                );
            }
        }
    }
}
