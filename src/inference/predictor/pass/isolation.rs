//! Finds the image that breaks a runner, by running the [quarantined](Quarantine) images alone.

use dlc_types::failure::{Failure, Fault};
use dlc_types::outcome::Outcome;
use parking_lot::Mutex;

use super::{Pass, PassResult};
use crate::decoder::Prepared;
use crate::feed::Batch;
use crate::model::{FailedBatch, blame_image};
use crate::quarantine::Quarantine;

impl Pass {
    /// Runs the quarantined images of `batch` one by one, after all its other images.
    pub(super) fn run_with_quarantine(
        &self,
        mut batch: Batch,
        quarantine: &Mutex<Quarantine>,
    ) -> PassResult {
        let quarantined =
            Batch::from_iter(batch.extract_if(.., |(index, _)| quarantine.lock().contains(*index)));
        let mut result = PassResult::default();
        if !batch.is_empty() {
            let _with_others = self.running.read();
            result = self.run_batch(batch);
        }
        for FailedBatch { indices, error } in std::mem::take(&mut result.failed_batches) {
            quarantine.lock().admit(&indices);
            result.runner_failure.get_or_insert(error.failure);
        }
        for (index, image) in quarantined {
            let _alone = self.running.write();
            // A runner that has broken earlier would be no evidence about this image.
            if self.model.has_exited() || self.stop.is_raised() {
                break;
            }
            result.merge(self.run_alone(index, image, quarantine));
        }
        let rows = result.outcomes.iter().filter(|(_, outcome)| !outcome.is_error());
        quarantine.lock().record_rows(rows.count());
        result
    }

    /// Runs a quarantined image, once the runners have shown that they are healthy.
    fn run_alone(&self, index: u32, image: Prepared, quarantine: &Mutex<Quarantine>) -> PassResult {
        let checks = quarantine.lock().checks_before(index);
        if let Err(error) = (0..checks).try_for_each(|_| self.model.check_health()) {
            quarantine.lock().discard_evidence(index);
            return PassResult::failed(error.failure);
        }
        let mut result = self.run_batch(vec![(index, image)]);
        if !result.outcomes.is_empty() {
            quarantine.lock().release(index);
        }
        let Some(FailedBatch { error, .. }) = result.failed_batches.pop() else { return result };
        if quarantine.lock().record_break(index, &error) {
            result.outcomes.push((index, Outcome::Error(blame_image(&error.failure.reason))));
        }
        result.runner_failure = Some(Failure { fault: Fault::Input, ..error.failure });
        result
    }
}
