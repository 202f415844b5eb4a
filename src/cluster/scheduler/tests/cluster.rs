//! The test harness: a [`Scheduler`] and real [`Worker`](crate::worker::Worker)s in virtual time.
//!
//! The harness stands in for the network, the Raft log and SDFS. By default, messages and log
//! entries arrive at once and in order, so that only reads and tasks take time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::FRAME_MAX;
use dlc_messages::client::{JobInfo, JobStats, Refusal};
use dlc_messages::scheduler::held::PartReport;
use dlc_messages::scheduler::writer::WriterEvent;
use dlc_messages::scheduler::{JobCommand, SchedulerMessage};
use dlc_types::encoding::stored::Stored as _;
use dlc_types::job::{JobSpec, OutputSpec, SinkSpec};
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::part_format::PartKind;
use dlc_types::parts::{Landmark, Opened, PartsSpec, WriterActivity};
use dlc_types::row::Row;
use dlc_types::source::listing::ListedFile;
use dlc_types::{BlobId, Digest, InputSet, JobId, NodeId, Rng, Term, Time, UploadedFile, WallTime};
use test_fixtures::{blob, model, node, upload};

use super::dataset::Dataset;
use super::machine::{Action, Machine, Settings, part_order};
use super::transcript::Transcript;
use super::{
    Inputs, Job, JobFile, JobFileContent, Jobs, PartRequest, Scheduler, SchedulerOutput, spec,
};

pub(super) const MODELS: [&str; 2] = ["lenet", "resnet50"];
/// The weights of every model.
pub(super) const WEIGHTS: BlobId = BlobId { term: Term(8), counter: 0 };
/// The term in the ids of the files that jobs store. Their counters begin at 1.
pub(super) const JOB_FILES_TERM: u64 = 9;
const REPLICAS: usize = 4;
const STORAGE_NODES_MAX: usize = 10;
/// A run that takes longer than this in virtual time is stuck.
const TIME_MAX: Duration = Duration::from_secs(200_000);

/// Something on its way from or to a leader.
#[derive(Clone)]
pub(super) enum Message {
    ToWorker { leader: NodeId, node: NodeId, content: SchedulerMessage },
    ToLeader { leader: NodeId, node: NodeId, content: SchedulerMessage },
    WritePart(PartRequest),
    Store(JobFile),
    LoadPage(JobId, u32),
}

/// What happens to the messages between nodes. Log entries take the longest delay.
#[derive(Clone, Copy, Default)]
pub(super) struct Network {
    pub(super) delay_min: Duration,
    pub(super) delay_max: Duration,
    pub(super) loss_percent: u64,
    pub(super) duplicate_percent: u64,
}

/// A task that a node has begun.
pub(super) struct TaskRecord {
    pub(super) node: NodeId,
    pub(super) job: JobId,
    pub(super) inputs: InputSet,
    pub(super) started: Time,
    /// When the node's previous task ended.
    pub(super) idle_since: Option<Time>,
}

type StoredPage = (BlobId, Arc<[ListedFile]>);
type Event = Box<dyn FnOnce(&mut Cluster)>;

pub(super) struct Cluster {
    pub(super) now: Time,
    /// The replicated state, which all nodes see alike.
    pub(super) jobs: Jobs,
    pub(super) machines: BTreeMap<NodeId, Machine>,
    pub(super) network: Network,
    pub(super) rng: Rng,
    /// The contents of the directory `/data`.
    pub(super) dataset: Dataset,
    /// The files that have no replica.
    pub(super) lost: BTreeSet<BlobId>,
    /// Whether SDFS refuses the files of the leader.
    pub(super) is_sdfs_full: bool,
    /// The least time between two steps. A long tick makes a large run cheap.
    pub(super) tick: Duration,
    /// The number of steps between two checks of the invariants, which visit every lease.
    pub(super) check_interval: u64,
    /// `None` unless a script runs.
    pub(super) transcript: Option<Transcript>,
    /// The rows in the committed parts, by job and input.
    pub(super) stored: BTreeMap<JobId, BTreeMap<u32, Row>>,
    pub(super) tasks: Vec<TaskRecord>,
    /// The draining nodes that the leader has allowed to go.
    pub(super) drained: BTreeSet<NodeId>,
    pub(super) log_entries: usize,
    /// The size of the leader's messages in both directions, and of its log entries.
    pub(super) leader_bytes: usize,
    term: Term,
    /// The current leader, and the deposed leaders that still run. Those cannot commit anything.
    leaders: BTreeMap<NodeId, Scheduler>,
    /// The stored pages, by job and first input.
    pages: BTreeMap<(JobId, u32), StoredPage>,
    file_count: u64,
    events: BTreeMap<(Time, u64), Event>,
    event_count: u64,
    step_count: u64,
}

/// Describes a job that writes embeddings into a table.
pub(super) fn table_job(batch_size: Option<u32>, landmark: Option<Landmark>) -> JobSpec {
    let parts = PartsSpec { root: "/out/table".into(), landmark, ..PartsSpec::default() };
    let sink = SinkSpec::Parts(parts.into());
    JobSpec { output: OutputSpec::embedding(), sink, batch_size, ..spec("lenet") }
}

impl Cluster {
    /// Creates a cluster with a leader, but without nodes.
    pub(super) fn new(seed: u64) -> Cluster {
        let mut cluster = Cluster {
            now: Time(0),
            jobs: Jobs::default(),
            machines: BTreeMap::new(),
            network: Network::default(),
            rng: Rng::new(seed),
            dataset: Dataset::default(),
            lost: BTreeSet::new(),
            is_sdfs_full: false,
            tick: Duration::ZERO,
            check_interval: 1,
            step_count: 0,
            transcript: None,
            stored: BTreeMap::new(),
            tasks: Vec::new(),
            drained: BTreeSet::new(),
            log_entries: 0,
            leader_bytes: 0,
            term: Term(0),
            leaders: BTreeMap::new(),
            pages: BTreeMap::new(),
            file_count: 0,
            events: BTreeMap::new(),
            event_count: 0,
        };
        cluster.elect();
        cluster
    }

    /// Creates a cluster with the nodes `n0`, `n1` and so on.
    pub(super) fn with_nodes(count: usize, settings: &Settings) -> Cluster {
        let mut cluster = Cluster::new(0);
        for number in 0..count {
            cluster.start(&node(&format!("n{number}")), settings.clone());
        }
        cluster
    }

    fn leader(&self) -> NodeId {
        node(&format!("leader{}", self.term.0))
    }

    pub(super) fn scheduler(&self) -> &Scheduler {
        &self.leaders[&self.leader()]
    }

    pub(super) fn machine(&mut self, name: &NodeId) -> &mut Machine {
        self.machines.get_mut(name).unwrap_or_else(|| panic!("there is no node {name}"))
    }

    pub(super) fn job(&self, job: JobId) -> &Job {
        self.jobs.job(job).expect("the job was submitted")
    }

    pub(super) fn info(&self, job: JobId) -> JobInfo {
        self.scheduler().info(self.job(job), self.now, self.jobs.uptime)
    }

    pub(super) fn stats(&self, job: JobId) -> JobStats {
        self.scheduler().stats(self.job(job), self.now, self.jobs.uptime)
    }

    /// Returns whether all rows of all jobs are stored.
    pub(super) fn is_done(&self) -> bool {
        self.jobs.unfinished().all(|job| job.is_done_computing() && !job.has_unsealed_rows())
    }

    /// Starts or restarts a node, which at once has the models and knows the leader.
    pub(super) fn start(&mut self, name: &NodeId, settings: Settings) {
        self.boot(name, settings);
        for model in MODELS {
            self.machine(name).load_model(Time(0), model);
        }
        self.announce_leader(name);
    }

    /// Starts or restarts a node without models, which does not know the leader.
    pub(super) fn boot(&mut self, name: &NodeId, settings: Settings) {
        let machine = Machine::new(name.clone(), settings, self.machines.get(name));
        self.machines.insert(name.clone(), machine);
        self.announce_members();
    }

    /// Tells all leaders which nodes are alive and are not leaving.
    pub(super) fn announce_members(&mut self) {
        let staying = self.machines.iter().filter(|(_, node)| node.is_up && !node.is_leaving);
        let staying = staying.map(|(name, _)| name.clone()).collect();
        for scheduler in self.leaders.values_mut() {
            scheduler.handle_members(&self.jobs, &staying, &|name| !self.machines[name].is_up);
        }
    }

    pub(super) fn announce_leader(&mut self, name: &NodeId) {
        let term = self.term;
        let leader = self.leader();
        self.machine(name).worker.handle_leader(term, Some(leader));
    }

    /// Begins a term with a new leader. The old leader runs on until [`Cluster::stop_deposed`].
    pub(super) fn elect(&mut self) {
        self.term.0 += 1;
        let mut scheduler = Scheduler::new(self.term, self.now);
        scheduler.handle_takeover(&self.jobs);
        self.leaders.insert(self.leader(), scheduler);
        self.announce_members();
    }

    pub(super) fn stop_deposed(&mut self) {
        let leader = self.leader();
        self.leaders.retain(|name, _| *name == leader);
    }

    /// Replaces the leader at once. Whatever the old leader has not proposed to the log is lost.
    pub(super) fn fail_over(&mut self) {
        self.elect();
        self.stop_deposed();
        for name in Vec::from_iter(self.machines.keys().cloned()) {
            self.announce_leader(&name);
        }
    }

    pub(super) fn submit(&mut self, spec: JobSpec, inputs: Inputs) -> JobId {
        let mut model = model(spec.model.name.as_str());
        model.manifest.blob = WEIGHTS;
        model.weights.blob = WEIGHTS;
        self.jobs.submit(spec, model, inputs, WallTime(self.now.millis()))
    }

    /// Makes the first node the writer of `job`, and opens the table without a search.
    pub(super) fn open_table(&mut self, job: JobId) {
        let opened = Opened { first_epoch: 1, ..Opened::default() };
        let (name, writer) = self.machines.iter_mut().next().expect("the cluster has a node");
        self.jobs.apply_writer_event(job, 0, &WriterEvent::Assigned(name.clone()));
        self.jobs.apply_writer_event(job, 1, &WriterEvent::Opened(opened));
        writer.report_writer(job, 1, WriterActivity::Working, 0);
    }

    /// Schedules `event` for `delay` from now.
    pub(super) fn after(&mut self, delay: Duration, event: impl FnOnce(&mut Cluster) + 'static) {
        self.event_count += 1;
        self.events.insert((self.now + delay, self.event_count), Box::new(event));
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        self.settle();
        while self.now < end {
            self.now = self.next_step().min(end);
            self.settle();
        }
    }

    /// Runs until all rows are stored, and checks that no image has two rows.
    pub(super) fn run_to_end(&mut self) {
        self.run_until(Cluster::is_done);
        for rows in self.stored.values() {
            // The error rows of an unreadable shard all have the name of that shard.
            let images = Vec::from_iter(rows.values().filter(|row| !row.file.ends_with(".tar")));
            let names = BTreeSet::from_iter(images.iter().map(|row| &row.file));
            assert_eq!(names.len(), images.len());
        }
    }

    pub(super) fn run_until(&mut self, mut is_done: impl FnMut(&Cluster) -> bool) {
        self.settle();
        while !is_done(self) {
            assert!(self.now < Time(0) + TIME_MAX, "stuck: {:#?}", self.scheduler());
            self.now = self.next_step();
            self.settle();
        }
    }

    fn next_step(&self) -> Time {
        let event = self.events.first_key_value().map(|((at, _), _)| *at);
        let machines = self.machines.values().filter_map(|node| node.poll_timeout());
        let leaders = self.leaders.values().filter_map(Scheduler::poll_timeout);
        let next = machines.chain(leaders).chain(event).min().expect("a timer is pending");
        assert!(next > self.now, "a timer does not advance at {}", self.now);
        next.max(self.now + self.tick)
    }

    /// Does everything that is due, until all nodes are quiet.
    pub(super) fn settle(&mut self) {
        self.jobs.uptime = self.now.since(Time(0));
        for round in 0.. {
            assert!(round < 50_000, "livelock at {}", self.now);
            self.drive_machines();
            let has_delivered = self.fire_events();
            self.drive_leaders();
            if !self.fire_events() && !has_delivered {
                break;
            }
        }
        self.step_count += 1;
        if self.step_count.is_multiple_of(self.check_interval) {
            self.leaders.values().for_each(|scheduler| scheduler.check_invariants(&self.jobs));
        }
    }

    /// Fires the events that are due, and returns whether there were any.
    fn fire_events(&mut self) -> bool {
        let mut has_fired = false;
        while let Some(first) = self.events.first_entry()
            && first.key().0 <= self.now
        {
            first.remove()(self);
            has_fired = true;
        }
        has_fired
    }

    fn drive_machines(&mut self) {
        let mut messages = Vec::new();
        for (name, machine) in self.machines.iter_mut().filter(|(_, node)| node.is_up) {
            for (leader, content) in machine.poll(self.now, &self.jobs, &self.dataset) {
                messages.push(Message::ToLeader { leader, node: name.clone(), content });
            }
        }
        for message in messages {
            self.transmit(message);
        }
    }

    fn drive_leaders(&mut self) {
        let mut outputs = Vec::new();
        for (name, scheduler) in &mut self.leaders {
            let holders = |file: BlobId| {
                if self.lost.contains(&file) {
                    return Vec::new();
                }
                let count = self.machines.len().clamp(1, STORAGE_NODES_MAX);
                let ring = self.machines.keys().take(count).cycle();
                ring.skip(file.counter as usize % count)
                    .take(count.min(REPLICAS))
                    .cloned()
                    .collect()
            };
            scheduler.handle_timeout(self.now, &self.jobs);
            while let Some(output) = scheduler.poll_output(self.now, &self.jobs, &holders) {
                outputs.push((name.clone(), output));
            }
        }
        for (leader, output) in outputs {
            self.handle_output(leader, output);
        }
    }

    fn handle_output(&mut self, leader: NodeId, output: SchedulerOutput) {
        let (node, content) = match output {
            SchedulerOutput::Assign(to, task) => (to, SchedulerMessage::Assign(task)),
            SchedulerOutput::Lease(to, update) => (to, SchedulerMessage::Lease(update)),
            SchedulerOutput::List(to, request) => (to, SchedulerMessage::List(request)),
            SchedulerOutput::ReadShards(to, order) => (to, SchedulerMessage::ReadShards(order)),
            SchedulerOutput::Inspect(to, request) => {
                (to, SchedulerMessage::Inspect(request.into()))
            }
            _ if leader != self.leader() => return,
            SchedulerOutput::Propose(tasks) => {
                return self.propose(JobCommand::TasksFinished(tasks));
            }
            SchedulerOutput::Drained(node) => {
                self.drained.insert(node);
                return;
            }
            SchedulerOutput::Log(command) => return self.propose(command),
            SchedulerOutput::WritePart(request) => return self.call(Message::WritePart(request)),
            SchedulerOutput::Store(file) => return self.call(Message::Store(file)),
            SchedulerOutput::LoadPage(job, first) => {
                return self.call(Message::LoadPage(job, first));
            }
            other => panic!("{other:?}"),
        };
        self.transmit(Message::ToWorker { leader, node, content });
    }

    fn propose(&mut self, command: JobCommand) {
        self.after(self.network.delay_max, |cluster| cluster.apply(command));
    }

    /// Delivers a request that the leader's driver would repeat until it has an answer.
    fn call(&mut self, message: Message) {
        self.after(Duration::ZERO, |cluster| cluster.deliver(message));
    }

    /// Delivers `message` zero, one or two times, each after a random delay.
    fn transmit(&mut self, message: Message) {
        let Network { delay_min, delay_max, loss_percent, duplicate_percent } = self.network;
        let mut copies = usize::from(!self.rng.chance(loss_percent));
        copies += usize::from(self.rng.chance(duplicate_percent));
        for message in std::iter::repeat_n(message, copies) {
            let delay = self.rng.duration_between(delay_min, delay_max);
            self.after(delay, |cluster| cluster.deliver(message));
        }
    }

    pub(super) fn deliver(&mut self, message: Message) {
        if let Some(transcript) = &mut self.transcript
            && !transcript.admit(self.now, &message)
        {
            return;
        }
        if let Message::ToWorker { content, .. } | Message::ToLeader { content, .. } = &message {
            self.leader_bytes += dlc_messages::frame_size(content);
        }
        match message {
            Message::ToWorker { leader, node, content } => self.tell_worker(leader, node, content),
            Message::ToLeader { leader, node, content } => {
                self.tell_leader(&leader, &node, content)
            }
            Message::WritePart(request) => self.write_part(&request),
            Message::Store(file) => self.store(file),
            Message::LoadPage(job, first) => {
                let (id, files) = &self.pages[&(job, first)];
                let files = (!self.lost.contains(id)).then(|| files.clone());
                self.with_leader(|leader, now, jobs| {
                    leader.handle_page(now, jobs, job, first, files)
                });
            }
        }
    }

    fn tell_worker(&mut self, leader: NodeId, node: NodeId, content: SchedulerMessage) {
        assert!(dlc_messages::frame_size(&content) < FRAME_MAX / 2);
        if !self.machines[&node].is_up {
            return;
        }
        let now = self.now;
        let machine = self.machines.get_mut(&node).expect("the node exists");
        match machine.handle(now, &leader, content, &self.dataset) {
            Some(Action::Reply(content)) => {
                self.transmit(Message::ToLeader { leader, node, content })
            }
            Some(Action::Began { task, idle_since }) => {
                if let Some(transcript) = &mut self.transcript {
                    transcript.add_task(now, &node, &task);
                }
                let inputs = task.inputs.iter().map(|input| input.index).collect();
                self.tasks.push(TaskRecord {
                    node,
                    job: task.job,
                    inputs,
                    started: now,
                    idle_since,
                });
            }
            None => {}
        }
    }

    fn tell_leader(&mut self, leader: &NodeId, from: &NodeId, content: SchedulerMessage) {
        let Some(scheduler) = self.leaders.get_mut(leader) else { return };
        match content {
            SchedulerMessage::WorkerReport(report) => {
                scheduler.handle_report(self.now, &self.jobs, from, *report)
            }
            SchedulerMessage::ShardsRead(job, replies) => {
                scheduler.handle_shards_read(self.now, &self.jobs, from, job, replies)
            }
            SchedulerMessage::Listed(request, page) => {
                scheduler.handle_listed(&self.jobs, from, &request, *page)
            }
            SchedulerMessage::Inspected(reply) => scheduler.handle_inspected(from, reply),
            other => panic!("{other:?}"),
        }
    }

    fn with_leader(&mut self, call: impl FnOnce(&mut Scheduler, Time, &Jobs)) {
        let leader = self.leader();
        call(self.leaders.get_mut(&leader).expect("there is a leader"), self.now, &self.jobs);
    }

    fn next_file(&mut self) -> UploadedFile {
        self.file_count += 1;
        upload("file", blob(JOB_FILES_TERM, self.file_count), &[])
    }

    /// Stores a file of the leader in SDFS, and commits it.
    fn store(&mut self, file: JobFile) {
        if self.is_sdfs_full {
            let refusal = Err(Refusal::Busy);
            return self.with_leader(|leader, now, _| leader.handle_stored(now, &file, refusal));
        }
        let mut uploaded = self.next_file();
        match &file.content {
            JobFileContent::Page { files, .. } => {
                uploaded.blob.digest = Digest::of(&files.to_stored());
                let first = self.job(file.job).total as u32;
                self.pages.insert((file.job, first), (uploaded.blob.id, files.clone().into()));
            }
            JobFileContent::Part(rows) | JobFileContent::Settled(rows) => {
                self.record_stored(file.job, rows.clone())
            }
            JobFileContent::Summary(_) => {}
        }
        self.apply(file.command(uploaded, Accuracy::default(), WallTime(0)));
        self.with_leader(|leader, now, _| leader.handle_stored(now, &file, Ok(())));
    }

    /// Has a node write its rows, and commits the part. A table's writer takes the part at once.
    fn write_part(&mut self, request: &PartRequest) {
        let PartRequest { job, node, .. } = request;
        let file = self.next_file();
        let id = file.blob.id;
        let order = part_order(request, &file, self.job(*job).part_format());
        let now = self.now;
        let result = self.machine(node).write_part(now, &order).map(|rows| {
            let staged = PartKind::Staged { epoch: 1, head_bytes: 0 };
            let kind = if request.staging.is_some() { staged } else { PartKind::Stored };
            let part = order.record(&rows, file, kind);
            self.record_stored(*job, rows);
            part
        });
        let report = PartReport { job: *job, id, result: Some(result.clone()) };
        self.leader_bytes += dlc_messages::frame_size(&order) + dlc_messages::frame_size(&report);
        self.machine(node).worker.rows.handle_written(&report);
        if let Some(transcript) = &mut self.transcript {
            transcript.add_part_result(now, node, &result);
        }
        if let Ok(part) = &result {
            self.apply(JobCommand::CommitPart(part.clone()));
            if let Some(generation) = self.job(*job).writing.as_ref().map(|table| table.generation)
            {
                let event = WriterEvent::Written(vec![id]);
                self.apply(JobCommand::Writer { job: *job, generation, event });
            }
        }
        let result = result.map(|_| id);
        self.with_leader(|leader, now, jobs| leader.handle_part(now, jobs, *job, node, result));
    }

    fn record_stored(&mut self, job: JobId, rows: Vec<Row>) {
        let stored = self.stored.entry(job).or_default();
        for row in rows {
            assert_eq!(stored.insert(row.index, row), None, "P7: an input has two rows");
        }
    }

    /// Applies a log entry.
    fn apply(&mut self, command: JobCommand) {
        self.log_entries += 1;
        self.leader_bytes += dlc_messages::frame_size(&command);
        if let Some(transcript) = &mut self.transcript {
            transcript.add_entry(self.now, &command, &self.jobs);
        }
        let jobs = &mut self.jobs;
        match command {
            JobCommand::AddSplits(splits) => {
                assert!(splits.iter().all(|split| jobs.add_split(split)))
            }
            JobCommand::TasksFinished(tasks) => {
                for task in &tasks {
                    let added = jobs.record_rows(task);
                    // Only another leader or a cancellation can make a proposed row needless.
                    let is_aborted = jobs.job(task.job).is_some_and(|job| job.is_aborted());
                    assert!(added > 0 || self.term > Term(1) || is_aborted, "{task:?}");
                }
            }
            JobCommand::CommitPart(part) => assert!(jobs.commit_part(&part)),
            JobCommand::DropRows { job, file } => {
                assert!(jobs.drop_rows(job, file));
                let has_row = |input: &u32| jobs.job(job).is_some_and(|job| job.has_row(*input));
                self.stored.entry(job).or_default().retain(|input, _| has_row(input));
            }
            JobCommand::DropHeldRows { job, node, inputs } => {
                jobs.drop_held_rows(job, &node, &inputs)
            }
            JobCommand::Writer { job, generation, event } => {
                jobs.apply_writer_event(job, generation, &event);
            }
            JobCommand::Fail { job, reason } => jobs.fail(job, reason),
            JobCommand::Completed { job, at, .. } => assert!(jobs.complete(job, at)),
            other => panic!("{other:?}"),
        }
    }
}
