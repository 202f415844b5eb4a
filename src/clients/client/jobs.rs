//! Submits inference jobs, waits for them, and reads their results.

mod error;
mod last_rows;
mod merge;
mod parts;
pub mod prompts;
pub mod request;
mod results;
mod rows;
mod snapshot;
pub mod stages;
mod thumbnails;

use std::time::{Duration, Instant};

use dlc_messages::client::{JobSummary, PublishedModel, ReadRequest, Refusal, Reply};
use dlc_messages::model::Model;
use dlc_messages::scheduler::JobCommand;
use dlc_model::manifest::Manifest;
use dlc_model::postprocess;
use dlc_model::postprocess::classification::LabelSet;
use dlc_model::postprocess::{OutputRequest, embedding};
use dlc_os::terminal::notice;
pub use dlc_storage::ClientView;
use dlc_types::job::{IdempotencyKey, JobSpec, OutputSpec, SinkSpec, SourceSpec};
use dlc_types::model::{ModelOrigin, OutputKind};
use dlc_types::parts::{PartsSpec, RunId};
use dlc_types::{Digest, JobId};

pub use self::error::ResultsError;
pub use self::last_rows::{LastRows, RowLimit};
pub use self::parts::{PartDecoder, decode_tables_with, find_model, find_writers};
pub use self::results::{IfIncomplete, JobResults, await_summary, results, rows_so_far};
pub use self::rows::Rows;
pub use self::snapshot::{PartId, Snapshot, read_classes};
pub use self::thumbnails::{has_expired, read_local_image, thumbnail};
use crate::datasets::TemporaryDataset;
use crate::failover::Failover;
use crate::registry::RegistryError;
use crate::{Client, ClientError, ask, registry};

/// Bounds of the interval between polls for a job's progress.
const POLL_PERIOD_MIN: Duration = Duration::from_millis(20);
const POLL_PERIOD_MAX: Duration = Duration::from_millis(500);
/// The ratio of the time waited so far to the poll interval. Early polls are thus frequent, and the
/// end of a short job is noticed promptly.
const WAIT_PER_POLL_PERIOD: u32 = 50;

/// A job whose output columns are known, and that has not been submitted.
pub struct PreparedJob {
    /// The job's specification. [`OutputSpec::parameters`] is filled in at submission.
    pub spec: JobSpec,
    /// The zero-shot labels that replace the model's own.
    pub zero_shot: Option<LabelSet>,
    /// The dataset to upload with the job, if no node can read it in place.
    pub unshared: Option<Unshared>,
}

/// A local dataset that is uploaded with its job.
pub enum Unshared {
    /// The content of a file that lists paths or URLs of images. The nodes must be able to read its
    /// entries.
    List(Vec<u8>),
    /// A directory or a glob of images.
    Images(Box<TemporaryDataset>),
}

impl PreparedJob {
    /// Prepares a job: derives [`JobSpec::output`] from `request` and `model`, and preserves the
    /// kept columns of `spec`. Zero-shot `labels` replace the model's own.
    ///
    /// # Errors
    /// The model cannot compute what `request` asks for, or a label is unusable.
    pub fn new(
        client: &mut Client,
        model: &PublishedModel,
        mut spec: JobSpec,
        request: &OutputRequest,
        labels: Option<Vec<String>>,
    ) -> Result<PreparedJob, ClientError> {
        if let SinkSpec::Parts(parts) = &mut spec.sink {
            parts.labels = labels.as_deref().map(digest_of_labels);
            parts.model = registry::identify(client, model)?;
            let manifest = registry::read_manifest(client, model)?.digest_without_source();
            parts.files_digest = Some(Model::digest_of(manifest, model.weights.blob.digest));
        }
        // Classification with default options needs no manifest, so such a job is accepted even
        // while the model's files cannot be read. Its parts then record no model.
        let is_ordinary = labels.is_none()
            && *request == OutputRequest::default()
            && !matches!(model.model.origin, ModelOrigin::Composite(_));
        let manifest = registry::read_manifest(client, model);
        if let Ok(manifest) = &manifest {
            spec.model_record = Some(registry::describe_first(model, manifest).into());
        }
        // No node would ever load an invalid manifest.
        let is_invalid =
            manifest.as_ref().is_err_and(|error| error.downcast_ref::<RegistryError>().is_some());
        if is_ordinary && !is_invalid && model.model.task == OutputKind::Classification {
            return Ok(PreparedJob { spec, zero_shot: None, unshared: None });
        }
        let manifest = manifest?;
        let (output, zero_shot) = choose_rows(&model.model.origin, &manifest, request, labels)?;
        if let SinkSpec::Parts(parts) = &mut spec.sink {
            parts.embedding_length = embedding::declared_length(&output, &manifest);
        }
        let output = OutputSpec { kept: spec.output.kept.clone(), ..output };
        postprocess::extras::check(&output).map_err(RegistryError::Column)?;
        Ok(PreparedJob { spec: JobSpec { output, ..spec }, zero_shot, unshared: None })
    }

    /// Submits the job. A local dataset that no node can read, and the linear head for any
    /// zero-shot labels, are stored in SDFS until the job has ended.
    ///
    /// # Errors
    /// As for [`submit`].
    pub fn submit(self, client: &mut Client) -> Result<JobId, ClientError> {
        self.submit_with(client, submit)
    }

    /// Stores the job's files like [`PreparedJob::submit`], and then lets `send` submit the job.
    ///
    /// # Errors
    /// A file cannot be stored, or `send` fails.
    pub fn submit_with(
        self,
        client: &mut Client,
        send: impl FnOnce(&mut Client, JobSpec) -> Result<JobId, ClientError>,
    ) -> Result<JobId, ClientError> {
        let prompt = self.spec.output.calls_endpoint().then(|| self.spec.model.name.clone());
        let submitted = self.submit_with_dataset(client, send);
        if let (Err(_), Some(model)) = (&submitted, prompt) {
            prompts::withdraw(client, model);
        }
        submitted
    }

    fn submit_with_dataset(
        mut self,
        client: &mut Client,
        send: impl FnOnce(&mut Client, JobSpec) -> Result<JobId, ClientError>,
    ) -> Result<JobId, ClientError> {
        match self.unshared.take() {
            None => self.submit_with_labels(client, send),
            Some(Unshared::List(list)) => {
                registry::with_stored_file(client, list, "list", |client, file| {
                    self.spec.uploaded = Some(file);
                    self.submit_with_labels(client, send)
                })
            }
            Some(Unshared::Images(images)) => {
                self.spec.source = SourceSpec::Temporary(images.name.clone());
                images.upload_for(client, |client| self.submit_with_labels(client, send))
            }
        }
    }

    fn submit_with_labels(
        self,
        client: &mut Client,
        send: impl FnOnce(&mut Client, JobSpec) -> Result<JobId, ClientError>,
    ) -> Result<JobId, ClientError> {
        let PreparedJob { mut spec, zero_shot, .. } = self;
        let Some(labels) = zero_shot else {
            return send(client, spec);
        };
        registry::with_stored_file(client, labels.to_bytes(), "toml", |client, file| {
            spec.output.parameters = Some(file);
            send(client, spec)
        })
    }
}

/// Returns the output specification for `request` on a model, and the zero-shot head for `labels`.
///
/// # Errors
/// The model cannot compute what `request` asks for, or a label is unusable.
pub fn choose_rows(
    origin: &ModelOrigin,
    manifest: &Manifest,
    request: &OutputRequest,
    labels: Option<Vec<String>>,
) -> Result<(OutputSpec, Option<LabelSet>), ClientError> {
    let origin = manifest.bundle.as_ref().map_or(origin, |bundle| &bundle.first_origin);
    let mut manifest = manifest.clone();
    // With `--each-box`, the labels belong to the model that runs on the boxes.
    let (origin, labeled) = match &mut manifest.each_box {
        Some(second) => (&second.origin, &mut second.manifest),
        None => (origin, &mut manifest),
    };
    let zero_shot = labels.map(|labels| embed_labels(origin, labeled, labels)).transpose()?;
    if let Some(LabelSet { labels, head }) = zero_shot.clone() {
        labeled.task = OutputKind::Classification;
        labeled.labels = labels;
        labeled.head = Some(head);
    }
    if let Some(second) = &manifest.each_box {
        let [_, for_second] = request.split();
        check_second_model(&for_second, &second.manifest)?;
    }
    Ok((resolve_output(request, &manifest)?, zero_shot))
}

/// Checks the model of `--each-box` by itself, so that an error names that model and not its
/// combination with the detector.
fn check_second_model(request: &OutputRequest, manifest: &Manifest) -> Result<(), ClientError> {
    postprocess::resolve_for_crops(request, manifest)
        .map_err(|cause| RegistryError::Request { model: manifest.name.clone(), cause })?;
    if postprocess::crops_edges(manifest) {
        notice(&format!(
            "the preprocessing of {} has a crop, which cuts off the edges of each box. To keep \
             them, give it a preprocessing that stretches or pads",
            manifest.name
        ));
    }
    Ok(())
}

/// Builds the zero-shot head (a linear layer on the image's embedding) that scores `labels` as
/// transformers does. Labels that are not cached are embedded with the checkpoint's text tower.
fn embed_labels(
    origin: &ModelOrigin,
    manifest: &Manifest,
    labels: Vec<String>,
) -> Result<LabelSet, ClientError> {
    match &manifest.text_encoder {
        Some(encoder) if origin.may_be_exported() => {
            let head = dlc_import::zero_shot_head(origin, encoder, &labels)?;
            Ok(LabelSet { labels, head })
        }
        _ if !manifest.extras().is_empty() => {
            Err(RegistryError::LabelsOfExtra(manifest.first_name().clone()).into())
        }
        _ => Err(RegistryError::NoZeroShot(manifest.first_name().clone()).into()),
    }
}

/// Chooses the postprocessor and the columns for what a user has asked.
fn resolve_output(request: &OutputRequest, manifest: &Manifest) -> Result<OutputSpec, ClientError> {
    let model = manifest.first_name();
    let output = postprocess::resolve(request, manifest)
        .map_err(|cause| RegistryError::Request { model: model.clone(), cause })?;
    postprocess::extras::check(&output).map_err(RegistryError::Column)?;
    let is_implied = request.task.is_none() && request.output.is_empty();
    if is_implied && output.kind != manifest.task {
        notice(&format!("{model} has no labels, so the rows have only embeddings"));
    }
    Ok(output)
}

fn digest_of_labels(labels: &[String]) -> Digest {
    // Tables record this digest, so its encoding must not change, although it is redundant.
    let texts = Vec::from_iter(labels.iter().map(|label| (label, vec![label], None::<String>)));
    Digest::of(&dlc_types::encode(&texts))
}

/// Returns the output settings of a job with `--out DIR/`, which are `parts` with a random id for
/// this run. The root of `parts` must be normalized.
pub fn parts_sink(parts: PartsSpec) -> SinkSpec {
    // The kernel's generator does not fail once the machine has booted.
    let run = RunId(getrandom::u64().expect("the kernel provides random bytes"));
    SinkSpec::Parts(PartsSpec { run, ..parts }.into())
}

/// Submits a job.
///
/// # Errors
/// The model has been replaced, the dataset is empty, a parameter is out of range, or the request
/// fails.
pub fn submit(client: &mut Client, spec: JobSpec) -> Result<JobId, ClientError> {
    ask!(client.change(JobCommand::from(spec)), Reply::Submitted)
}

/// Checks that a job over `dataset` would not be refused for its inputs. For a path, checks only
/// that a node may read it, and not that it exists.
///
/// # Errors
/// The dataset is neither in a share nor in SDFS, or the request fails.
pub fn check_dataset(client: &mut Client, dataset: &str) -> Result<(), ClientError> {
    // A new coordinator replies `Pending` until its members have reported which directories they
    // share, but only for a few seconds.
    while let Reply::Pending = client.request(ReadRequest::CheckDataset(dataset.into()))? {
        std::thread::sleep(POLL_PERIOD_MIN);
    }
    Ok(())
}

/// Returns the job that was submitted with `key`, unless the cluster has dropped it from its
/// bounded history of jobs.
///
/// # Errors
/// The key was used for another request, or this request fails.
pub fn find_submitted(
    client: &mut Client,
    key: IdempotencyKey,
) -> Result<Option<JobId>, ClientError> {
    match client.request(ReadRequest::SubmittedJob(key))? {
        Reply::Submitted(job) => Ok(Some(job)),
        Reply::Done => Ok(None),
        _ => Err(client.unexpected()),
    }
}

/// Returns the current state of a job.
///
/// # Errors
/// The job does not exist, no node can run its model, or the request fails.
pub fn progress(client: &mut Client, job: JobId) -> Result<JobSummary, ClientError> {
    let mut jobs = ask!(client.request(ReadRequest::Progress(job)), Reply::Jobs)?;
    jobs.pop().ok_or_else(|| client.unexpected())
}

/// Blocks until a job has completed, is cancelled or has failed, and returns its final state.
///
/// Fails over to another node if necessary, and keeps waiting through a change of coordinator.
///
/// # Errors
/// The job does not exist, no node can run its model, or no node is reachable.
pub fn wait(client: &mut Client, job: JobId) -> Result<JobSummary, ClientError> {
    watch(client, job, |_| Ok(()))
}

/// Waits for a job like [`wait`], and calls `observe` with the job's state after each poll. The
/// state is `None` while there is no coordinator.
///
/// # Errors
/// As for [`wait`], or the first error of `observe`.
pub fn watch<E: From<ClientError>>(
    client: &mut Client,
    job: JobId,
    mut observe: impl FnMut(Option<&JobSummary>) -> Result<(), E>,
) -> Result<JobSummary, E> {
    let started = Instant::now();
    let mut failover = Failover::discover(client)?;
    let poll = |client: &mut Client| progress(client, job);
    let mut latest = Some(failover.run(client, poll)?);
    loop {
        if let Some(ended) = latest.take_if(|progress| progress.info.status.has_ended()) {
            return Ok(ended);
        }
        observe(latest.as_ref())?;
        std::thread::sleep(
            (started.elapsed() / WAIT_PER_POLL_PERIOD).clamp(POLL_PERIOD_MIN, POLL_PERIOD_MAX),
        );
        latest = match failover.run(client, poll) {
            Err(ClientError::Refused(Refusal::NoQuorum(_))) => None,
            result => Some(result?),
        };
    }
}
