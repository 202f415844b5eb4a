//! The inputs of one job that have no row yet: which may be handed out, and to whom.
//!
//! Decides: the [`State`] of each input without a row. Leaves to others: which job is served, and
//! every rule about nodes.
//!
//! A node gets inputs in this order: failed ones, one by one; returned ones; fresh ones that it was told to
//! prefetch; fresh ones that it holds; other fresh ones; fresh ones that another node was told
//! to prefetch. Last, and one by one, come quarantined inputs.
//!
//! A fresh input is overtaken by at most [`SPAN`] later ones (or sixteen batches, if that is
//! more), so none starves. It costs no memory until it enters the window.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::scheduler::Outcome;
use dlc_protocol::types::{NodeId, Time};

use crate::jobs::Job;

/// How many tasks of a job a node prefetches. With more than one, a core that is done with its part of
/// the running task still has something to do.
const HINTED_TASKS: usize = 2;
/// How many fresh inputs are considered for one task.
const WINDOW: usize = 256;
/// A fresh input is handed out only if the oldest waiting one is at most this far behind.
const SPAN: u32 = 1_024;
/// After this many lost nodes, an input gets an error row. Three could be three innocent nodes
/// on a bad network (simulated: one seed in 800). From the first loss on the input runs alone,
/// so that its neighbours in a task are not blamed.
pub(super) const LOSSES_MAX: u8 = 5;
/// An input that stays unreadable for this long gets an error row. Until then, a node that
/// holds a copy may return.
const DEFER_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    /// In the window, and never handed out.
    Fresh,
    /// Fresh, and this node was told to prefetch it.
    Hinted(NodeId),
    /// Its task is late, or has ended without a result.
    Returned,
    /// A node died while it ran the input, so the input may have killed it.
    Quarantined,
    /// This node reported an error. Another node tries, if there is one.
    Failed(NodeId),
    /// No copy of it could be read. It waits for [`Backlog::retry_deferred`].
    Deferred,
    /// In this many tasks that are on time.
    Running(u32),
    /// Its row is on the way into the log.
    Proposed,
}
use State::*;

/// What has gone wrong with an input so far.
#[derive(Clone, Debug, Default)]
struct Trouble {
    /// How many nodes died while they ran it.
    losses: u8,
    failed_on: Option<NodeId>,
    unreadable_since: Option<Time>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    /// The first input that has never been in the window.
    next: u32,
    /// See [`SPAN`].
    span: u32,
    states: BTreeMap<u32, State>,
    /// The index of `states`. Only [`Backlog::set`] changes the two.
    by_state: BTreeMap<State, BTreeSet<u32>>,
    troubles: BTreeMap<u32, Trouble>,
}

impl Backlog {
    pub(super) fn new(job: &Job) -> Backlog {
        let mut backlog = Backlog { span: SPAN.max(16 * job.batch), ..Backlog::default() };
        backlog.fill_window(job);
        backlog
    }

    /// `None` forgets the input.
    fn set(&mut self, input: u32, state: Option<State>) {
        if let Some(old) = self.states.remove(&input)
            && let Some(inputs) = self.by_state.get_mut(&old)
            && inputs.remove(&input)
            && inputs.is_empty()
        {
            self.by_state.remove(&old);
        }
        if let Some(state) = state {
            self.states.insert(input, state.clone());
            self.by_state.entry(state).or_default().insert(input);
        }
    }

    fn inputs(&self, state: &State) -> impl Iterator<Item = u32> + use<'_> {
        self.by_state.get(state).into_iter().flatten().copied()
    }

    fn sets(&self, wanted: impl Fn(&State) -> bool) -> impl Iterator<Item = &BTreeSet<u32>> {
        let states = self.by_state.iter();
        states.filter_map(move |(state, inputs)| wanted(state).then_some(inputs))
    }

    fn count(&self, wanted: impl Fn(&State) -> bool) -> usize {
        self.sets(wanted).map(BTreeSet::len).sum()
    }

    /// Number of inputs that run, or whose rows are on the way into the log.
    pub(super) fn served(&self) -> u64 {
        self.count(|state| matches!(state, Running(_) | Proposed)) as u64
    }

    /// Whether the rows that are on the way into the log are the last ones of `job`.
    pub(super) fn is_complete(&self, job: &Job) -> bool {
        job.counted + self.count(|state| *state == Proposed) as u64 == job.total
    }

    /// Forgets the inputs that have a row by now.
    pub(super) fn remove_finished(&mut self, job: &Job) {
        let inputs = self.states.keys().copied();
        for input in inputs.filter(|it| job.has_row(*it)).collect::<Vec<_>>() {
            self.set(input, None);
            self.troubles.remove(&input);
        }
        self.fill_window(job);
    }

    /// Must follow each change that takes fresh inputs, so that the window is empty only at the end of the job.
    fn fill_window(&mut self, job: &Job) {
        let wanted = WINDOW.max(2 * job.batch as usize);
        while u64::from(self.next) < job.total && self.count(|state| *state == Fresh) < wanted {
            if !self.states.contains_key(&self.next) && !job.has_row(self.next) {
                self.set(self.next, Some(Fresh));
            }
            self.next += 1;
        }
    }

    /// Whether an input waits that any node may take.
    pub(super) fn has_work(&self) -> bool {
        let waits = |state: &State| matches!(state, Fresh | Hinted(_) | Returned | Quarantined);
        self.by_state.keys().any(waits)
    }

    /// The failed inputs that `node` may retry. It retries its own only if it `is_alone` with the job's network.
    pub(super) fn retries(&self, node: &NodeId, is_alone: bool) -> impl Iterator<Item = u32> {
        let may_retry = move |state: &State| matches!(state, Failed(on) if on != node || is_alone);
        self.sets(may_retry).flatten().copied()
    }

    /// At most `count` inputs for `node`, ascending. `holds` tells whether the node holds an input.
    pub(super) fn choose(
        &self,
        node: &NodeId,
        is_alone: bool,
        count: usize,
        holds: &dyn Fn(u32) -> bool,
    ) -> Vec<u32> {
        // Alone, because its neighbour in a task may have caused the error.
        if let Some(failed) = self.retries(node, is_alone).next() {
            return vec![failed];
        }
        let is_foreign = |state: &State| matches!(state, Hinted(other) if other != node);
        let foreign = self.states.iter().filter(|(_, state)| is_foreign(state));
        let order = (self.inputs(&Returned))
            .chain(self.inputs(&Hinted(node.clone())))
            .chain(self.fresh(holds))
            .chain(foreign.map(|(input, _)| *input));
        let mut chosen: Vec<u32> = order.take(count).collect();
        if chosen.is_empty() {
            chosen.extend(self.inputs(&Quarantined).next());
        }
        chosen.sort_unstable();
        chosen
    }

    /// The fresh inputs that may be handed out now, those that the node holds first.
    fn fresh(&self, holds: &dyn Fn(u32) -> bool) -> impl Iterator<Item = u32> {
        let waiting = self.sets(|state| matches!(state, Fresh | Hinted(_)));
        let oldest = waiting.filter_map(BTreeSet::first).min().map_or(0, |it| *it);
        let horizon = oldest + self.span;
        let near = move || self.inputs(&Fresh).take_while(move |it| *it < horizon);
        let held = near().filter(|it| holds(*it));
        held.chain(near().filter(|it| !holds(*it)))
    }

    /// Chooses fresh inputs for `node`, one of `nodes`, to prefetch. Together with its earlier hints they fill
    /// [`HINTED_TASKS`] tasks of `size` inputs, or fewer near the end: inputs that another node gets first would be read in vain.
    pub(super) fn hint(
        &mut self,
        job: &Job,
        (node, nodes): (&NodeId, usize),
        size: usize,
        holds: &dyn Fn(u32) -> bool,
    ) -> Vec<u32> {
        let unseen = job.total as usize - self.next as usize;
        let waiting = unseen + self.count(|state| matches!(state, Fresh | Hinted(_)));
        // Each other node probably gets a task before this one gets its next.
        let left = waiting.saturating_sub((nodes - 1) * size) / nodes;
        let hinted = Hinted(node.clone());
        let known = self.count(|state| *state == hinted);
        let missing = left.min(HINTED_TASKS * size).saturating_sub(known);
        let mut chosen: Vec<u32> = self.fresh(holds).take(missing).collect();
        chosen.sort_unstable();
        for input in &chosen {
            self.set(*input, Some(hinted.clone()));
        }
        self.fill_window(job);
        chosen
    }

    /// `node` has lost the inputs that it prefetched.
    pub(super) fn forget_hints(&mut self, node: &NodeId) {
        for input in self.inputs(&Hinted(node.clone())).collect::<Vec<_>>() {
            self.set(input, Some(Fresh));
        }
    }

    /// These inputs are in one more task that is on time.
    pub(super) fn start(&mut self, job: &Job, inputs: &[u32]) {
        for &input in inputs {
            let state = match self.states.get(&input) {
                _ if !self.needs_row(job, input) => continue,
                _ if failpoints::is(Bug::TaskTwice) => Returned,
                Some(Running(tasks)) => Running(tasks + 1),
                _ => Running(1),
            };
            self.set(input, Some(state));
        }
        self.fill_window(job);
    }

    /// A task with these inputs has ended or is late. Those without a row and without another task wait again.
    pub(super) fn stop(&mut self, inputs: &[u32]) {
        for input in inputs {
            let trouble = self.troubles.get(input);
            let state = match self.states.get(input) {
                Some(Running(1)) if trouble.is_some_and(|it| it.unreadable_since.is_some()) => {
                    Deferred
                }
                Some(Running(1)) => self.waiting_state(*input),
                Some(Running(tasks)) => Running(tasks - 1),
                _ => continue,
            };
            self.set(*input, Some(state));
        }
    }

    fn waiting_state(&self, input: u32) -> State {
        let trouble = self.troubles.get(&input).cloned().unwrap_or_default();
        match trouble.failed_on {
            Some(node) => Failed(node),
            None if trouble.losses > 0 => Quarantined,
            None => Returned,
        }
    }

    pub(super) fn has_deferred(&self) -> bool {
        self.by_state.contains_key(&Deferred)
    }

    pub(super) fn retry_deferred(&mut self) {
        for input in self.inputs(&Deferred).collect::<Vec<_>>() {
            self.set(input, Some(self.waiting_state(input)));
        }
    }

    /// Whether a second node may run `input` too. An input that has caused trouble could stop both nodes.
    pub(super) fn may_repeat(&self, input: u32) -> bool {
        self.states.get(&input) == Some(&Running(1)) && !self.troubles.contains_key(&input)
    }

    fn needs_row(&self, job: &Job, input: u32) -> bool {
        let unfinished = !job.has_row(input) && self.states.get(&input) != Some(&Proposed);
        u64::from(input) < job.total && unfinished
    }

    /// Returns whether the outcome that `node` has reported becomes the row of `input`. The first error does not, nor
    /// one that a neighbour in the task may have caused. An input that cannot be read is tried again for [`DEFER_MAX`].
    pub(super) fn accept(
        &mut self,
        now: Time,
        job: &Job,
        (node, ran_alone): (&NodeId, bool),
        (input, outcome): &(u32, Outcome),
    ) -> bool {
        if !self.needs_row(job, *input) {
            return failpoints::is(Bug::RowTwice);
        }
        let trouble = self.troubles.entry(*input);
        let is_row = match outcome {
            Outcome::Error(_) => {
                trouble.or_default().failed_on.replace(node.clone()).is_some() && ran_alone
            }
            Outcome::Unread(_) => {
                *trouble.or_default().unreadable_since.get_or_insert(now) + DEFER_MAX <= now
            }
            _ => true,
        };
        if is_row {
            self.set(*input, Some(Proposed));
        }
        is_row
    }

    /// A node died while it ran `input`. Returns whether the input gets an error row for that.
    pub(super) fn record_loss(&mut self, job: &Job, input: u32) -> bool {
        if !self.needs_row(job, input) {
            return false;
        }
        let trouble = self.troubles.entry(input).or_default();
        trouble.losses += 1;
        let is_row = trouble.losses >= LOSSES_MAX;
        if is_row {
            self.set(input, Some(Proposed));
        }
        is_row
    }

    /// Checks that no input without a row is forgotten, and that the running ones are those of the tasks `on_time`.
    pub(super) fn check(&self, job: &Job, on_time: &BTreeMap<u32, u32>) -> Result<(), String> {
        for input in (0..job.total as u32).filter(|it| self.needs_row(job, *it)) {
            let (state, tasks) = (self.states.get(&input), on_time.get(&input));
            let is_right = match state {
                Some(Running(count)) => tasks == Some(count),
                Some(_) => tasks.is_none(),
                None => tasks.is_none() && input >= self.next,
            };
            if !is_right {
                return Err(format!(
                    "job {}: input {input} is {state:?}, and in {tasks:?} tasks",
                    job.id
                ));
            }
        }
        Ok(())
    }
}
