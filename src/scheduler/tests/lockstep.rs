//! A leader and real workers that write a table from tar shards, in lockstep.
//!
//! Messages and log entries arrive at once and in order, and only reads and tasks take time. So
//! each run has the same messages, which the tests count, or compare with a script.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::job::{JobSpec, OutputSpec, SinkSpec};
use dlc_protocol::metrics::accuracy::Accuracy;
use dlc_protocol::parts::{Opened, PartsSpec, RunId, SettingsTag, WriterEvent};
use dlc_protocol::results::{PartKind, Row};
use dlc_protocol::scheduler::held::{PartOrder, PartReport, PartTarget, StagingArea};
use dlc_protocol::scheduler::task::{Listed, Task, TaskResult};
use dlc_protocol::scheduler::{JobCommand, SchedulerMessage};
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::source::listing::{
    Access, Cursor, FilePart, FileStamp, ListRequest, ListedFile, ListedPage, Locator,
    PAGE_SHARDS_MAX, RelativePath, Survey,
};
use dlc_protocol::source::selection::Selection;
use dlc_protocol::types::{Digest, JobId, NodeId, Term, Time, WallTime};
use test_fixtures::{node, row};

use super::sealing::logged_part;
use super::transcript::Transcript;
use super::{ready_worker, spec, start};
use crate::job_file::{JobFile, JobFileContent};
use crate::jobs::{Inputs, Job, Jobs};
use crate::part_orders::PartRequest;
use crate::row_store::OrderAction;
use crate::worker::{Worker, WorkerOutput};
use crate::{Scheduler, SchedulerOutput};

pub(super) const JOB: JobId = JobId(0);

/// The shape of a dataset.
#[derive(Clone, Copy)]
pub(super) struct Shards {
    pub(super) count: u32,
    /// The number of ranges in each shard.
    pub(super) ranges: u32,
    /// The number of images in each range.
    pub(super) images: u32,
    /// The size of each shard.
    pub(super) bytes: u64,
}

impl Shards {
    /// Describes shards of 1 GiB, which are too large for the leader to batch several into one
    /// read.
    pub(super) fn large(count: u32, ranges: u32, images: u32) -> Shards {
        Shards { count, ranges, images, bytes: 1 << 30 }
    }

    fn cursor(self, shard: u32, range: u32) -> Cursor {
        Cursor {
            shard_bytes: self.bytes,
            read_bytes: self.bytes * u64::from(range) / u64::from(self.ranges),
            ..Cursor::at(dlc_protocol::encode(&(shard, range)).into())
        }
    }

    fn list_root(self, request: &ListRequest) -> ListedPage {
        let (first, _) = place_of(&request.cursor);
        let end = self.count.min(first + PAGE_SHARDS_MAX as u32);
        let mut page = ListedPage::default();
        page.findings.shards = (first..end).map(|shard| self.cursor(shard, 0)).collect();
        page.findings.next = (end < self.count).then(|| self.cursor(end, 0));
        page.findings.unlisted_bytes = Some(u64::from(self.count - end) * self.bytes);
        let selection = Selection::clone(&request.source.selection);
        page.findings.survey = (first == 0).then(|| Survey { selection, ..Survey::default() });
        page
    }

    fn read(self, cursor: &Cursor) -> ListedPage {
        let (shard, range) = place_of(cursor);
        let path = RelativePath(format!("{shard}.tar").as_bytes().into());
        let file = FilePart::whole(path, FileStamp { bytes: self.bytes, revision: 0 });
        let mut page = ListedPage { has_images: true, ..ListedPage::default() };
        for member in range * self.images..(range + 1) * self.images {
            let locator = Ok(Locator::Bytes(file.part(member.into(), 1)));
            page.files.push(ListedFile::new(format!("{shard}.tar/{member}"), locator));
        }
        page.findings.next = (range + 1 < self.ranges).then(|| self.cursor(shard, range + 1));
        page
    }
}

/// Returns the shard and the range at `cursor`.
pub(super) fn place_of(cursor: &Cursor) -> (u32, u32) {
    dlc_protocol::decode(&cursor.position).unwrap_or_default()
}

/// What a run has cost so far.
#[derive(Debug, Default)]
pub(super) struct Costs {
    pub(super) log_entries: usize,
    /// The size of the messages that the leader has received.
    pub(super) received_bytes: usize,
    /// The size of the messages that the leader has sent, and of its log entries.
    pub(super) sent_bytes: usize,
    /// How many times each node has begun to read a range of a shard, such as a tar archive.
    pub(super) reads: BTreeMap<NodeId, usize>,
}

enum Work {
    Read(Box<ListRequest>),
    Task(Box<Task>),
}

pub(super) struct Lockstep {
    pub(super) now: Time,
    pub(super) jobs: Jobs,
    pub(super) costs: Costs,
    pub(super) transcript: Transcript,
    /// Maps the index of each input whose output row has been written to the image's name in that
    /// row (the column `file`).
    pub(super) stored: BTreeMap<u32, String>,
    /// The time that one step takes.
    pub(super) tick: Duration,
    pub(super) read_time: Duration,
    /// The time that each node takes for one image.
    pub(super) query_times: BTreeMap<NodeId, Duration>,
    /// A hook with which a test alters the result of each shard read before the worker gets it.
    pub(super) tamper: fn(&mut ListedPage),
    scheduler: Scheduler,
    term: Term,
    shards: Shards,
    workers: BTreeMap<NodeId, Worker>,
    /// The reads and tasks, by the times at which they end.
    running: BTreeMap<Time, Vec<(NodeId, Work)>>,
    part_count: u64,
}

/// Describes a job that writes embeddings into a table.
pub(super) fn table_job(batch_size: Option<u32>) -> JobSpec {
    let sink = SinkSpec::Parts(PartsSpec { root: "/out".into(), ..PartsSpec::default() }.into());
    JobSpec { output: OutputSpec::embedding(), sink, batch_size, ..spec("lenet") }
}

impl Lockstep {
    /// Starts a job on the nodes `n0`, `n1` and so on.
    pub(super) fn new(spec: JobSpec, shards: Shards, node_count: usize) -> Lockstep {
        let parallelism = spec.batch_size.unwrap_or(32) as u16;
        let names = Vec::from_iter((0..node_count).map(|number| node(&format!("n{number}"))));
        let tick = Duration::from_millis(10);
        let mut cluster = Lockstep {
            now: Time(0),
            jobs: Jobs::default(),
            costs: Costs::default(),
            transcript: Transcript::default(),
            stored: BTreeMap::new(),
            tick,
            read_time: tick,
            query_times: names.iter().map(|name| (name.clone(), tick)).collect(),
            tamper: |_| {},
            scheduler: Scheduler::default(),
            term: Term(0),
            shards,
            workers: names.into_iter().map(|name| (name, ready_worker(parallelism))).collect(),
            running: BTreeMap::new(),
            part_count: 0,
        };
        cluster.elect();
        cluster.submit(spec);
        cluster
    }

    /// Starts a job over the shards. Its table is open at once.
    pub(super) fn submit(&mut self, spec: JobSpec) -> JobId {
        let selection = Selection { glob: Some("*.tar".into()), ..Selection::default() };
        let job = start(&mut self.jobs, spec, Inputs::selected("/data", selection));
        let opened = Opened {
            first_epoch: 1,
            tag: SettingsTag(0),
            earlier_columns: None,
            unchanged_files: Arc::default(),
            retained_files: Vec::new(),
            claimed: Vec::new(),
            earlier_format: None,
            root_index: 0,
            replaced: Vec::new(),
        };
        self.jobs.apply_writer_event(job, 0, &WriterEvent::Assigned(node("n0")));
        self.jobs.apply_writer_event(job, 1, &WriterEvent::Opened(opened));
        job
    }

    pub(super) fn job(&self) -> &Job {
        self.jobs.job(JOB).expect("the job exists")
    }

    /// Replaces the leader. Whatever the old leader has not proposed to the log is lost.
    pub(super) fn elect(&mut self) {
        self.term.0 += 1;
        self.scheduler = Scheduler::new(self.term, self.now);
        self.announce_members();
        self.scheduler.handle_takeover(&self.jobs);
        for worker in self.workers.values_mut() {
            worker.handle_leader(self.term, Some(node("leader")));
        }
    }

    /// Ends a node, and lets the leader know at once.
    pub(super) fn kill(&mut self, name: &str) {
        self.workers.remove(&node(name));
        self.announce_members();
    }

    fn announce_members(&mut self) {
        self.scheduler
            .handle_members(&self.jobs, &self.workers.keys().cloned().collect(), &|_| true);
    }

    pub(super) fn run_until(&mut self, mut is_done: impl FnMut(&Lockstep) -> bool) {
        while !is_done(self) {
            self.step();
            let idle_time = self.job().idle_time(self.jobs.uptime);
            assert!(
                idle_time < Duration::from_secs(100),
                "the job is stuck: {:#?}",
                self.scheduler
            );
        }
    }

    /// Runs until all rows are stored.
    pub(super) fn run(&mut self) {
        self.run_until(|cluster| cluster.job().is_final() && !cluster.job().has_unsealed_rows());
    }

    /// Runs until all rows are stored, and checks that each image has exactly one row.
    pub(super) fn finish(&mut self) {
        self.run();
        let Shards { count, ranges, images, .. } = self.shards;
        assert_eq!(self.stored.len() as u32, count * ranges * images);
        assert_eq!(BTreeSet::from_iter(self.stored.values()).len(), self.stored.len());
    }

    /// Does everything that is due, and then lets one tick pass.
    fn step(&mut self) {
        self.jobs.uptime = self.now.since(Time(0));
        self.transcript.now = self.now;
        let ended = Vec::from_iter(self.running.extract_if(..=self.now, |_, _| true));
        for (name, work) in ended.into_iter().flat_map(|(_, ended)| ended) {
            self.end_work(&name, work);
        }
        self.scheduler.handle_timeout(self.now, &self.jobs);
        let mut has_acted = true;
        while std::mem::take(&mut has_acted) {
            for name in Vec::from_iter(self.workers.keys().cloned()) {
                self.drive_worker(&name);
            }
            while let Some(output) =
                self.scheduler.poll_output(self.now, &self.jobs, &|_| vec![node("n0")])
            {
                has_acted = true;
                self.handle_output(output);
            }
        }
        self.scheduler.check_invariants(&self.jobs);
        self.now = self.now + self.tick;
    }

    fn begin_work(&mut self, name: &NodeId, time: Duration, work: Work) {
        self.running.entry(self.now + time).or_default().push((name.clone(), work));
    }

    fn end_work(&mut self, name: &NodeId, work: Work) {
        let Some(worker) = self.workers.get_mut(name) else { return };
        match work {
            Work::Read(request) => {
                let mut page = self.shards.read(&request.cursor);
                (self.tamper)(&mut page);
                worker.handle_shard_read(
                    self.now,
                    &request,
                    Some(Listed { page, images: Vec::new() }),
                );
            }
            Work::Task(task) => {
                let embedding = row([7; 3_072]);
                let rows = task.inputs.iter().map(|input| (input.index, embedding.clone()));
                let result = TaskResult::new(task.id, rows.collect(), Duration::ZERO);
                worker.handle_result(self.now, result);
            }
        }
    }

    fn drive_worker(&mut self, name: &NodeId) {
        let now = self.now;
        let worker = self.workers.get_mut(name).expect("the node runs");
        while let Some((job, source)) = worker.sources.next_check(now, &self.jobs) {
            // `witnesses` are sample files by which nodes verify that they see the same directory.
            // Until the listing has chosen them, a node can only report that it could list the
            // directory. Here, every check succeeds.
            let access =
                source.witnesses.map_or(Access::Listable(Digest([0; 32])), |_| Access::Ready);
            if worker.sources.handle_checked(now, job, access) {
                worker.report_now();
            }
        }
        for output in Vec::from_iter(std::iter::from_fn(|| worker.poll_output(now))) {
            match output {
                WorkerOutput::Send(_, message) => self.send_to_leader(name, message),
                WorkerOutput::Read(request) => {
                    *self.costs.reads.entry(name.clone()).or_default() += 1;
                    self.begin_work(name, self.read_time, Work::Read(request.into()));
                }
                WorkerOutput::Download(_) => unreachable!("shards have no URLs"),
            }
        }
    }

    fn send_to_leader(&mut self, from: &NodeId, message: SchedulerMessage) {
        self.costs.received_bytes += dlc_protocol::frame_size(&message);
        self.transcript.add_message(from, &message);
        let Lockstep { scheduler, jobs, now, .. } = self;
        match message {
            SchedulerMessage::WorkerReport(report) => {
                scheduler.handle_report(*now, jobs, from, *report)
            }
            SchedulerMessage::ShardsRead(job, replies) => {
                scheduler.handle_shards_read(*now, jobs, from, job, replies)
            }
            SchedulerMessage::Listed(request, page) => {
                scheduler.handle_listed(jobs, from, &request, *page)
            }
            other => panic!("{other:?}"),
        }
    }

    fn send_to_worker(&mut self, to: &NodeId, message: SchedulerMessage) {
        self.costs.sent_bytes += dlc_protocol::frame_size(&message);
        self.transcript.add_message(to, &message);
        let worker = self.workers.get_mut(to).expect("the leader knows of each death at once");
        match message {
            SchedulerMessage::Lease(update) => worker.handle_lease(&node("leader"), update),
            SchedulerMessage::ReadShards(order) => {
                worker.handle_read_order(self.now, &node("leader"), order)
            }
            SchedulerMessage::Assign(assignment) => {
                let Some(task) = worker.accept(self.now, &node("leader"), *assignment) else {
                    return;
                };
                self.begin_work(
                    to,
                    self.query_times[to] * task.inputs.len() as u32,
                    Work::Task(task.into()),
                );
            }
            SchedulerMessage::List(request) => {
                let page = self.shards.list_root(&request);
                self.send_to_leader(to, SchedulerMessage::Listed(request, page.into()));
            }
            other => panic!("{other:?}"),
        }
    }

    fn handle_output(&mut self, output: SchedulerOutput) {
        match output {
            SchedulerOutput::Assign(to, task) => {
                self.send_to_worker(&to, SchedulerMessage::Assign(task))
            }
            SchedulerOutput::Lease(to, update) => {
                self.send_to_worker(&to, SchedulerMessage::Lease(update))
            }
            SchedulerOutput::ReadShards(to, order) => {
                self.send_to_worker(&to, SchedulerMessage::ReadShards(order))
            }
            SchedulerOutput::List(to, request) => {
                self.send_to_worker(&to, SchedulerMessage::List(request))
            }
            SchedulerOutput::Propose(tasks) => self.log(JobCommand::TasksFinished(tasks)),
            SchedulerOutput::Log(command) => self.log(command),
            SchedulerOutput::WritePart(request) => self.write_part(request),
            SchedulerOutput::Store(file) => self.store(file),
            // The leader loads a page right after it is stored, and `store` has passed the page on.
            SchedulerOutput::LoadPage(..) => {}
            other => panic!("{other:?}"),
        }
    }

    fn next_file(&mut self) -> UploadedFile {
        self.part_count += 1;
        let mut file = logged_part(0..1).file;
        file.blob.id = test_fixtures::blob(9, self.part_count);
        file
    }

    fn store(&mut self, file: JobFile) {
        let first = self.job().total as u32;
        let command = file.command(self.next_file(), Accuracy::default(), WallTime(0));
        self.log(command);
        self.scheduler.handle_stored(self.now, &file, Ok(()));
        match file.content {
            JobFileContent::Page { files, .. } => {
                self.scheduler.handle_page(self.now, &self.jobs, JOB, first, Some(files.into()))
            }
            JobFileContent::Part(rows) | JobFileContent::Deferred(rows) => self.record_stored(rows),
            JobFileContent::Summary(_) => {}
        }
    }

    fn write_part(&mut self, request: PartRequest) {
        self.transcript.add_part_order(&request);
        let PartRequest { job, node, inputs, errors, .. } = request;
        let file = self.next_file();
        let id = file.blob.id;
        let area = StagingArea { root: "/out".into(), run: RunId(0), epoch: 1 };
        let order = PartOrder {
            job,
            id,
            name: file.blob.name.clone(),
            inputs,
            errors,
            format: self.job().part_format(),
            labels: None,
            target: PartTarget::Destination(area),
            is_cancelled: false,
        };
        let store = &mut self.workers.get_mut(&node).expect("the node runs").rows;
        let OrderAction::Write(rows) = store.handle_order(self.now, &order) else {
            panic!("{node} lacks some rows of {order:?}")
        };
        let part = order.record(&rows, file, PartKind::Staged { epoch: 1, head_bytes: 0 });
        let report = PartReport { job, id, result: Some(Ok(part.clone())) };
        store.handle_written(&report);
        self.costs.sent_bytes += dlc_protocol::frame_size(&order);
        self.costs.received_bytes += dlc_protocol::frame_size(&report);
        self.log(JobCommand::CommitPart(part));
        self.scheduler.handle_part(self.now, &self.jobs, job, &node, Ok(id));
        if job == JOB {
            self.record_stored(rows);
        }
    }

    fn record_stored(&mut self, rows: Vec<Row>) {
        for row in rows {
            assert_eq!(self.stored.insert(row.index, row.file), None, "an input has two rows");
        }
    }

    fn log(&mut self, command: JobCommand) {
        self.costs.log_entries += 1;
        self.costs.sent_bytes += dlc_protocol::frame_size(&command);
        self.transcript.add_entry(&command, self.job().total as u32);
        let jobs = &mut self.jobs;
        match command {
            JobCommand::AddSplits(splits) => {
                assert!(splits.iter().all(|split| jobs.add_split(split)))
            }
            JobCommand::TasksFinished(tasks) => {
                assert!(tasks.iter().all(|task| jobs.record_rows(task) > 0))
            }
            JobCommand::DropHeldRows { job, node, inputs } => {
                jobs.drop_held_rows(job, &node, &inputs)
            }
            JobCommand::Writer { job, generation, event } => {
                drop(jobs.apply_writer_event(job, generation, &event))
            }
            JobCommand::Completed { job, at, .. } => assert!(jobs.complete(job, at)),
            JobCommand::CommitPart(part) => {
                assert!(jobs.commit_part(&part));
                let event = WriterEvent::Written(vec![part.file.blob.id]);
                self.log(JobCommand::Writer { job: part.job, generation: 1, event });
            }
            other => panic!("{other:?}"),
        }
    }
}
