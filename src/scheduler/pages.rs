//! The pages of a job that the leader has open, which bound its memory and that of all members.
//!
//! Only inputs of open pages are assigned. A page closes when its rows are held or sealed, so a job
//! whose logged rows cannot be stored soon stops (backpressure). The pages of a shared directory
//! must be loaded from SDFS before they open.
//!
//! In a job with a table, the listing *settles* the outcome of some inputs. Their rows are sealed
//! before their page opens, so no task ever gets them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use dlc_protocol::held::RowHead;
use dlc_protocol::listing::{ListedFile, PAGE_INPUTS_MAX, SharedFile};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::Identity;
use dlc_protocol::results::Row;
use dlc_protocol::scheduler::InputRef;
use rangemap::RangeSet;

use crate::jobs::{Inputs, Job};

/// No further page opens once the open ones have this many inputs, and this many tasks for each node:
/// its running one, its hints, and the rows that wait for the rest of their pages.
const OPEN_INPUTS: usize = 8 * PAGE_INPUTS_MAX;
const OPEN_TASKS_PER_NODE: usize = 4;

/// The loaded pages of one job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pages {
    /// By their first inputs.
    loaded: BTreeMap<u32, Arc<[ListedFile]>>,
    /// Their settled inputs.
    settled: RangeSet<u32>,
    /// The number of inputs in the largest tasks of all nodes together.
    pub(crate) cluster_capacity: usize,
}

impl Pages {
    /// Adds a page, unless it does not match the job's record of it.
    pub(crate) fn insert(&mut self, job: &Job, first: u32, files: Arc<[ListedFile]>) -> bool {
        let is_valid = job.page_of(first) == (first..first + files.len() as u32);
        if is_valid {
            let settled =
                (first..).zip(&*files).filter(|(_, file)| file.settled_outcome().is_some());
            self.settled.extend(settled.map(|(input, _)| input..input + 1));
            self.loaded.insert(first, files);
        }
        is_valid
    }

    /// Drops the pages whose rows are all held or sealed.
    pub(crate) fn drop_closed(&mut self, job: &Job) {
        let Some(&last) = self.loaded.keys().next_back() else { return };
        let open = job.open_pages().map(|page| page.start).take_while(|first| *first <= last);
        let open: Vec<u32> = open.collect();
        for (first, files) in self.loaded.extract_if(.., |first, _| !open.contains(first)) {
            self.settled.remove(first..first + files.len() as u32);
        }
    }

    /// Returns whether the names of the inputs of `page` are known.
    pub(crate) fn has(&self, job: &Job, page: &Range<u32>) -> bool {
        job.inputs.listing().is_none() || self.loaded.contains_key(&page.start)
    }

    /// Returns the index before which every input is done or in an open page.
    pub(crate) fn open_end(&self, job: &Job) -> u32 {
        // The destination may refuse the job, or have rows for some of its inputs.
        if job.awaits_destination() {
            return 0;
        }
        let closed = self.with_room(job).find(|(page, has_room)| {
            !has_room || !self.has(job, page) || self.lacks_settled_rows(job, page)
        });
        closed.map_or(job.total as u32, |(page, _)| page.start)
    }

    /// Iterates over the pages that are still needed, each with whether those before it leave room
    /// for it.
    fn with_room<'a>(&self, job: &'a Job) -> impl Iterator<Item = (Range<u32>, bool)> + 'a {
        let capacity = OPEN_INPUTS.max(OPEN_TASKS_PER_NODE * self.cluster_capacity);
        job.open_pages().scan(0, move |open_inputs, page| {
            let has_room = *open_inputs < capacity;
            *open_inputs += page.len();
            Some((page, has_room))
        })
    }

    /// Returns a page that waits for the rows of its settled inputs.
    pub(crate) fn next_to_settle(&self, job: &Job) -> Option<Range<u32>> {
        let upcoming = self.with_room(job).take_while(|(_, has_room)| *has_room);
        upcoming.map(|(page, _)| page).find(|page| self.lacks_settled_rows(job, page))
    }

    fn settled<'a>(&'a self, job: &'a Job) -> &'a RangeSet<u32> {
        job.inputs.stored().map_or(&self.settled, |list| &list.retained)
    }

    fn lacks_settled_rows(&self, job: &Job, page: &Range<u32>) -> bool {
        self.settled(job).overlapping(page).any(|inputs| {
            job.next_without_row(inputs.start.max(page.start)) < inputs.end.min(page.end)
        })
    }

    /// Iterates over the rows that the settled inputs of `page` still lack.
    pub(crate) fn settled_rows(&self, job: &Job, page: Range<u32>) -> impl Iterator<Item = Row> {
        let inputs = page.filter(|input| self.settled(job).contains(input) && !job.has_row(*input));
        inputs.filter_map(|input| {
            let outcome = match job.inputs {
                Inputs::Listed(_) => self.listed(input).settled_outcome()?,
                _ => Outcome::Retained,
            };
            Some(self.head(job, input).complete(outcome))
        })
    }

    /// Returns a page to load: one with logged rows, or one that tasks will soon reach.
    /// `next_input` is the first input that the scheduler has not considered yet.
    pub(crate) fn next_to_load(&self, job: &Job, next_input: u32) -> Option<u32> {
        job.inputs.listing()?;
        // One page of lead hides the time to load it.
        let horizon = next_input.saturating_add(PAGE_INPUTS_MAX as u32);
        let upcoming = self
            .with_room(job)
            .take_while(|(page, has_room)| *has_room && page.start <= horizon && !job.cancelled);
        // Logged rows have no names, so even a cancelled job needs their pages to seal them.
        let mut wanted = pages_with_logged_rows(job).chain(upcoming.map(|(page, _)| page));
        wanted.find(|page| !self.has(job, page)).map(|page| page.start)
    }

    /// # Panics
    /// If its page is not loaded.
    fn listed(&self, input: u32) -> &ListedFile {
        let (first, files) = self.loaded.range(..=input).next_back().expect("the page is loaded");
        &files[(input - first) as usize]
    }

    /// Iterates over the URLs in the pages that begin within `inputs`, each with its index.
    pub(crate) fn urls(&self, inputs: Range<u32>) -> impl Iterator<Item = (u32, &Arc<str>)> {
        let pages = self.loaded.iter().filter(move |(first, _)| inputs.contains(first));
        let files = pages.flat_map(|(first, files)| (*first..).zip(&**files));
        files.filter_map(|(index, file)| Some((index, file.locator.as_ref().ok()?.url()?)))
    }

    /// Returns the content of an input of an open page.
    pub(crate) fn input(&self, job: &Job, index: u32) -> InputRef {
        match &job.inputs {
            Inputs::Stored(list) => InputRef::Stored(list.files[index as usize].clone()),
            Inputs::Listed(_) => {
                let locator = self.listed(index).locator.clone();
                InputRef::Shared(SharedFile { job: job.id, index, locator, is_control: false })
            }
        }
    }

    /// Returns what the listing knows about the row of an input of an open page.
    pub(crate) fn head(&self, job: &Job, index: u32) -> RowHead {
        let mut identity = self.identity(job, index);
        // An input always gets the same serial, so a row that is written twice replaces its copy.
        if let Some(identity) = &mut identity
            && let Some(first_epoch) = job.writing.as_ref().and_then(|writing| writing.first_epoch)
            && identity.lacks_serial()
        {
            *identity = identity.with_serial(Identity::new_serial(first_epoch, index));
        }
        let Some(list) = job.inputs.stored() else {
            let ListedFile { key, truth, kept, .. } = self.listed(index).clone();
            return RowHead { index, file: key, truth, kept, identity, upload_error: None };
        };
        let at = index as usize;
        RowHead {
            index,
            file: list.key(at).into(),
            truth: list.truth(at).map(String::from),
            kept: None,
            identity,
            upload_error: list.original(at).and_then(|original| original.error.clone()),
        }
    }

    /// Returns the size of the name, the true label and the kept values of an input of an open
    /// page.
    pub(crate) fn head_bytes(&self, job: &Job, index: u32) -> usize {
        if let Some(list) = job.inputs.stored() {
            let at = index as usize;
            return list.key(at).len() + list.truth(at).map_or(0, str::len);
        }
        let ListedFile { key, truth, kept, .. } = self.listed(index);
        let kept_bytes = kept.as_ref().map_or(0, |values| values.0.len());
        key.len() + truth.as_ref().map_or(0, String::len) + kept_bytes
    }

    /// Returns whether the job's table may have a result for an input of an open page. A member of
    /// a shard may have a result from another revision of the shard, which no lookup finds.
    pub(crate) fn may_have_result(&self, job: &Job, index: u32) -> bool {
        let listing = job.inputs.listing();
        if listing.is_some_and(|listing| !listing.source.selection.is_repeated()) {
            return false;
        }
        self.identity(job, index).is_some_and(|identity| !identity.lacks_serial())
    }

    /// Returns the identity of an input in the job's table, with the serial of any earlier row.
    fn identity(&self, job: &Job, index: u32) -> Option<Identity> {
        let root_index = job.writing.as_ref()?.root_index;
        match &job.inputs {
            Inputs::Stored(list) => {
                let serial = list.earlier_serial(index).unwrap_or(Identity::NO_SERIAL);
                Some(list.identity(index as usize).below_root(root_index).with_serial(serial))
            }
            // The lookup has put the table's identities into the page.
            Inputs::Listed(listing) if listing.source.selection.is_repeated() => {
                self.listed(index).identity
            }
            Inputs::Listed(_) => Some(self.listed(index).identity?.below_root(root_index)),
        }
    }
}

/// Iterates over the pages that have logged rows, in order.
pub(crate) fn pages_with_logged_rows(job: &Job) -> impl Iterator<Item = Range<u32>> {
    let page_from = |input: u32| job.first_logged_row(input).map(|input| job.page_of(input));
    std::iter::successors(page_from(0), move |page| page_from(page.end))
}
