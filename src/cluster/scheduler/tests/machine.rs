//! One node of a [`Cluster`](super::cluster::Cluster): a real [`Worker`], with a simulated model
//! and simulated disks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use dlc_messages::scheduler::ModelPlacement;
use dlc_messages::scheduler::SchedulerMessage;
use dlc_messages::scheduler::held::{PartFailure, PartOrder, PartTarget};
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::task::{Listed, Task, TaskResult};
use dlc_messages::scheduler::writer::InspectionReply;
use dlc_types::downloads::{DownloadReport, DownloadState};
use dlc_types::input_result::{InputFailure, InputResult};
use dlc_types::metrics::stages::Stage;
use dlc_types::outcome::Outcome;
use dlc_types::part_format::{PartFormat, StagingArea};
use dlc_types::parts::{
    AccessFault, InspectionRequest, MarkerId, Observation, RunId, Sight, TableLeaseStamp,
    WriterActivity, WriterStatus,
};
use dlc_types::row::Row;
use dlc_types::source::listing::Access;
use dlc_types::{Digest, Incarnation, InputSet, JobId, NodeId, Rng, Time, UploadedFile, View};
use test_fixtures::{model, row};

use super::dataset::Dataset;
use super::{Jobs, OrderAction, PartRequest, Worker, WorkerOutput};

/// How a node behaves.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) parallelism: u16,
    /// The time per image. If `None`, a task runs until [`Machine::finish`].
    pub(super) query_time: Option<Duration>,
    /// The jobs whose images take this multiple of `query_time`.
    pub(super) job_factors: BTreeMap<JobId, u32>,
    /// The time for one range of a shard.
    pub(super) read_time: Duration,
    /// How long each task says that it has waited for files.
    pub(super) waited: Duration,
    /// The row of every input. If `None`, it has the node's name and the input's [`label`].
    pub(super) row: Option<Outcome>,
    /// Unless this is 0, each task leaves its inputs unfinished, with this many tiles.
    pub(super) regions_left: u32,
    pub(super) faults: Vec<Fault>,
    /// What the node finds at `/data`, unless it is the right directory.
    pub(super) access: Option<Access>,
    pub(super) disk: Disk,
    pub(super) is_spot: bool,
    pub(super) part_failure: Option<PartFailure>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            parallelism: 1_000,
            query_time: None,
            job_factors: BTreeMap::new(),
            read_time: Duration::from_millis(10),
            waited: Duration::ZERO,
            row: None,
            regions_left: 0,
            faults: Vec::new(),
            access: None,
            disk: Disk::default(),
            is_spot: false,
            part_failure: None,
        }
    }
}

/// Inputs that get `failure` instead of a row, in `percent` of the attempts.
#[derive(Clone)]
pub(super) struct Fault {
    pub(super) job: JobId,
    pub(super) inputs: InputSet,
    pub(super) failure: InputFailure,
    pub(super) percent: u64,
}

/// What a node has mounted at the destination.
#[derive(Clone, Default)]
pub(super) struct Disk {
    pub(super) kind: DiskKind,
    /// Clones of a disk share its files.
    markers: Rc<RefCell<BTreeSet<MarkerId>>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum DiskKind {
    /// The disk that the user sees.
    #[default]
    Shared,
    /// A disk with other files.
    Local,
    /// A disk with a copy of the table that was made while the job ran.
    Copy,
    /// The disk that the user sees, after a later run has taken the table lease.
    Taken,
    /// A mount that hangs.
    Hung,
    /// A storage that answers with a transient error.
    Down,
}

impl Disk {
    pub(super) fn new(kind: DiskKind) -> Disk {
        Disk { kind, ..Disk::default() }
    }

    fn inspect(&self, request: &InspectionRequest) -> Option<InspectionReply> {
        let result = match self.kind {
            DiskKind::Hung => return None,
            DiskKind::Down => {
                Err(AccessFault { reason: "gets status 500".into(), is_denied: false })
            }
            _ => Ok(self.observe(request)),
        };
        let InspectionRequest { job, asked_at, .. } = *request;
        Some(InspectionReply { job, asked_at, result })
    }

    fn observe(&self, request: &InspectionRequest) -> Observation {
        let is_shared = self.kind == DiskKind::Shared;
        let has_lease = request.first_epoch.is_some() && self.kind != DiskKind::Local;
        let sight = match (request.first_epoch, &request.landmark) {
            (None, None) => Sight::Unknown,
            _ if self.kind == DiskKind::Taken => Sight::Superseded,
            _ if is_shared || has_lease => Sight::Same,
            _ => Sight::Different,
        };
        let renewals = if is_shared { 9 } else { 8 };
        let lease =
            has_lease.then(|| TableLeaseStamp { run: request.run.to_string(), epoch: 1, renewals });
        let mut markers = self.markers.borrow_mut();
        markers.extend(request.marker.filter(|_| sight != Sight::Different));
        Observation { sight, lease, markers: markers.clone(), write_fault: None }
    }
}

/// What a node does about a message.
#[expect(clippy::large_enum_variant, reason = "most actions are replies")]
pub(super) enum Action {
    Reply(SchedulerMessage),
    Began { task: Box<Task>, idle_since: Option<Time> },
}

pub(super) struct Machine {
    pub(super) worker: Worker,
    pub(super) settings: Settings,
    pub(super) is_up: bool,
    pub(super) is_leaving: bool,
    /// How many times the node has begun to read a range of a shard.
    pub(super) read_count: usize,
    name: NodeId,
    incarnation: u64,
    /// The running task, and when it began.
    task: Option<(Task, Time)>,
    last_task_end: Option<Time>,
    /// The running reads, and when they end.
    reads: Vec<(ListRequest, Time)>,
    rng: Rng,
}

/// Returns the end of the row of an input.
pub(super) fn label(job: JobId, input: u32) -> String {
    format!("{job}-{input}")
}

/// Returns the order that carries out `request`. A worker treats SDFS and a destination alike, but
/// for its time limit.
pub(super) fn part_order(
    request: &PartRequest,
    file: &UploadedFile,
    format: PartFormat,
) -> PartOrder {
    let area = StagingArea { root: "/out/table".into(), run: RunId(0), epoch: 1 };
    PartOrder {
        job: request.job,
        id: file.blob.id,
        name: file.blob.name.clone(),
        inputs: request.inputs.clone(),
        errors: request.errors.clone(),
        format,
        labels: None,
        target: PartTarget::Destination(area),
        is_aborted: false,
    }
}

impl Machine {
    /// Starts a node. After a restart, `earlier` is its previous process.
    pub(super) fn new(name: NodeId, settings: Settings, earlier: Option<&Machine>) -> Machine {
        let incarnation = earlier.map_or(0, |earlier| earlier.incarnation + 1);
        let mut worker = Worker::new(settings.parallelism, vec!["/data".into()]);
        worker.handle_incarnation(Incarnation(incarnation));
        worker.writable = vec!["/out".into()];
        Machine {
            worker,
            settings,
            is_up: true,
            is_leaving: false,
            read_count: 0,
            rng: Rng::new(Digest::of(name.as_str().as_bytes()).0[0].into()),
            name,
            incarnation,
            task: None,
            last_task_end: None,
            reads: Vec::new(),
        }
    }

    pub(super) fn load_model(&mut self, now: Time, name: &str) {
        self.worker.models.handle_loaded(now, model(name).key(), Ok(ModelPlacement::on("the CPU")));
        self.worker.report_now();
    }

    /// Makes the node report that it is the writer of `job`.
    pub(super) fn report_writer(
        &mut self,
        job: JobId,
        generation: u32,
        activity: WriterActivity,
        parts_left: usize,
    ) {
        let status = WriterStatus {
            generation,
            activity,
            parts_left,
            staging_epoch: Some(1),
            ..WriterStatus::default()
        };
        self.worker.writers.insert(job, status);
        self.worker.report_now();
    }

    /// Handles a message from `leader`.
    pub(super) fn handle(
        &mut self,
        now: Time,
        leader: &NodeId,
        message: SchedulerMessage,
        dataset: &Dataset,
    ) -> Option<Action> {
        match message {
            SchedulerMessage::Lease(update) => self.worker.handle_lease(leader, update),
            SchedulerMessage::ReadShards(order) => {
                self.worker.handle_read_order(now, leader, order)
            }
            SchedulerMessage::Assign(assignment) => {
                let task = self.worker.accept(now, leader, *assignment, &View::default())?;
                assert!(self.task.is_none(), "P8: {} gets a second task at {now}", self.name);
                self.task = Some((task.clone(), now));
                return Some(Action::Began { task: task.into(), idle_since: self.last_task_end });
            }
            SchedulerMessage::List(request) => {
                let page = dataset.list(&request);
                return Some(Action::Reply(SchedulerMessage::Listed(request, page.into())));
            }
            SchedulerMessage::Inspect(request) => {
                let reply = self.settings.disk.inspect(&request)?;
                return Some(Action::Reply(SchedulerMessage::Inspected(reply)));
            }
            other => panic!("{other:?}"),
        }
        None
    }

    /// Returns the rows that `order` names.
    pub(super) fn write_part(
        &mut self,
        now: Time,
        order: &PartOrder,
    ) -> Result<Vec<Row>, PartFailure> {
        if let Some(failure) = &self.settings.part_failure {
            return Err(failure.clone());
        }
        match self.worker.rows.handle_order(now, order) {
            OrderAction::Write(rows) => Ok(rows),
            OrderAction::Reply(report) => panic!("{} does not write: {report:?}", self.name),
        }
    }

    /// Ends the running task.
    pub(super) fn finish(&mut self, now: Time) {
        let (task, started) =
            self.task.take().unwrap_or_else(|| panic!("{} has no task", self.name));
        let mut rows = Vec::new();
        for input in &task.inputs {
            rows.push((input.index, self.compute(task.job, input.index)));
        }
        self.last_task_end = Some(now);
        let mut result = TaskResult::new(task.id, rows, self.settings.waited);
        if self.settings.regions_left > 0 {
            result.unfinished = result.rows.drain(..).map(|(input, _)| input).collect();
            result.regions_left = self.settings.regions_left;
        }
        result.duration = now.since(started);
        result.stages.add(Stage::Inference, result.duration);
        self.worker.handle_result(now, result);
    }

    fn compute(&mut self, job: JobId, input: u32) -> InputResult {
        for fault in &self.settings.faults {
            if fault.job == job && fault.inputs.contains(&input) && self.rng.chance(fault.percent) {
                return Err(fault.failure.clone());
            }
        }
        let labelled = || row(format!("{} says {}", self.name, label(job, input)));
        self.settings.row.clone().unwrap_or_else(labelled).into()
    }

    fn task_end(&self) -> Option<Time> {
        let (task, started) = self.task.as_ref()?;
        let factor = self.settings.job_factors.get(&task.job).unwrap_or(&1);
        Some(*started + self.settings.query_time? * *factor * task.inputs.len() as u32)
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let reads = self.reads.iter().map(|(_, end)| *end);
        let timers = reads.chain(self.task_end()).chain(self.worker.poll_timeout());
        timers.min().filter(|_| self.is_up)
    }

    /// Ends the work that is due, and returns the node's messages with their receivers.
    pub(super) fn poll(
        &mut self,
        now: Time,
        jobs: &Jobs,
        dataset: &Dataset,
    ) -> Vec<(NodeId, SchedulerMessage)> {
        if self.worker.is_spot != self.settings.is_spot {
            self.worker.is_spot = self.settings.is_spot;
            self.worker.report_now();
        }
        self.worker.handle_applied(jobs);
        for (request, _) in self.reads.extract_if(.., |(_, end)| *end <= now) {
            let listed = Listed { page: dataset.read(&request.cursor), images: Vec::new() };
            self.worker.handle_shard_read(now, &request, Some(listed));
        }
        if self.task_end().is_some_and(|end| end <= now) {
            self.finish(now);
        }
        self.check_sources(now, jobs);
        let mut messages = Vec::new();
        while let Some(output) = self.worker.poll_output(now) {
            match output {
                WorkerOutput::Send(leader, message) => messages.push((leader, message)),
                WorkerOutput::Read(request) => {
                    self.read_count += 1;
                    self.reads.push((request, now + self.settings.read_time));
                }
                WorkerOutput::Download(order) => {
                    let states = vec![DownloadState::Pending; order.inputs.len()];
                    let delay = Some("a silent host".into());
                    self.worker
                        .handle_downloads(now, DownloadReport { job: order.job, states, delay });
                }
                WorkerOutput::DropCalls(..) => unreachable!("no job calls an endpoint"),
            }
        }
        messages
    }

    fn check_sources(&mut self, now: Time, jobs: &Jobs) {
        while let Some((job, source)) = self.worker.sources.next_check(now, jobs) {
            // Until the listing has chosen the witnesses, a node can only report that it could list
            // the directory.
            let access = match (self.settings.access.clone(), source.witnesses) {
                (None, None) => Access::Listable(Digest::of(b"right")),
                (None, Some(_)) => Access::Ready,
                (Some(Access::Listable(_)), Some(_)) => Access::Unusable("has other files".into()),
                (Some(access), _) => access,
            };
            if self.worker.sources.handle_checked(now, job, access) {
                self.worker.report_now();
            }
        }
    }
}
