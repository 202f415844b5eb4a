//! A deterministic discrete-event simulation of workers and schedulers in virtual time.
//!
//! One seed determines the delay, loss, duplication and reordering of messages, service times,
//! crashes, restarts and leader changes. The simulation checks from the outside that a node runs
//! one task at a time and that each input gets one row, and it measures rates and idle times. The
//! Raft log is modelled as a delayed call to `Jobs::record_rows`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::job::JobSpec;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::task::{Task, TaskResult};
use dlc_protocol::scheduler::{FinishedTask, JobControl, SchedulerMessage, WorkerReport};
use dlc_protocol::types::{BlobId, Incarnation, JobId, NodeId, Rng, Term, Time, WallTime};
use test_fixtures::{inputs, model, node};

use crate::jobs::Jobs;
use crate::worker::Worker;
use crate::{Scheduler, SchedulerOutput};

/// A job that the simulation submits.
#[derive(Clone, Debug)]
pub(crate) struct JobPlan {
    pub(crate) model: &'static str,
    pub(crate) at: Duration,
    pub(crate) inputs: u32,
    pub(crate) batch: u32,
    pub(crate) weight: u32,
    pub(crate) per_query: Duration,
    /// Inputs that fail on every node.
    pub(crate) bad: BTreeSet<u32>,
    /// Inputs that fail only on node `n0`.
    pub(crate) bad_on_first: BTreeSet<u32>,
}

/// The parameters of a simulation.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) nodes: usize,
    /// Slowdown factor of each node.
    pub(crate) slowdown: Vec<u32>,
    pub(crate) delay: (Duration, Duration),
    pub(crate) loss_percent: u64,
    pub(crate) duplicate_percent: u64,
    pub(crate) jobs: Vec<JobPlan>,
    /// User commands: the time, the job's index in `jobs`, and the command.
    pub(crate) controls: Vec<(Duration, usize, JobControl)>,
    /// Crashes, restarts and leader changes occur only before this time.
    pub(crate) faults_until: Duration,
    pub(crate) crashes: u64,
    pub(crate) leader_changes: u64,
}

/// A scheduled event. Each pair `NodeId, u64` is a node and its incarnation (start count), and the
/// event is dropped if that node has crashed since.
enum Event {
    Submit(usize),
    Control(JobId, JobControl),
    /// A message arrives: the worker, its incarnation, the sending leader and the message.
    ToWorker(NodeId, u64, NodeId, Box<SchedulerMessage>),
    /// A report arrives: the leader, the sending worker and the report.
    ToLeader(NodeId, NodeId, Box<WorkerReport>),
    Computed(NodeId, u64, Box<TaskResult>),
    Loaded(NodeId, u64, &'static str),
    Apply(Vec<FinishedTask>),
    Crash(NodeId),
    Start(NodeId),
    /// All leaders learn which nodes are alive.
    View,
    ChangeLeader,
    StopLeader(NodeId),
    /// The first node learns that the last node is the leader of this term.
    Elected(NodeId, u64, Term, NodeId),
}

struct Machine {
    worker: Worker,
    incarnation: u64,
    busy: bool,
    /// When the machine became idle, if many inputs were left at that time.
    idle_since: Option<Time>,
}

pub(crate) struct Simulation {
    pub(crate) now: Time,
    pub(crate) jobs: Jobs,
    /// The nodes that ran each input.
    pub(crate) runs: BTreeMap<(JobId, u32), Vec<NodeId>>,
    /// Longest idle time of a machine between two tasks while many inputs were left.
    pub(crate) longest_idle: Duration,
    /// Completed queries of a job after each log entry: `(time, job, total so far)`.
    pub(crate) progress: Vec<(Time, JobId, u64)>,
    events: u64,
    inputs: u64,
    /// Steps since virtual time last advanced.
    steps_without_progress: u64,
    scenario: Scenario,
    rng: Rng,
    queue: BTreeMap<(Time, u64), Event>,
    sequence: u64,
    term: u64,
    leaders: BTreeMap<NodeId, (Term, Scheduler)>,
    machines: BTreeMap<NodeId, Machine>,
    incarnations: BTreeMap<NodeId, u64>,
}

const MODELS: [&str; 2] = ["lenet", "resnet50"];

impl Simulation {
    pub(crate) fn new(scenario: Scenario, seed: u64) -> Simulation {
        let mut sim = Simulation {
            now: Time(0),
            jobs: Jobs::default(),
            runs: BTreeMap::new(),
            longest_idle: Duration::ZERO,
            progress: Vec::new(),
            events: 0,
            inputs: scenario.jobs.iter().map(|job| u64::from(job.inputs)).sum(),
            steps_without_progress: 0,
            rng: Rng::new(seed),
            queue: BTreeMap::new(),
            sequence: 0,
            term: 0,
            leaders: BTreeMap::new(),
            machines: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            scenario,
        };
        for name in MODELS {
            sim.jobs.publish(model(name));
        }
        for number in 0..sim.scenario.nodes {
            sim.schedule_at(Duration::ZERO, Event::Start(node(&format!("n{number}"))));
        }
        sim.schedule_at(Duration::ZERO, Event::ChangeLeader);
        for number in 0..sim.scenario.jobs.len() {
            sim.schedule_at(sim.scenario.jobs[number].at, Event::Submit(number));
        }
        let until = sim.scenario.faults_until;
        let scenario = sim.scenario.clone();
        for (when, number, control) in &scenario.controls {
            sim.schedule_at(*when, Event::Control(JobId(*number as u64), *control));
        }
        for _ in 0..scenario.leader_changes {
            let when = sim.rng.duration_between(Duration::ZERO, until);
            sim.schedule_at(when, Event::ChangeLeader);
        }
        for _ in 0..scenario.crashes {
            let victim = format!("n{}", sim.rng.below(scenario.nodes as u64));
            let when = sim.rng.duration_between(Duration::ZERO, until);
            sim.schedule_at(when, Event::Crash(node(&victim)));
            let downtime = sim.rng.duration_between(Duration::ZERO, Duration::from_secs(8));
            sim.schedule_at((when + downtime).min(until), Event::Start(node(&victim)));
        }
        // A node that crashed twice in a row may still be down: start all of them.
        for number in 0..scenario.nodes {
            sim.schedule_at(until, Event::Start(node(&format!("n{number}"))));
        }
        sim
    }

    fn schedule_at(&mut self, when: Duration, event: Event) {
        self.schedule_after(when.saturating_sub(self.now.since(Time(0))), event);
    }

    fn schedule_after(&mut self, span: Duration, event: Event) {
        self.sequence += 1;
        self.queue.insert((self.now + span, self.sequence), event);
    }

    /// Delivers a message zero, one or two times, each after a random delay.
    fn transmit(&mut self, event: impl Fn() -> Event) {
        let (low, high) = self.scenario.delay;
        let mut deliveries = u64::from(!self.rng.chance(self.scenario.loss_percent));
        deliveries += u64::from(self.rng.chance(self.scenario.duplicate_percent));
        for _ in 0..deliveries {
            let delay = self.rng.duration_between(low, high);
            self.schedule_after(delay, event());
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.jobs.jobs().count() == self.scenario.jobs.len()
            && self.jobs.jobs().all(|job| job.is_final())
    }

    /// Runs until all jobs are final. Panics if that takes longer than `limit` in virtual time.
    pub(crate) fn run(&mut self, limit: Duration) {
        while !self.is_finished() {
            assert!(self.now < Time(0) + limit, "not finished at {}", self.now);
            self.step();
        }
    }

    pub(crate) fn step(&mut self) {
        self.events += 1;
        let due = self.queue.first_key_value().map(|(key, _)| key.0);
        let workers = self.machines.values();
        let timers = workers.filter_map(|machine| machine.worker.poll_timeout());
        let schedulers = self.leaders.values();
        let timers = timers.chain(schedulers.filter_map(|(_, s)| s.poll_timeout()));
        let timer = timers.min();
        let next = due.into_iter().chain(timer).min().expect("an event or a timer is pending");
        self.steps_without_progress =
            if next > self.now { 0 } else { self.steps_without_progress + 1 };
        assert!(self.steps_without_progress < 50_000, "livelock at {}", self.now);
        self.now = self.now.max(next);
        if due.is_some_and(|due| due <= self.now) {
            let (_, event) = self.queue.pop_first().expect("it is due");
            self.handle(event);
        } else {
            for (_, scheduler) in self.leaders.values_mut() {
                scheduler.handle_timeout(self.now, &self.jobs);
            }
        }
        self.drain();
        if self.events.is_multiple_of(4 + self.inputs / 100) {
            self.check();
        }
    }

    fn check(&self) {
        for (_, scheduler) in self.leaders.values() {
            scheduler.check_invariants(&self.jobs);
        }
    }

    fn handle(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Submit(number) => self.submit(number),
            Event::Control(job, control) => {
                // Refused if the job has ended.
                let _ = self.jobs.control(job, control);
            }
            Event::ToWorker(to, incarnation, from, message) => {
                self.receive(&to, incarnation, &from, *message)
            }
            Event::ToLeader(leader, from, report) => {
                if let Some((_, scheduler)) = self.leaders.get_mut(&leader) {
                    scheduler.handle_report(now, &self.jobs, &from, *report);
                }
            }
            Event::Computed(name, incarnation, result) => {
                let left = self.has_many_inputs_left();
                if let Some(machine) = self.machine(&name, incarnation) {
                    machine.busy = false;
                    machine.idle_since = left.then_some(now);
                    machine.worker.handle_result(now, *result);
                }
            }
            Event::Loaded(name, incarnation, model_name) => {
                if let Some(Machine { worker, .. }) = self.machine(&name, incarnation) {
                    let key = model(model_name).key();
                    let result = Ok("the CPU".into());
                    worker.models.handle_loaded(now, key, result);
                    worker.report_now();
                }
            }
            Event::Apply(tasks) => self.apply(&tasks),
            Event::Crash(name) => {
                self.machines.remove(&name);
                let delay = self.rng.duration_between(Duration::ZERO, Duration::from_secs(3));
                self.schedule_after(delay, Event::View);
            }
            Event::Start(name) => self.start(name),
            Event::View => {
                let live: BTreeSet<NodeId> = self.machines.keys().cloned().collect();
                for (_, scheduler) in self.leaders.values_mut() {
                    scheduler.handle_members(&self.jobs, &live, &|_| true);
                }
            }
            Event::ChangeLeader => self.change_leader(),
            Event::Elected(name, incarnation, term, leader) => {
                if let Some(machine) = self.machine(&name, incarnation) {
                    machine.worker.handle_leader(term, Some(leader));
                }
            }
            Event::StopLeader(leader) => {
                self.leaders.remove(&leader);
            }
        }
    }

    fn receive(&mut self, to: &NodeId, incarnation: u64, from: &NodeId, message: SchedulerMessage) {
        let now = self.now;
        let Some(Machine { worker, .. }) = self.machine(to, incarnation) else { return };
        match message {
            SchedulerMessage::Lease(update) => worker.handle_lease(from, update),
            SchedulerMessage::Assign(assignment) => {
                if let Some(task) = worker.accept(now, from, *assignment) {
                    self.compute(to, task);
                }
            }
            other => panic!("{other:?}"),
        }
    }

    /// Returns the machine, unless it has crashed since this incarnation.
    fn machine(&mut self, name: &NodeId, incarnation: u64) -> Option<&mut Machine> {
        self.machines.get_mut(name).filter(|machine| machine.incarnation == incarnation)
    }

    fn submit(&mut self, number: usize) {
        let plan = &self.scenario.jobs[number];
        let spec = super::spec(plan.model);
        let spec = JobSpec { batch_size: Some(plan.batch), weight: plan.weight, ..spec };
        let at = WallTime(self.now.0 / 1_000_000);
        self.jobs.submit(spec, model(plan.model), inputs(plan.inputs).into(), at);
    }

    /// Returns the plan of `job`. Jobs are submitted in the order of their plans, so a job's id is
    /// its index.
    fn spec(&self, job: JobId) -> &JobPlan {
        &self.scenario.jobs[job.0 as usize]
    }

    fn start(&mut self, name: NodeId) {
        if self.machines.contains_key(&name) {
            return;
        }
        let incarnation = self.incarnations.entry(name.clone()).or_default();
        *incarnation += 1;
        let incarnation = *incarnation;
        let mut worker = Worker::new(1, Vec::new());
        worker.handle_incarnation(Incarnation(incarnation));
        let machine = Machine { worker, incarnation, busy: false, idle_since: None };
        self.machines.insert(name.clone(), machine);
        self.announce(&name);
        for model_name in MODELS {
            let delay =
                Duration::from_millis(if incarnation == 1 { 0 } else { self.rng.below(900) });
            self.schedule_after(delay, Event::Loaded(name.clone(), incarnation, model_name));
        }
        self.schedule_after(Duration::ZERO, Event::View);
    }

    /// Elects a new leader. The old one keeps running for a while, but cannot commit.
    fn change_leader(&mut self) {
        self.term += 1;
        let name = node(&format!("leader{}", self.term));
        let mut scheduler = Scheduler::new(Term(self.term), self.now);
        let live: BTreeSet<NodeId> = self.machines.keys().cloned().collect();
        scheduler.handle_members(&self.jobs, &live, &|_| true);
        for former in self.leaders.keys().cloned().collect::<Vec<_>>() {
            let delay = self.rng.duration_between(Duration::ZERO, Duration::from_secs(2));
            self.schedule_after(delay, Event::StopLeader(former));
        }
        self.leaders.insert(name, (Term(self.term), scheduler));
        for machine in live {
            self.announce(&machine);
        }
    }

    /// Tells the node about the current leader after a delay, as Raft would.
    fn announce(&mut self, name: &NodeId) {
        if self.term > 0 {
            let leader = node(&format!("leader{}", self.term));
            let term = Term(self.term);
            let incarnation = self.machines[name].incarnation;
            // One heartbeat interval, or longer after a failover.
            let longest = Duration::from_millis(if self.term == 1 { 100 } else { 1_000 });
            let delay = self.rng.duration_between(Duration::ZERO, longest);
            self.schedule_after(delay, Event::Elected(name.clone(), incarnation, term, leader));
        }
    }

    fn apply(&mut self, tasks: &[FinishedTask]) {
        for task in tasks {
            self.jobs.uptime = self.now.since(Time(0));
            self.jobs.record_rows(task);
            let total = self.jobs.job(task.job).map_or(0, |job| job.row_count);
            self.progress.push((self.now, task.job, total));
        }
    }

    fn drain(&mut self) {
        for name in self.machines.keys().cloned().collect::<Vec<_>>() {
            let machine = self.machines.get_mut(&name).expect("listed");
            if let Some((leader, report)) = super::poll_report(&mut machine.worker, self.now) {
                self.transmit(|| {
                    Event::ToLeader(leader.clone(), name.clone(), report.clone().into())
                });
            }
        }
        for name in self.leaders.keys().cloned().collect::<Vec<_>>() {
            while let Some(output) = self.poll_leader(&name) {
                match output {
                    SchedulerOutput::Assign(to, task) => {
                        self.send(&name, to, SchedulerMessage::Assign(task))
                    }
                    SchedulerOutput::Lease(to, update) => {
                        self.send(&name, to, SchedulerMessage::Lease(update))
                    }
                    SchedulerOutput::Propose(tasks) => self.propose(&name, tasks),
                    // This harness stores no files, unlike the whole-cluster simulator, so it
                    // ignores the other outputs.
                    _ => {}
                }
            }
        }
    }

    fn send(&mut self, leader: &NodeId, to: NodeId, message: SchedulerMessage) {
        if let Some(incarnation) = self.machines.get(&to).map(|machine| machine.incarnation) {
            self.transmit(|| {
                Event::ToWorker(to.clone(), incarnation, leader.clone(), message.clone().into())
            });
        }
    }

    /// Proposals of the newest leader are committed after a delay. Those of older leaders are
    /// lost.
    fn propose(&mut self, leader: &NodeId, tasks: Vec<FinishedTask>) {
        if self.leaders[leader].0 == Term(self.term) {
            let delay = self.scenario.delay.1;
            self.schedule_after(delay, Event::Apply(tasks));
        }
    }

    fn poll_leader(&mut self, name: &NodeId) -> Option<SchedulerOutput> {
        let (_, scheduler) = self.leaders.get_mut(name)?;
        let nodes = self.scenario.nodes as u64;
        // Each input has replicas on four nodes, selected by its index.
        let holders = |file: BlobId| {
            let holder = |replica| node(&format!("n{}", (file.counter + replica) % nodes));
            (0..nodes.min(4)).map(holder).collect()
        };
        scheduler.poll_output(self.now, &self.jobs, &holders)
    }

    fn compute(&mut self, name: &NodeId, task: Task) {
        let now = self.now;
        let machine = self.machines.get_mut(name).expect("the machine accepted the task");
        // Guarantee P8: a node runs one task at a time.
        assert!(!std::mem::replace(&mut machine.busy, true), "P8: {name} at {now}");
        if let Some(since) = machine.idle_since {
            self.longest_idle = self.longest_idle.max(now.since(since));
        }
        let incarnation = machine.incarnation;
        let spec = self.spec(task.job).clone();
        let first = name.as_str() == "n0";
        let mut rows = Vec::new();
        assert!(task.inputs.len() <= spec.batch as usize);
        for input in &task.inputs {
            let index = input.index;
            let runs = self.runs.entry((task.job, index)).or_default();
            runs.push(name.clone());
            let fails = spec.bad.contains(&index) || (first && spec.bad_on_first.contains(&index));
            let outcome = if fails {
                Outcome::Error("not an image".into())
            } else {
                test_fixtures::row(label_of(task.job, index))
            };
            rows.push((index, outcome));
        }
        let number: usize = name.as_str()[1..].parse().expect("a node name like n0");
        let queries = rows.len() as u32;
        let time = spec.per_query * queries * self.scenario.slowdown[number];
        let id = task.id;
        let waited = Duration::ZERO;
        let result = TaskResult::new(id, rows, waited);
        self.schedule_after(time, Event::Computed(name.clone(), incarnation, result.into()));
    }

    /// Returns whether some job has more than two batches per node of inputs that have never run.
    fn has_many_inputs_left(&self) -> bool {
        self.jobs.jobs().any(|job| {
            let all = (job.id, 0)..=(job.id, u32::MAX);
            let run = self.runs.range(all).count();
            run + self.scenario.nodes * self.spec(job.id).batch as usize * 2 < job.total as usize
        })
    }
}

/// Returns the expected label of an input.
pub(crate) fn label_of(job: JobId, input: u32) -> String {
    format!("{job}-{input}")
}
