//! Writes the messages and log entries of a [`Lockstep`](super::lockstep::Lockstep) as text.

use dlc_protocol::scheduler::splits::ReadReply;
use dlc_protocol::scheduler::{Assignment, JobCommand, SchedulerMessage, WorkerReport};
use dlc_protocol::source::listing::{Access, Cursor, CursorId};
use dlc_protocol::types::{NodeId, Time};

use super::lockstep::place_of;
use crate::part_orders::PartRequest;

/// One line for each message and each log entry.
#[derive(Default)]
pub(super) struct Transcript {
    /// `None` while nothing is recorded.
    pub(super) text: Option<String>,
    pub(super) now: Time,
}

impl Transcript {
    /// Starts recording, with a comment for the reader.
    pub(super) fn comment(&mut self, comment: &str) {
        let text = self.text.get_or_insert_default();
        if !text.is_empty() {
            text.push('\n');
        }
        for line in comment.lines() {
            *text += format!("# {}", line.trim()).trim_end();
            text.push('\n');
        }
    }

    fn add(&mut self, route: &str, content: &str) {
        if let Some(text) = &mut self.text {
            *text += &format!("{:>4} ms  {route:<12} {content}\n", self.now.millis());
        }
    }

    /// Records a message between the leader and `node`.
    pub(super) fn add_message(&mut self, node: &NodeId, message: &SchedulerMessage) {
        if self.text.is_none() {
            return;
        }
        let order = format!("leader → {node}");
        let reply = format!("{node} → leader");
        match message {
            SchedulerMessage::List(request) => {
                self.add(&order, &format!("List {}", request.source.root))
            }
            SchedulerMessage::Listed(_, page) => {
                self.add(&reply, &format!("Listed {} shards", page.findings.shards.len()))
            }
            SchedulerMessage::ReadShards(reads) => {
                let ranges = reads.wanted.iter().map(|read| describe_cursor(&read.cursor));
                self.add(&order, &format!("ReadShards {}", join(ranges)));
            }
            SchedulerMessage::ShardsRead(_, replies) => self
                .add(&reply, &format!("ShardsRead {}", join(replies.iter().map(describe_reply)))),
            SchedulerMessage::Lease(update) => {
                self.add(&order, &format!("Lease {:?}", update.inputs))
            }
            SchedulerMessage::Assign(assignment) => {
                self.add(&order, &describe_assignment(assignment))
            }
            SchedulerMessage::WorkerReport(report) => self.add(&reply, &describe_report(report)),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn add_part_order(&mut self, PartRequest { node, inputs, .. }: &PartRequest) {
        self.add(&format!("leader → {node}"), &format!("WritePart {inputs:?}"));
        self.add(&format!("{node} → leader"), "PartReport staged");
    }

    /// Records a log entry of a job that has `total` inputs so far.
    pub(super) fn add_entry(&mut self, command: &JobCommand, mut total: u32) {
        if self.text.is_none() {
            return;
        }
        let content = match command {
            JobCommand::AddSplits(splits) if splits[0].id == CursorId::ROOT => {
                "AddSplits a cursor for each shard".into()
            }
            JobCommand::AddSplits(splits) => {
                let splits = splits.iter().map(|split| {
                    total += split.count;
                    format!(
                        "{} is [{}..{total}]",
                        describe_cursor(&split.cursor),
                        total - split.count
                    )
                });
                format!("AddSplits {}", join(splits))
            }
            JobCommand::TasksFinished(tasks) => {
                let tasks =
                    tasks.iter().map(|task| format!("{} holds {:?}", task.node, task.held.inputs));
                format!("TasksFinished {}", join(tasks))
            }
            JobCommand::DropHeldRows { node, inputs, .. } => {
                format!("DropHeldRows {inputs:?} of {node}")
            }
            JobCommand::CommitPart(part) => format!("CommitPart {:?}", part.inputs),
            JobCommand::Writer { .. } => "Writer has put that part into the table".into(),
            other => panic!("{other:?}"),
        };
        self.add("log", &content);
    }
}

fn join(items: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(items).join(", ")
}

fn describe_cursor(cursor: &Cursor) -> String {
    let (shard, range) = place_of(cursor);
    format!("{shard}.tar@{range}")
}

fn describe_reply(reply: &ReadReply) -> String {
    let count = reply.summary.expect("a range of a shard needs no page").count;
    let next = reply.page.findings.next.as_ref().map_or("the end".into(), describe_cursor);
    format!("{count} images before {next}")
}

fn describe_assignment(assignment: &Assignment) -> String {
    let mut words = vec![format!("Assign {:?}", assignment.inputs)];
    words.extend(assignment.lease.iter().map(|update| format!("with Lease {:?}", update.inputs)));
    if assignment.isolates_decoder {
        words.push("decode in subprocesses".into());
    }
    join(words)
}

fn describe_report(WorkerReport { status, result, leases }: &WorkerReport) -> String {
    let mut words = Vec::new();
    words.extend(result.iter().map(|result| format!("computed {:?}", result.computed)));
    words.extend(status.running.iter().map(|task| format!("running {:?}", task.inputs)));
    words.extend(leases.iter().map(|lease| format!("ready {:?}", lease.ready)));
    if words.is_empty() {
        // In these tests, a source that is not `Ready` is `Listable`: the node can open the
        // directory, but has not yet verified it against the first page of the listing.
        let is_ready = status.sources.values().all(|access| *access == Access::Ready);
        words.push(if is_ready { "has the listed directory" } else { "can list /data" }.into());
    }
    format!("Report {}", join(words))
}
