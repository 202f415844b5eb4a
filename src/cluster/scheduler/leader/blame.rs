//! Decides when an input or a shard that cannot be read gets an error row, so that it does not keep
//! its job from ending (guarantee P19).
//!
//! An error code does not say whether the input, the node or the whole source is at fault, so only
//! evidence counts. Each retry comes with a [canary](super::source_health). If the node reads the
//! canary but not the input, the failure is *confirmed*. An input gets an error row once it has
//! several confirmations, over some time, and from every node that can read the source.
//!
//! A job that has never read an input has no canary. Its failures all become error rows after
//! [`NEVER_READ_PATIENCE`], once every node has tried.
//!
//! In either case, a node that is still [starting](Readers::is_one_awaited) gets its turn first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_types::failpoints::Failpoint;
use dlc_types::{NodeId, Time, failpoints};

use super::readers::Readers;
use crate::state::Job;

/// The interval between two rounds of retries, and the shortest interval between two source probes.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of confirmations that an input needs for an error row.
const CONFIRMATIONS_MIN: u32 = 3;
/// The number of confirmations that it needs if the source is *flaky*, which means that some input
/// was read after a confirmed failure.
const CONFIRMATIONS_MIN_IF_FLAKY: u32 = 10;
/// The number of nodes whose confirmed failures to read an input suffice for an error row, however
/// large the cluster is.
pub(crate) const NODES_MAX: usize = 8;
/// How long a job that has never read an input keeps retrying, counted from its first failure.
const NEVER_READ_PATIENCE: Duration = Duration::from_secs(45);

/// The timing of retries, which depends on where the inputs are.
struct Timing {
    /// How long an input must keep failing before it gets an error row.
    patience: Duration,
    /// The longest pause between two retries.
    interval: Duration,
}

impl Timing {
    /// The timing for inputs that are read in place from a directory or bucket. Retries are rare,
    /// because an object store may charge for each request.
    const IN_PLACE: Timing =
        Timing { patience: Duration::from_secs(15), interval: Duration::from_secs(15) };
    /// The timing for inputs in SDFS, where a node with a replica may take a minute to restart.
    const IN_CLUSTER: Timing =
        Timing { patience: Duration::from_secs(60), interval: Duration::from_secs(2) };

    fn of(job: &Job) -> Timing {
        if job.inputs.listing().is_some() { Timing::IN_PLACE } else { Timing::IN_CLUSTER }
    }
}

/// What a task with failed reads shows about the health of the job's source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The task has read a canary, so the failed inputs themselves are at fault.
    SourceWorks,
    /// The task failed on a canary too, or had none, so the whole source may be down.
    Inconclusive,
    /// The job has never read an input, so it has no canary to compare with.
    NeverRead,
}

/// The circumstances under which inputs have failed.
pub(crate) struct Attempt<'a> {
    pub(crate) now: Time,
    pub(crate) job: &'a Job,
    pub(crate) node: &'a NodeId,
    pub(crate) evidence: Evidence,
    pub(crate) readers: &'a Readers,
}

/// The failed attempts to read one input or shard.
#[derive(Clone, Debug, Default)]
struct History {
    attempts: u32,
    first_failure: Option<Time>,
    /// The number of confirmed failures. If the job has never read an input, every failure counts.
    confirmations: u32,
    confirmed_by: BTreeSet<NodeId>,
    retry_at: Time,
}

impl History {
    /// Returns the nodes that have yet to confirm that the input is unreadable.
    fn untried<'a>(&self, readers: &'a Readers, best_reader: Option<&NodeId>) -> Vec<&'a NodeId> {
        let mut untried = Vec::new();
        for node in readers.nodes() {
            // The best reader has read what others could not, so it is asked however many nodes
            // have failed.
            let is_needed = self.confirmed_by.len() < NODES_MAX || best_reader == Some(node);
            if is_needed && !self.confirmed_by.contains(node) {
                untried.push(node);
            }
        }
        untried
    }
}

/// The read failures of one job's inputs or shards. `K` identifies an input or a shard.
#[derive(Clone, Debug)]
pub(crate) struct Blame<K> {
    histories: BTreeMap<K, History>,
    first_failure: Option<Time>,
    /// The last node that succeeded in reading an input that had been confirmed as unreadable. That
    /// node may have a mount that the others lack.
    best_reader: Option<NodeId>,
}

impl<K> Default for Blame<K> {
    fn default() -> Blame<K> {
        Blame { histories: BTreeMap::new(), first_failure: None, best_reader: None }
    }
}

impl<K: Copy + Ord + Into<u32>> Blame<K> {
    pub(crate) fn is_empty(&self) -> bool {
        self.histories.is_empty()
    }

    /// Returns whether the last attempt has failed to read `input`.
    pub(crate) fn has_failed(&self, input: K) -> bool {
        self.histories.contains_key(&input)
    }

    /// Returns whether the next retry of `input` is not due yet.
    pub(crate) fn is_waiting(&self, now: Time, input: K) -> bool {
        self.histories.get(&input).is_some_and(|history| now < history.retry_at)
    }

    /// Records that `node` has read `input`.
    pub(crate) fn handle_read(&mut self, node: &NodeId, input: K) {
        // The confirmations were wrong, so the job demands more evidence against its other inputs.
        if self.histories.remove(&input).is_some_and(|history| history.confirmations > 0) {
            self.best_reader = Some(node.clone());
        }
    }

    /// Drops the histories of the inputs that are no longer `wanted`.
    pub(crate) fn retain(&mut self, wanted: impl Fn(&K) -> bool) {
        self.histories.retain(|input, _| wanted(input));
    }

    /// Drops the history of `input`, which needs no further evidence.
    pub(crate) fn forget(&mut self, input: K) {
        self.histories.remove(&input);
    }

    /// Sets `input` aside until the next round of retries, without any evidence against it.
    pub(crate) fn handle_postponed(&mut self, input: K) {
        self.histories.entry(input).or_default().attempts += 1;
    }

    /// Records that `input` could not be read. Returns whether it gets an error row.
    pub(crate) fn handle_failure(&mut self, attempt: &Attempt, input: K) -> bool {
        let Attempt { now, job, node, evidence, readers } = *attempt;
        let job_first_failure = *self.first_failure.get_or_insert(now);
        let history = self.histories.entry(input).or_default();
        let first_failure = *history.first_failure.get_or_insert(now);
        history.attempts += 1;
        // The whole source may be down, and an outage of any length must not cause error rows.
        if evidence == Evidence::Inconclusive {
            return false;
        }
        history.confirmations += 1;
        history.confirmed_by.insert(node.clone());

        let timing = Timing::of(job);
        // A `best_reader` exists once an input was read after a confirmed failure, which suggests a
        // flaky source.
        let confirmations_min =
            if self.best_reader.is_some() { CONFIRMATIONS_MIN_IF_FLAKY } else { CONFIRMATIONS_MIN };
        let have_all_tried = history.untried(readers, self.best_reader.as_ref()).is_empty();
        let (deadline, has_confirmations) = match evidence {
            // Without a canary there will never be proof, but the job must end. All inputs share
            // one deadline, so that a large job does not wait again for each page of its listing.
            Evidence::NeverRead => (job_first_failure + NEVER_READ_PATIENCE, true),
            _ => (first_failure + timing.patience, history.confirmations >= confirmations_min),
        };
        let is_proven =
            has_confirmations && have_all_tried && !readers.is_one_awaited(now, first_failure);
        // Confirmations can add up within seconds, and the deadline gives a brief fault the time to
        // pass.
        if is_proven && deadline <= now && !failpoints::is_active(Failpoint::RetryForever) {
            self.histories.remove(&input);
            return true;
        }
        // Confirmations are collected without a pause, except for the last one, which is useful
        // only after the deadline.
        if have_all_tried && history.confirmations + 1 >= confirmations_min {
            let later = now + timing.interval;
            history.retry_at = if now < deadline { later.min(deadline) } else { later };
        }
        false
    }

    /// Returns the node that should retry `input` now, if that is due.
    pub(crate) fn next_reader(&self, now: Time, readers: &Readers, input: K) -> Option<NodeId> {
        let unknown = History::default();
        let history = self.histories.get(&input).unwrap_or(&unknown);
        if now < history.retry_at {
            return None;
        }
        let mut candidates = history.untried(readers, self.best_reader.as_ref());
        // A small cluster has fewer nodes than an input needs confirmations.
        if candidates.is_empty() {
            candidates.extend(readers.nodes());
        }
        if let Some(best_reader) = &self.best_reader
            && candidates.contains(&best_reader)
        {
            return Some(best_reader.clone());
        }
        // Round robin: the index spreads the inputs over the nodes, and each attempt moves an
        // input to the next node.
        let turn = history.attempts as usize + input.into() as usize;
        Some(candidates[turn.checked_rem(candidates.len())?].clone())
    }
}
