//! The pages (lists of consecutive inputs) of a job that the leader has open. Limiting the open
//! pages bounds the memory of the leader and of all members.
//!
//! Only inputs of open pages are given to nodes. A page closes when each of its rows is in a
//! worker's memory or in a committed Parquet file. *Logged* rows, which are only in the Raft log,
//! still need the names in their page. So a job whose logged rows cannot be stored soon stops
//! (backpressure). The pages of a directory's listing must be loaded from SDFS before they open. A
//! batch of SDFS files counts as a page that is always loaded.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::Identity;
use dlc_protocol::results::Row;
use dlc_protocol::scheduler::held::RowHead;
use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::leases::{Input, InputRef, TableRun};
use dlc_protocol::source::listing::{ListedFile, PAGE_INPUTS_MAX};

use crate::jobs::{Inputs, Job, StoredInputs};

/// The leader opens no further page of a dataset's listing once its open pages have this many
/// inputs. [`OPEN_TASKS_PER_NODE`] raises this limit in a large cluster.
const OPEN_INPUTS: usize = 8 * PAGE_INPUTS_MAX;
/// In a large cluster, the leader keeps enough pages of a dataset's listing open for this many
/// tasks per node. That covers the inputs that are leased to the node, and the finished inputs of
/// pages that are still open.
const OPEN_TASKS_PER_NODE: usize = 6;

/// The pages of one job's input listing that the leader has in memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pages {
    /// The loaded pages, by their first inputs.
    loaded: BTreeMap<u32, Arc<[ListedFile]>>,
    /// The input ranges of the pages whose inputs may be given to nodes, in order.
    window: Vec<Range<u32>>,
    /// The [settled](crate::settled) inputs of the loaded pages: the listing has their outcome, so
    /// they need no task.
    settled: InputSet,
    /// Whether a page with URLs was ever loaded.
    pub(crate) has_urls: bool,
    /// The sum of each node's largest task size, in inputs.
    pub(crate) cluster_capacity: usize,
}

impl Pages {
    /// Adds a page of the dataset's listing, unless it does not match the job's record of it.
    /// `first` is the index of its first input. Returns whether the page was added.
    pub(crate) fn insert(&mut self, job: &Job, first: u32, files: Arc<[ListedFile]>) -> bool {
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

    /// Drops the pages of the listing whose rows are all in workers' memory or in committed files.
    pub(crate) fn drop_closed(&mut self, job: &Job) {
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

    /// Decides from which pages of the listing nodes may get inputs now. The inputs `in_shards`
    /// have no pages.
    pub(crate) fn move_window(&mut self, job: &Job, in_shards: &InputSet) {
        self.window.clear();
        // The destination may refuse the job, or have rows for some of its inputs.
        if job.awaits_destination() {
            return;
        }
        let capacity = OPEN_INPUTS.max(OPEN_TASKS_PER_NODE * self.cluster_capacity);
        let mut inputs = 0;
        for page in job.open_pages(in_shards) {
            inputs += page.len();
            self.window.push(page);
            if inputs >= capacity {
                break;
            }
        }
    }

    /// Returns the inputs of the listing's open pages: the loaded pages whose inputs may currently
    /// be given to nodes.
    pub(crate) fn open_inputs(&self, job: &Job) -> InputSet {
        self.window.iter().filter(|page| self.has(job, page)).cloned().collect()
    }

    /// Returns the first input of the listing's page to load next. `leasable` counts the inputs
    /// that can still be leased to nodes.
    pub(crate) fn next_to_load(&self, job: &Job, leasable: usize) -> Option<u32> {
        job.inputs.listing()?;
        // Rows in the Raft log lack their file names, so even a cancelled job needs their pages to
        // write them to Parquet.
        if let Some(page) = pages_with_logged_rows(job).find(|page| !self.has(job, page)) {
            return Some(page.start);
        }
        // Prefetch only when the leasable inputs are down to one page, or to one task per node.
        // That is early enough to hide the loading time.
        if job.cancelled || leasable > PAGE_INPUTS_MAX.max(self.cluster_capacity) {
            return None;
        }
        self.window.iter().find(|page| !self.has(job, page)).map(|page| page.start)
    }

    /// Returns the inputs that need no task, because the dataset's listing already determines their
    /// outcome. Pages of the listing that are not loaded are left out.
    pub(crate) fn settled<'a>(&'a self, job: &'a Job) -> &'a InputSet {
        job.inputs.stored().map_or(&self.settled, |list| &list.retained)
    }

    /// Returns the row of one of the [settled](Pages::settled) inputs, which need no task.
    pub(crate) fn settled_row(&self, job: &Job, input: u32) -> Row {
        let outcome = match job.inputs {
            Inputs::Listed(_) => {
                self.listed(input).settled_outcome().expect("the input is settled")
            }
            Inputs::Stored(_) => Outcome::Retained,
        };
        self.input(job, input).head.complete(outcome)
    }

    /// Returns the names and locations of `inputs`, whose pages of the listing must be loaded.
    pub(crate) fn describe(&self, job: &Job, inputs: &InputSet) -> Vec<Arc<Input>> {
        inputs.indexes().map(|index| Arc::new(self.input(job, index))).collect()
    }

    /// Returns the name and location of an input whose page of the listing is loaded.
    pub(crate) fn input(&self, job: &Job, index: u32) -> Input {
        let mut run = job.table_run();
        let listing = match &job.inputs {
            Inputs::Stored(list) => return stored_input(list, index, run),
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

fn stored_input(list: &StoredInputs, index: u32, run: Option<TableRun>) -> Input {
    let at = index as usize;
    let serial = list.earlier_serial(index).unwrap_or(Identity::NO_SERIAL);
    let head = RowHead {
        index,
        file: list.key(at).into(),
        truth: list.truth(at).map(String::from),
        kept: None,
        identity: run.map(|run| run.identify(list.identity(at).with_serial(serial), index)),
        upload_error: list.original(at).and_then(|original| original.error.clone()),
    };
    Input { head, content: InputRef::Stored(list.files[at].clone()), holders: Vec::new() }
}

/// Iterates over the input ranges of the listing's pages that have rows only in the Raft log, in
/// order.
pub(crate) fn pages_with_logged_rows(job: &Job) -> impl Iterator<Item = Range<u32>> {
    let page_from = |input: u32| job.first_logged_row(input).map(|input| job.split_of(input));
    std::iter::successors(page_from(0), move |page| page_from(page.end))
}
