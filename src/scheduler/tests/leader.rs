//! A scheduler whose workers do what the test says. They keep their leases and rows like real
//! workers, but the test chooses when they report, and with which status.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::FRAME_MAX;
use dlc_protocol::client::JobStats;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::task::{Task, TaskResult};
use dlc_protocol::scheduler::{
    Assignment, FinishedTask, LoggedRow, RunningTask, WorkerReport, WorkerStatus,
};
use dlc_protocol::types::{BlobId, JobId, NodeId, Term, Time};
use test_fixtures::{model, node};

use super::{assignment, finish, node_id, one_job, poll_report, prediction, ready_worker};
use crate::jobs::Jobs;
use crate::worker::Worker;
use crate::{Scheduler, SchedulerOutput};

/// At most this many nodes hold replicas. With more nodes, `drain` does not check the scheduler's
/// invariants, and the test must do so itself.
const SMALL_CLUSTER: usize = 8;

/// A scheduler with one job. The test acts as its workers.
#[derive(Default)]
pub(super) struct Leader {
    pub(super) jobs: Jobs,
    pub(super) scheduler: Scheduler,
    pub(super) now: Time,
    /// The assignment that each node works on.
    pub(super) tasks: BTreeMap<NodeId, Task>,
    /// The fencing token of the last assignment of each node.
    pub(super) tokens: BTreeMap<NodeId, u64>,
    pub(super) workers: BTreeMap<NodeId, Worker>,
    /// Number of assignments sent, including retransmissions.
    pub(super) sent: usize,
    pub(super) proposals: Vec<Vec<FinishedTask>>,
    /// The outputs that concern the files of jobs.
    pub(super) file_outputs: Vec<SchedulerOutput>,
    /// The number of images that each worker reports it can compute at once.
    pub(super) parallelism: u16,
    /// How long each finished task reports that it has waited for files from other nodes.
    pub(super) waited: Duration,
    /// Every node has replicas of the inputs from this index on.
    pub(super) held_from: u64,
    /// The files that nobody has.
    pub(super) lost: Vec<BlobId>,
    /// The number of files that were stored for the job.
    pub(super) stored_count: u64,
}

impl Leader {
    /// Creates a leader to which no node has reported yet.
    pub(super) fn elected(jobs: Jobs, nodes: &str) -> Leader {
        let scheduler = Scheduler::new(Term(1), Time(0));
        let mut leader = Leader { jobs, scheduler, parallelism: 1_000, ..Leader::default() };
        leader.set_members(nodes, true);
        leader
    }

    /// Creates a leader to which all nodes have reported. Its job has `count` inputs and the batch
    /// size `batch`. Each letter of `nodes` names a node.
    pub(super) fn new(count: u32, batch: u32, nodes: &str) -> Leader {
        let mut leader = Leader::elected(one_job(count, batch), nodes);
        for name in nodes.chars() {
            leader.report(name, leader.status(0), None);
        }
        leader
    }

    pub(super) fn set_members(&mut self, nodes: &str, others_died: bool) {
        let staying = nodes.chars().map(node_id).collect();
        let scheduler = &mut self.scheduler;
        scheduler.handle_members(&self.jobs, &staying, &|_| others_died);
        self.drain();
    }

    pub(super) fn status(&self, token: u64) -> WorkerStatus {
        let models = [(model("lenet").key(), "the CPU".into())].into();
        WorkerStatus {
            term: Term(1),
            token,
            models,
            parallelism: self.parallelism,
            ..WorkerStatus::default()
        }
    }

    /// Returns the status of the node after its current task.
    pub(super) fn next_status(&self, name: char) -> WorkerStatus {
        self.status(self.tokens[&node_id(name)] + 1)
    }

    pub(super) fn worker(&mut self, name: char) -> &mut Worker {
        self.workers.entry(node_id(name)).or_insert_with(|| ready_worker(1))
    }

    pub(super) fn report(
        &mut self,
        name: char,
        mut status: WorkerStatus,
        result: Option<TaskResult>,
    ) {
        let now = self.now;
        let token = self.tokens.get(&node_id(name)).copied();
        let worker = self.worker(name);
        match result {
            Some(result) => worker.handle_result(now, result),
            // The upper 32 bits of a fencing token grow when the worker restarts.
            None if token.is_some_and(|token| token >> 32 < status.token >> 32) => {
                *worker = ready_worker(1)
            }
            None => {}
        }
        worker.handle_leader(Term(1), Some(node("leader")));
        worker.report_now();
        let (_, report) = poll_report(worker, now).expect("a report is due");
        status.held_jobs = report.status.held_jobs;
        let report = WorkerReport { status, ..report };
        self.scheduler.handle_report(now, &self.jobs, &node_id(name), report);
        self.drain();
    }

    pub(super) fn deliver(&mut self, to: NodeId, mut assignment: Assignment) {
        assert!(dlc_protocol::frame_size(&assignment) < FRAME_MAX / 2);
        self.sent += 1;
        self.tokens.insert(to.clone(), assignment.token);
        let worker = self.workers.get_mut(&to).expect("the node has reported");
        // The assignment echoes a token that the test made up. Replace it with the worker's real
        // token, or the worker would refuse it.
        worker.report_now();
        assignment.token = poll_report(worker, self.now).expect("a report is due").1.status.token;
        if let Some(task) = worker.accept(self.now, &node("leader"), assignment) {
            self.tasks.insert(to, task);
        }
    }

    /// Reports that the node is running these inputs, for this leader or for an earlier one.
    pub(super) fn report_running(&mut self, name: char, inputs: &[u32]) {
        let earlier = assignment(0, 0, inputs);
        let id = self.tasks.get(&node_id(name)).map_or(earlier.id, |task| task.id);
        let mut status = self.status(self.tokens.get(&node_id(name)).copied().unwrap_or(0));
        status.running = Some(RunningTask { id, job: earlier.job, inputs: earlier.inputs });
        self.report(name, status, None);
    }

    /// Finishes the node's task with this outcome for every input, and returns the inputs of its
    /// next task.
    pub(super) fn finish_task(&mut self, name: char, outcome: Outcome) -> Vec<u32> {
        let task = self.tasks.remove(&node_id(name)).expect("a task");
        let rows = task.inputs.iter().map(|input| (input.index, outcome.clone())).collect();
        let id = task.id;
        let waited = self.waited;
        self.report(name, self.next_status(name), Some(TaskResult::new(id, rows, waited)));
        self.inputs(name)
    }

    /// Returns whether the node's task tells it to decode images in subprocesses.
    pub(super) fn isolates(&self, name: char) -> bool {
        self.tasks[&node_id(name)].isolates_decoder
    }

    pub(super) fn succeed(&mut self, name: char) -> Vec<u32> {
        self.finish_task(name, prediction("0"))
    }

    /// Advances the clock, and fires each timeout on the way.
    pub(super) fn wait(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        while let Some(due) = self.scheduler.poll_timeout().filter(|due| *due <= end) {
            self.now = due;
            self.scheduler.handle_timeout(due, &self.jobs);
            self.drain();
        }
        self.now = end;
    }

    /// Each node finishes a task every 100 ms, and the log applies the rows.
    pub(super) fn work_for(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / 100 {
            self.wait(90);
            self.succeed('a');
            self.succeed('b');
            self.wait(10);
            for task in std::mem::take(&mut self.proposals).concat() {
                finish(&mut self.jobs, &task, self.now.millis());
            }
        }
    }

    pub(super) fn stats(&self, job: u64) -> JobStats {
        let job = self.jobs.job(JobId(job)).expect("submitted");
        self.scheduler.stats(job, self.now, self.now.since(Time(0)))
    }

    /// Delivers the scheduler's assignments and leases to the workers, and records its other
    /// outputs.
    pub(super) fn drain(&mut self) {
        let nodes: Vec<NodeId> = self.scheduler.nodes.keys().cloned().collect();
        let held_from = self.held_from;
        let lost = self.lost.clone();
        let holders = |file: BlobId| {
            let is_held = file.counter >= held_from && !lost.contains(&file);
            if is_held { nodes[..nodes.len().min(SMALL_CLUSTER)].to_vec() } else { Vec::new() }
        };
        while let Some(output) = self.scheduler.poll_output(self.now, &self.jobs, &holders) {
            match output {
                SchedulerOutput::Assign(to, task) => self.deliver(to, *task),
                SchedulerOutput::Lease(to, update) => self
                    .workers
                    .get_mut(&to)
                    .expect("the node has reported")
                    .handle_lease(&node("leader"), update),
                SchedulerOutput::Propose(tasks) => self.proposals.push(tasks),
                other => self.file_outputs.push(other),
            }
        }
        // This visits every running input, which would take minutes in a large cluster.
        if nodes.len() <= SMALL_CLUSTER {
            self.scheduler.check_invariants(&self.jobs);
        }
    }

    pub(super) fn inputs(&self, name: char) -> Vec<u32> {
        let task = self.tasks.get(&node_id(name)).into_iter();
        task.flat_map(|task| &task.inputs).map(|input| input.index).collect()
    }

    pub(super) fn prefetches(&self, name: char) -> Vec<u32> {
        let prefetches = self.tasks[&node_id(name)].prefetches.iter();
        prefetches.flat_map(|prefetch| &prefetch.inputs).map(|input| input.index).collect()
    }

    pub(super) fn rows(&self) -> Vec<(u32, LoggedRow)> {
        let tasks = self.proposals.iter().flatten();
        tasks.flat_map(|task| task.rows.clone()).collect()
    }

    /// Returns the warnings about nodes that `status` would print.
    pub(super) fn warnings(&self) -> String {
        let late = self.scheduler.late_nodes(self.now).into_iter();
        late.map(|node| format!("{} {}", node.name, node.reason)).collect()
    }
}
