//! Keeps the inputs of a shard with the node that has listed them.
//!
//! Listing a shard reads its images, and another node would have to read them again. So a node
//! *holds* the pages that it has listed, and gets all their tasks. It lists the next page while it
//! works on the last one. Others take inputs from it only if it fails, or if they would be idle for
//! long. A new leader does not know the holders, which costs a second read of the open pages.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use dlc_protocol::types::NodeId;

use crate::backlog::Backlog;
use crate::jobs::Job;
use crate::{ActiveJob, Scheduler};

/// A node holds at most this many pages with unassigned inputs, which bounds its memory.
const PAGES_PER_NODE: usize = 2;
/// An idle node takes half of the inputs that a holder would need this long for.
const STEALING_TIME_MIN: Duration = Duration::from_secs(2);

/// The held pages of one job that have unassigned inputs, by their first inputs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holdings(BTreeMap<u32, (Range<u32>, NodeId)>);

impl Holdings {
    /// Records the `holder` of a page that is about to be committed. It replaces an earlier page
    /// with the same indexes, whose commit has failed.
    pub(crate) fn record(&mut self, first: u32, count: usize, holder: Option<&NodeId>) {
        self.0.remove(&first);
        let inputs = first..first.saturating_add(count as u32);
        self.0.extend(holder.map(|holder| (first, (inputs, holder.clone()))));
    }

    /// Tells the backlog who holds the inputs that have just `opened`.
    pub(crate) fn hand_over(&self, job: &Job, opened: Range<u32>, backlog: &mut Backlog) {
        for (inputs, holder) in self.0.values().filter(|(range, _)| opened.contains(&range.start)) {
            let inputs = inputs.clone().filter(|input| *input < opened.end && !job.has_row(*input));
            backlog.set_holder(inputs, holder);
        }
    }

    pub(crate) fn page_count(&self, node: &NodeId) -> usize {
        self.0.values().filter(|(_, holder)| holder == node).count()
    }

    /// Returns those of `nodes` that have room for another page, the neediest first.
    pub(crate) fn hungry_nodes<'a>(
        &mut self,
        nodes: &'a [NodeId],
        backlog: &Backlog,
    ) -> Vec<&'a NodeId> {
        self.0.retain(|first, (inputs, holder)| {
            // The backlog knows nothing of a page that is not open yet, but its images take memory.
            *first >= backlog.open_end() || backlog.holds_any(holder, inputs.clone())
        });
        let mut hungry = Vec::from_iter(nodes);
        hungry.retain(|node| self.page_count(node) < PAGES_PER_NODE);
        hungry.sort_by_key(|node| self.page_count(node));
        hungry
    }
}

impl Scheduler {
    /// Frees the inputs whose holders cannot run them, and moves some to nodes that have none.
    pub(crate) fn balance_holdings(&mut self, job: &Job) {
        let active = self.jobs.get(&job.id).filter(|active| active.backlog.has_holders());
        let Some(readers) = active.map(|active| self.readers(active).nodes) else { return };
        let (Some(active), Some(files)) = (self.jobs.get_mut(&job.id), self.files.get(&job.id))
        else {
            return;
        };
        let mut has_moved = active.backlog.release_all_but(&readers);
        // A node that is listing a page will soon have inputs of its own.
        for node in readers.iter().filter(|node| !files.lister.is_busy(node)) {
            if !active.backlog.has_new_work_for(node) && !active.backlog.is_suspended_on(node) {
                has_moved |= active.steal_for(node);
            }
        }
        if has_moved {
            self.competition_stale = true;
            self.wake();
        }
    }
}

impl ActiveJob {
    /// Gives `thief` the later half of the inputs of the holder that is furthest behind. Returns
    /// whether there was one.
    fn steal_for(&mut self, thief: &NodeId) -> bool {
        let backlogs = self.backlog.holders().filter_map(|(holder, inputs)| {
            Some((self.query_time(holder)? * inputs.len() as u32, inputs))
        });
        let longest = backlogs.max_by_key(|(time, _)| *time);
        // The thief must read the images again, which pays only if their holder would take long.
        let Some((_, inputs)) = longest.filter(|(time, _)| *time >= STEALING_TIME_MIN) else {
            return false;
        };
        let stolen = Vec::from_iter(inputs.iter().skip(inputs.len() / 2).copied());
        self.backlog.set_holder(stolen.into_iter(), thief);
        true
    }
}
