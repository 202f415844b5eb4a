//! Chooses the arithmetic of each batch, for a job with `--precision half`.
//!
//! Each model of such a job begins in float32. Its first images also run in bfloat16, as a
//! [`Sample`] whose rows are only compared. Later images run in bfloat16 if that sample agrees.
//!
//! ```text
//! Sampling ── agrees ──► Bfloat16
//!    │                      │ fails where float32 does not
//!    └── anything else ─────┴──► Float32, for the rest of the job
//! ```
//!
//! Only float32 can blame an image: a batch that fails in bfloat16 runs again in float32.

mod reference;
mod sample;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dlc_image::View;
use dlc_model::backend::{Backend, Bfloat16Backend};
use dlc_model::manifest::Architecture;
use dlc_os::compute_threads;
use dlc_os::processor::Bfloat16Support;
use dlc_types::failure::{Failure, Fault};
use dlc_types::model::OutputKind;
use dlc_types::model::precision::{Arithmetic, ArithmeticChoice};
use dlc_types::outcome::Outcome;
use parking_lot::Mutex;

use self::reference::{Reference, is_blank};
use self::sample::{SAMPLE_IMAGES, Sample};
use crate::model::{BatchError, LoadedModel, PassContext, RowSpec};

/// The longest reason in a job's record. A reason may quote the error of an untrusted runner.
const REASON_BYTES_MAX: usize = 400;

/// What one job, or one predictor, has found out about bfloat16 on this machine.
#[derive(Default)]
pub struct PrecisionChecks {
    /// The state of each model, by its name and task.
    states: Mutex<BTreeMap<(String, &'static str), State>>,
    /// Whether a runner in bfloat16 has broken since [`PrecisionChecks::take_runner_failure`].
    has_broken_runner: AtomicBool,
}

/// The arithmetic of one model. A decision has its reason, as a line for the user.
enum State {
    Sampling(Sample),
    Bfloat16(String),
    Float32(String),
}

impl State {
    fn bfloat16(speedup: Option<f64>, sample: &Sample) -> State {
        let speed = match speedup {
            Some(speedup) => format!("bfloat16 is {speedup:.1} times as fast here"),
            None => "using bfloat16 without timing it (DLC_BFLOAT16=always)".into(),
        };
        State::Bfloat16(format!("{speed}; on {SAMPLE_IMAGES} of your images, {sample}"))
    }

    fn float32(model: &LoadedModel, cause: impl Display) -> State {
        let mut reason = format!("using {}, because {cause}", model.backend.arithmetic());
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        State::Float32(reason.replace(char::is_control, " "))
    }
}

impl PrecisionChecks {
    /// Returns the arithmetic in which `model` computes its next rows.
    pub fn choice(&self, model: &LoadedModel) -> ArithmeticChoice {
        let mut arithmetic = model.backend.arithmetic();
        let mut reasons = Vec::new();
        for ((name, _), state) in self.states.lock().iter() {
            let (State::Bfloat16(reason) | State::Float32(reason)) = state else { continue };
            if matches!(state, State::Bfloat16(_)) {
                arithmetic = Arithmetic::Bfloat16;
            }
            let is_one_of_several = model.manifest.is_composite();
            reasons.push(if is_one_of_several {
                format!("{name}: {reason}")
            } else {
                reason.clone()
            });
        }
        let could_gain_from_half = model.bfloat16.is_none()
            && Bfloat16Support::of_this_machine() == Bfloat16Support::Matrix
            && !model.backend.placement().is_on_gpu
            // LeNet's matrices are too small for AMX.
            && model.manifest.architecture != Architecture::Lenet;
        ArithmeticChoice { arithmetic, reasons, could_gain_from_half }
    }

    /// Returns a failure if a runner in bfloat16 has broken, so that the node replaces it for other
    /// jobs. This job no longer uses that runner, and so causes no further restart.
    pub(crate) fn take_runner_failure(&self) -> Option<Failure> {
        let has_broken = self.has_broken_runner.swap(false, Ordering::SeqCst);
        let reason = "its runner in bfloat16 has ended";
        has_broken.then(|| Failure { fault: Fault::Transient, reason: reason.into() })
    }
}

/// Runs the batches of one model that may use bfloat16.
pub(crate) struct HalfPrecision<'a> {
    pub(crate) model: &'a LoadedModel,
    pub(crate) spec: &'a RowSpec,
    pub(crate) context: PassContext<'a>,
}

impl HalfPrecision<'_> {
    /// Returns a row or an error for each view, in bfloat16 once the sample has agreed.
    pub(crate) fn run(&self, mut views: &[Arc<View>]) -> Result<Vec<Outcome>, BatchError> {
        let bfloat16 = match self.model.bfloat16.as_ref().expect("the model has half precision") {
            Ok(bfloat16) => bfloat16,
            Err(obstacle) => {
                self.stay_in_float32(obstacle);
                return self.run_in_float32(views);
            }
        };
        // OpenVINO narrows integers to 32 bits, which a sample need not reveal.
        let output = &self.spec.output;
        if output.kind == OutputKind::Raw && output.outputs.iter().any(|output| output.is_integer) {
            self.stay_in_float32("the raw outputs include integers, which must be exact");
            return self.run_in_float32(views);
        }
        // The lock makes a concurrent batch wait for the verdict.
        let (mut outcomes, is_accepted) = self.with_state(|state| {
            let mut outcomes = Vec::new();
            while let State::Sampling(sample) = state
                && !views.is_empty()
            {
                let (first, rest) = views.split_at(sample.next_batch_size().min(views.len()));
                outcomes.extend(self.run_and_sample(first, bfloat16, state)?);
                views = rest;
            }
            Ok((outcomes, matches!(state, State::Bfloat16(_))))
        })?;
        // OpenVINO gives each image one thread, whereas float32 can spread an image over all.
        let is_faster = bfloat16
            .speedup
            .is_none_or(|speedup| speedup * views.len() as f64 >= compute_threads::count() as f64);
        match views {
            [] => {}
            _ if is_accepted && is_faster => {
                outcomes.extend(self.run_in_bfloat16(views, &*bfloat16.backend)?)
            }
            _ => outcomes.extend(self.run_in_float32(views)?),
        }
        Ok(outcomes)
    }

    fn with_state<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let key = (self.model.name.clone(), self.spec.output.kind.name());
        let mut states = self.context.checks.states.lock();
        work(states.entry(key).or_insert_with(|| State::Sampling(Sample::default())))
    }

    fn stay_in_float32(&self, cause: impl Display) {
        self.with_state(|state| {
            // The first cause explains the later ones.
            if !matches!(state, State::Float32(_)) {
                *state = State::float32(self.model, cause);
            }
        });
    }

    /// Returns the rows of `views` in float32, and adds the suitable views to the sample.
    fn run_and_sample(
        &self,
        views: &[Arc<View>],
        bfloat16: &Bfloat16Backend,
        state: &mut State,
    ) -> Result<Vec<Outcome>, BatchError> {
        let HalfPrecision { model, spec, context } = *self;
        let State::Sampling(sample) = state else { unreachable!("the caller has checked that") };
        let mut references = Vec::new();
        let outcomes = model.run_in_float32(views, spec, context, &mut |view, tensors| {
            if references.len() < sample.missing() && !is_blank(&view.image) {
                match Reference::new(model, spec, view, tensors, context.stop) {
                    Some(reference) => references.push(reference),
                    None => sample.skip_empty_result(),
                }
            }
        })?;
        sample.record_unsuitable(views.len().saturating_sub(references.len()));
        match self.compare(&references, &*bfloat16.backend, sample) {
            Err(cause) => *state = State::float32(model, cause),
            Ok(()) if sample.missing() == 0 => *state = State::bfloat16(bfloat16.speedup, sample),
            Ok(()) if sample.is_hopeless() => *state = State::float32(model, Rejection::Untestable),
            Ok(()) => {}
        }
        Ok(outcomes)
    }

    /// Runs the images of `references` in bfloat16, and adds their rows to `sample`.
    fn compare(
        &self,
        references: &[Reference],
        backend: &dyn Backend,
        sample: &mut Sample,
    ) -> Result<(), Rejection> {
        if references.is_empty() {
            return Ok(());
        }
        let HalfPrecision { model, spec, context } = *self;
        let views = Vec::from_iter(references.iter().map(|reference| reference.view().clone()));
        let mut rows = Vec::new();
        let result = model.run_once(backend, &views, spec, context, &mut |_, tensors| {
            rows.push(references[rows.len()].row_of(model, tensors, context.stop));
        });
        result.map_err(|error| self.reject(backend, &error.failure.reason))?;
        // An interrupted row would look like a disagreement.
        if context.stop.is_raised() {
            return Ok(());
        }
        for (reference, row) in references.iter().zip(&rows) {
            sample.add(reference, row)?;
        }
        Ok(())
    }

    fn run_in_float32(&self, views: &[Arc<View>]) -> Result<Vec<Outcome>, BatchError> {
        self.model.run_in_float32(views, self.spec, self.context, &mut |_, _| {})
    }

    fn run_in_bfloat16(
        &self,
        views: &[Arc<View>],
        backend: &dyn Backend,
    ) -> Result<Vec<Outcome>, BatchError> {
        let mut outcomes =
            match self.model.run_once(backend, views, self.spec, self.context, &mut |_, _| {}) {
                Ok(outcomes) => outcomes,
                Err(error) => return self.recover(views, backend, &error),
            };
        for (view, outcome) in views.chunks(1).zip(&mut outcomes) {
            if let Outcome::Error(reason) = outcome
                && !self.context.stop.is_raised()
            {
                let error = BatchError::new(Fault::Input, reason.clone());
                *outcome = self.recover(view, backend, &error)?.remove(0);
            }
        }
        Ok(outcomes)
    }

    /// Computes `views` in float32, after they have failed in bfloat16 with this `error`.
    fn recover(
        &self,
        views: &[Arc<View>],
        backend: &dyn Backend,
        error: &BatchError,
    ) -> Result<Vec<Outcome>, BatchError> {
        let result = self.run_in_float32(views);
        // An image that fails in float32 too is no evidence against bfloat16.
        let works = result.as_ref().is_ok_and(|outcomes| !outcomes.iter().any(Outcome::is_error));
        if works || backend.has_exited() {
            let rejection = self.reject(backend, &error.failure.reason);
            self.stay_in_float32(format!("{rejection} (earlier rows were computed in bfloat16)"));
        }
        result
    }

    fn reject(&self, backend: &dyn Backend, reason: &str) -> Rejection {
        self.context.checks.has_broken_runner.fetch_or(backend.has_exited(), Ordering::SeqCst);
        // A long error must leave room for the remark that earlier rows used bfloat16.
        Rejection::Failed(reason[..reason.floor_char_boundary(REASON_BYTES_MAX / 2)].into())
    }
}

/// Why a job does not use a model that has loaded in bfloat16.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("bfloat16 changes the rows of your images too much: {0}")]
    Disagrees(#[from] dlc_model::compare::Mismatch),
    #[error("bfloat16 has failed: {0}")]
    Failed(String),
    #[error("too many results are empty, uniform or errors to test bfloat16")]
    Untestable,
}

#[cfg(test)]
mod tests;
