//! A deterministic discrete-event simulation of workers and schedulers in virtual time.
//!
//! One seed determines the delay, loss, duplication and reordering of messages, service times,
//! crashes, restarts and leader changes. The simulation checks from the outside that a node runs
//! one task at a time and that each input gets one row, and it measures rates and idle times. The
//! Raft log is modelled as a delayed call to `Jobs::record_rows`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::scheduler::{Assignment, FinishedTask, JobControl, Outcome, Report, TaskResult};
use dlc_protocol::types::{Blob, Incarnation, JobId, NodeId, Rng, Term, Time, WallTime};
use test_fixtures::{inputs, model, node};

use crate::jobs::Jobs;
use crate::worker::Worker;
use crate::{ScheduleOutput, Scheduler};

/// A job that the simulation submits.
#[derive(Clone, Debug)]
pub struct Plan {
    pub model: &'static str,
    pub at: Duration,
    pub inputs: u32,
    pub batch: u32,
    pub weight: u32,
    pub per_query: Duration,
    /// Inputs that fail on every node.
    pub bad: BTreeSet<u32>,
    /// Inputs that fail only on node `n0`.
    pub bad_on_first: BTreeSet<u32>,
}

/// The parameters of a simulation.
#[derive(Clone, Debug)]
pub struct Setting {
    pub nodes: usize,
    /// Slowdown factor of each node.
    pub slowness: Vec<u32>,
    pub delay: (Duration, Duration),
    pub loss_percent: u64,
    pub duplicate_percent: u64,
    pub jobs: Vec<Plan>,
    /// User commands: the time, the job's index in `jobs`, and the command.
    pub controls: Vec<(Duration, usize, JobControl)>,
    /// Crashes, restarts and leader changes occur only before this time.
    pub trouble_until: Duration,
    pub deaths: u64,
    pub leader_changes: u64,
}

enum Event {
    Submit(usize),
    Control(JobId, JobControl),
    ToWorker(NodeId, u64, NodeId, Assignment),
    ToLeader(NodeId, NodeId, Report),
    Computed(NodeId, u64, TaskResult),
    Loaded(NodeId, u64, &'static str),
    Apply(Vec<FinishedTask>),
    Die(NodeId),
    Start(NodeId),
    View,
    ChangeLeader,
    Silence(NodeId),
    Elected(NodeId, u64, Term, NodeId),
}

struct Machine {
    worker: Worker,
    life: u64,
    busy: bool,
    /// When the machine became idle, if many inputs were left at that time.
    idle_since: Option<Time>,
}

pub struct World {
    pub now: Time,
    pub jobs: Jobs,
    /// The nodes that ran each input.
    pub runs: BTreeMap<(JobId, u32), Vec<NodeId>>,
    /// How often each input was assigned.
    pub dispatched: BTreeMap<(JobId, u32), u32>,
    /// Longest idle time of a machine between two tasks while many inputs were left.
    pub longest_idle: Duration,
    /// Completed queries of a job after each log entry: `(time, job, total so far)`.
    pub progress: Vec<(Time, JobId, u64)>,
    events: u64,
    inputs: u64,
    /// Steps since virtual time last advanced.
    steps_without_progress: u64,
    setting: Setting,
    rng: Rng,
    queue: BTreeMap<(Time, u64), Event>,
    sequence: u64,
    term: u64,
    leaders: BTreeMap<NodeId, (Term, Scheduler)>,
    machines: BTreeMap<NodeId, Machine>,
    lives: BTreeMap<NodeId, u64>,
}

const MODELS: [&str; 2] = ["lenet", "resnet50"];

impl World {
    pub fn new(setting: Setting, seed: u64) -> World {
        let mut world = World {
            now: Time(0),
            jobs: Jobs::default(),
            runs: BTreeMap::new(),
            dispatched: BTreeMap::new(),
            longest_idle: Duration::ZERO,
            progress: Vec::new(),
            events: 0,
            inputs: setting.jobs.iter().map(|job| u64::from(job.inputs)).sum(),
            steps_without_progress: 0,
            rng: Rng::new(seed),
            queue: BTreeMap::new(),
            sequence: 0,
            term: 0,
            leaders: BTreeMap::new(),
            machines: BTreeMap::new(),
            lives: BTreeMap::new(),
            setting,
        };
        for name in MODELS {
            world.jobs.publish(model(name));
        }
        for number in 0..world.setting.nodes {
            world.at(Duration::ZERO, Event::Start(node(&format!("n{number}"))));
        }
        world.at(Duration::ZERO, Event::ChangeLeader);
        for number in 0..world.setting.jobs.len() {
            world.at(world.setting.jobs[number].at, Event::Submit(number));
        }
        let (until, setting) = (world.setting.trouble_until, world.setting.clone());
        for (when, number, control) in &setting.controls {
            world.at(*when, Event::Control(JobId(*number as u64), *control));
        }
        for _ in 0..setting.leader_changes {
            let when = world.rng.span(Duration::ZERO, until);
            world.at(when, Event::ChangeLeader);
        }
        for _ in 0..setting.deaths {
            let victim = format!("n{}", world.rng.below(setting.nodes as u64));
            let when = world.rng.span(Duration::ZERO, until);
            world.at(when, Event::Die(node(&victim)));
            let back = world.rng.span(Duration::ZERO, Duration::from_secs(8));
            world.at((when + back).min(until), Event::Start(node(&victim)));
        }
        // A node that crashed twice in a row may still be down: start all of them.
        for number in 0..setting.nodes {
            world.at(until, Event::Start(node(&format!("n{number}"))));
        }
        world
    }

    fn at(&mut self, when: Duration, event: Event) {
        self.after(when.saturating_sub(self.now.since(Time(0))), event);
    }

    fn after(&mut self, span: Duration, event: Event) {
        self.sequence += 1;
        self.queue.insert((self.now + span, self.sequence), event);
    }

    /// Delivers a message zero, one or two times, each after a random delay.
    fn transmit(&mut self, event: impl Fn() -> Event) {
        let (low, high) = self.setting.delay;
        let mut copies = u64::from(!self.rng.chance(self.setting.loss_percent));
        copies += u64::from(self.rng.chance(self.setting.duplicate_percent));
        for _ in 0..copies {
            let delay = self.rng.span(low, high);
            self.after(delay, event());
        }
    }

    pub fn is_finished(&self) -> bool {
        self.jobs.jobs().count() == self.setting.jobs.len()
            && self.jobs.jobs().all(|job| job.is_final())
    }

    /// Runs until all jobs are final. Panics if that takes longer than `limit` in virtual time.
    pub fn run(&mut self, limit: Duration) {
        while !self.is_finished() {
            assert!(self.now < Time(0) + limit, "not finished at {}", self.now);
            self.step();
        }
    }

    pub fn step(&mut self) {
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
            if let Err(broken) = scheduler.check_invariants(&self.jobs) {
                panic!("at {}: {broken}", self.now);
            }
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
            Event::ToWorker(to, life, from, task) => {
                let machine = self.machine(&to, life);
                if machine.is_some_and(|it| it.worker.accept(now, &from, &task)) {
                    self.compute(&to, task);
                }
            }
            Event::ToLeader(leader, from, report) => {
                if let Some((_, scheduler)) = self.leaders.get_mut(&leader) {
                    scheduler.handle_report(now, &self.jobs, &from, report);
                }
            }
            Event::Computed(name, life, result) => {
                let left = self.inputs_left();
                if let Some(machine) = self.machine(&name, life) {
                    machine.busy = false;
                    machine.idle_since = left.then_some(now);
                    machine.worker.handle_result(result);
                }
            }
            Event::Loaded(name, life, network) => {
                if let Some(Machine { worker, .. }) = self.machine(&name, life) {
                    let (key, route) = (model(network).key(), Ok(()));
                    worker.networks.handle_loaded(now, key, route);
                    worker.report_at_once();
                }
            }
            Event::Apply(tasks) => self.apply(&tasks),
            Event::Die(name) => {
                self.machines.remove(&name);
                let delay = self.rng.span(Duration::ZERO, Duration::from_secs(3));
                self.after(delay, Event::View);
            }
            Event::Start(name) => self.start(name),
            Event::View => {
                let live: BTreeSet<NodeId> = self.machines.keys().cloned().collect();
                for (_, scheduler) in self.leaders.values_mut() {
                    scheduler.handle_members(now, &self.jobs, &live, &|_| true);
                }
            }
            Event::ChangeLeader => self.change_leader(),
            Event::Elected(name, life, term, leader) => {
                if let Some(machine) = self.machine(&name, life) {
                    machine.worker.handle_leader(term, Some(leader));
                }
            }
            Event::Silence(leader) => {
                self.leaders.remove(&leader);
            }
        }
    }

    /// Returns the machine, unless it has crashed since this incarnation.
    fn machine(&mut self, name: &NodeId, life: u64) -> Option<&mut Machine> {
        self.machines.get_mut(name).filter(|it| it.life == life)
    }

    fn submit(&mut self, number: usize) {
        let plan = self.setting.jobs[number].clone();
        let at = WallTime(self.now.0 / 1_000_000);
        let rows = inputs(plan.inputs);
        self.jobs.submit(&model(plan.model), "digit.png", plan.batch, plan.weight, at, rows.into());
    }

    /// Jobs are submitted in the order of their specs, so a job's id is its index.
    fn plan(&self, job: JobId) -> &Plan {
        &self.setting.jobs[job.0 as usize]
    }

    fn start(&mut self, name: NodeId) {
        if self.machines.contains_key(&name) {
            return;
        }
        let life = self.lives.entry(name.clone()).or_default();
        *life += 1;
        let life = *life;
        let mut worker = Worker::new(1);
        worker.handle_incarnation(Incarnation(life));
        let machine = Machine { worker, life, busy: false, idle_since: None };
        self.machines.insert(name.clone(), machine);
        self.announce(&name);
        for network in MODELS {
            let late = Duration::from_millis(if life == 1 { 0 } else { self.rng.below(900) });
            self.after(late, Event::Loaded(name.clone(), life, network));
        }
        self.after(Duration::ZERO, Event::View);
    }

    /// Elects a new leader. The old one keeps running for a while, but cannot commit.
    fn change_leader(&mut self) {
        self.term += 1;
        let name = node(&format!("leader{}", self.term));
        let mut scheduler = Scheduler::new(Term(self.term), self.now);
        let live: BTreeSet<NodeId> = self.machines.keys().cloned().collect();
        scheduler.handle_members(self.now, &self.jobs, &live, &|_| true);
        for former in self.leaders.keys().cloned().collect::<Vec<_>>() {
            let delay = self.rng.span(Duration::ZERO, Duration::from_secs(2));
            self.after(delay, Event::Silence(former));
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
            let (term, life) = (Term(self.term), self.machines[name].life);
            // One heartbeat interval, or longer after a failover.
            let longest = Duration::from_millis(if self.term == 1 { 100 } else { 1_000 });
            let delay = self.rng.span(Duration::ZERO, longest);
            self.after(delay, Event::Elected(name.clone(), life, term, leader));
        }
    }

    fn apply(&mut self, tasks: &[FinishedTask]) {
        for task in tasks {
            self.jobs.uptime = self.now.since(Time(0));
            self.jobs.finish(task);
            let all = self.jobs.job(task.job).map_or(0, |job| job.counted);
            self.progress.push((self.now, task.job, all));
        }
    }

    fn drain(&mut self) {
        for name in self.machines.keys().cloned().collect::<Vec<_>>() {
            let machine = self.machines.get_mut(&name).expect("listed");
            if let Some((leader, report)) = machine.worker.poll_output(self.now) {
                self.transmit(|| Event::ToLeader(leader.clone(), name.clone(), report.clone()));
            }
        }
        for name in self.leaders.keys().cloned().collect::<Vec<_>>() {
            while let Some(output) = self.poll_leader(&name) {
                match output {
                    ScheduleOutput::Assign(to, task) => self.send(&name, to, task),
                    ScheduleOutput::Propose(tasks) => self.propose(&name, tasks),
                }
            }
        }
    }

    fn send(&mut self, leader: &NodeId, to: NodeId, task: Assignment) {
        for input in &task.inputs {
            *self.dispatched.entry((task.job, input.index)).or_default() += 1;
        }
        if let Some(life) = self.machines.get(&to).map(|machine| machine.life) {
            self.transmit(|| Event::ToWorker(to.clone(), life, leader.clone(), task.clone()));
        }
    }

    /// Proposals of the newest leader are committed after a delay. Those of older leaders are
    /// lost.
    fn propose(&mut self, leader: &NodeId, tasks: Vec<FinishedTask>) {
        if self.leaders[leader].0 == Term(self.term) {
            let delay = self.setting.delay.1;
            self.after(delay, Event::Apply(tasks));
        }
    }

    fn poll_leader(&mut self, name: &NodeId) -> Option<ScheduleOutput> {
        let (_, scheduler) = self.leaders.get_mut(name)?;
        let nodes = self.setting.nodes as u64;
        // Each input has replicas on four nodes, selected by its index.
        let holds = |node: &NodeId, input: &Blob| {
            let number: u64 = node.as_str()[1..].parse().unwrap_or(0);
            (number + nodes - input.id.counter % nodes) % nodes < 4
        };
        scheduler.poll_output(self.now, &self.jobs, &holds)
    }

    fn compute(&mut self, name: &NodeId, task: Assignment) {
        let now = self.now;
        let machine = self.machines.get_mut(name).expect("the machine accepted the task");
        assert!(!std::mem::replace(&mut machine.busy, true), "P8: {name} at {now}");
        if let Some(since) = machine.idle_since {
            self.longest_idle = self.longest_idle.max(now.since(since));
        }
        let life = machine.life;
        let plan = self.plan(task.job).clone();
        let first = name.as_str() == "n0";
        let mut rows = Vec::new();
        assert!(task.inputs.len() <= plan.batch as usize);
        for input in &task.inputs {
            let index = input.index;
            let runs = self.runs.entry((task.job, index)).or_default();
            runs.push(name.clone());
            let fails = plan.bad.contains(&index) || (first && plan.bad_on_first.contains(&index));
            let outcome = if fails {
                Outcome::Error("not an image".into())
            } else {
                Outcome::Label { label: label_of(task.job, index), confidence: 0.5 }
            };
            rows.push((index, outcome));
        }
        let number: usize = name.as_str()[1..].parse().expect("a node name like n0");
        let queries = rows.len() as u32;
        let time = plan.per_query * queries * self.setting.slowness[number];
        let (id, waited) = (task.id, Duration::ZERO);
        let result = TaskResult { id, rows, waited };
        self.after(time, Event::Computed(name.clone(), life, result));
    }

    /// Whether a job has more untouched inputs than all nodes take in two rounds.
    fn inputs_left(&self) -> bool {
        self.jobs.jobs().any(|job| {
            let all = (job.id, 0)..=(job.id, u32::MAX);
            let run = self.runs.range(all).count();
            run + self.setting.nodes * job.batch as usize * 2 < job.inputs.len()
        })
    }
}

/// Returns the expected label of an input.
pub fn label_of(job: JobId, input: u32) -> String {
    format!("{job}-{input}")
}
