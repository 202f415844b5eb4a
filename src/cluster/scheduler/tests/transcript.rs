//! Writes each message and log entry as a line of text. A script selects the messages to show,
//! drop, delay or repeat by a piece of that line.

use std::collections::BTreeMap;

use dlc_messages::results::LoggedPart;
use dlc_messages::scheduler::held::PartFailure;
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::splits::{LoggedSplit, ReadReply, SplitContent};
use dlc_messages::scheduler::task::Task;
use dlc_messages::scheduler::writer::{InspectionReply, WriterEvent};
use dlc_messages::scheduler::{
    Assignment, FinishedTask, JobCommand, LoggedRow, SchedulerMessage, WorkerReport,
};
use dlc_types::parts::Sight;
use dlc_types::source::listing::{Access, Cursor, CursorId, ListedPage};
use dlc_types::{InputSet, JobId, NodeId, Time};

use super::cluster::Message;
use super::dataset::place_of;
use super::{JobFileContent, Jobs};

#[derive(Default)]
pub(super) struct Transcript {
    /// The lines that the script has not printed yet.
    pub(super) lines: Vec<String>,
    pub(super) patterns_to_drop: Vec<String>,
    pub(super) patterns_to_delay: Vec<String>,
    pub(super) delayed: Vec<Message>,
    /// The delivered messages, with their lines.
    pub(super) history: Vec<(String, Message)>,
    /// The status in each node's last report, and the leader that it went to.
    statuses: BTreeMap<NodeId, (NodeId, Vec<String>)>,
}

/// Returns whether `line` contains one of the `patterns`.
pub(super) fn matches(patterns: &[String], line: &str) -> bool {
    patterns.iter().any(|pattern| line.contains(pattern))
}

impl Transcript {
    fn add(&mut self, now: Time, line: &str) {
        let millis = now.millis();
        self.lines.push(format!("{:>4}.{:03}  {line}", millis / 1_000, millis % 1_000));
    }

    /// Records `message`, and returns whether to deliver it now.
    pub(super) fn admit(&mut self, now: Time, message: &Message) -> bool {
        let line = describe(message);
        if matches(&self.patterns_to_drop, &line) {
            self.add(now, &format!("{line} (dropped)"));
            return false;
        }
        if matches(&self.patterns_to_delay, &line) {
            self.add(now, &format!("{line} (delayed)"));
            self.delayed.push(message.clone());
            return false;
        }
        if self.record_status(message) {
            self.add(now, &line);
            self.history.push((line, message.clone()));
        }
        true
    }

    /// Returns `false` for a periodic report that says nothing new.
    fn record_status(&mut self, message: &Message) -> bool {
        let Message::ToLeader { leader, node, content: SchedulerMessage::WorkerReport(report) } =
            message
        else {
            return true;
        };
        let status = (leader.clone(), describe_status(report));
        let earlier = self.statuses.insert(node.clone(), status.clone());
        report.result.is_some() || earlier != Some(status)
    }

    /// Records which inputs `node` decodes while it runs `task`.
    pub(super) fn add_task(&mut self, now: Time, node: &NodeId, task: &Task) {
        let inputs = task.prefetches.iter().flat_map(|prefetch| &prefetch.inputs);
        let inputs = InputSet::from_iter(inputs.map(|input| input.index));
        if !inputs.is_empty() {
            self.add(now, &line(node.as_str(), &format!("decodes ahead {inputs:?}")));
        }
    }

    pub(super) fn add_part_result(
        &mut self,
        now: Time,
        node: &NodeId,
        result: &Result<LoggedPart, PartFailure>,
    ) {
        let content = match result {
            Ok(_) => "PartReport written".into(),
            Err(failure) => format!("PartReport {failure:?}"),
        };
        self.add(now, &line(&format!("{node} → leader"), &content));
    }

    /// Records a log entry that is about to be applied to `jobs`.
    pub(super) fn add_entry(&mut self, now: Time, command: &JobCommand, jobs: &Jobs) {
        let content = match command {
            JobCommand::AddSplits(splits) => format!("AddSplits {}", describe_splits(splits, jobs)),
            JobCommand::TasksFinished(tasks) => {
                format!("TasksFinished {}", join(tasks.iter().map(describe_finished)))
            }
            JobCommand::DropHeldRows { node, inputs, .. } => {
                format!("DropHeldRows {inputs:?} of {node}")
            }
            JobCommand::DropRows { file, .. } => format!("DropRows of file {}", file.counter),
            JobCommand::CommitPart(part) => format!("CommitPart {:?}", part.inputs),
            JobCommand::Writer { event, .. } => match event {
                WriterEvent::Assigned(node) => format!("Writer is {node}"),
                WriterEvent::Written(_) => "Writer has put that part into the table".into(),
                WriterEvent::Closed(_) => "Writer is given up, and the table is closed".into(),
                other => panic!("{other:?}"),
            },
            JobCommand::Fail { reason, .. } => format!("Fail: {reason}"),
            JobCommand::Completed { job, .. } => format!("Completed job {job}"),
            other => panic!("{other:?}"),
        };
        self.add(now, &line("log", &content));
    }
}

fn line(route: &str, content: &str) -> String {
    format!("{route:<13} {content}")
}

fn join(items: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(items).join(", ")
}

fn describe(message: &Message) -> String {
    match message {
        Message::ToWorker { node, content, .. } => {
            line(&format!("leader → {node}"), &describe_content(content))
        }
        Message::ToLeader { node, content, .. } => {
            line(&format!("{node} → leader"), &describe_content(content))
        }
        Message::WritePart(request) => {
            let target = if request.staging.is_some() { "the destination" } else { "SDFS" };
            let content = format!("WritePart {:?} to {target}", request.inputs);
            line(&format!("leader → {}", request.node), &content)
        }
        Message::Store(file) => {
            let content = match &file.content {
                JobFileContent::Page { number, .. } => format!("page {number}"),
                JobFileContent::Part(rows) | JobFileContent::Settled(rows) => {
                    format!("rows {:?}", InputSet::from_iter(rows.iter().map(|row| row.index)))
                }
                JobFileContent::Summary(_) => "the summary".into(),
            };
            line("leader → SDFS", &format!("Store {content}"))
        }
        Message::LoadPage(_, first) => line("leader → SDFS", &format!("LoadPage of input {first}")),
    }
}

fn describe_content(content: &SchedulerMessage) -> String {
    match content {
        SchedulerMessage::List(request) => describe_list_request(request),
        SchedulerMessage::Listed(_, page) => describe_page(page),
        SchedulerMessage::ReadShards(order) if order.wanted.is_empty() => {
            "ReadShards nothing more".into()
        }
        SchedulerMessage::ReadShards(order) => {
            let ranges = order.wanted.iter().map(|read| describe_cursor(&read.cursor));
            format!("ReadShards {}", join(ranges))
        }
        SchedulerMessage::ShardsRead(_, replies) => {
            format!("ShardsRead {}", join(replies.iter().map(describe_read)))
        }
        SchedulerMessage::Lease(update) => format!("Lease {:?}", update.inputs),
        SchedulerMessage::Assign(assignment) => describe_assignment(assignment),
        SchedulerMessage::WorkerReport(report) => describe_report(report),
        SchedulerMessage::Inspect(request) => match request.marker {
            Some(_) => "Inspect, and write a marker".into(),
            None => "Inspect".into(),
        },
        SchedulerMessage::Inspected(reply) => format!("Inspected {}", describe_inspection(reply)),
        other => panic!("{other:?}"),
    }
}

fn describe_list_request(request: &ListRequest) -> String {
    match (&request.lost_inputs, place_of(&request.cursor)) {
        (Some(inputs), _) => format!("List [{inputs:?}] again"),
        (None, (0, 0)) => "List /data".into(),
        (None, (0, page)) => format!("List /data from page {page}"),
        (None, (shard, _)) => format!("List /data from {shard}.tar"),
    }
}

fn describe_page(page: &ListedPage) -> String {
    match page.findings.shards.len() {
        0 => format!("Listed {} files", page.files.len()),
        shards => format!("Listed {shards} shards"),
    }
}

fn describe_cursor(cursor: &Cursor) -> String {
    let (shard, range) = place_of(cursor);
    format!("{shard}.tar@{range}")
}

fn describe_read(reply: &ReadReply) -> String {
    if reply.page.failure.is_some() {
        return "an error".into();
    }
    let count = reply.summary.map_or(reply.page.files.len(), |summary| summary.count as usize);
    let next = reply.page.findings.next.as_ref().map_or("the end".into(), describe_cursor);
    format!("{count} images before {next}")
}

fn describe_splits(splits: &[LoggedSplit], jobs: &Jobs) -> String {
    let mut total = jobs.job(splits[0].job).map_or(0, |job| job.total as u32);
    join(splits.iter().map(|split| {
        let inputs = total..total + split.count;
        total = inputs.end;
        match &split.content {
            _ if !split.findings.shards.is_empty() => "a cursor for each shard".into(),
            SplitContent::Page { number, .. } if split.id == CursorId::ROOT => {
                format!("page {number} is [{inputs:?}]")
            }
            _ => format!("{} is [{inputs:?}]", describe_cursor(&split.cursor)),
        }
    }))
}

/// Names `job`, unless it is the first job.
fn of_job(job: JobId) -> String {
    if job == JobId(0) { String::new() } else { format!(" of job {job}") }
}

fn describe_assignment(assignment: &Assignment) -> String {
    let Assignment { inputs, job, lease, canary, .. } = assignment;
    let mut words = vec![format!("Assign {inputs:?}{}", of_job(*job))];
    words.extend(lease.iter().map(|update| format!("with Lease {:?}", update.inputs)));
    words.extend(canary.iter().map(|(canary, _)| format!("with canary {}", canary.index)));
    if assignment.isolates_decoder {
        words.push("decode in subprocesses".into());
    }
    join(words)
}

fn describe_report(report: &WorkerReport) -> String {
    let mut words = Vec::new();
    if let Some(result) = &report.result {
        words.push(format!("computed {:?}", result.computed));
        let failed = InputSet::from_iter(result.failures.iter().map(|(input, _)| input.head.index));
        if !failed.is_empty() {
            words.push(format!("failed {failed:?}"));
        }
    } else {
        words = describe_status(report);
    }
    words.extend(report.leases.iter().map(|lease| format!("ready {:?}", lease.ready)));
    format!("Report {}", join(words))
}

fn describe_status(WorkerReport { status, .. }: &WorkerReport) -> Vec<String> {
    if let Some(task) = &status.running {
        return vec![format!("running {:?}{}", task.inputs, of_job(task.job))];
    }
    let accesses = status.sources.values().map(|access| match access {
        Access::Listable(_) => "can list /data".into(),
        Access::Ready => "has the listed directory".into(),
        other => format!("{other:?}"),
    });
    ["idle".into()].into_iter().chain(accesses).collect()
}

fn describe_finished(task: &FinishedTask) -> String {
    let FinishedTask { node, job, rows, held, .. } = task;
    let job = of_job(*job);
    if rows.is_empty() {
        return format!("{node} holds {:?}{job}", held.inputs);
    }
    let inputs = InputSet::from_iter(rows.iter().map(|(input, _)| *input));
    let is_error = |row: &LoggedRow| matches!(row, LoggedRow::Small(row) if row.is_error());
    let errors = match rows.iter().filter(|(_, row)| is_error(row)).count() {
        0 => String::new(),
        count => format!(" (errors: {count})"),
    };
    format!("{inputs:?}{job} by {node} in {} ms{errors}", task.elapsed / 1_000_000)
}

fn describe_inspection(reply: &InspectionReply) -> String {
    let observation = match &reply.result {
        Ok(observation) => observation,
        Err(fault) => return fault.reason.clone(),
    };
    let mut words = Vec::new();
    match observation.sight {
        Sight::Same => words.push("the landmark".into()),
        Sight::Different | Sight::Superseded => words.push("no landmark".into()),
        Sight::Unknown => words.push(format!("markers: {}", observation.markers.len())),
    }
    words.extend(observation.lease.iter().map(|lease| format!("renewal {}", lease.renewals)));
    join(words)
}
