//! Chooses the writer of each job with a table, and logs what it reports. See
//! [`dlc_protocol::parts`].
//!
//! The *writer* is the node that manages a job's output table in the *destination* (`--out DIR/`).
//! Each assignment of a writer starts a new *generation*. Workers store rows as *parts*, which are
//! Parquet files. They *stage* a part in the destination for the writer to rename, or put it into
//! SDFS for the writer to copy.
//!
//! A writer is replaced when its node is gone, or when it keeps failing and another node may write.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::address::is_below;
use dlc_protocol::held::StagingArea;
use dlc_protocol::parts::{WriterActivity, WriterEvent, WriterStatus};
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::types::{BlobId, Digest, NodeId, Time};

use crate::jobs::{Job, Jobs};
use crate::timer::Timer;
use crate::{Nodes, Scheduler, WorkerRecord};

/// How long the leader waits before it proposes the same command to the Raft log again.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// How long the node that writes a job's table may keep failing before another node replaces it.
/// The time doubles with each replacement, so that a storage outage causes few replacements.
const PATIENCE: Duration = Duration::from_secs(5);
/// Maximum number of times that [`PATIENCE`] doubles.
const PATIENCE_DOUBLINGS_MAX: u32 = 7;
/// How long a cancelled job waits for a node that can close its output table, before it ends
/// anyway.
const CLOSING_PATIENCE: Duration = Duration::from_secs(15);

/// The leader's supervision of the node that manages one job's output table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Supervisor {
    /// The last command that was proposed to the Raft log, and when it may be repeated.
    proposed: Option<(JobCommand, Time)>,
    /// The generation (assignment number) of the failing writer, and since when it has failed.
    failing: Option<(u32, Time)>,
    /// The number of writers that were replaced for failing.
    replaced: u32,
    /// Since when a cancelled job has had no working writer.
    without_writer_since: Option<Time>,
    /// Why each node has not been able to open the destination.
    denials: BTreeMap<NodeId, String>,
}

/// What the leader knows about the writer of a job, and about the nodes that could replace it.
struct WriterView<'a> {
    job: &'a Job,
    generation: u32,
    /// The writer's node. `None` if no writer is assigned yet, or its node is gone.
    writer: Option<&'a NodeId>,
    /// The last status of the writer, the node that manages the job's output table. `None` if that
    /// node has not reported since it was last assigned this role.
    status: Option<&'a WriterStatus>,
    /// The live nodes that may write to the job's output directory, in order of their names.
    candidates: Vec<&'a NodeId>,
}

impl<'a> WriterView<'a> {
    /// Collects the state of the writer of `job`. Returns `None` if the job has no table, or has
    /// closed it.
    fn new(job: &'a Job, nodes: &'a Nodes) -> Option<WriterView<'a>> {
        let writing = job.writing.as_ref().filter(|writing| !writing.is_closed)?;
        let writer = writing.writer.as_ref().filter(|writer| nodes.contains_key(*writer));
        let status = writer.and_then(|writer| nodes[writer].status.as_ref()?.writers.get(&job.id));
        Some(WriterView {
            job,
            generation: writing.generation,
            writer,
            // A node that is assigned again may still report the failure of its earlier turn.
            status: status.filter(|status| status.generation == writing.generation),
            candidates: candidates(nodes, &job.spec.parts()?.root).collect(),
        })
    }

    fn activity(&self) -> Option<&'a WriterActivity> {
        self.status.map(|status| &status.activity)
    }

    fn is_failing(&self) -> bool {
        matches!(self.activity(), Some(WriterActivity::Failing(_) | WriterActivity::Denied(_)))
    }

    /// Returns the Raft log command that records `event` for the current writer generation.
    fn log(&self, event: WriterEvent) -> JobCommand {
        JobCommand::Writer { job: self.job.id, generation: self.generation, event }
    }

    /// Returns the next of the two commands that abandon the job. The first fails the job, which
    /// also marks it as cancelled. The second records that its table is closed, without a summary.
    fn give_up(&self, reason: &str) -> JobCommand {
        if self.job.cancelled {
            self.log(WriterEvent::Closed(None))
        } else {
            JobCommand::Fail { job: self.job.id, reason: reason.into() }
        }
    }

    /// Returns a command that records progress which the writer has reported, and the log still
    /// lacks.
    fn unlogged_progress(&self) -> Option<JobCommand> {
        let status = self.status?;
        // The writer keeps reporting a part as written until its own node has applied that log
        // entry, so leave out the parts that the log has already.
        let written = self.pending(&status.written);
        if !written.is_empty() {
            return Some(self.log(WriterEvent::Written(written)));
        }
        match &status.activity {
            WriterActivity::Refused(reason) => return Some(self.give_up(reason)),
            WriterActivity::Closed(table) => {
                return Some(self.log(WriterEvent::Closed(table.clone())));
            }
            _ => {}
        }
        if let Some(opened) = &status.opened
            && self.job.awaits_destination()
        {
            return Some(self.log(WriterEvent::Opened(opened.clone())));
        }
        let lost = self.pending(&status.lost);
        if lost.is_empty() {
            return None;
        }
        Some(self.log(WriterEvent::Lost(lost)))
    }

    /// Returns the Parquet files among `parts` that the log has not recorded as written or lost
    /// yet.
    fn pending(&self, parts: &[BlobId]) -> Vec<BlobId> {
        parts.iter().copied().filter(|id| self.job.parts.contains_key(id)).collect()
    }

    /// Returns the command that makes the next candidate the writer. Without a current writer, a
    /// hash of the destination chooses the candidate, which spreads jobs over the nodes.
    fn assign_next(&self) -> Option<JobCommand> {
        let next = match self.writer {
            Some(writer) => {
                let others = self.candidates.iter().filter(|node| **node != writer);
                // Round robin: `false` sorts first, so this is the next name, or else the first.
                others.min_by_key(|node| **node < writer)
            }
            None => {
                let hash = Digest::of(self.job.spec.parts()?.root.as_bytes()).0[0];
                self.candidates.get(usize::from(hash).checked_rem(self.candidates.len())?)
            }
        };
        Some(self.log(WriterEvent::Assigned((*next?).clone())))
    }
}

/// Iterates over the nodes that may write to `root`.
fn candidates<'a>(nodes: &'a Nodes, root: &'a str) -> impl Iterator<Item = &'a NodeId> {
    nodes.iter().filter(move |(_, node)| may_write(node, root)).map(|(name, _)| name)
}

fn may_write(node: &WorkerRecord, root: &str) -> bool {
    let Some(status) = &node.status else { return false };
    status.writable.iter().any(|writable| is_below(root, writable))
}

impl Supervisor {
    /// Returns the next log command about the output table of `job`: it records the progress of the
    /// node that writes the table, replaces that node, or fails the job.
    pub(crate) fn plan(
        &mut self,
        now: Time,
        job: &Job,
        jobs: &Jobs,
        nodes: &Nodes,
        timer: &mut Timer,
    ) -> Option<JobCommand> {
        let view = WriterView::new(job, nodes)?;
        let command = match job.writing.as_ref()?.writer {
            // No writer was ever assigned, so none holds the destination's lease (the expiring lock
            // that keeps other jobs from writing there), and the job can end at once.
            None if job.cancelled => view.log(WriterEvent::Closed(None)),
            // An older job that was cancelled may still be closing this destination. Its renewals
            // of the lease would get this job refused.
            None if jobs.writing_to(&job.spec.parts()?.root).next()?.id != job.id => return None,
            _ => view.unlogged_progress().or_else(|| self.remedy(now, &view, timer))?,
        };
        // Every call arrives at the same command until the log has applied it.
        if let Some((proposed, resend_at)) = &self.proposed
            && *proposed == command
            && now < *resend_at
        {
            timer.wake_at(*resend_at);
            return None;
        }
        self.proposed = Some((command.clone(), now + RESEND_INTERVAL));
        timer.wake_at(now + RESEND_INTERVAL);
        Some(command)
    }

    /// Replaces a writer that is missing or failing, or ends the job if that cannot help.
    fn remedy(&mut self, now: Time, view: &WriterView, timer: &mut Timer) -> Option<JobCommand> {
        if view.writer.is_some() && !view.is_failing() {
            // A new writer that has not reported yet is no sign that the fault is over.
            if view.status.is_some() {
                self.without_writer_since = None;
                self.failing = None;
            }
            return None;
        }
        // A cancelled job must end even if its destination never works again (guarantee P19).
        if view.job.cancelled {
            let give_up_at = *self.without_writer_since.get_or_insert(now) + CLOSING_PATIENCE;
            if give_up_at <= now {
                return Some(view.log(WriterEvent::Closed(None)));
            }
            timer.wake_at(give_up_at);
        }
        let Some(writer) = view.writer else { return view.assign_next() };
        // Before the job has started, each node gets one try, so that a wrong permission fails it
        // at once. Later it has rows to lose, and waits for a repair instead.
        if let Some(WriterActivity::Denied(reason)) = view.activity()
            && view.job.awaits_destination()
        {
            self.denials.insert(writer.clone(), format!("{writer} {reason}"));
            let is_hopeless = view.candidates.iter().all(|node| self.denials.contains_key(*node));
            return if is_hopeless {
                Some(view.give_up(&self.denials[writer]))
            } else {
                view.assign_next()
            };
        }
        if self.failing.take_if(|(generation, _)| *generation != view.generation).is_some() {
            self.replaced += 1;
        }
        let (_, since) = *self.failing.get_or_insert((view.generation, now));
        let patience = PATIENCE * (1 << self.replaced.min(PATIENCE_DOUBLINGS_MAX));
        if now < since + patience {
            timer.wake_at(since + patience);
            return None;
        }
        view.assign_next()
    }
}

impl Scheduler {
    /// Returns the members that may write to `root`. Returns `None` if no such member is known, but
    /// some members have yet to report to this new leader.
    pub fn writers_of<'a>(&'a self, now: Time, root: &'a str) -> Option<Vec<&'a NodeId>> {
        let writers = Vec::from_iter(candidates(&self.nodes, root));
        if writers.is_empty() && !self.knows_all_shares(now) {
            return None;
        }
        Some(writers)
    }

    /// Returns where in the output directory `node` should put a Parquet file of `job`, if the
    /// table's writer is ready to rename it into the table. A new writer deletes all such files, so
    /// SDFS is safer while the writer may be replaced.
    pub(crate) fn staging_area(&self, job: &Job, node: &NodeId) -> Option<StagingArea> {
        let view = WriterView::new(job, &self.nodes)?;
        // A writer that is about to stop (draining) waits for the parts of other draining nodes,
        // but not for those of a node that stays. Such a node must use SDFS.
        let is_writer_going =
            self.nodes[view.writer?].is_draining() && !self.nodes[node].is_draining();
        if view.is_failing() || is_writer_going || !view.candidates.contains(&node) {
            return None;
        }
        let parts = job.spec.parts()?;
        let epoch = view.status?.staging_epoch?;
        Some(StagingArea { root: parts.root.clone(), run: parts.run, epoch })
    }

    /// Explains why the output table of `job` is not being written: the node that manages the table
    /// has reported a problem, or no node may write to the table.
    pub(crate) fn explain_writer_fault(&self, job: &Job) -> Option<String> {
        let view = WriterView::new(job, &self.nodes)?;
        let Some(writer) = view.writer else {
            // A node that has not reported yet may still turn out to be a candidate.
            if !view.candidates.is_empty() || self.grace_end().is_some() {
                return None;
            }
            let root = &job.spec.parts()?.root;
            return Some(format!("no live node may write to {root}: start one with `--writable`"));
        };
        match view.activity()? {
            WriterActivity::Waiting(reason) => Some(reason.clone()),
            WriterActivity::Stalled { reason, .. }
            | WriterActivity::Failing(reason)
            | WriterActivity::Denied(reason) => Some(format!("{writer} {reason}")),
            _ => None,
        }
    }

    /// Returns a message for the user if a stalled `job` is waiting for the node that manages its
    /// output table.
    pub(crate) fn explain_slow_writer(&self, job: &Job) -> Option<String> {
        let writer = WriterView::new(job, &self.nodes)?.writer?;
        let root = &job.spec.parts()?.root;
        let awaits_lookup =
            self.jobs.get(&job.id).is_some_and(|active| active.new_splits.awaits_lookup());
        let work = if job.awaits_destination() || awaits_lookup {
            "reading the earlier parts in"
        } else if job.is_final() || job.is_ahead_of_writer() {
            "writing to"
        } else {
            return None;
        };
        Some(format!("{writer} is still {work} {root}: check its disk, mount or link"))
    }
}
