//! Runs a batch with JPEG files that are still encoded, on a candidate whose GPUs decode them.
//!
//! The GPU's pixels differ slightly from the CPU's. So the candidate first computes some of the
//! job's images from both, and the rows must agree within the limits of float16.
//!
//! Nothing here blames an image. The caller decodes a batch that fails on the CPU, and runs it again.

use std::sync::Arc;

use dlc_image::{InputSpec, View};
use dlc_model::backend::{Backend, Execution};
use dlc_model::compare::Mismatch;
use dlc_types::model::precision::Arithmetic;
use dlc_types::outcome::Outcome;

use super::reference::{Reference, is_blank};
use super::sample::{SAMPLE_IMAGES, Sample};
use super::selection::OneRunner;
use super::{CheckedModel, Verdict, Verdicts};
use crate::decoder;

/// The GPUs get no further files after this many failed batches in a row. Fewer may be due to
/// damaged files.
const FAILURES_MAX: usize = 3;

/// What a job knows about its GPUs' decoders.
pub(super) struct DecoderStanding {
    verdict: Verdict,
    failures: usize,
}

impl Default for DecoderStanding {
    fn default() -> DecoderStanding {
        let limits = Execution { arithmetic: Arithmetic::Float16, ..Execution::GPU };
        DecoderStanding { verdict: Verdict::Sampling(Sample::new(limits)), failures: 0 }
    }
}

impl DecoderStanding {
    /// Returns a line for the user, once the job has a verdict.
    pub(super) fn reason(&self) -> Option<String> {
        match &self.verdict {
            Verdict::Sampling(_) => None,
            Verdict::Accepted(line) => Some(line.clone()),
            Verdict::Rejected(cause) => Some(format!("decoding only on the CPU, because {cause}")),
        }
    }

    fn record_failure(&mut self, backend: &dyn Backend, reason: &str) {
        self.failures += 1;
        if self.failures >= FAILURES_MAX || backend.has_exited() {
            self.verdict.reject(format!("the GPU's decoder has failed: {reason}"));
        }
    }
}

enum SampleError {
    Disagrees(Mismatch),
    Failed(String),
}

impl CheckedModel<'_> {
    /// Returns whether this job may still have files decoded on the GPUs.
    pub(crate) fn may_decode_on_gpu(&self) -> bool {
        self.with_verdicts(|verdicts| {
            verdicts.current().decodes_jpegs && !verdicts.decoder.verdict.is_rejected()
        })
    }

    /// Returns a row for each of `views`, some of which are encoded, or `None` if the CPU must decode
    /// those.
    pub(crate) fn run_encoded(&self, views: &[Arc<View>]) -> Option<Vec<Outcome>> {
        let (position, backend) =
            self.with_verdicts(|verdicts| self.find_decoder(verdicts, views))?;
        let (result, is_finite) = self.run_once(backend, views);
        self.with_verdicts(|verdicts| match result {
            Ok(outcomes) => {
                verdicts.decoder.failures = 0;
                verdicts.candidates[position].breaks.record_rows(views.len());
                let are_rows =
                    !is_finite.contains(&false) && !outcomes.iter().any(Outcome::is_error);
                are_rows.then_some(outcomes)
            }
            Err(error) => {
                verdicts.decoder.record_failure(backend, &error.failure.reason);
                None
            }
        })
    }

    /// Returns the job's candidate with its position, if both it and its decoder have passed.
    fn find_decoder(
        &self,
        Verdicts { candidates, decoder }: &mut Verdicts,
        views: &[Arc<View>],
    ) -> Option<(usize, &dyn Backend)> {
        let position = candidates.iter().position(|standing| !standing.verdict.is_rejected())?;
        let standing = &candidates[position];
        if !standing.execution.decodes_jpegs || !standing.verdict.is_accepted() {
            return None;
        }
        let backend = self.model.backends.candidates[position].backend()?;
        if let Verdict::Sampling(sample) = &mut decoder.verdict {
            match self.extend_decoder_sample(backend, sample, views) {
                // An interrupted row would look like a disagreement.
                _ if self.context.stop.is_raised() => return None,
                Err(SampleError::Failed(reason)) => decoder.record_failure(backend, &reason),
                Err(SampleError::Disagrees(mismatch)) => decoder.verdict.reject(format!(
                    "the GPU's pixels change the rows of your images too much: {mismatch}"
                )),
                Ok(()) if sample.missing() == 0 => {
                    decoder.verdict = Verdict::Accepted(format!(
                        "the GPU decodes the JPEG files that the CPU has no time for; its pixels \
                         keep the rows of {SAMPLE_IMAGES} of your images within the limits"
                    ));
                }
                Ok(()) if sample.is_hopeless() => decoder
                    .verdict
                    .reject("too many results are empty or uniform to test the GPU's decoder"),
                Ok(()) => {}
            }
        }
        decoder.verdict.is_accepted().then_some((position, backend))
    }

    /// Computes some encoded `views` from the pixels of the CPU and of each GPU, and compares them.
    fn extend_decoder_sample(
        &self,
        backend: &dyn Backend,
        sample: &mut Sample,
        views: &[Arc<View>],
    ) -> Result<(), SampleError> {
        let CheckedModel { model, spec, context } = *self;
        let encoded = views.iter().filter(|view| view.image.is_encoded());
        let encoded = Vec::from_iter(encoded.take(sample.missing()).cloned());
        // The GPU decodes at full scale.
        let input = InputSpec { prefers_reduced_scale: false, ..model.manifest.input.clone() };
        let decoded = decoder::finish(&encoded, input);
        let pairs =
            encoded.into_iter().zip(decoded).filter_map(|(file, view)| Some((file, view.ok()?)));
        let (encoded, decoded): (Vec<_>, Vec<_>) = pairs.unzip();

        let mut references = Vec::new();
        let result = model.run_once(backend, &decoded, spec, context, &mut |view, tensors| {
            let reference = Reference::new(model, spec, view, tensors, context.stop);
            references
                .push(Some(reference).filter(|one| one.has_content() && !is_blank(&view.image)));
        });
        result.map_err(|error| SampleError::Failed(error.failure.reason))?;
        let pairs =
            encoded.into_iter().zip(references).filter_map(|(file, one)| Some((file, one?)));
        let (encoded, references): (Vec<_>, Vec<_>) = pairs.unzip();
        sample.record_empty_results(decoded.len() - references.len());

        let before = sample.clone();
        for index in 0..backend.placement().runners {
            let mut rows = Vec::new();
            let runner = OneRunner(backend, index);
            let result = model.run_once(&runner, &encoded, spec, context, &mut |_, tensors| {
                rows.push(references[rows.len()].row_of(model, tensors, context.stop));
            });
            result.map_err(|error| SampleError::Failed(error.failure.reason))?;
            *sample = before.clone();
            sample.add_all(&references, &rows).map_err(SampleError::Disagrees)?;
        }
        Ok(())
    }
}
