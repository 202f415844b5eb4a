//! The images that this node has read while it listed shards, until its tasks take them.

use std::collections::{BTreeMap, VecDeque};

use dlc_protocol::listing::Locator;
use dlc_protocol::types::JobId;

/// Beyond this size the oldest pages are dropped, and their tasks read the shard again. A job needs
/// two pages at a time.
const BYTES_MAX: usize = 512 << 20;

/// The pages with images that no task has taken, oldest first.
#[derive(Default)]
pub(crate) struct HeldImages(VecDeque<HeldPage>);

struct HeldPage {
    job: JobId,
    images: BTreeMap<Locator, Vec<u8>>,
    bytes: usize,
}

impl HeldImages {
    pub(crate) fn insert(&mut self, job: JobId, images: Vec<(Locator, Vec<u8>)>) {
        let Some((first, _)) = images.first() else { return };
        // A page may be listed twice.
        self.0.retain(|page| page.job != job || !page.images.contains_key(first));
        let bytes = images.iter().map(|(_, image)| image.len()).sum();
        self.0.push_back(HeldPage { job, images: images.into_iter().collect(), bytes });
        while self.0.iter().map(|page| page.bytes).sum::<usize>() > BYTES_MAX {
            self.0.pop_front();
        }
    }

    pub(crate) fn contains(&self, job: JobId, input: &Locator) -> bool {
        self.0.iter().any(|page| page.job == job && page.images.contains_key(input))
    }

    pub(crate) fn take(&mut self, job: JobId, input: &Locator) -> Option<Vec<u8>> {
        let image =
            self.0.iter_mut().filter(|page| page.job == job).find_map(|page| {
                page.images.remove(input).inspect(|image| page.bytes -= image.len())
            });
        self.0.retain(|page| !page.images.is_empty());
        image
    }

    pub(crate) fn forget(&mut self, job: JobId) {
        self.0.retain(|page| page.job != job);
    }
}
