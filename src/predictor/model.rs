//! A loaded model, and how one batch of images becomes rows.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use dlc_image::{InputSpec, View};
use dlc_model::backend::{Backend, BackendError};
use dlc_model::manifest::{Manifest, Output, Role};
use dlc_model::postprocess::classification::LabelSet;
use dlc_model::postprocess::{self, OutputRequest, Postprocessor, RequestError};
use dlc_protocol::job::OutputSpec;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::types::ModelName;
use dlc_table::Schema;
use dlc_util::compute_threads;

/// The outputs of a batch can be far larger than its rows: YOLOv5 returns 2 million values per
/// image. So a batch has at most this many, which is 128 MiB.
const OUTPUT_VALUES_MAX: u64 = 32 << 20;

/// Which rows to make of a model's outputs.
#[derive(Clone)]
pub struct RowSpec {
    /// The postprocessor and its options.
    pub output: OutputSpec,
    /// Zero-shot labels, in place of the model's own.
    pub labels: Option<Arc<LabelSet>>,
}

impl RowSpec {
    /// Checks a user's options against a model, which need not be loaded.
    ///
    /// # Errors
    ///
    /// The model cannot give such rows.
    pub fn new(request: &OutputRequest, manifest: &Manifest) -> Result<RowSpec, RequestError> {
        Ok(RowSpec { output: postprocess::resolve(request, manifest)?, labels: None })
    }

    /// Returns the columns of the rows.
    pub fn schema(&self) -> Schema {
        postprocess::schema(&self.output)
    }
}

/// Why a whole batch has no rows. The message is meant for an error row.
#[derive(Debug, thiserror::Error)]
pub enum BatchError {
    /// The model of this name has failed, or its runner has died.
    #[error("model {0}: {1}")]
    Backend(ModelName, BackendError),
    /// Our own code has a bug.
    #[error("this image caused a panic: report it with the log")]
    Panic,
}

/// A model whose runners have started.
pub struct LoadedModel {
    /// Its runners.
    pub backend: Arc<dyn Backend>,
    /// With what the warm-up has found out.
    pub manifest: Manifest,
}

impl LoadedModel {
    /// Returns how a job prepares its images. See [`OutputSpec::is_full_decode`].
    pub fn input(&self, is_full_decode: bool) -> InputSpec {
        let own = &self.manifest.input;
        InputSpec { is_full_decode: is_full_decode || own.is_full_decode, ..own.clone() }
    }

    /// Returns what turns this model's tensors into the rows of `spec`.
    pub fn postprocessor<'a>(&'a self, spec: &'a RowSpec) -> Box<dyn Postprocessor + 'a> {
        postprocess::postprocessor(&spec.output, &self.manifest, spec.labels.as_deref())
    }

    /// Runs the model and the postprocessor, and returns one outcome per view.
    pub(crate) fn run(&self, views: Vec<View>, spec: &RowSpec) -> Result<Vec<Outcome>, BatchError> {
        let (images, geometries): (Vec<_>, Vec<_>) =
            views.into_iter().map(|view| (view.image, view.geometry)).unzip();
        let compute = || {
            let postprocessor = self.postprocessor(spec);
            match self.backend.run(&images, &postprocessor.outputs()) {
                Ok(tensors) => Ok(postprocessor.rows(tensors, &geometries)),
                Err(error) => Err(BatchError::Backend(self.manifest.name.clone(), error)),
            }
        };
        // An image that causes a panic would otherwise kill every process that retries it.
        catch_unwind(AssertUnwindSafe(compute)).unwrap_or(Err(BatchError::Panic))
    }

    /// Divides images into batches of equal size, so that all runners finish together.
    pub(crate) fn batch_size(&self, image_count: usize, spec: &RowSpec) -> usize {
        let LoadedModel { backend, manifest } = self;
        let postprocessor = self.postprocessor(spec);
        let names = postprocessor.outputs();
        let used = manifest.outputs.iter().filter(|output| names.contains(&output.name.as_str()));
        let values = used.map(|output| estimate_length(output, &manifest.input));
        let by_outputs = (OUTPUT_VALUES_MAX / values.fold(1, u64::saturating_add)).max(1) as usize;
        let placement = backend.placement();
        let size_max = placement.batch_size.min(by_outputs);
        let images = image_count.max(1);
        let size = images.div_ceil(images.div_ceil(size_max).next_multiple_of(placement.runners));
        let threads = if placement.is_on_gpu { 1 } else { compute_threads::count() };
        size.next_multiple_of(threads).min(size_max)
    }
}

/// An output of unknown size is taken to be as large as the image, and so is each plane of a map.
fn estimate_length(output: &Output, input: &InputSpec) -> u64 {
    let known_sizes = output.shape.iter().flatten().filter_map(|size| u64::try_from(*size).ok());
    let planes = match output.role {
        Some(Role::Map) => known_sizes.fold(1, u64::saturating_mul),
        _ => 1,
    };
    output.length().unwrap_or(planes.saturating_mul(input.len() as u64))
}
