//! Lists the next page in the background. Meanwhile, the coordinator checks the previous page for
//! results of earlier runs, and commits it to the Raft log.

use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use dlc_types::source::listing::{Cursor, ListedPage};

use crate::listing::Listing;
use dlc_storage::{IoThreads, Operation, RootError, record_progress};

/// How often a waiting thread checks whether the listing has stalled.
const POLL_PERIOD: Duration = Duration::from_millis(200);

/// A page that an I/O thread is producing in the background.
pub struct ReadAhead {
    cursor: Cursor,
    operation: Operation,
    result: Receiver<Result<(Listing, ListedPage), RootError>>,
}

impl ReadAhead {
    /// Starts the next page of `listing`. Returns `None` if all `threads` are stuck, or none can
    /// start.
    pub fn start(mut listing: Listing, threads: &IoThreads) -> Option<ReadAhead> {
        let cursor = listing.cursor().clone();
        let (sender, result) = sync_channel(1);
        let list = move || {
            let page = listing.next_page();
            // Nobody receives if another node was asked for the page.
            let _ = sender.send(page.map(|page| (listing, page)));
        };
        Some(ReadAhead { cursor, operation: threads.submit(list).ok()?, result })
    }

    /// Waits for the page, and returns it with the listing. Returns `None` if it does not begin at
    /// `cursor`, or has failed: the caller should list it again, because the fault may be gone by
    /// now.
    pub fn finish(self, cursor: &Cursor) -> Option<(Listing, ListedPage)> {
        while self.cursor == *cursor && self.operation.check().is_ok() {
            match self.result.recv_timeout(POLL_PERIOD) {
                // The loop checks the listing for stalls, so this wait must not count as one.
                Err(RecvTimeoutError::Timeout) => record_progress(),
                result => return result.ok()?.ok(),
            }
        }
        None
    }
}
