//! Finds the best candidate that may compute a batch, and samples those that have no verdict yet.

use std::sync::Arc;

use dlc_image::{InputImage, View};
use dlc_model::backend::{Backend, BackendError, Candidate, Placement, Processor};
use dlc_model::tensor::NamedTensors;
use dlc_os::compute_threads;
use dlc_types::failure::Fault;
use dlc_types::model::OutputKind;
use dlc_types::outcome::Outcome;

use super::reference::{Reference, is_blank};
use super::sample::Sample;
use super::{CheckedModel, Rejection, Standing, Verdict, Verdicts};
use crate::model::BatchError;

/// A batch, and what the reference has computed of it.
pub(super) struct Progress<'a> {
    views: &'a [Arc<View>],
    outcomes: Vec<Option<Outcome>>,
    /// The suitable images among those with an outcome. All candidates are compared with them.
    references: Vec<Reference>,
}

impl Progress<'_> {
    pub(super) fn new(views: &[Arc<View>]) -> Progress<'_> {
        Progress { views, outcomes: vec![None; views.len()], references: Vec::new() }
    }

    /// Iterates over the positions of the images that have no outcome yet.
    fn pending(&self) -> impl Iterator<Item = usize> {
        (0..self.views.len()).filter(|position| self.outcomes[*position].is_none())
    }

    pub(super) fn pending_views(&self) -> Vec<Arc<View>> {
        self.pending().map(|position| self.views[position].clone()).collect()
    }

    /// Returns the outcomes of all images. `rest` has the outcomes of the pending images.
    pub(super) fn complete(self, rest: Vec<Outcome>) -> Vec<Outcome> {
        let mut rest = rest.into_iter();
        self.outcomes.into_iter().filter_map(|outcome| outcome.or_else(|| rest.next())).collect()
    }
}

/// Why a candidate has not passed its comparison.
enum SampleError {
    Rejected(Rejection),
    Failed(BatchError),
}

/// One runner of a backend, chosen by its index.
struct OneRunner<'a>(&'a dyn Backend, usize);

impl Backend for OneRunner<'_> {
    fn run(
        &self,
        images: &[InputImage],
        outputs: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        self.0.run_on(self.1, images, outputs)
    }

    fn check_health(&self) -> Result<(), BackendError> {
        self.0.check_health()
    }

    fn placement(&self) -> &Placement {
        self.0.placement()
    }

    fn has_exited(&self) -> bool {
        self.0.has_exited()
    }
}

impl CheckedModel<'_> {
    /// Returns the position of the best candidate from `first` on that may compute the pending
    /// images, or `None` for the reference.
    pub(super) fn select(
        &self,
        verdicts: &mut Verdicts,
        first: usize,
        progress: &mut Progress,
    ) -> Result<Option<usize>, BatchError> {
        let candidates = self.model.backends.candidates.iter().zip(&mut verdicts.0);
        for (position, (candidate, standing)) in candidates.enumerate().skip(first) {
            // A small job needs no further candidate, which would take seconds to start.
            if progress.pending().next().is_none() {
                break;
            }
            if !standing.verdict.is_rejected() && self.may_compute(candidate, standing, progress)? {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    fn may_compute(
        &self,
        candidate: &Candidate,
        Standing { verdict, breaks, .. }: &mut Standing,
        progress: &mut Progress,
    ) -> Result<bool, BatchError> {
        let execution = candidate.execution;
        let started = match candidate.start() {
            Ok(started) => started,
            Err(obstacle) => {
                verdict.reject(obstacle);
                return Ok(false);
            }
        };
        let output = &self.spec.output;
        let has_integers =
            output.kind == OutputKind::Raw && output.outputs.iter().any(|output| output.is_integer);
        if execution.is_half() && has_integers {
            verdict.reject(Rejection::HasIntegers);
        }
        if let Verdict::Sampling(sample) = verdict {
            self.compute_references(sample, progress)?;
            match self.extend_sample(candidate, &*started.backend, sample, &progress.references) {
                Err(SampleError::Rejected(rejection)) => verdict.reject(rejection),
                Err(SampleError::Failed(error)) => {
                    // A runner in float32 may have been killed, and gets one restart.
                    let is_broken = !execution.is_half() && error.failure.fault != Fault::Input;
                    if is_broken && !breaks.record(&started.backend, &error) {
                        return Err(error);
                    }
                    verdict.reject(self.failure_of(candidate, &error.failure.reason));
                }
                Ok(()) if sample.missing() == 0 || sample.is_hopeless() => {
                    *verdict = Verdict::accepted(execution, started.timing, sample);
                }
                Ok(()) => {}
            }
        }
        Ok(match (verdict, started.timing) {
            (Verdict::Rejected(_), _) => false,
            (Verdict::Sampling(_), _) => !execution.is_half(),
            // OpenVINO gives each image one thread, whereas float32 can spread an image over all.
            (Verdict::Accepted(_), Some(timing)) if execution.processor == Processor::Cpu => {
                let images = progress.pending().count();
                timing.speedup * images as f64 >= compute_threads::count() as f64
            }
            (Verdict::Accepted(_), _) => true,
        })
    }

    /// Has the reference compute pending images, until there are enough for the `sample`.
    fn compute_references(
        &self,
        sample: &mut Sample,
        progress: &mut Progress,
    ) -> Result<(), BatchError> {
        let CheckedModel { model, spec, context } = *self;
        while progress.references.len() < sample.missing() && !sample.is_hopeless() {
            let count = sample.next_batch_size(progress.references.len());
            let suitable = progress.pending().filter(|at| !is_blank(&progress.views[*at].image));
            let positions = Vec::from_iter(suitable.take(count));
            if positions.is_empty() {
                break;
            }
            let views = Vec::from_iter(positions.iter().map(|at| progress.views[*at].clone()));
            let references = &mut progress.references;
            let earlier = references.len();
            let outcomes =
                model.run_on_reference(&views, spec, context, &mut |view, tensors| {
                    if references.len() < sample.missing() {
                        let reference = Reference::new(model, spec, view, tensors, context.stop);
                        references.extend(Some(reference).filter(Reference::has_content));
                    }
                })?;
            if references.len() < sample.missing() {
                sample.record_empty_results(views.len() - (references.len() - earlier));
            }
            for (position, outcome) in positions.into_iter().zip(outcomes) {
                progress.outcomes[position] = Some(outcome);
            }
        }
        Ok(())
    }

    /// Compares the `candidate` with the `references`. Fails unless it may still be used.
    fn extend_sample(
        &self,
        candidate: &Candidate,
        backend: &dyn Backend,
        sample: &mut Sample,
        references: &[Reference],
    ) -> Result<(), SampleError> {
        let execution = candidate.execution;
        let references = &references[..references.len().min(sample.missing())];
        self.compare_each_runner(candidate, backend, sample, references)?;
        if execution.is_half() {
            if sample.missing() > 0 && sample.is_hopeless() {
                return Err(SampleError::Rejected(Rejection::Untestable(execution)));
            }
            return Ok(());
        }
        if sample.take_need_for_generated_image() {
            let generated = Reference::of_generated_image(self);
            let sample = &mut Sample::new(execution);
            self.compare_each_runner(candidate, backend, sample, generated.as_slice())?;
        }
        Ok(())
    }

    /// Compares every GPU, because one may be faulty or of another kind. `sample` gets the rows of
    /// the first.
    fn compare_each_runner(
        &self,
        candidate: &Candidate,
        backend: &dyn Backend,
        sample: &mut Sample,
        references: &[Reference],
    ) -> Result<(), SampleError> {
        for index in 1..backend.placement().runners {
            self.compare(candidate, &OneRunner(backend, index), &mut sample.clone(), references)?;
        }
        self.compare(candidate, &OneRunner(backend, 0), sample, references)
    }

    /// Runs the images of `references` on the `candidate`, and adds their rows to `sample`.
    fn compare(
        &self,
        candidate: &Candidate,
        backend: &dyn Backend,
        sample: &mut Sample,
        references: &[Reference],
    ) -> Result<(), SampleError> {
        if references.is_empty() {
            return Ok(());
        }
        let CheckedModel { model, spec, context } = *self;
        // A GPU chooses its kernels by the size of the batch. Batches on the CPU are tiny anyway.
        let size = match candidate.execution.processor {
            Processor::Gpu => model.batch_size_max(spec).max(references.len()),
            Processor::Cpu => references.len(),
        };
        // Each image has a stretch of the batch, whose last copy is compared.
        let image_at = |position: usize| position * references.len() / size;
        let views = Vec::from_iter((0..size).map(|at| references[image_at(at)].view().clone()));
        let mut rows = Vec::new();
        let mut position = 0;
        let result = model.run_once(backend, &views, spec, context, &mut |_, tensors| {
            position += 1;
            if image_at(position) > rows.len() {
                rows.push(references[rows.len()].row_of(model, tensors, context.stop));
            }
        });
        result.map_err(SampleError::Failed)?;
        // An interrupted row would look like a disagreement.
        if context.stop.is_raised() {
            return Ok(());
        }
        let disagrees = |mismatch| Rejection::Disagrees(candidate.execution, mismatch);
        sample.add_all(references, &rows).map_err(disagrees).map_err(SampleError::Rejected)
    }
}
