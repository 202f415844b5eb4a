//! The status of a job in the replicated state.
//!
//! ```text
//! Running ◄──► Paused
//!    │           │
//!    ├───────────┴──► Stopping ──► Ended
//!    └───────────────────────────► Ended
//! ```
//!
//! A paused job ends too, if the tasks that were running have given it its last rows.

use dlc_types::WallTime;
use serde::{Deserialize, Serialize};

/// Where a job is in its life.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Status {
    Running,
    /// The job gets no new task. Rows of running tasks still count.
    Paused,
    /// The job accepts no further rows, and stores those that it has.
    Stopping(Abort),
    Ended {
        /// When the result file was committed.
        at: WallTime,
        abort: Option<Abort>,
    },
}

/// Why a job stops early.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Abort {
    Cancelled,
    /// The job cannot go on. The text says what went wrong, and what to do.
    Failed(String),
}

impl Status {
    pub(super) fn abort(&self) -> Option<&Abort> {
        match self {
            Status::Running | Status::Paused => None,
            Status::Stopping(abort) => Some(abort),
            Status::Ended { abort, .. } => abort.as_ref(),
        }
    }

    /// Stops the job, unless it is stopping or has ended. The first cause thus stays.
    pub(super) fn stop(&mut self, abort: Abort) {
        if matches!(self, Status::Running | Status::Paused) {
            *self = Status::Stopping(abort);
        }
    }

    pub(super) fn end(&mut self, at: WallTime) {
        *self = Status::Ended { at, abort: self.abort().cloned() };
    }
}
