//! A loaded model, and how one batch of images becomes rows.

mod bundle;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use dlc_image::{InputSpec, View};
use dlc_model::backend::{
    Backend, BackendError, BackendLoader, Backends, Candidate, Placement, WeightsError,
};
use dlc_model::manifest::{Manifest, Output, Role};
use dlc_model::postprocess::classification::LabelSet;
use dlc_model::postprocess::{OutputRequest, Postprocessor, RequestError, StopSignal};
use dlc_model::tensor::NamedTensors;
use dlc_model::weights::WeightsFile;
use dlc_model::{postprocess, weights};
use dlc_os::compute_threads;
use dlc_rows::Schema;
use dlc_sandbox::SandboxError;
use dlc_types::failure::{Failure, Fault};
use dlc_types::job::{Decoding, DecodingScale, OutputSpec};
use dlc_types::model::precision::Precision;
use dlc_types::outcome::Outcome;

use self::bundle::LoadedExtra;
use crate::checks::{CandidateChecks, CheckedModel};
use crate::decoder::PANIC_MESSAGE;
use crate::views::{DecodeSpec, ViewSpec};

/// The maximum number of values in the output tensors of one batch, which is 128 MiB. The outputs
/// can be far larger than the rows: YOLOv5 returns 2 million values per image.
const OUTPUT_VALUES_MAX: u64 = 32 << 20;

/// Specifies how a model's output tensors become rows.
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

    /// Returns the specification for the model of `--each-box`, if the job has such a model.
    pub(crate) fn of_crops(&self) -> Option<RowSpec> {
        Some(RowSpec { output: self.output.of_crops()?, labels: self.labels.clone() })
    }
}

/// How large a row may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowSize {
    /// A row that is larger than a cluster job allows becomes an error as soon as it is made.
    Limited,
    /// Only the postprocessor's own limits apply, because the row stays in the caller's memory.
    Any,
}

/// What all batches of one [`Pass`](crate::Pass) share.
#[derive(Clone, Copy)]
pub(crate) struct PassContext<'a> {
    pub(crate) row_size: RowSize,
    pub(crate) stop: &'a StopSignal,
    pub(crate) checks: &'a CandidateChecks,
}

/// Sees the tensors of each image, before the postprocessor consumes them.
type Observer<'a> = &'a mut dyn FnMut(&Arc<View>, &NamedTensors);

/// Why a whole batch has no rows.
#[derive(Debug)]
pub(crate) struct BatchError {
    pub(crate) failure: Failure,
    /// Whether the runner has ended because the batch has exceeded its time limit.
    pub(crate) is_timeout: bool,
}

impl BatchError {
    pub(crate) fn new(fault: Fault, reason: String) -> BatchError {
        BatchError { failure: Failure { fault, reason }, is_timeout: false }
    }

    /// Returns the error of a batch that the [`StopSignal`] has interrupted.
    pub(crate) fn stopped() -> BatchError {
        BatchError::new(Fault::Transient, "the job has ended before this row was complete".into())
    }
}

/// Images whose runner has broken. The cause may be any one of them, or something else.
pub(crate) struct FailedBatch {
    /// The indices of the images, as given to [`Feed::push`](crate::Feed::push).
    pub(crate) indices: Vec<u32>,
    pub(crate) error: BatchError,
}

/// A model whose runners have started.
pub struct LoadedModel {
    /// The subprocesses that execute the model.
    pub backends: Backends,
    /// What the user has allowed.
    pub(crate) precision: Precision,
    /// The model's manifest, completed with what the warm-up run has found out.
    pub manifest: Manifest,
    /// The model of `--each-box`, which runs on the crop of each detected box.
    pub(crate) each_box: Option<Box<LoadedModel>>,
    /// The models of `--also`, which run on the same images.
    pub(crate) extras: Vec<LoadedExtra>,
    /// The name of the model in error rows.
    pub(crate) name: String,
}

impl LoadedModel {
    /// Wraps the running subprocesses of a single model.
    pub fn new(backends: Backends, manifest: Manifest, precision: Precision) -> LoadedModel {
        let name = manifest.first_name().to_string();
        LoadedModel { backends, precision, manifest, each_box: None, extras: Vec::new(), name }
    }

    /// Starts the subprocesses of a model, and of its models for `--each-box` and `--also`.
    /// `weights` has the files of all these models, in that order.
    ///
    /// # Errors
    ///
    /// As for [`BackendLoader::load`].
    pub fn load(
        loader: &mut dyn BackendLoader,
        manifest: Manifest,
        weights: &[WeightsFile],
        precision: Precision,
    ) -> Result<LoadedModel, BackendError> {
        match manifest.bundle {
            Some(_) => bundle::load(loader, manifest, weights, precision),
            None => LoadedModel::load_without_extras(loader, manifest, weights, precision),
        }
    }

    /// Loads a model, and its model of `--each-box` if it has one.
    pub(crate) fn load_without_extras(
        loader: &mut dyn BackendLoader,
        mut manifest: Manifest,
        weights: &[WeightsFile],
        precision: Precision,
    ) -> Result<LoadedModel, BackendError> {
        // Without a second model, `rest` is empty.
        let offset = manifest.each_box.as_ref().map_or(u64::MAX, |second| second.offset as u64);
        let (own, rest) = weights::split_at(weights, offset);
        let [own] = &own[..] else { return Err(WeightsError::Misaligned.into()) };
        let backends = loader.load(&mut manifest, own, precision)?;
        let mut model = LoadedModel::new(backends, manifest, precision);
        if let Some(second) = &model.manifest.each_box {
            model.each_box =
                Some(LoadedModel::load(loader, second.manifest.clone(), &rest, precision)?.into());
        }
        Ok(model)
    }

    /// Returns where the model runs, unless a job rejects that.
    pub fn placement(&self) -> &Placement {
        self.backends.best().placement()
    }

    /// Iterates over the reference, and over the candidates in float32 that have started.
    fn float32_backends(&self) -> impl Iterator<Item = &dyn Backend> {
        let candidates = self.backends.candidates.iter();
        let float32 = candidates.filter(|candidate| !candidate.execution.is_half());
        float32.filter_map(Candidate::backend).chain([&*self.backends.reference])
    }

    /// Returns whether any of the model's subprocesses has exited, so that the model must be loaded
    /// again. A runner in 16 bits does not count, because float32 can take its place.
    pub fn has_exited(&self) -> bool {
        self.float32_backends().any(Backend::has_exited)
            || self.each_box.as_deref().is_some_and(LoadedModel::has_exited)
            || self.extras.iter().any(|extra| extra.model.has_exited())
    }

    /// Runs the test image of this model, and of its models for `--each-box` and `--also`.
    pub(crate) fn check_health(&self) -> Result<(), BatchError> {
        self.float32_backends().try_for_each(|backend| self.check_health_of(backend))?;
        if let Some(second) = &self.each_box {
            second.check_health()?;
        }
        self.extras.iter().try_for_each(|extra| extra.model.check_health())
    }

    fn check_health_of(&self, backend: &dyn Backend) -> Result<(), BatchError> {
        backend.check_health().map_err(|error| {
            let is_death = matches!(&error, BackendError::Sandbox(cause) if cause.has_ended());
            let fault = if is_death { Fault::Transient } else { Fault::Device };
            BatchError::new(fault, self.attribute(&error.to_string()))
        })
    }

    /// Returns the busy time so far of the first model, including `--each-box`, followed by the
    /// busy time of each model of `--also`.
    pub(crate) fn busy_times(&self) -> Vec<Duration> {
        let second = self.each_box.as_ref().map_or(Duration::ZERO, |second| second.own_busy_time());
        let mut times = vec![self.own_busy_time() + second];
        times.extend(self.extras.iter().map(|extra| extra.model.own_busy_time()));
        times
    }

    fn own_busy_time(&self) -> Duration {
        let candidates = self.backends.candidates.iter().filter_map(Candidate::backend);
        candidates.chain([&*self.backends.reference]).map(Backend::busy_time).sum()
    }

    /// Returns the `reason` of an error row with the name of this model before it. Among several
    /// models, an error must say which model has refused the image.
    pub(crate) fn attribute(&self, reason: &str) -> String {
        let prefix = format!("model {}: ", self.name);
        format!("{prefix}{}", reason.trim_start_matches(&prefix))
    }

    /// Returns how a job prepares its images.
    pub fn decode_spec(&self, decoding: Decoding) -> DecodeSpec {
        let Decoding { scale, default_scale, has_metadata } = decoding;
        let view_spec = |model: &LoadedModel, is_full_decode| {
            let mut input = model.manifest.input.clone();
            input.is_full_decode |= is_full_decode;
            input.prefers_reduced_scale = default_scale.is_reduced(self.precision);
            ViewSpec { model: model.name.clone(), input }
        };
        let is_tiled = scale == DecodingScale::Tiled;
        let mut views = Vec::new();
        if !is_tiled {
            views.push(view_spec(self, scale == DecodingScale::Full));
        }
        for LoadedExtra { model, spec } in &self.extras {
            views.push(view_spec(model, spec.output.is_full_decode));
        }
        let has_regions = is_tiled || self.each_box.is_some();
        DecodeSpec { views: views.into(), is_tiled, has_regions, has_metadata }
    }

    /// Returns the postprocessor that turns this model's tensors into the rows of `spec`.
    pub fn postprocessor<'a>(&'a self, spec: &'a RowSpec) -> Box<dyn Postprocessor + 'a> {
        postprocess::postprocessor(&spec.output, &self.manifest, spec.labels.as_deref())
    }

    /// Runs the model and the postprocessor, and returns a row or an error for each preprocessed
    /// image. If an image is at fault for the failure of the batch, each image runs again alone.
    ///
    /// # Errors
    ///
    /// Fails if a runner is broken, or if the pass is stopped. No image is blamed for that.
    pub(crate) fn run(
        &self,
        views: &[Arc<View>],
        spec: &RowSpec,
        context: PassContext,
    ) -> Result<Vec<Outcome>, BatchError> {
        if self.backends.candidates.is_empty() {
            return self.run_on_reference(views, spec, context, &mut |_, _| {});
        }
        CheckedModel { model: self, spec, context }.run(views)
    }

    /// Like [`LoadedModel::run`], but always on the CPU in float32.
    pub(crate) fn run_on_reference(
        &self,
        views: &[Arc<View>],
        spec: &RowSpec,
        context: PassContext,
        observe: Observer,
    ) -> Result<Vec<Outcome>, BatchError> {
        let reference = &*self.backends.reference;
        match self.run_once(reference, views, spec, context, observe) {
            Err(error) if error.failure.fault == Fault::Input => {}
            result => return result,
        }
        let mut outcomes = Vec::with_capacity(views.len());
        for single_view in views.chunks(1) {
            if context.stop.is_raised() {
                return Err(BatchError::stopped());
            }
            match self.run_once(reference, single_view, spec, context, observe) {
                Ok(outcome) => outcomes.extend(outcome),
                Err(error) if error.failure.fault == Fault::Input => {
                    outcomes.push(Outcome::Error(error.failure.reason));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(outcomes)
    }

    /// Runs one batch on `backend`, which is one of this model's, without any retry.
    pub(crate) fn run_once(
        &self,
        backend: &dyn Backend,
        views: &[Arc<View>],
        spec: &RowSpec,
        PassContext { row_size, stop, .. }: PassContext,
        observe: Observer,
    ) -> Result<Vec<Outcome>, BatchError> {
        let images = Vec::from_iter(views.iter().map(|view| view.image.borrowed()));
        let geometries = Vec::from_iter(views.iter().map(|view| view.geometry));
        // Rows are made and checked against the size limit one image at a time, because a whole
        // batch of oversized rows could fill the memory. Only a linear head gains from taking
        // several images at once.
        let has_head = spec.labels.is_some() || self.manifest.head.is_some();
        let group_size = if has_head { views.len().max(1) } else { 1 };
        let compute = || {
            let postprocessor = self.postprocessor(spec);
            let tensors = backend.run(&images, &postprocessor.outputs());
            let tensors = tensors.map_err(|error| self.diagnose(backend, &error))?;
            views.iter().zip(&tensors).for_each(|(view, tensors)| observe(view, tensors));
            let mut tensors = tensors.into_iter();
            let mut outcomes = Vec::with_capacity(views.len());
            for group in geometries.chunks(group_size) {
                let mut rows =
                    postprocessor.rows(tensors.by_ref().take(group.len()).collect(), group, stop);
                if row_size == RowSize::Limited {
                    rows.iter_mut().for_each(Outcome::limit);
                }
                outcomes.append(&mut rows);
            }
            // The postprocessor refuses NaN, which may as well come from a faulty device.
            if outcomes.iter().any(Outcome::is_error) {
                self.check_health_of(backend)?;
            }
            Ok(outcomes)
        };
        // An image that causes a panic would otherwise kill every process that retries it.
        catch_unwind(AssertUnwindSafe(compute))
            .unwrap_or_else(|_| Err(BatchError::new(Fault::Input, PANIC_MESSAGE.into())))
    }

    /// Finds out whose fault the `error` of a batch is. A hostile runner can forge any error, so
    /// only the runner's health decides.
    fn diagnose(&self, backend: &dyn Backend, error: &BackendError) -> BatchError {
        let reason = self.attribute(&error.to_string());
        if backend.has_exited() {
            let is_timeout = *error == SandboxError::TimedOut.into();
            return BatchError { is_timeout, ..BatchError::new(Fault::Transient, reason) };
        }
        match self.check_health_of(backend) {
            Ok(()) => BatchError::new(Fault::Input, blame_image(&reason)),
            // The batch's error comes first, and the test image often shows only its consequence.
            Err(broken) => BatchError::new(broken.failure.fault, reason),
        }
    }

    /// Returns the largest batch size that the backend and [`OUTPUT_VALUES_MAX`] allow.
    pub(crate) fn batch_size_max(&self, spec: &RowSpec) -> usize {
        let manifest = &self.manifest;
        let postprocessor = self.postprocessor(spec);
        let names = postprocessor.outputs();
        let used = manifest.outputs.iter().filter(|output| names.contains(&output.name.as_str()));
        let values = used.map(|output| estimate_length(output, &manifest.input));
        let by_outputs = (OUTPUT_VALUES_MAX / values.fold(1, u64::saturating_add)).max(1) as usize;
        self.placement().batch_size.min(by_outputs)
    }

    /// Returns the size of the decoded images of one full batch for each GPU, or 0 on the CPU.
    pub(crate) fn gpu_round_bytes(&self, spec: &RowSpec) -> usize {
        let placement = self.placement();
        let gpus = if placement.is_on_gpu { placement.runners } else { 0 };
        gpus * self.batch_size_max(spec) * self.manifest.input.len()
    }

    /// Returns a batch size that divides `image_count` images evenly, so that all of the model's
    /// subprocesses finish together.
    pub(crate) fn batch_size(&self, image_count: usize, spec: &RowSpec) -> usize {
        let placement = self.placement();
        let size_max = self.batch_size_max(spec);
        let images = image_count.max(1);
        let batch_count = images.div_ceil(size_max).next_multiple_of(placement.runners);
        let size = images.div_ceil(batch_count);
        let threads = if placement.is_on_gpu { 1 } else { compute_threads::count() };
        size.next_multiple_of(threads).min(size_max)
    }
}

/// Returns the message in the row of an image on which the model fails for `reason`.
pub(crate) fn blame_image(reason: &str) -> String {
    format!("{reason}. The model passes its test image, so report this image to its authors")
}

/// Estimates the number of values that `output` has per image. If its size is unknown, the output,
/// or each plane of a segmentation or depth map, is taken to be as large as the input.
fn estimate_length(output: &Output, input: &InputSpec) -> u64 {
    let known_sizes = output.shape.iter().flatten().filter_map(|size| u64::try_from(*size).ok());
    let planes = match output.role {
        Some(Role::Map) => known_sizes.fold(1, u64::saturating_mul),
        _ => 1,
    };
    output.length().unwrap_or(planes.saturating_mul(input.len() as u64))
}
