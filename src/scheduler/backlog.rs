//! The work queue of one job: tracks the [`InputState`] of every input that has no row yet.
//!
//! A node receives inputs in this order of priority:
//!
//! 1. failed inputs, one per task;
//! 2. inputs that are reserved for it, then requeued ones, then URLs that it has downloaded;
//! 3. fresh inputs that it was told to prefetch;
//! 4. fresh inputs of which it has a replica;
//! 5. other fresh inputs;
//! 6. inputs of shards that it [holds](crate::holdings);
//! 7. fresh inputs that another node was told to prefetch, unless nodes hold this job's inputs.
//!
//! Fresh inputs are chosen from a sliding window, and use no memory before they enter it. The
//! window grows with the cluster, so that each node finds enough inputs of which it has a replica.
//! An input is overtaken by at most [`REORDER_WINDOWS`] windows of later ones, so none starves.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use dlc_protocol::address::is_in_bucket;
use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::listing::Source;
use dlc_protocol::selection::Format;
use dlc_protocol::types::NodeId;

use crate::jobs::Job;

/// Prefetch depth per node and job, in tasks. With more than one, a core that has finished its part
/// of the running task still has work.
const PREFETCH_TASKS: usize = 2;
/// The least prefetch depth for objects in a bucket and entries of a list, in inputs. It hides the store's latency: 160 ms
/// on a node that classifies 300 images/s.
const PREFETCH_OBJECTS_MIN: usize = 48;
/// The window spans this many tasks for each node, and at least this many inputs.
const WINDOW_TASKS: usize = 4;
const WINDOW_MIN: usize = 256;
/// Only this many of its inputs are in memory.
const FRESH_INPUTS_MAX: usize = 32_768;
/// A fresh input is assigned only if the oldest waiting one is at most this many windows behind it.
const REORDER_WINDOWS: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum InputState {
    /// In the window, and never assigned.
    Fresh,
    /// Fresh, and this node was told to prefetch it.
    Hinted(NodeId),
    /// Never assigned, and left to this node.
    Held(NodeId),
    /// A URL that no node has settled. See [`crate::downloads`].
    Downloading,
    /// A URL that this node has settled. No other node may take it.
    Downloaded(NodeId),
    /// Its task is late, or ended without a result.
    Requeued,
    /// This node reported an error. Another node retries, if there is one.
    Failed(NodeId),
    /// It could not be read, and is set aside until [`Backlog::reserve_deferred`] finds it due.
    Deferred,
    /// Deferred before, and now left to this node until the next [`Backlog::reserve_deferred`].
    Reserved(NodeId),
    /// This node has done a part of it. See [`crate::suspension`].
    Suspended(NodeId),
    /// Part of this many tasks that are on time.
    Running(u32),
    /// The input's row is accepted, and on its way through the log.
    Computed,
    /// The input's row was dropped, and the input waits until its page is open again.
    Lost,
}
use InputState::*;

fn is_waiting(state: &InputState) -> bool {
    matches!(state, Fresh | Hinted(_) | Held(_) | Downloaded(_) | Requeued)
}

fn is_deferred(state: &InputState) -> bool {
    matches!(state, Deferred | Reserved(_))
}

/// The failure history of an input.
#[derive(Clone, Debug, Default)]
struct FailureHistory {
    failed_on: Option<NodeId>,
    is_set_aside: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    /// See [`Job::total`].
    total: u32,
    /// Only the inputs before this index are tracked. See [`crate::pages`].
    open_end: u32,
    /// The first input that has never been in the window.
    window_end: u32,
    /// The size of the window, in inputs.
    window: usize,
    /// For each node, the inputs before `indexed_end` that it holds, in ascending order. Those that
    /// are no longer fresh are removed lazily.
    local: BTreeMap<NodeId, VecDeque<u32>>,
    indexed_end: u32,
    states: BTreeMap<u32, InputState>,
    /// Inverse index of `states`. Only [`Backlog::set`] modifies either.
    by_state: BTreeMap<InputState, BTreeSet<u32>>,
    failures: BTreeMap<u32, FailureHistory>,
    /// The tracked inputs that are URLs, each with its state while it is in no task.
    urls: BTreeMap<u32, InputState>,
    /// Whether an input has ever been held.
    has_holders: bool,
    /// The tracked inputs that have ever been suspended.
    partial: BTreeSet<u32>,
}

impl Backlog {
    pub(super) fn new() -> Backlog {
        Backlog { window: WINDOW_MIN, ..Backlog::default() }
    }

    /// Sets the state of `input`, or stops tracking it if `state` is `None`.
    fn set(&mut self, input: u32, state: Option<InputState>) {
        if let Some(old) = self.states.remove(&input)
            && let Some(inputs) = self.by_state.get_mut(&old)
            && inputs.remove(&input)
            && inputs.is_empty()
        {
            // `has_work` and its relatives look only at the keys, so no set may be empty.
            self.by_state.remove(&old);
        }
        if let Some(state) = state {
            self.states.insert(input, state.clone());
            self.by_state.entry(state).or_default().insert(input);
        }
    }

    fn inputs(&self, state: &InputState) -> impl Iterator<Item = u32> + use<'_> {
        self.by_state.get(state).into_iter().flatten().copied()
    }

    fn sets(
        &self,
        predicate: impl Fn(&InputState) -> bool,
    ) -> impl Iterator<Item = &BTreeSet<u32>> {
        let states = self.by_state.iter();
        states.filter_map(move |(state, inputs)| predicate(state).then_some(inputs))
    }

    fn count(&self, predicate: impl Fn(&InputState) -> bool) -> usize {
        self.sets(predicate).map(BTreeSet::len).sum()
    }

    fn count_of(&self, state: &InputState) -> usize {
        self.by_state.get(state).map_or(0, BTreeSet::len)
    }

    /// Returns the index before which inputs are tracked.
    pub(super) fn open_end(&self) -> u32 {
        self.open_end
    }

    /// Returns the first input that has never been in the window.
    pub(super) fn window_end(&self) -> u32 {
        self.window_end
    }

    /// Returns the number of inputs that are running, suspended or computed.
    pub(super) fn served(&self) -> u64 {
        self.count(|state| matches!(state, Running(_) | Suspended(_) | Computed)) as u64
    }

    /// Returns the number of inputs that are waiting or running, given the job's applied rows.
    pub(super) fn uncomputed(&self, row_count: u64) -> u64 {
        u64::from(self.total) - row_count - self.count_of(&Computed) as u64
    }

    /// Returns the number of rows that are accepted, and not applied yet.
    pub(super) fn computed_count(&self) -> usize {
        self.count_of(&Computed)
    }

    /// Returns whether the row of `input` is accepted, and not applied yet.
    pub(super) fn is_computed(&self, input: u32) -> bool {
        self.states.get(&input) == Some(&Computed)
    }

    /// Estimates the number of inputs that have not been assigned yet.
    pub(super) fn waiting(&self) -> usize {
        let unseen = (self.total - self.window_end) as usize;
        unseen + self.count(is_waiting)
    }

    /// Catches up with the log, which has added `new_rows` rows to `job`, and maybe inputs. Those
    /// before `open_end` may be assigned.
    pub(super) fn handle_applied(&mut self, job: &Job, new_rows: u64, open_end: u32) {
        if new_rows > 0 {
            let has_row = |input: &u32| job.has_row(*input);
            // The new rows are normally those that this leader has accepted, which spares a scan of
            // the whole window for each log entry.
            let mut finished: Vec<u32> = self.inputs(&Computed).filter(has_row).collect();
            if finished.len() as u64 != new_rows {
                // Some rows come from an earlier leader.
                finished = self.states.keys().copied().filter(has_row).collect();
            }
            finished.into_iter().for_each(|input| self.forget(input));
        }
        self.total = job.total as u32;
        self.open_end = self.open_end.max(open_end);
        self.fill_window(job);
    }

    /// Stops tracking `input`, which has its row.
    fn forget(&mut self, input: u32) {
        self.set(input, None);
        self.failures.remove(&input);
        self.urls.remove(&input);
        self.partial.remove(&input);
    }

    /// Catches up with a log that has dropped rows of `job`. Their pages may be closed.
    pub(super) fn handle_dropped(&mut self, job: &Job) {
        // The count of rows no longer shows whether the log has also added some.
        for input in Vec::from_iter(self.states.keys().copied().filter(|input| job.has_row(*input)))
        {
            self.forget(input);
        }
        // Beyond the window, a lost input looks like a fresh input, so both count as lost.
        let mut input = job.next_without_row(0);
        while input < self.open_end {
            if !self.states.contains_key(&input) {
                self.set(input, Some(Lost));
            }
            input = job.next_without_row(input + 1);
        }
        self.window_end = self.open_end;
    }

    /// Makes the lost inputs before `open_end` fresh, and returns them.
    pub(super) fn reopen_lost(&mut self, open_end: u32) -> BTreeSet<u32> {
        let reopened =
            BTreeSet::from_iter(self.inputs(&Lost).take_while(|input| *input < open_end));
        reopened.iter().for_each(|input| self.set(*input, Some(Fresh)));
        reopened
    }

    /// Refills the window. Must follow every change that takes fresh inputs, so that the window is
    /// empty only at the end of the job.
    fn fill_window(&mut self, job: &Job) {
        while self.count_of(&Fresh) < self.window.min(FRESH_INPUTS_MAX) {
            self.window_end = job.next_without_row(self.window_end).min(self.open_end);
            if self.window_end == self.open_end {
                return;
            }
            // An input beyond the window may be held by a node, or run for an earlier leader.
            if !self.states.contains_key(&self.window_end) {
                self.set(self.window_end, Some(Fresh));
            }
            self.window_end += 1;
        }
    }

    /// Prepares a selection. `round` is the number of inputs in one task for each node, and
    /// `holders` returns the nodes that hold an input.
    pub(super) fn prepare(
        &mut self,
        job: &Job,
        round: usize,
        holders: impl Fn(u32) -> Vec<NodeId>,
    ) {
        // The window only grows, because `round` differs from one node's selection to the next.
        self.window = self.window.max(WINDOW_TASKS * round);
        self.fill_window(job);
        let is_fresh = |input: &u32| self.states.get(input) == Some(&Fresh);
        for input in (self.indexed_end..self.window_end).filter(is_fresh) {
            for holder in holders(input) {
                let local = self.local.entry(holder).or_default();
                // Without this, the index would grow with the job and not with the window.
                while local.pop_front_if(|input| !is_fresh(input)).is_some() {}
                local.push_back(input);
            }
        }
        self.indexed_end = self.window_end;
    }

    /// Returns whether an input is waiting that has not failed.
    pub(super) fn has_work(&self) -> bool {
        self.by_state.keys().any(is_waiting)
    }

    /// Returns whether `node` may take such an input.
    pub(super) fn has_new_work_for(&self, node: &NodeId) -> bool {
        !self.is_suspended_on(node)
            && self.by_state.keys().any(|state| match state {
                Held(holder) | Downloaded(holder) => holder == node,
                // A node has the images of its shards in memory, and another would read them again.
                Hinted(holder) => holder == node || !self.has_holders,
                _ => is_waiting(state),
            })
    }

    pub(super) fn has_holders(&self) -> bool {
        self.has_holders
    }

    /// Leaves `inputs`, which are not assigned, to `holder`.
    pub(super) fn set_holder(&mut self, inputs: impl Iterator<Item = u32>, holder: &NodeId) {
        self.has_holders = true;
        for input in inputs {
            self.set(input, Some(Held(holder.clone())));
        }
    }

    /// Frees the inputs that are left to nodes other than `able`. Returns whether there were any.
    pub(super) fn release_all_but(&mut self, able: &[NodeId]) -> bool {
        let is_stranded =
            |state: &InputState| matches!(state, Held(node) | Hinted(node) if !able.contains(node));
        let stranded = Vec::from_iter(self.sets(is_stranded).flatten().copied());
        stranded.iter().for_each(|input| self.set(*input, Some(Fresh)));
        !stranded.is_empty()
    }

    /// Iterates over the nodes that hold inputs, each with these.
    pub(super) fn holders(&self) -> impl Iterator<Item = (&NodeId, &BTreeSet<u32>)> {
        self.by_state.iter().filter_map(|(state, inputs)| match state {
            Held(holder) => Some((holder, inputs)),
            _ => None,
        })
    }

    /// Returns whether `node` holds one of `inputs`.
    pub(super) fn holds_any(&self, node: &NodeId, inputs: Range<u32>) -> bool {
        let held = self.by_state.get(&Held(node.clone()));
        held.is_some_and(|held| held.range(inputs).next().is_some())
    }

    /// Leaves `input` to `node`, unless another node is at work on it too.
    pub(super) fn suspend(&mut self, node: &NodeId, input: u32) {
        self.partial.insert(input);
        self.failures.entry(input).and_modify(|history| history.is_set_aside = false);
        if !matches!(self.states.get(&input), Some(Running(_) | Suspended(_))) {
            self.set(input, Some(Suspended(node.clone())));
        }
    }

    /// Returns whether an input without a row has ever been suspended.
    pub(super) fn has_partial(&self) -> bool {
        !self.partial.is_empty()
    }

    /// Returns whether `input` has ever been suspended, and is not computed yet.
    pub(super) fn is_partial(&self, input: u32) -> bool {
        self.partial.contains(&input) && self.states.get(&input) != Some(&Computed)
    }

    pub(super) fn suspended(&self, node: &NodeId) -> impl Iterator<Item = u32> + use<'_> {
        self.inputs(&Suspended(node.clone()))
    }

    pub(super) fn is_suspended_on(&self, node: &NodeId) -> bool {
        self.has_partial() && self.suspended(node).next().is_some()
    }

    /// Requeues the inputs that are suspended on nodes other than `able`.
    pub(super) fn release_suspended_but(&mut self, able: &[&NodeId]) {
        let is_stranded =
            |state: &InputState| matches!(state, Suspended(node) if !able.contains(&node));
        for input in Vec::from_iter(self.sets(is_stranded).flatten().copied()) {
            self.set(input, Some(self.waiting_state(input)));
        }
    }

    /// Tracks `input` as a URL, which waits for [`Backlog::set_downloaded`].
    pub(super) fn add_url(&mut self, input: u32) {
        self.urls.insert(input, Downloading);
        self.set(input, Some(Downloading));
    }

    pub(super) fn has_urls(&self) -> bool {
        !self.urls.is_empty()
    }

    pub(super) fn is_url(&self, input: u32) -> bool {
        self.urls.contains_key(&input)
    }

    /// Records which node has settled the URL `input`, if any.
    pub(super) fn set_downloaded(&mut self, input: u32, node: Option<&NodeId>) {
        let state = node.cloned().map_or(Downloading, Downloaded);
        self.urls.entry(input).and_modify(|old| *old = state.clone());
        if matches!(self.states.get(&input), Some(Downloading | Downloaded(_))) {
            self.set(input, Some(state));
        }
    }

    pub(super) fn is_downloaded_on(&self, node: &NodeId, input: u32) -> bool {
        matches!(self.urls.get(&input), Some(Downloaded(holder)) if holder == node)
    }

    /// Iterates over the URLs that wait for a task on `node`.
    pub(super) fn downloaded(&self, node: &NodeId) -> impl Iterator<Item = u32> + use<'_> {
        self.inputs(&Downloaded(node.clone()))
    }

    /// Returns whether an input is waiting that `node` may take.
    pub(super) fn has_work_for(&self, node: &NodeId, is_only_node: impl Fn() -> bool) -> bool {
        if self.is_suspended_on(node) {
            return false;
        }
        self.has_new_work_for(node)
            || self.by_state.contains_key(&Reserved(node.clone()))
            || self.next_retry(node, is_only_node).is_some()
    }

    /// Returns a failed input that `node` may retry. It retries its own failures only if it is the
    /// only node with the job's model.
    fn next_retry(&self, node: &NodeId, is_only_node: impl Fn() -> bool) -> Option<u32> {
        let may_retry =
            |state: &InputState| matches!(state, Failed(on) if on != node || is_only_node());
        self.sets(may_retry).flatten().copied().next()
    }

    /// Selects up to `count` inputs for `node`, in ascending order.
    pub(super) fn select(
        &self,
        node: &NodeId,
        is_only_node: impl Fn() -> bool,
        count: usize,
    ) -> Vec<u32> {
        // Retry it alone, because another input of its batch may have caused the error.
        let failed_url =
            || self.downloaded(node).take(count).find(|input| self.failures.contains_key(input));
        if let Some(failed) = self.next_retry(node, is_only_node).or_else(failed_url) {
            return vec![failed];
        }
        let is_foreign = |state: &InputState| matches!(state, Hinted(other) if other != node);
        let order = (self.inputs(&Reserved(node.clone())))
            .chain(self.inputs(&Requeued))
            .chain(self.downloaded(node))
            .chain(self.inputs(&Hinted(node.clone())))
            .chain(self.fresh(node));
        let mut chosen: Vec<u32> = order.take(count).collect();
        // Wasting another node's prefetch is better than idling. The inputs of shards move only
        // through `balance_holdings`.
        if !self.has_holders {
            let foreign = self.states.iter().filter(|(_, state)| is_foreign(state));
            chosen.extend(foreign.map(|(input, _)| *input).take(count - chosen.len()));
        }
        chosen.sort_unstable();
        chosen
    }

    /// Returns the number of inputs that only `node` may take.
    pub(super) fn reserved_for(&self, node: &NodeId) -> usize {
        self.count_of(&Reserved(node.clone()))
    }

    /// Selects an input that has not failed, or else the deferred one whose `turn` it is, if that
    /// `is_spare`.
    pub(super) fn select_for_recheck(
        &self,
        turn: usize,
        is_spare: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        // A deferred input may be unreadable for good, and would then never show that the node has
        // recovered. So deferred inputs come last, and take turns.
        let waiting =
            self.sets(|state| matches!(state, Fresh | Hinted(_) | Held(_) | Requeued | Failed(_)));
        let deferred = || self.inputs(&Deferred).nth(turn.checked_rem(self.count_of(&Deferred))?);
        waiting.flatten().next().copied().or_else(|| deferred().filter(|input| is_spare(*input)))
    }

    /// Iterates over the fresh inputs that may be assigned now, first those of which `node` has a
    /// replica, and then over those that are left to it.
    fn fresh(&self, node: &NodeId) -> impl Iterator<Item = u32> {
        static NONE: VecDeque<u32> = VecDeque::new();
        let waiting = self.sets(|state| matches!(state, Fresh | Hinted(_)));
        let oldest = waiting.filter_map(BTreeSet::first).min().map_or(0, |input| *input);
        // Without a horizon, nodes would keep to their own replicas, and the inputs on a slow node
        // would keep their pages open.
        let horizon = oldest.saturating_add((REORDER_WINDOWS * self.window) as u32);
        let is_near = move |input: &u32| *input < horizon;
        let local = self.local.get(node).unwrap_or(&NONE);
        let held = local.iter().copied().take_while(is_near);
        let held = held.filter(|input| self.states.get(input) == Some(&Fresh));
        let others = self.inputs(&Fresh).take_while(is_near);
        let others = others.filter(|input| local.binary_search(input).is_err());
        held.chain(others).chain(self.inputs(&Held(node.clone())))
    }

    /// Selects fresh inputs for `node` to prefetch, in a cluster of `node_count` nodes.
    ///
    /// Together with its earlier hints they fill [`PREFETCH_TASKS`] tasks of `size` inputs. Near
    /// the end of the job there are fewer, because prefetching what another node gets is wasted.
    pub(super) fn select_hints(
        &mut self,
        job: &Job,
        node: &NodeId,
        node_count: usize,
        size: usize,
        depth_max: usize,
    ) -> Vec<u32> {
        // Requeued inputs go to whichever node is free first, so they are never hinted.
        let waiting = self.waiting() - self.count_of(&Requeued);
        // Every other node will probably get a task before this one gets its next.
        let remaining_per_node = waiting.saturating_sub((node_count - 1) * size) / node_count;
        let hinted = Hinted(node.clone());
        let already_hinted = self.count_of(&hinted);
        let mut depth = depth_max.min(PREFETCH_TASKS * size);
        let may_be_remote = |source: &Source| {
            is_in_bucket(&source.root) || source.selection.format() != Format::Images
        };
        if job.inputs.listing().is_some_and(|listing| may_be_remote(&listing.source)) {
            depth = depth.max(PREFETCH_OBJECTS_MIN);
        }
        let missing = remaining_per_node.min(depth).saturating_sub(already_hinted);
        let mut chosen: Vec<u32> = self.fresh(node).take(missing).collect();
        chosen.sort_unstable();
        for input in &chosen {
            self.set(*input, Some(hinted.clone()));
        }
        self.fill_window(job);
        chosen
    }

    /// Drops the hints of `node`, which has lost its prefetched inputs.
    pub(super) fn clear_hints(&mut self, node: &NodeId) {
        for input in self.inputs(&Hinted(node.clone())).collect::<Vec<_>>() {
            self.set(input, Some(Fresh));
        }
    }

    /// Records that these inputs are part of one more task that is on time.
    pub(super) fn start(&mut self, job: &Job, inputs: &[u32]) {
        for &input in inputs {
            let state = match self.states.get(&input) {
                // A control has its row already, and so may an input of an earlier leader's task.
                _ if !self.needs_row(job, input) => continue,
                _ if failpoints::is_active(Failpoint::TaskTwice) => Requeued,
                Some(Running(tasks)) => Running(tasks + 1),
                _ => Running(1),
            };
            self.set(input, Some(state));
        }
        self.fill_window(job);
    }

    /// Records that a task with these inputs has ended or is late. Those that have neither a row
    /// nor another task are requeued.
    pub(super) fn stop(&mut self, inputs: &[u32]) {
        for input in inputs {
            let history = self.failures.get(input);
            let state = match self.states.get(input) {
                // An immediate retry of an unreadable input would take the place of readable
                // inputs.
                Some(Running(1)) if history.is_some_and(|history| history.is_set_aside) => Deferred,
                Some(Running(1)) => self.waiting_state(*input),
                // Another node runs it too, and may still deliver the row.
                Some(Running(tasks)) => Running(tasks - 1),
                _ => continue,
            };
            self.set(*input, Some(state));
        }
    }

    fn waiting_state(&self, input: u32) -> InputState {
        if let Some(state) = self.urls.get(&input) {
            return state.clone();
        }
        let failed_on = self.failures.get(&input).and_then(|history| history.failed_on.clone());
        failed_on.map_or(Requeued, Failed)
    }

    /// Returns whether [`Backlog::reserve_deferred`] must be called again.
    pub(super) fn has_deferred(&self) -> bool {
        self.by_state.keys().any(is_deferred)
    }

    /// Reserves each deferred input for the node that `next_reader` returns, if any.
    pub(super) fn reserve_deferred(&mut self, next_reader: impl Fn(u32) -> Option<NodeId>) {
        // Earlier reservations are decided again, because their nodes may have died or be cut off.
        for input in self.sets(is_deferred).flatten().copied().collect::<Vec<_>>() {
            let state = next_reader(input).map_or(Deferred, Reserved);
            if self.states[&input] != state {
                self.set(input, Some(state));
            }
        }
    }

    /// Returns whether a second node may run `input` speculatively. An input with a failure history
    /// is excluded, because it would probably fail on both, and a URL, because only one has it.
    pub(super) fn may_speculate(&self, input: u32) -> bool {
        self.states.get(&input) == Some(&Running(1))
            && !self.failures.contains_key(&input)
            && !self.is_url(input)
            // The second node would start over.
            && !self.is_partial(input)
    }

    pub(super) fn needs_row(&self, job: &Job, input: u32) -> bool {
        let unfinished =
            !job.has_row(input) && !matches!(self.states.get(&input), Some(Computed | Lost));
        input < self.open_end && unfinished
    }

    /// Defers `input` when its task ends.
    pub(super) fn set_aside(&mut self, input: u32) {
        self.failures.entry(input).or_default().is_set_aside = true;
    }

    /// Records that `node` has read `input`, and could not decode it or run the model on it. Returns
    /// whether that error becomes its row. The first one does not, nor does one that another input of
    /// the task may have caused.
    pub(super) fn confirm_error(&mut self, node: &NodeId, task_size: usize, input: u32) -> bool {
        let history = self.failures.entry(input).or_default();
        history.is_set_aside = false;
        // The first error may be the node's fault, such as a lack of memory.
        let has_failed_before = history.failed_on.is_some();
        history.failed_on = Some(node.clone());
        has_failed_before && task_size == 1
    }

    /// Records that the row of `input` is accepted.
    pub(super) fn finish(&mut self, input: u32) {
        self.set(input, Some(Computed));
    }

    /// Checks that every input without a row is accounted for, and that the running ones match
    /// `on_time`, which counts the on-time tasks of each input.
    pub(super) fn check_invariants(&self, job: &Job, on_time: &BTreeMap<u32, u32>) {
        for input in (0..job.total as u32).filter(|input| self.needs_row(job, *input)) {
            let state = self.states.get(&input);
            let tasks = on_time.get(&input);
            let is_consistent = match state {
                Some(Running(count)) => tasks == Some(count),
                Some(_) => tasks.is_none(),
                None => tasks.is_none() && input >= self.window_end,
            };
            let id = job.id;
            assert!(
                is_consistent,
                "job {id}: input {input} is in state {state:?}, but in {tasks:?} tasks"
            );
        }
    }
}
