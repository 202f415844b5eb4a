//! The inputs of one job that this node owns. See [`dlc_messages::scheduler::leases`].
//!
//! The leader changes the node's lease with updates, and takes each of the
//! node's tasks from it, so the node can download and decode ahead.

use crate::worker::downloads::Downloads;
use crate::worker::shard_reader::ShardReader;

use std::collections::BTreeMap;
use std::sync::Arc;

use dlc_messages::scheduler::leases::{Input, LeaseReport, LeaseUpdate, LeaseVersion, LeasedRead};
use dlc_messages::scheduler::task::{EncodedImage, Listed, TaskInput, TaskResult};
use dlc_types::downloads::{DownloadOrder, DownloadReport, DownloadState};
use dlc_types::parts::ShortDigest;
use dlc_types::source::listing::Locator;
use dlc_types::{InputSet, JobId, Member, NodeId, Time, View};

/// What the next report must say about a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Unreported {
    #[default]
    Nothing,
    ReadyInputs,
    AllInputs,
}

/// The inputs of one job that the leader has leased to this node, and how far each has got.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnLease {
    version: Option<LeaseVersion>,
    inputs: BTreeMap<u32, Arc<Input>>,
    /// The images that the node has read together with their shard.
    images: BTreeMap<u32, EncodedImage>,
    /// The digests of the files that were decoded. An unfinished input gets its row in a later
    /// task.
    digests: BTreeMap<u32, ShortDigest>,
    /// The keys of `inputs`. The other sets are subsets of this set.
    owned: InputSet,
    /// The inputs that a task can compute now. A URL is ready once its download has ended.
    ready: InputSet,
    /// The inputs that a task on this node has already begun. They are not decoded ahead.
    tried: InputSet,
    /// The inputs that no task has taken yet, and that the driver was told to decode ahead.
    prefetched: InputSet,
    /// The images of which the node has computed only some tiles or boxes, or that await an answer.
    unfinished: InputSet,
    /// The URLs that have failed before a server got the request.
    out_of_reach: InputSet,
    /// The state of the lease's downloads. `None` until the lease gets its first URL.
    downloads: Option<Box<Downloads>>,
    unreported: Unreported,
}

impl OwnLease {
    pub(super) fn has_urls(&self) -> bool {
        self.downloads.is_some()
    }

    pub(super) fn owned(&self) -> &InputSet {
        &self.owned
    }

    pub(super) fn unfinished(&self) -> &InputSet {
        &self.unfinished
    }

    pub(super) fn out_of_reach(&self) -> &InputSet {
        &self.out_of_reach
    }

    /// Applies the leader's `update`. If the update leases ranges of shards that this node has
    /// read, their contents are taken from `reader`.
    pub(super) fn update(&mut self, update: LeaseUpdate, mut reader: Option<&mut ShardReader>) {
        // Answer even a repeated update, because it shows that the last report was lost.
        self.report_all();
        if Some(update.version) <= self.version {
            return;
        }
        self.version = Some(update.version);
        self.remove(&self.owned.without(&update.inputs));
        self.insert(&update.inputs, update.described.into_iter().map(|input| (input, None)));
        for leased in update.reads {
            let (LeasedRead::Range { read, .. } | LeasedRead::Page(read)) = leased;
            // The read is gone if the node has restarted since. The next report then shows the
            // leader which inputs are missing.
            let Some(Listed { page, images }) =
                reader.as_mut().and_then(|reader| reader.take(read))
            else {
                continue;
            };
            let LeasedRead::Range { inputs, run, .. } = leased else {
                self.attach_images(images);
                continue;
            };
            let mut images = images.into_iter().peekable();
            let found = inputs.zip(page.files).map(|(index, file)| {
                let image = images.next_if(|(locator, _)| file.locator.as_ref() == Ok(locator));
                (
                    Arc::new(Input::listed(update.job, index, file, run)),
                    image.map(|(_, image)| image),
                )
            });
            self.insert(&update.inputs, found);
        }
    }

    /// Adds each of the `new` inputs that is in the set `leased`.
    fn insert(
        &mut self,
        leased: &InputSet,
        new: impl Iterator<Item = (Arc<Input>, Option<EncodedImage>)>,
    ) {
        let mut files = Vec::new();
        let mut urls = Vec::new();
        for (input, image) in new.filter(|(input, _)| leased.contains(&input.head.index)) {
            let index = input.head.index;
            // A retry on the same node keeps its image or its download, but the nodes that hold its
            // SDFS replicas may have changed.
            if let Some(known) = self.inputs.get_mut(&index) {
                *known = input;
                continue;
            }
            match input.content.url() {
                Some(url) => {
                    self.downloads.get_or_insert_default().add(index, url.clone());
                    urls.push(index);
                }
                None => files.push(index),
            }
            self.inputs.insert(index, input);
            self.images.extend(image.map(|image| (index, image)));
        }
        let files = InputSet::from_iter(files);
        self.ready.add(&files);
        self.owned.add(&files);
        self.owned.add(&InputSet::from_iter(urls));
    }

    /// Attaches the `images` that were read from a shard to their leased inputs. An image has no
    /// such input if the leader has left it out, because an earlier run has computed it.
    fn attach_images(&mut self, images: Vec<(Locator, EncodedImage)>) {
        let mut images = BTreeMap::from_iter(images);
        for (index, input) in &self.inputs {
            if !self.images.contains_key(index)
                && let Some(image) = input.content.locator().and_then(|at| images.remove(at))
            {
                self.images.insert(*index, image);
            }
        }
    }

    fn remove(&mut self, inputs: &InputSet) {
        let removed = self.owned.subtract(inputs);
        for subset in [
            &mut self.ready,
            &mut self.tried,
            &mut self.prefetched,
            &mut self.unfinished,
            &mut self.out_of_reach,
        ] {
            subset.subtract(&removed);
        }
        for index in removed.indexes() {
            self.inputs.remove(&index);
            self.images.remove(&index);
            self.digests.remove(&index);
            if let Some(downloads) = &mut self.downloads {
                downloads.remove(index);
            }
        }
    }

    /// Returns the size of the images in the lease, in bytes.
    pub(super) fn image_bytes(&self) -> usize {
        self.images.values().map(|image| image.0.len()).sum()
    }

    /// Drops cached images from the end of the lease, until `wanted` bytes are freed or no image is
    /// left. Returns the number of bytes freed.
    pub(super) fn drop_images(&mut self, wanted: usize) -> usize {
        let mut freed = 0;
        while freed < wanted
            && let Some((_, image)) = self.images.pop_last()
        {
            freed += image.0.len();
        }
        freed
    }

    /// Marks the `assigned` inputs that are ready or unfinished as tried, and returns them in
    /// order.
    pub(super) fn begin_task(&mut self, assigned: &InputSet) -> Vec<Arc<Input>> {
        let mut inputs = self.ready.common(assigned);
        inputs.add(&self.unfinished.common(assigned));
        self.tried.add(&inputs);
        self.prefetched.subtract(&inputs);
        inputs.indexes().map(|index| self.inputs[&index].clone()).collect()
    }

    /// Describes the input with this `index` for the threads that read it.
    pub(super) fn task_input(&self, index: u32, view: &View) -> TaskInput {
        let Input { head, content, holders } = &*self.inputs[&index];
        TaskInput {
            index,
            content: content.clone(),
            holders: live_holders(holders, view),
            image: self.images.get(&index).cloned(),
            version: head.identity.and_then(|identity| identity.version_of_entry()),
            needs_digest: head.identity.is_some_and(|identity| identity.is_file()),
        }
    }

    /// Remembers the digests in `result`, and replaces them by those of all its rows.
    pub(super) fn complete_digests(&mut self, result: &mut TaskResult) {
        let digests = result.digests.drain(..);
        self.digests.extend(digests.filter(|(index, _)| self.inputs.contains_key(index)));
        for (index, _) in &result.rows {
            result.digests.extend(self.digests.get(index).map(|digest| (*index, *digest)));
        }
    }

    /// Drops the computed inputs of a task. A failed input stays until the leader has decided about
    /// it, so that a retry on this node need not read it again.
    pub(super) fn end_task(&mut self, computed: &InputSet, unfinished: &InputSet) {
        self.remove(computed);
        self.unfinished = self.owned.common(unfinished);
        self.unreported = self.unreported.max(Unreported::ReadyInputs);
    }

    /// Returns the inputs to decode ahead of their tasks: the next `depth` ready, untried inputs,
    /// except for the inputs that an earlier call has returned.
    pub(super) fn prefetch(&mut self, depth: usize, view: &View) -> Vec<TaskInput> {
        let new = self.ready.without(&self.tried).lowest(depth).without(&self.prefetched);
        self.prefetched.add(&new);
        new.indexes().map(|index| self.task_input(index, view)).collect()
    }

    /// Returns the next request to the downloader to start and poll URLs, if that request is due.
    pub(super) fn poll_downloads(&mut self, now: Time, job: JobId) -> Option<DownloadOrder> {
        self.downloads.as_mut()?.poll_order(now, job)
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.downloads.as_ref()?.poll_timeout()
    }

    /// Handles the downloader's report. Returns whether some URLs have become ready.
    pub(super) fn handle_downloads(&mut self, now: Time, report: DownloadReport) -> bool {
        let Some(downloads) = &mut self.downloads else { return false };
        let mut has_update = false;
        for (index, state) in downloads.handle_report(now, report) {
            if state == DownloadState::Missing {
                self.ready.remove(index..index + 1);
                continue;
            }
            assert!(self.owned.contains(&index), "a download ends with its input");
            if state == DownloadState::Unreachable {
                self.out_of_reach.insert(index..index + 1);
            } else {
                self.out_of_reach.remove(index..index + 1);
            }
            self.ready.insert(index..index + 1);
            self.unreported = self.unreported.max(Unreported::ReadyInputs);
            has_update = true;
        }
        has_update
    }

    /// Makes the next report to the leader name all inputs of the lease, and not only the ready
    /// ones.
    pub(super) fn report_all(&mut self) {
        self.unreported = Unreported::AllInputs;
    }

    /// Returns a report on this lease for the leader, or `None` if there is nothing to report.
    pub(super) fn take_report(&mut self, job: JobId) -> Option<LeaseReport> {
        let inputs = match std::mem::take(&mut self.unreported) {
            Unreported::Nothing => return None,
            Unreported::ReadyInputs => None,
            Unreported::AllInputs => Some(self.owned.clone()),
        };
        let downloads = self.downloads.as_deref();
        Some(LeaseReport {
            job,
            version: self.version?,
            inputs,
            ready: self.ready.clone(),
            unfinished: self.unfinished.clone(),
            spare: downloads.map(Downloads::spare).unwrap_or_default(),
            delay: downloads.and_then(|downloads| downloads.delay.clone()),
        })
    }
}

/// Returns those of the nodes with a replica that are members in `view`.
pub(super) fn live_holders(holders: &[NodeId], view: &View) -> Vec<Member> {
    holders.iter().filter_map(|node| view.members.get(node).cloned()).collect()
}

#[cfg(test)]
mod tests {
    use dlc_types::source::listing::ListedFile;

    use super::*;

    const JOB: JobId = JobId(0);

    fn locator(address: &str) -> Locator {
        Locator::Address(address.into())
    }

    fn lease_of(addresses: &[&str]) -> OwnLease {
        let mut lease = OwnLease::default();
        let inputs = (0..).zip(addresses).map(|(index, address)| {
            let file = ListedFile::new(address.to_string(), Ok(locator(address)));
            (Arc::new(Input::listed(JOB, index, file, None)), None)
        });
        lease.insert(&(0..addresses.len() as u32).into(), inputs);
        lease
    }

    #[test]
    fn each_image_goes_to_its_own_input_and_the_last_images_are_dropped_first() {
        let mut lease = lease_of(&["/a", "/b", "/c"]);
        let image = |address: &str| EncodedImage(Arc::new(address.into()));
        lease.attach_images(["/c", "/unchanged", "/a"].map(|at| (locator(at), image(at))).into());
        let images = |lease: &OwnLease| {
            [0, 1, 2].map(|index| lease.task_input(index, &View::default()).image)
        };
        assert_eq!(images(&lease), [Some(image("/a")), None, Some(image("/c"))]);
        assert_eq!(lease.drop_images(1), 2);
        assert_eq!(images(&lease), [Some(image("/a")), None, None]);
    }

    #[test]
    fn a_url_that_the_downloader_has_forgotten_is_downloaded_again() {
        let mut lease = lease_of(&["https://host/a"]);
        let mut poll = |state| {
            let now = lease.poll_timeout().expect("a poll is due");
            let order = lease.poll_downloads(now, JOB).expect("an order");
            let report = DownloadReport { job: JOB, states: vec![state], delay: None };
            lease.handle_downloads(now, report);
            (order.urls.len(), lease.ready.count())
        };
        assert_eq!(poll(DownloadState::Settled), (1, 1));
        assert_eq!(poll(DownloadState::Missing), (0, 0));
        assert_eq!(poll(DownloadState::Settled), (1, 1));
    }

    #[test]
    fn a_report_that_nobody_has_ordered_is_ignored() {
        let report = DownloadReport { job: JOB, states: vec![DownloadState::Settled], delay: None };
        for address in ["/file", "https://host/a"] {
            assert!(!lease_of(&[address]).handle_downloads(Time(0), report.clone()));
        }
    }
}
