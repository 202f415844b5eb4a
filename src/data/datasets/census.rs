//! Adds up the sizes of the shards that a listing has not reached, for the job's progress.
//!
//! The coordinator pauses a listing while a few hundred shards are unread, so it learns of the last
//! shard only near the end of the job. The census is a second walk of the directory that runs ahead
//! of the listing. It keeps only a sum, so it has no effect on which inputs the job finds.

use std::time::Instant;

use dlc_types::source::listing::RelativePath;

use crate::source::Source;
use dlc_storage::{Entries, Entry, EntryKind, RootError};

/// A count of the bytes in the shards after some page of a listing.
pub(crate) struct Census {
    /// The entries that are not counted yet, or `None` once all are counted.
    entries: Option<Entries>,
    counted_bytes: u64,
    /// The size of the shards that the listing has reached since the census began.
    listed_bytes: u64,
}

impl Census {
    /// Begins to count the shards of `source` after the entry `after`.
    pub(crate) fn start(source: &Source, after: &RelativePath) -> Result<Census, RootError> {
        let entries = Some(source.entries(Some(after))?);
        Ok(Census { entries, counted_bytes: 0, listed_bytes: 0 })
    }

    /// Records that the listing has reached further shards, which have this many `bytes`.
    pub(crate) fn record_listed(&mut self, bytes: u64) {
        self.listed_bytes = self.listed_bytes.saturating_add(bytes);
    }

    /// Counts further shards, until all are counted or the `deadline` has passed.
    pub(crate) fn count_until(&mut self, deadline: Instant) -> Result<(), RootError> {
        while let Some(entries) = &mut self.entries
            && Instant::now() < deadline
        {
            match entries.next().transpose()? {
                Some(Entry { kind: EntryKind::File(stamp, _), .. }) => {
                    self.counted_bytes = self.counted_bytes.saturating_add(stamp.bytes);
                }
                Some(_) => {}
                None => self.entries = None,
            }
        }
        Ok(())
    }

    /// Returns the size of the shards that the listing has not reached, once all are counted.
    pub(crate) fn unlisted_bytes(&self) -> Option<u64> {
        self.entries.is_none().then(|| self.counted_bytes.saturating_sub(self.listed_bytes))
    }
}
