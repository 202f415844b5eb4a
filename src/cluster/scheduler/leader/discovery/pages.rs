//! The pages of a job that the leader has *open*. Limiting them bounds the memory of the leader and
//! of all members.
//!
//! Only inputs of open pages are given to nodes. A page closes when each of its rows is held or
//! sealed. Logged rows still need the names in their page, so a job whose logged rows cannot be
//! stored soon stops (backpressure). A page must be loaded from SDFS before it opens. A batch of
//! SDFS files counts as a page that is always loaded.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use dlc_messages::scheduler::held::RowHead;
use dlc_messages::scheduler::leases::{Input, InputRef};
use dlc_types::InputSet;
use dlc_types::row::Row;
use dlc_types::source::listing::{ListedFile, PAGE_INPUTS_MAX};

use crate::state::{Inputs, Job, StoredInputs};

/// The leader opens no further page once its open pages have this many inputs.
/// [`OPEN_TASKS_PER_NODE`] raises this limit in a large cluster.
const OPEN_INPUTS: usize = 8 * PAGE_INPUTS_MAX;
/// The open pages suffice for this many tasks per node. That covers the inputs that are leased to
/// the node, and the finished inputs of pages that are still open.
const OPEN_TASKS_PER_NODE: usize = 6;

/// The pages of one job that the leader has in memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pages {
    /// The loaded pages, by their first inputs.
    loaded: BTreeMap<u32, Arc<[ListedFile]>>,
    /// The input ranges of the pages that are open, or open as soon as they are loaded, in order.
    window: Vec<Range<u32>>,
    /// The inputs of the open pages.
    described: InputSet,
    /// The inputs of the loaded pages that need no task, because the listing has their outcome.
    settled: InputSet,
    /// Whether a page with URLs was ever loaded.
    has_urls: bool,
}

impl Pages {
    /// Adds the page that begins with input `first`, unless it does not match the job's record of
    /// it. Returns whether the page was added.
    pub(super) fn insert(&mut self, job: &Job, first: u32, files: Arc<[ListedFile]>) -> bool {
        let split = job.inputs.listing().and_then(|listing| listing.splits.get(&first));
        if split.is_none_or(|split| split.inputs.len() != files.len()) {
            return false;
        }
        for (input, file) in (first..).zip(&*files) {
            if file.settled_outcome().is_some() {
                self.settled.insert(input..input + 1);
            }
            self.has_urls |= file.locator.as_ref().is_ok_and(|locator| locator.url().is_some());
        }
        self.loaded.insert(first, files);
        true
    }

    /// Closes and opens pages. The inputs `in_shards` have no pages. `capacity` is the sum of each
    /// node's largest task size.
    pub(super) fn catch_up(&mut self, job: &Job, in_shards: &InputSet, capacity: usize) {
        self.drop_closed(job);
        self.move_window(job, in_shards, capacity);
        self.described = self.window.iter().filter(|page| self.has(job, page)).cloned().collect();
    }

    fn drop_closed(&mut self, job: &Job) {
        self.loaded.retain(|&first, files| {
            let end = first + files.len() as u32;
            let is_open = job.next_without_row(first) < end
                || job.first_logged_row(first).is_some_and(|input| input < end);
            if !is_open {
                self.settled.remove(first..end);
            }
            is_open
        });
    }

    /// Returns whether the names of the inputs of `page` are known.
    pub(crate) fn has(&self, job: &Job, page: &Range<u32>) -> bool {
        job.inputs.listing().is_none() || self.loaded.contains_key(&page.start)
    }

    fn move_window(&mut self, job: &Job, in_shards: &InputSet, capacity: usize) {
        self.window.clear();
        // The destination may refuse the job, or have rows for some of its inputs.
        if job.awaits_destination() || job.obstacle().is_some() && !job.is_aborted() {
            return;
        }
        let inputs_max = OPEN_INPUTS.max(OPEN_TASKS_PER_NODE * capacity);
        let mut inputs = 0;
        for page in job.open_pages(in_shards) {
            inputs += page.len();
            self.window.push(page);
            if inputs >= inputs_max {
                break;
            }
        }
    }

    /// Returns the inputs of the open pages, whose names and locations the leader can send to a
    /// node.
    pub(crate) fn described(&self) -> &InputSet {
        &self.described
    }

    pub(super) fn has_urls(&self) -> bool {
        self.has_urls
    }

    /// Returns the first input of the page to load next. `leasable` counts the inputs that can
    /// still be leased. `capacity` is as for [`Pages::catch_up`].
    pub(super) fn next_to_load(&self, job: &Job, leasable: usize, capacity: usize) -> Option<u32> {
        job.inputs.listing()?;
        // Logged rows lack their names, so even an aborted job needs their pages to seal them.
        if let Some(page) = pages_with_logged_rows(job).find(|page| !self.has(job, page)) {
            return Some(page.start);
        }
        // Prefetch only when the leasable inputs are down to one page, or to one task per node.
        // That is early enough to hide the loading time.
        if job.is_aborted() || leasable > PAGE_INPUTS_MAX.max(capacity) {
            return None;
        }
        self.window.iter().find(|page| !self.has(job, page)).map(|page| page.start)
    }

    /// Returns the inputs of the loaded pages that need no task.
    pub(super) fn settled(&self) -> &InputSet {
        &self.settled
    }

    /// Returns the row of one of the [settled](Pages::settled) inputs.
    pub(super) fn settled_row(&self, job: &Job, input: u32) -> Row {
        let outcome = self.listed(input).settled_outcome().expect("the input is settled");
        self.input(job, input).head.complete(outcome)
    }

    /// Returns the names and locations of `inputs`, whose pages must be loaded.
    pub(crate) fn describe(&self, job: &Job, inputs: &InputSet) -> Vec<Arc<Input>> {
        inputs.indexes().map(|index| Arc::new(self.input(job, index))).collect()
    }

    /// Returns the name and location of an input whose page is loaded.
    pub(crate) fn input(&self, job: &Job, index: u32) -> Input {
        let mut run = job.table_run();
        let listing = match &job.inputs {
            Inputs::Stored(list) => return stored_input(list, index),
            Inputs::Listed(listing) => listing,
        };
        // `root_index` says which of the table's source directories an input is from. In a rerun,
        // the lookup of earlier rows has already added it to the inputs' identities, so it must not
        // be added again.
        if listing.source.selection.is_repeated()
            && let Some(run) = &mut run
        {
            run.root_index = None;
        }
        Input::listed(job.id, index, self.listed(index).clone(), run)
    }

    fn listed(&self, input: u32) -> &ListedFile {
        let (first, files) = self.loaded.range(..=input).next_back().expect("the page is loaded");
        &files[(input - first) as usize]
    }
}

fn stored_input(list: &StoredInputs, index: u32) -> Input {
    let at = index as usize;
    let head = RowHead {
        index,
        file: list.key(at).into(),
        truth: list.truth(at).map(String::from),
        kept: None,
        identity: None,
        upload_error: list.original(at).and_then(|original| original.error.clone()),
    };
    Input { head, content: InputRef::Stored(list.files[at].clone()), holders: Vec::new() }
}

/// Iterates over the input ranges of the pages that have logged rows, in order.
pub(crate) fn pages_with_logged_rows(job: &Job) -> impl Iterator<Item = Range<u32>> {
    let page_from = |input: u32| job.first_logged_row(input).map(|input| job.split_of(input));
    std::iter::successors(page_from(0), move |page| page_from(page.end))
}
