//! Adds the columns of `--also` and `--metadata` to the rows of a pass.

use std::collections::BTreeMap;

use dlc_types::outcome::{Outcome, RESULT_BYTES_MAX, RowBytes};

use super::{Pass, PassResult};
use crate::extra_values::ExtraValues;
use crate::feed::Batch;
use crate::model::{FailedBatch, RowSize};

impl Pass {
    /// Runs the models of `--also` and then the first model, and joins their results into rows.
    pub(super) fn run_all_models(&self, mut batch: Batch, result: &mut PassResult) {
        // An image has no extra views if an earlier pass has run the extra models on it, or if the
        // job adds only metadata.
        let new =
            Batch::from_iter(batch.extract_if(.., |(_, image)| !image.extra_views.is_empty()));
        // After the time slice, the new images get no outcome, so a later task computes them.
        if self.has_time() {
            batch.extend(self.run_extra_models(new, result));
        }
        let mut waiting = BTreeMap::new();
        for (index, image) in &mut batch {
            waiting.insert(*index, std::mem::take(&mut image.extra_values));
        }
        self.run_first_model(batch, result);
        for (index, outcome) in &mut result.outcomes {
            // An image that an extra model has refused has its error already.
            if let Some(values) = waiting.remove(index) {
                *outcome = self.complete(outcome.clone(), values);
            }
        }
        for (index, image) in &mut result.unfinished {
            image.extra_values = waiting.remove(index).expect("the image was in the batch");
        }
    }

    /// Returns the images of `batch` that all models of `--also` have accepted, with their results.
    fn run_extra_models(&self, mut batch: Batch, result: &mut PassResult) -> Batch {
        for extra in &self.model.extras {
            let views =
                Vec::from_iter(batch.iter_mut().map(|(_, image)| image.extra_views.remove(0)));
            let values = match extra.run(&views, self.context()) {
                Ok(values) => values,
                Err(error) => {
                    let indices = batch.iter().map(|(index, _)| *index).collect();
                    result.failed_batches.push(FailedBatch { indices, error });
                    return Batch::new();
                }
            };
            for ((index, mut image), value) in std::mem::take(&mut batch).into_iter().zip(values) {
                match value {
                    Ok(value) => {
                        image.extra_values.results.push(value);
                        batch.push((index, image));
                    }
                    Err(reason) => result.outcomes.push((index, Outcome::Error(reason))),
                }
            }
        }
        batch
    }

    /// Makes the whole row of an image from the first model's `outcome` and the `values` of
    /// `--also` and `--metadata`.
    fn complete(&self, outcome: Outcome, values: ExtraValues) -> Outcome {
        if let Outcome::Error(reason) = &outcome
            && !self.model.extras.is_empty()
        {
            return Outcome::Error(self.model.attribute(reason));
        }
        match values.complete(outcome, &self.spec.output) {
            Outcome::Row(RowBytes(bytes))
                if self.row_size == RowSize::Limited && bytes.len() > RESULT_BYTES_MAX =>
            {
                Outcome::Error(format!(
                    "all columns together have {} bytes, and the limit of a row is \
                     {RESULT_BYTES_MAX}: run the model with the largest output in a job of its own",
                    bytes.len()
                ))
            }
            outcome => outcome,
        }
    }
}
