//! Runs a batch on its candidate, and has whatever fails there computed again.
//!
//! | on a candidate | happens | then |
//! |---|---|---|
//! | in 16 bits | The batch fails, or an output is not finite. | The next candidate computes the batch. |
//! | in 16 bits | An image gets an error row. | The next candidate computes that image. |
//! | in float32 | An image fails when it runs alone, or its error row comes from NaN. | The reference computes that image. |
//! | in float32 | The runner breaks on a batch. | The node restarts it, because the cause may be a kill. |
//! | in float32 | The restarted runner soon breaks on a batch too. | The candidate is rejected, and the next one computes the batch. |
//!
//! A candidate in 16 bits is rejected as soon as float32 succeeds where it has failed.

use std::sync::Arc;

use dlc_image::View;
use dlc_model::backend::Backend;
use dlc_model::tensor::Tensor;
use dlc_types::failure::Fault;
use dlc_types::outcome::Outcome;

use super::selection::Progress;
use super::{CheckedModel, Standing};
use crate::model::BatchError;

type Outcomes = Result<Vec<Outcome>, BatchError>;

impl CheckedModel<'_> {
    /// Returns a row or an error for each view.
    pub(crate) fn run(&self, views: &[Arc<View>]) -> Outcomes {
        self.run_from(0, views)
    }

    /// Like [`CheckedModel::run`], without the candidates before the position `first`.
    fn run_from(&self, first: usize, views: &[Arc<View>]) -> Outcomes {
        let mut progress = Progress::new(views);
        let selected =
            self.with_verdicts(|verdicts| self.select(verdicts, first, &mut progress))?;
        let pending = progress.pending_views();
        let rest = match selected {
            _ if pending.is_empty() => Vec::new(),
            None => self.run_on_reference(&pending)?,
            Some(position) => {
                let candidate = &self.model.backends.candidates[position];
                let backend = &candidate.start().expect("a selected candidate has started").backend;
                if candidate.execution.is_half() {
                    self.run_in_16_bits(position, &**backend, &pending)?
                } else {
                    self.run_in_float32(position, backend, &pending)?
                }
            }
        };
        Ok(progress.complete(rest))
    }

    fn run_on_reference(&self, views: &[Arc<View>]) -> Outcomes {
        self.model.run_on_reference(views, self.spec, self.context, &mut |_, _| {})
    }

    /// Runs one batch. Also returns for each image whether all its outputs are finite.
    fn run_once(&self, backend: &dyn Backend, views: &[Arc<View>]) -> (Outcomes, Vec<bool>) {
        let CheckedModel { model, spec, context } = *self;
        let mut is_finite = Vec::with_capacity(views.len());
        let outcomes = model.run_once(backend, views, spec, context, &mut |_, tensors| {
            is_finite.push(tensors.values().all(Tensor::is_finite));
        });
        (outcomes, is_finite)
    }

    fn run_in_float32(
        &self,
        position: usize,
        backend: &Arc<dyn Backend>,
        views: &[Arc<View>],
    ) -> Outcomes {
        let (result, is_finite) = self.run_once(&**backend, views);
        let mut outcomes = match result {
            Ok(outcomes) => outcomes,
            Err(_) if self.context.stop.is_raised() => return Err(BatchError::stopped()),
            Err(_) if views.len() == 1 => {
                if backend.has_exited() {
                    self.with_verdicts(|verdicts| verdicts.0[position].breaks.excuse(backend));
                }
                return self.run_on_reference(views);
            }
            Err(error) if error.failure.fault == Fault::Input => {
                let singly =
                    views.chunks(1).map(|view| self.run_in_float32(position, backend, view));
                return Ok(singly.collect::<Result<Vec<_>, _>>()?.concat());
            }
            Err(error) => return self.handle_break(position, backend, views, error),
        };
        self.with_verdicts(|verdicts| verdicts.0[position].breaks.record_rows(views.len()));
        for (index, view) in views.chunks(1).enumerate() {
            if outcomes[index].is_error() && !is_finite[index] {
                outcomes[index] = self.run_on_reference(view)?.remove(0);
            }
        }
        Ok(outcomes)
    }

    /// Returns the `error` of a broken runner in float32, so that the node restarts it. If it keeps
    /// breaking, the next candidate computes `views` instead.
    fn handle_break(
        &self,
        position: usize,
        backend: &Arc<dyn Backend>,
        views: &[Arc<View>],
        error: BatchError,
    ) -> Outcomes {
        let candidate = &self.model.backends.candidates[position];
        let is_rejected = self.with_verdicts(|verdicts| {
            let Standing { verdict, breaks, .. } = &mut verdicts.0[position];
            if breaks.record(backend, &error) {
                verdict.reject(self.failure_of(candidate, &error.failure.reason));
            }
            verdict.is_rejected()
        });
        if is_rejected { self.run_from(position + 1, views) } else { Err(error) }
    }

    fn run_in_16_bits(
        &self,
        position: usize,
        backend: &dyn Backend,
        views: &[Arc<View>],
    ) -> Outcomes {
        let (result, is_finite) = self.run_once(backend, views);
        let mut outcomes = match result {
            Err(error) => return self.recover(position, views, &error.failure.reason),
            Ok(_) if is_finite.contains(&false) => {
                return self.recover(position, views, "an output is NaN or infinite");
            }
            Ok(outcomes) => outcomes,
        };
        for (view, outcome) in views.chunks(1).zip(&mut outcomes) {
            if let Outcome::Error(reason) = outcome
                && !self.context.stop.is_raised()
            {
                *outcome = self.recover(position, view, reason)?.remove(0);
            }
        }
        Ok(outcomes)
    }

    /// Computes `views` in float32, after the candidate at `position` has failed for this `reason`.
    fn recover(&self, position: usize, views: &[Arc<View>], reason: &str) -> Outcomes {
        let candidate = &self.model.backends.candidates[position];
        let result = self.run_from(position + 1, views);
        // An image that fails in float32 too is no evidence against 16 bits.
        let works = result.as_ref().is_ok_and(|outcomes| !outcomes.iter().any(Outcome::is_error));
        if works || candidate.backend().is_some_and(|backend| backend.has_exited()) {
            let execution = candidate.execution;
            let rejection = self.failure_of(candidate, reason);
            let cause = format!("{rejection} (earlier rows were computed in {execution})");
            self.with_verdicts(|verdicts| verdicts.0[position].verdict.reject(cause));
        }
        result
    }
}
