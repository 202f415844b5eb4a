//! The one session of a model on the CPU, and the choice of how it uses the compute threads.
//!
//! A session has its own copy of the weights, and its [`Threading`] is fixed. So a runner keeps
//! only the session that suits its rounds. It replaces that session once the unsuitable rounds in a
//! row have wasted more time than a replacement takes, as in the ski rental problem.

use std::time::{Duration, Instant};

use dlc_model::backend::BackendError;
use dlc_model::manifest::InputSpec;
use dlc_model::weights::WeightsFile;
use ort::session::Session;

use super::session::{SessionOptions, start_session};
use super::{release_freed_memory, while_releasing};

/// A session is replaced only after it has wasted at least this much time.
const WASTE_MIN: Duration = Duration::from_secs(1);
/// The share of its time that [`Threading::IntraOp`] wastes on a round with enough images for
/// [`Threading::PerImage`]. It was 4 to 15 % on two cores.
const INTRA_OP_WASTE: f64 = 0.1;

/// How a session uses the compute threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Threading {
    /// Each thread computes its own images. This is the fastest way, if no thread is left idle.
    PerImage,
    /// All threads share each operator.
    IntraOp,
    /// Like `IntraOp`, in a session that starts quickly and computes slowly. It suits the few images
    /// with which a GPU is checked.
    Occasional,
}

/// A session, and what is needed to replace it.
pub(super) struct CpuSession {
    session: Session,
    threading: Threading,
    /// How long it has taken to create the session.
    creation_time: Duration,
    /// The time that the other threading would have saved, since the last round that suited this
    /// one.
    waste: Duration,
}

impl CpuSession {
    /// Creates a session with its own copy of `weights`.
    pub(super) fn start(
        weights: &WeightsFile,
        input: &InputSpec,
        threading: Threading,
    ) -> Result<CpuSession, BackendError> {
        let started = Instant::now();
        let threads = match threading {
            Threading::PerImage => 1,
            Threading::IntraOp | Threading::Occasional => rayon::current_num_threads(),
        };
        let file = weights.map().map_err(BackendError::unreadable)?;
        let packs_weights = threading != Threading::Occasional;
        let options = SessionOptions { packs_weights, ..SessionOptions::new(threads, input) };
        let session = while_releasing(&file, || start_session(&file, options))?;
        release_freed_memory();
        let creation_time = started.elapsed();
        Ok(CpuSession { session, threading, creation_time, waste: Duration::ZERO })
    }

    /// Ends this session, and then creates one with another `threading`.
    pub(super) fn replace(
        self,
        weights: &WeightsFile,
        input: &InputSpec,
        threading: Threading,
    ) -> Result<CpuSession, BackendError> {
        drop(self);
        release_freed_memory();
        // The node has verified the file before the first session, which may be days ago.
        weights.verify_again()?;
        CpuSession::start(weights, input, threading)
    }

    pub(super) fn get(&self) -> &Session {
        &self.session
    }

    pub(super) fn threading(&self) -> Threading {
        self.threading
    }

    /// Returns whether to replace the session before a round that `best` suits.
    pub(super) fn should_yield_to(&self, best: Threading) -> bool {
        best != self.threading && self.waste > WASTE_MIN.max(self.creation_time)
    }

    /// Records a round that `best` would have suited. It has taken `elapsed`, and this session has
    /// run `parallel_batches` at once.
    pub(super) fn record(&mut self, best: Threading, elapsed: Duration, parallel_batches: usize) {
        let idle_share = 1.0 - parallel_batches as f64 / rayon::current_num_threads() as f64;
        self.waste = match self.threading {
            _ if self.threading == best => Duration::ZERO,
            Threading::PerImage => self.waste + elapsed.mul_f64(idle_share),
            Threading::IntraOp | Threading::Occasional => {
                self.waste + elapsed.mul_f64(INTRA_OP_WASTE)
            }
        };
    }
}
