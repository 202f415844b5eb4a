//! Online inference for `POST /api/classify`: model lookup, and batched jobs.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use dlc_client::images::classifier::Classifier;
use dlc_client::images::files::Image;
use dlc_client::images::pipeline;
use dlc_client::registry::{self, DEFAULT_MODEL};
use dlc_client::{Client, ClientError};
use dlc_model::manifest::InputSpec;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::job::{JobSpec, OutputSpec};
use dlc_protocol::model::ModelKey;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::types::{Digest, ModelName};
use parking_lot::Mutex;

use crate::HttpError;
use crate::batcher::Batcher;

/// The title of the jobs that HTTP requests submit.
const JOB_TITLE: &str = "images from HTTP";

/// The outcome for each image of a batch, by content hash.
type BatchResult = Result<Arc<HashMap<Digest, Outcome>>, HttpError>;

/// Runs models on uploaded images.
pub(crate) struct Inference {
    client: Client,
    /// The client for model lookups. It is locked so that only one request publishes a model.
    registry_client: Mutex<Client>,
    default_model: Mutex<Option<Arc<EmbeddingModel>>>,
    /// The input of each model that was used, by the newest key under its name.
    inputs: Mutex<BTreeMap<ModelKey, InputSpec>>,
    batcher: Batcher<JobSpec, Image, BatchResult>,
}

/// A model that computes embeddings.
pub(crate) struct EmbeddingModel {
    /// The published model.
    pub(crate) backbone: PublishedModel,
    /// Its zero-shot classifier for the default labels.
    pub(crate) classifier: Classifier,
}

/// A fault of the server while it ran a job.
#[derive(Debug, thiserror::Error)]
enum InferenceError {
    #[error("the request that ran the job for this batch crashed: see the node's log")]
    BatchAbandoned,
    #[error("the job returned no result for image {0}: send it again")]
    MissingOutcome(Digest),
}

impl From<InferenceError> for HttpError {
    fn from(error: InferenceError) -> HttpError {
        HttpError::new(500, "internal", error)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("model {0:?} is not published: publish it with `dlc classify --model`, and use its name")]
struct NotAModelName(String);

impl From<NotAModelName> for HttpError {
    fn from(error: NotAModelName) -> HttpError {
        HttpError::new(400, "invalid_parameter", error)
    }
}

impl Inference {
    pub(crate) fn new(client: Client) -> Inference {
        Inference {
            registry_client: Mutex::new(client.clone()),
            client,
            default_model: Mutex::default(),
            inputs: Mutex::default(),
            batcher: Batcher::new(),
        }
    }

    /// Returns a new client of the server's node.
    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    /// Looks up a model, and publishes it first if it is built in.
    ///
    /// A request must not make the node read a local file or download from Hugging Face.
    pub(crate) fn find_model(&self, name: &str) -> Result<PublishedModel, HttpError> {
        match ModelName::resolve(name) {
            Ok(resolved) if !registry::is_onnx_path(name) => Ok(self.find_by_name(&resolved)?),
            _ => Err(NotAModelName(name.into()).into()),
        }
    }

    fn find_by_name(&self, name: &ModelName) -> Result<PublishedModel, ClientError> {
        registry::find_by_name(&mut self.registry_client.lock(), name)
    }

    /// Returns the published default model. Its classifier is cached until the model changes.
    ///
    /// # Errors
    ///
    /// Fails if the model cannot be published, or its manifest cannot be read.
    pub(crate) fn default_model(&self) -> Result<Arc<EmbeddingModel>, ClientError> {
        let backbone = self.find_by_name(&ModelName::resolve(DEFAULT_MODEL)?)?;
        let mut cached = self.default_model.lock();
        if let Some(model) = cached.as_ref().filter(|entry| entry.backbone.model == backbone.model)
        {
            return Ok(model.clone());
        }
        let classifier = Classifier::load(&mut self.client(), &backbone)?;
        Ok(cached.insert(Arc::new(EmbeddingModel { backbone, classifier })).clone())
    }

    /// Returns the size of the input of `model`.
    ///
    /// # Errors
    ///
    /// Fails if the model's manifest cannot be read.
    fn input(&self, model: &PublishedModel) -> Result<InputSpec, ClientError> {
        let key = model.model.key();
        let mut inputs = self.inputs.lock();
        if let Some(input) = inputs.get(&key) {
            return Ok(*input);
        }
        let input = registry::read_manifest(&mut self.client(), model)?.input;
        inputs.retain(|known, _| known.name != key.name);
        inputs.insert(key, input);
        Ok(input)
    }

    /// Runs `model` on `image`. Concurrent calls for the same model and output share a job.
    ///
    /// # Errors
    ///
    /// Fails if the job is refused, fails or times out.
    pub(crate) fn infer(
        &self,
        model: &PublishedModel,
        output: OutputSpec,
        image: Image,
    ) -> Result<Outcome, HttpError> {
        let input = self.input(model)?;
        let spec = JobSpec::ephemeral(model.model.key(), JOB_TITLE, output);
        let digest = image.digest;
        let run_job = |batch: Vec<Image>| -> BatchResult {
            Ok(Arc::new(pipeline::infer(&mut self.client(), &spec, &input, batch)?))
        };
        let result = self.batcher.submit(&spec, image, run_job);
        let outcomes = result.ok_or(InferenceError::BatchAbandoned)??;
        Ok(outcomes.get(&digest).cloned().ok_or(InferenceError::MissingOutcome(digest))?)
    }
}
