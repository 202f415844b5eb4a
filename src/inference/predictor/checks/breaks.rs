//! Tells a candidate in float32 that keeps breaking from one that was killed once.

use std::sync::{Arc, Weak};

use dlc_model::backend::Backend;

use crate::model::BatchError;

/// A break is forgiven once the candidate has computed this many rows after it.
const FORGIVING_ROWS: usize = 10_000;

/// The last break of a candidate's runners in one job, unless it is forgiven.
#[derive(Default)]
pub(super) struct Breaks {
    /// The runners that have broken. All batches that were under way report the same ones.
    last: Option<Weak<dyn Backend>>,
    rows_since: usize,
}

impl Breaks {
    /// Records that `backend` has broken with this `error`. Returns whether to give the candidate
    /// up, instead of having the node restart it.
    pub(super) fn record(&mut self, backend: &Arc<dyn Backend>, error: &BatchError) -> bool {
        let is_second =
            self.last.as_ref().is_some_and(|last| !last.ptr_eq(&Arc::downgrade(backend)));
        self.excuse(backend);
        // A time limit is too expensive to be repeated.
        is_second || error.is_timeout
    }

    /// Records that `backend` has broken, so that other batches which find it broken do not count.
    pub(super) fn excuse(&mut self, backend: &Arc<dyn Backend>) {
        *self = Breaks { last: Some(Arc::downgrade(backend)), rows_since: 0 };
    }

    pub(super) fn record_rows(&mut self, count: usize) {
        self.rows_since += count;
        if self.rows_since >= FORGIVING_ROWS {
            self.last = None;
        }
    }
}
