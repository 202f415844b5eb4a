//! Chooses the writer of each job with a table, and logs what it reports. See
//! [`dlc_protocol::parts`].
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

/// Retransmission interval of a proposal.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// How long a writer may fail before the next node tries. It doubles with each such change, so that
/// a fault of the storage itself causes few.
const PATIENCE: Duration = Duration::from_secs(5);
const PATIENCE_DOUBLINGS_MAX: u32 = 7;
/// How long a cancelled job waits for a working writer, before it ends without one.
const CLOSING_PATIENCE: Duration = Duration::from_secs(15);

/// The leader's supervision of one job's writer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Supervisor {
    /// The last proposal, and when it may be repeated.
    proposed: Option<(JobCommand, Time)>,
    /// The generation whose writer is failing, and since when.
    failing: Option<(u32, Time)>,
    /// The number of writers that were replaced for failing.
    replaced: u32,
    /// Since when a cancelled job has had no working writer.
    stranded: Option<Time>,
    /// Why each node has not been able to open the destination.
    denials: BTreeMap<NodeId, String>,
}

/// What the leader knows about the writer of a job, and about the nodes that could be.
struct Situation<'a> {
    job: &'a Job,
    generation: u32,
    /// `None` if there is none yet, or its node is gone.
    writer: Option<&'a NodeId>,
    /// `None` until it has reported.
    status: Option<&'a WriterStatus>,
    candidates: Vec<&'a NodeId>,
}

impl<'a> Situation<'a> {
    /// Returns `None` unless `job` has something left to write.
    fn new(job: &'a Job, nodes: &'a Nodes) -> Option<Situation<'a>> {
        let writing = job.writing.as_ref().filter(|writing| !writing.is_closed)?;
        let writer = writing.writer.as_ref().filter(|writer| nodes.contains_key(*writer));
        let status = writer.and_then(|writer| nodes[writer].status.as_ref()?.writers.get(&job.id));
        Some(Situation {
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

    fn log(&self, event: WriterEvent) -> JobCommand {
        JobCommand::Writer { job: self.job.id, generation: self.generation, event }
    }

    /// Ends the job, in two steps if it is not cancelled yet.
    fn give_up(&self, reason: &str) -> JobCommand {
        match self.job.cancelled {
            true => self.log(WriterEvent::Closed(None)),
            false => JobCommand::Fail { job: self.job.id, reason: reason.into() },
        }
    }

    /// Returns what the writer has achieved and the log lacks.
    fn unlogged_progress(&self) -> Option<JobCommand> {
        let status = self.status?;
        // The writer repeats a part until its own node has applied the entry.
        let written = self.pending(&status.written);
        if !written.is_empty() {
            return Some(self.log(WriterEvent::Written(written)));
        }
        let lost = self.pending(&status.lost);
        match (&status.activity, &status.opened) {
            (WriterActivity::Refused(reason), _) => Some(self.give_up(reason)),
            (WriterActivity::Closed(table), _) => {
                Some(self.log(WriterEvent::Closed(table.clone())))
            }
            (_, Some(opened)) if self.job.awaits_destination() => {
                Some(self.log(WriterEvent::Opened(opened.clone())))
            }
            _ if !lost.is_empty() => Some(self.log(WriterEvent::Lost(lost))),
            _ => None,
        }
    }

    /// Returns the `parts` for which the log still awaits the writer.
    fn pending(&self, parts: &[BlobId]) -> Vec<BlobId> {
        parts.iter().copied().filter(|id| self.job.parts.contains_key(id)).collect()
    }

    /// Assigns the candidate after the current writer. Destinations begin at different ones.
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

fn candidates<'a>(nodes: &'a Nodes, root: &'a str) -> impl Iterator<Item = &'a NodeId> {
    let may_write = |node: &WorkerRecord| {
        node.status
            .iter()
            .flat_map(|status| &status.writable)
            .any(|writable| is_below(root, writable))
    };
    nodes.iter().filter(move |(_, node)| may_write(node)).map(|(name, _)| name)
}

impl Supervisor {
    /// Returns the next command for the writing of `job`.
    pub(crate) fn plan(
        &mut self,
        now: Time,
        job: &Job,
        jobs: &Jobs,
        nodes: &Nodes,
        timer: &mut Timer,
    ) -> Option<JobCommand> {
        let situation = Situation::new(job, nodes)?;
        let command = match job.writing.as_ref()?.writer {
            // No writer has touched the destination, so there is no lease to release.
            None if job.cancelled => situation.log(WriterEvent::Closed(None)),
            // An older job that was cancelled may still be closing this destination. Its renewals
            // of the lease would get this job refused.
            None if jobs.writing_to(&job.spec.parts()?.root).next()?.id != job.id => return None,
            _ => situation.unlogged_progress().or_else(|| self.remedy(now, &situation, timer))?,
        };
        // Every visit arrives at the same command until the log has applied it.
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
    fn remedy(
        &mut self,
        now: Time,
        situation: &Situation,
        timer: &mut Timer,
    ) -> Option<JobCommand> {
        if situation.writer.is_some() && !situation.is_failing() {
            // A new writer that has not reported yet is no sign that the fault is over.
            if situation.status.is_some() {
                self.stranded = None;
                self.failing = None;
            }
            return None;
        }
        // A cancelled job must end even if its destination never works again (guarantee P19).
        if situation.job.cancelled {
            let give_up_at = *self.stranded.get_or_insert(now) + CLOSING_PATIENCE;
            if give_up_at <= now {
                return Some(situation.log(WriterEvent::Closed(None)));
            }
            timer.wake_at(give_up_at);
        }
        let Some(writer) = situation.writer else { return situation.assign_next() };
        // Before the job has started, each node gets one try, so that a wrong permission fails it
        // at once. Later it has rows to lose, and waits for a repair instead.
        if let Some(WriterActivity::Denied(reason)) = situation.activity()
            && situation.job.awaits_destination()
        {
            self.denials.insert(writer.clone(), format!("{writer} {reason}"));
            let is_hopeless =
                situation.candidates.iter().all(|node| self.denials.contains_key(*node));
            return if is_hopeless {
                Some(situation.give_up(&self.denials[writer]))
            } else {
                situation.assign_next()
            };
        }
        if self.failing.take_if(|(generation, _)| *generation != situation.generation).is_some() {
            self.replaced += 1;
        }
        let (_, since) = *self.failing.get_or_insert((situation.generation, now));
        let patience = PATIENCE * (1 << self.replaced.min(PATIENCE_DOUBLINGS_MAX));
        if now < since + patience {
            timer.wake_at(since + patience);
            return None;
        }
        situation.assign_next()
    }
}

impl Scheduler {
    /// Returns the members that may write to `root`, or `None` if none is known, but one that has not
    /// reported to this new leader yet may.
    pub fn writers_of<'a>(&'a self, now: Time, root: &'a str) -> Option<Vec<&'a NodeId>> {
        let writers = Vec::from_iter(candidates(&self.nodes, root));
        (!writers.is_empty() || self.knows_all_shares(now)).then_some(writers)
    }

    /// Returns where `node` should stage a part of `job`, if a writer is ready to rename it. The
    /// next lease deletes all staged parts, so SDFS is safer while the writer may be replaced.
    pub(crate) fn staging_area(&self, job: &Job, node: &NodeId) -> Option<StagingArea> {
        let situation = Situation::new(job, &self.nodes)?;
        // Draining nodes wait for each other, but not for the nodes that stay.
        let is_writer_going =
            self.nodes[situation.writer?].is_draining() && !self.nodes[node].is_draining();
        if situation.is_failing() || is_writer_going || !situation.candidates.contains(&node) {
            return None;
        }
        let parts = job.spec.parts()?;
        let epoch = situation.status?.staging_epoch?;
        Some(StagingArea { root: parts.root.clone(), run: parts.run, epoch })
    }

    /// Says what is wrong with the writer of `job`, if it has said so, or if there is none.
    pub(crate) fn explain_writer_fault(&self, job: &Job) -> Option<String> {
        let situation = Situation::new(job, &self.nodes)?;
        match (situation.writer, situation.activity()) {
            // A node that has not reported yet may still turn out to be a candidate.
            (None, _) if situation.candidates.is_empty() && self.grace_end().is_none() => {
                let root = &job.spec.parts()?.root;
                Some(format!("no live node may write to {root}: start one with `--writable`"))
            }
            (_, Some(WriterActivity::Waiting(reason))) => Some(reason.clone()),
            (
                Some(writer),
                Some(WriterActivity::Failing(reason) | WriterActivity::Denied(reason)),
            ) => Some(format!("{writer} {reason}")),
            _ => None,
        }
    }

    /// Names the writer of a stalled `job`, if the job has nothing else to wait for.
    pub(crate) fn explain_slow_writer(&self, job: &Job) -> Option<String> {
        let writer = Situation::new(job, &self.nodes)?.writer?;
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
