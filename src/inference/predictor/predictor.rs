//! Runs a model over image files, and retries after failures until every file has a row.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};
use dlc_model::backend::{BackendError, BackendLoader};
use dlc_model::manifest::Manifest;
use dlc_model::weights::WeightsFile;
use dlc_os::compute_threads;
use dlc_types::failure::{Failure, Fault, RECOVERY_TIME_MAX, RestartBackoff};
use dlc_types::input_result::InputFailure;
use dlc_types::model::precision::{ArithmeticChoice, Precision};
use dlc_types::outcome::Outcome;
use parking_lot::Mutex;

use crate::checks::CandidateChecks;
use crate::decoder;
use crate::feed::Feed;
use crate::model::{LoadedModel, RowSpec};
use crate::pass::{Pass, PassResult};
use crate::quarantine::Quarantine;
use crate::warning::Warning;

/// The number of files in flight per decoding thread: one file is decoded while another waits.
const FILES_PER_THREAD: usize = 2;

/// An encoded image, or where to find it. Clones should be cheap.
pub trait ImageFile: Clone + Send + 'static {
    /// Returns the bytes of the file. A decoding thread calls this.
    ///
    /// # Errors
    ///
    /// The file cannot be read. The image then gets an error row.
    fn read(self) -> Result<Vec<u8>, InputFailure>;
}

impl ImageFile for Vec<u8> {
    fn read(self) -> Result<Vec<u8>, InputFailure> {
        Ok(self)
    }
}

/// The result for one image file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// Values of the [schema](RowSpec::schema), or the reason why there are none.
    pub outcome: Outcome,
    /// Why the values may mislead.
    pub warning: Option<Warning>,
}

/// A model that turns image files into rows: see the [example](crate).
pub struct Predictor<'a> {
    loader: &'a mut dyn BackendLoader,
    weights: Vec<WeightsFile>,
    precision: Precision,
    model: Arc<LoadedModel>,
    quarantine: Mutex<Quarantine>,
    checks: Arc<CandidateChecks>,
    /// Waits before a restart. Tests replace the function, so that they need not wait.
    pub(crate) sleep: fn(Duration),
}

impl<'a> Predictor<'a> {
    /// Starts the subprocesses of a model. The predictor keeps `loader` and `weights` to replace
    /// subprocesses that die.
    ///
    /// # Errors
    ///
    /// As for [`BackendLoader::load`].
    pub fn load(
        loader: &'a mut dyn BackendLoader,
        manifest: Manifest,
        weights: &[WeightsFile],
        precision: Precision,
    ) -> Result<Predictor<'a>, BackendError> {
        let model = LoadedModel::load(loader, manifest, weights, precision)?.into();
        Ok(Predictor {
            loader,
            weights: weights.into(),
            model,
            precision,
            quarantine: Mutex::default(),
            checks: Arc::default(),
            sleep: std::thread::sleep,
        })
    }

    /// Returns the model as currently loaded. It is loaded again after its runner has broken.
    pub fn model(&self) -> &LoadedModel {
        &self.model
    }

    /// Returns the arithmetic of the next rows. With half precision, the first images decide it.
    pub fn choice(&self) -> ArithmeticChoice {
        self.checks.choice(&self.model)
    }

    /// Returns one row per file, in order. A file that cannot be decoded, or on which the model
    /// fails, gets an error row and does not affect the others.
    ///
    /// # Errors
    ///
    /// Fails if the runners keep failing for [`RECOVERY_TIME_MAX`]. The next call tries again.
    pub fn predict(
        &mut self,
        files: &[impl ImageFile],
        spec: &RowSpec,
    ) -> Result<Vec<Row>, Failure> {
        let mut rows = Vec::with_capacity(files.len());
        for files in files.chunks(self.pass_size(files.len(), spec)) {
            rows.extend(self.run_with_retries(files, spec)?);
        }
        Ok(rows)
    }

    /// Returns the number of images per pass, which is one attempt to run the model over them.
    ///
    /// The model waits for the first batch of each pass, so one pass normally has all files. But
    /// overlapping decoding with inference on the CPU takes up to twice as many cores as there are
    /// compute threads. So if the threads are limited to a part of the machine, a pass is a single
    /// batch, which is decoded before it runs.
    fn pass_size(&self, file_count: usize, spec: &RowSpec) -> usize {
        let has_all_cores = compute_threads::count() == compute_threads::cores();
        if has_all_cores || self.model.placement().is_on_gpu {
            file_count.max(1)
        } else {
            self.model.batch_size(file_count, spec)
        }
    }

    fn run_with_retries(
        &mut self,
        files: &[impl ImageFile],
        spec: &RowSpec,
    ) -> Result<Vec<Row>, Failure> {
        self.quarantine.get_mut().release_all();
        let mut results = BTreeMap::new();
        let mut warnings = BTreeMap::new();
        let mut pending = Vec::from_iter(0..files.len() as u32);
        let mut backoff = RestartBackoff::default();
        let mut waited = Duration::ZERO;
        loop {
            let mut result = match self.replace_broken_runners() {
                Ok(()) => self.run_pass(files, &pending, spec),
                Err(failure) => PassResult::failed(failure),
            };
            let attempts = result.take_results();
            results.extend(attempts.iter().cloned());
            warnings.extend(result.warnings);
            pending.retain(|index| !results.contains_key(index));
            if pending.is_empty() {
                break;
            }
            let failure = result.runner_failure.expect("only a broken runner leaves out images");
            if attempts.iter().any(|(_, attempt)| attempt.is_ok()) {
                waited = Duration::ZERO;
            }
            let delay = backoff.record_failure(failure.fault, &attempts);
            waited += delay;
            if waited > RECOVERY_TIME_MAX {
                let reason = format!("{failure}. Restarting its runner has not helped");
                return Err(Failure { reason, ..failure });
            }
            if !delay.is_zero() {
                log::warn!("{failure}. Restarting its runner in {} s", delay.as_secs());
                (self.sleep)(delay);
            }
        }
        let mut rows = Vec::with_capacity(results.len());
        for (index, result) in results {
            let outcome = result.map_or_else(Outcome::from, Outcome::Row);
            rows.push(Row { outcome, warning: warnings.remove(&index) });
        }
        Ok(rows)
    }

    fn replace_broken_runners(&mut self) -> Result<(), Failure> {
        if !self.model.has_exited() {
            return Ok(());
        }
        let manifest = self.model.manifest.clone();
        match LoadedModel::load(self.loader, manifest, &self.weights, self.precision) {
            Ok(model) => self.model = model.into(),
            // The same model has loaded before, so the model is not at fault.
            Err(error) => {
                let reason = self.model.attribute(&error.to_string());
                return Err(Failure { fault: Fault::Device, reason });
            }
        }
        Ok(())
    }

    /// Decodes the files at `indices` while the model runs.
    fn run_pass(&self, files: &[impl ImageFile], indices: &[u32], spec: &RowSpec) -> PassResult {
        let (drained, has_drained) = bounded(1);
        let mut pass = Pass::new(self.model.clone(), spec.clone(), indices.len(), drained);
        pass.checks = self.checks.clone();
        let quarantine = &self.quarantine;
        std::thread::scope(|scope| {
            let running = scope.spawn(|| pass.run(quarantine, |_| {}));
            let files = indices.iter().map(|&index| (index, files[index as usize].clone()));
            fill_feed(&pass, files, &has_drained);
            running.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }
}

/// Starts to decode each file once the model's queue has room. The queue closes when all files are
/// decoded, or the pass has abandoned it.
fn fill_feed(
    pass: &Pass,
    files: impl Iterator<Item = (u32, impl ImageFile)>,
    has_drained: &Receiver<()>,
) {
    let feed = Arc::new(OpenFeed(pass.feed.clone()));
    // A semaphore, which holds one message per file that is under way.
    let (acquire, release) = bounded(match pass.spec.output.tiling {
        // An image that needs tiles may have a file of a gigabyte.
        Some(_) => 1,
        None => FILES_PER_THREAD * compute_threads::count(),
    });
    let spec = pass.model.decode_spec(pass.spec.output.decoding());
    for (index, file) in files {
        acquire.send(()).expect("this function has a receiver");
        while pass.feed.room() == 0 {
            has_drained.recv().expect("the feed has the sender");
        }
        if pass.feed.is_abandoned() {
            return;
        }
        let feed = feed.clone();
        let release = release.clone();
        decoder::spawn([(|| file.read(), spec.clone())], move |mut decoded| {
            feed.0.push(index, decoded.remove(0).flatten());
            let _ = release.recv();
        });
    }
}

/// A guard that closes the queue of decoded images when it is dropped. Without it, a panic while
/// filling the queue would leave the model's thread waiting forever for more images.
struct OpenFeed(Arc<Feed>);

impl Drop for OpenFeed {
    fn drop(&mut self) {
        self.0.close();
    }
}
