//! Decides what the outputs of an ONNX file mean, and refuses a file that leaves a choice.
//!
//! | evidence | task |
//! |---|---|
//! | the outputs of a known detector: see [`detectors`] | detection |
//! | `problem_type` is `regression` in `config.json` | raw |
//! | exactly one vector that is not named like an embedding | classification, or multi-label if `problem_type` says so |
//! | no such vector, but an embedding or tokens | embedding |
//!
//! Where that gives no answer, or one that the model's warm-up could refute, the options of the command
//! that imports the file decide.

use dlc_model::manifest::{Activation, Detector, Output, Role};
use dlc_model::onnx::{Ending, GraphInfo, GraphOutput};
use dlc_model::postprocess::{OutputRequest, describe_outputs};
use dlc_protocol::model::OutputKind;

use crate::detectors::{self, DetectorError};
use crate::exporters::ExportMetadata;

/// The embeddings of transformers, in order of preference: CLIP has both `image_embeds`, which is in
/// the space of its texts, and `pooler_output`.
const KNOWN_EMBEDDINGS: [&str; 2] = ["image_embeds", "pooler_output"];
/// Parts of the names that other exporters give to an embedding.
const EMBEDDING_NAMES: [&str; 4] = ["feature", "embed", "pooler", "pooled"];
/// Parts of the names of class scores.
const SCORE_NAMES: [&str; 4] = ["logit", "prob", "score", "class"];
/// The output of transformers with all tokens.
const TOKENS: &str = "last_hidden_state";
/// The beginnings of each `model_type` whose first token is an ordinary patch.
const WITHOUT_CLASS_TOKEN: [&str; 9] =
    ["siglip", "swin", "donut", "focalnet", "levit", "hiera", "ijepa", "aimv2", "dinat"];

/// The task of a model, and the roles of its outputs.
pub(crate) struct Meaning {
    pub(crate) task: OutputKind,
    pub(crate) outputs: Vec<Output>,
    pub(crate) detector: Option<Detector>,
    /// Whether the files have left a choice, which the request has made.
    pub(crate) is_chosen: bool,
}

/// Interprets the outputs of `graph`. `request` matters only if the files leave a choice.
pub(crate) fn interpret(
    graph: &GraphInfo,
    metadata: &ExportMetadata,
    request: &OutputRequest,
) -> Result<Meaning, UnclearTask> {
    let outputs = graph.outputs.iter().map(|output| to_output(output, metadata)).collect();
    let mut meaning = Meaning { task: OutputKind::Raw, outputs, detector: None, is_chosen: false };
    let embedding = find_embedding(&meaning.outputs, metadata);
    meaning.assign(embedding.as_deref().ok(), Role::Embedding);
    let has_choice = request.task.is_some() || request.has_embedding || !request.outputs.is_empty();
    let result = match meaning.follow_evidence(graph, metadata) {
        Ok(()) if request.task.is_some_and(|task| meaning.yields_to(task, metadata)) => meaning
            .follow_request(graph, metadata, request)
            .or_else(|cause| cause.map_or(Ok(()), Err)),
        Err(unclear) if has_choice => meaning
            .follow_request(graph, metadata, request)
            .map_err(|cause| cause.unwrap_or(unclear)),
        result => result,
    };
    match result {
        Ok(()) => Ok(meaning),
        Err(cause) => Err(UnclearTask::new(cause, &meaning.outputs)),
    }
}

impl Meaning {
    fn assign(&mut self, name: Option<&str>, role: Role) {
        for output in &mut self.outputs {
            if Some(output.name.as_str()) == name {
                output.role = Some(role);
            } else if output.role == Some(role) {
                output.role = None;
            }
        }
    }

    /// Returns the output with this role.
    pub(crate) fn output(&self, role: Role) -> Option<&Output> {
        self.outputs.iter().find(|output| output.role == Some(role))
    }

    fn set_detector(&mut self, found: detectors::Found) {
        found.assign_roles(&mut self.outputs);
        self.detector = Some(found.detector);
        self.task = OutputKind::Detection;
    }

    fn set_scores(&mut self, name: &str, task: OutputKind) {
        self.assign(Some(name), Role::Scores);
        self.task = task;
    }

    /// Returns whether the model must be published with `task` in place of the one that its files
    /// suggest. Otherwise each job can choose, but only a model whose own task works is published.
    fn yields_to(&self, task: OutputKind, metadata: &ExportMetadata) -> bool {
        let is_certain = match (self.task, self.output(Role::Scores)) {
            (OutputKind::Detection, _) => false,
            (own, Some(scores)) if own.is_classifier() => {
                let lacks_labels = metadata.labels(None).is_none() && scores.length().is_some();
                lacks_labels || metadata.has_labels_for(scores)
            }
            _ => self.outputs.iter().all(|output| output.length().is_some()),
        };
        task != self.task && (!is_certain || task == OutputKind::Detection || task.has_map())
    }

    fn follow_evidence(
        &mut self,
        graph: &GraphInfo,
        metadata: &ExportMetadata,
    ) -> Result<(), TaskError> {
        if let Some(found) = detectors::recognize(graph, metadata)? {
            self.set_detector(found);
            return Ok(());
        }
        if metadata.config["problem_type"] == "regression" {
            return Ok(());
        }
        if let Some(sorted) = graph.outputs.iter().find(|output| output.ending == Ending::Sorted) {
            return Err(TaskError::Sorted(sorted.name.clone()));
        }
        let vectors = self.outputs.iter().filter(|output| output.activation.is_some()).cloned();
        let (embeddings, mut candidates): (Vec<_>, Vec<_>) = vectors.partition(is_embedding);
        if candidates.is_empty() {
            // Labels must fit to count: a backbone often keeps those of its classifier.
            candidates
                .extend(embeddings.into_iter().filter(|vector| metadata.has_labels_for(vector)));
        }
        match &candidates[..] {
            [scores] => {
                check_scores(scores, metadata)?;
                self.set_scores(&scores.name, classifier_task(metadata));
            }
            [] => {
                find_embedding(&self.outputs, metadata)?;
                self.task = OutputKind::Embedding;
            }
            _ => return Err(TaskError::Several),
        }
        Ok(())
    }

    /// Fails without a cause if the request does not make the choice either.
    fn follow_request(
        &mut self,
        graph: &GraphInfo,
        metadata: &ExportMetadata,
        request: &OutputRequest,
    ) -> Result<(), Option<TaskError>> {
        self.is_chosen = true;
        let named = |name: &String| self.outputs.iter().find(|output| output.name == *name);
        if let Some(unknown) = request.outputs.iter().find(|name| named(name).is_none()) {
            return Err(Some(TaskError::UnknownOutput(unknown.clone())));
        }
        let chosen = match (&request.outputs[..], &self.outputs[..]) {
            ([name], _) => named(name).cloned(),
            ([], [only]) => Some(only.clone()),
            _ => None,
        };
        let is_classifier = |output: &Output| {
            output.activation.is_some()
                && output.length() > Some(1)
                && metadata.has_labels_for(output)
        };
        let task = request.task.unwrap_or(match &chosen {
            Some(output) if is_classifier(output) => classifier_task(metadata),
            _ if request.has_embedding => OutputKind::Embedding,
            _ => OutputKind::Raw,
        });
        match (task, chosen) {
            (OutputKind::Raw, _) => self.task = task,
            (OutputKind::Detection, _) => {
                self.set_detector(detectors::assume(graph, metadata).map_err(TaskError::from)?);
            }
            (task, Some(output)) if task.is_classifier() && output.activation.is_some() => {
                self.set_scores(&output.name, task);
            }
            (task, Some(output)) if task.has_map() && output.may_be_map() => {
                self.assign(Some(&output.name), Role::Map);
                self.task = task;
            }
            (task, None) if task.has_map() => return Err(Some(TaskError::Several)),
            (OutputKind::Embedding, Some(output)) if can_embed(&output, metadata) => {
                self.assign(Some(&output.name), Role::Embedding);
                self.task = task;
            }
            (OutputKind::Embedding, None) if self.output(Role::Embedding).is_some() => {
                self.task = task;
            }
            _ => return Err(None),
        }
        Ok(())
    }
}

fn classifier_task(metadata: &ExportMetadata) -> OutputKind {
    let is_multi_label = metadata.config["problem_type"] == "multi_label_classification";
    if is_multi_label { OutputKind::MultiLabel } else { OutputKind::Classification }
}

fn to_output(graph_output: &GraphOutput, metadata: &ExportMetadata) -> Output {
    let GraphOutput { name, shape, is_integer, ending } = graph_output.clone();
    let output = Output { name, shape, is_integer, ..Output::default() };
    let is_multi_label = classifier_task(metadata) == OutputKind::MultiLabel;
    let activation = match ending {
        // The scale of quantized scores is not in the graph.
        _ if is_integer || !output.may_be_vector() || is_tokens(&output) => None,
        Ending::Sorted => None,
        Ending::Probabilities => Some(Activation::None),
        _ if is_multi_label || output.length() == Some(1) => Some(Activation::Sigmoid),
        Ending::Squashed | Ending::Other => Some(Activation::Auto),
    };
    Output { activation, ..output }
}

fn name_contains(output: &Output, parts: &[&str]) -> bool {
    let name = output.name.to_lowercase();
    parts.iter().any(|part| name.contains(part))
}

/// Hugging Face often declares no sizes for tokens, so their shape could be that of a vector.
fn is_tokens(output: &Output) -> bool {
    name_contains(output, &["hidden_state", "attentions"])
}

fn is_embedding(output: &Output) -> bool {
    output.activation.is_some() && name_contains(output, &EMBEDDING_NAMES)
}

fn can_embed(output: &Output, metadata: &ExportMetadata) -> bool {
    let model_type = metadata.config["model_type"].as_str().unwrap_or_default();
    let has_class_token = !WITHOUT_CLASS_TOKEN.iter().any(|name| model_type.starts_with(name));
    output.activation.is_some() || output.may_be_tokens() && has_class_token
}

/// Returns the name of the only output that is named like an embedding, or else of the tokens.
fn find_embedding(outputs: &[Output], metadata: &ExportMetadata) -> Result<String, TaskError> {
    let named = |name: &str| outputs.iter().find(|output| output.name == name);
    let known = KNOWN_EMBEDDINGS.into_iter().filter_map(named).find(|output| is_embedding(output));
    let mut others = outputs.iter().filter(|output| is_embedding(output));
    let tokens = named(TOKENS).filter(|tokens| can_embed(tokens, metadata));
    match (known, others.next(), others.next()) {
        (Some(output), ..) | (None, Some(output), None) => Ok(output.name.clone()),
        (None, Some(_), Some(_)) => Err(TaskError::Several),
        (None, None, _) => Ok(tokens.ok_or(TaskError::NoVector)?.name.clone()),
    }
}

/// Refuses a vector that may just as well be a regression or an embedding.
fn check_scores(scores: &Output, metadata: &ExportMetadata) -> Result<(), TaskError> {
    let is_declared =
        scores.activation == Some(Activation::None) || metadata.config["problem_type"].is_string();
    match scores.length() {
        _ if is_declared => Ok(()),
        Some(1) if metadata.labels(Some(2)).is_none_or(|labels| labels.value.len() != 2) => {
            Err(TaskError::SingleValue)
        }
        // Such a size is typical of a hidden layer, and rare for a set of classes.
        Some(length @ 128..)
            if length % 32 == 0
                && !metadata.has_labels_for(scores)
                && !name_contains(scores, &SCORE_NAMES) =>
        {
            Err(TaskError::MayBeEmbedding)
        }
        _ => Ok(()),
    }
}

/// The files of a model do not show what its outputs mean.
#[derive(Debug, thiserror::Error)]
#[error("its outputs per image are {outputs}. {cause}")]
pub struct UnclearTask {
    cause: TaskError,
    /// The names and shapes of the outputs.
    outputs: String,
}

impl UnclearTask {
    pub(crate) fn new(cause: TaskError, outputs: &[Output]) -> UnclearTask {
        UnclearTask { cause, outputs: describe_outputs(outputs) }
    }
}

/// What is unclear. The message follows a list of the outputs.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TaskError {
    /// Several outputs could be the result.
    #[error("Choose one with --output NAME, or get all of them unchanged with --task raw")]
    Several,
    /// `--output` names no output.
    #[error("It has no output {0:?}: correct --output")]
    UnknownOutput(String),
    /// The output of this name comes from `TopK`.
    #[error(
        "{0:?} is sorted by TopK, so its positions are not classes: use --task raw, or export the \
         model without that operator"
    )]
    Sorted(String),
    /// The only value is a regression or the logit of a binary classifier.
    #[error(
        "Use --task raw if that value is a regression, or --task classification if it is the logit \
         of a binary classifier"
    )]
    SingleValue,
    /// The only vector has no labels, and the size of a hidden layer.
    #[error(
        "Use --embeddings if that is an embedding. If it is class scores, use --task \
         classification, or put a labels.txt with one label per class beside the file"
    )]
    MayBeEmbedding,
    /// No output is a vector of floats, or tokens with a class token.
    #[error(
        "None is one float per label, or an embedding that we recognize: use --task detection for \
         a detector, --task segmentation, matting or depth for values per pixel, --task embedding \
         for tokens that begin with a class token, or --task raw"
    )]
    NoVector,
    /// The model is a detector of an unknown kind.
    #[error(transparent)]
    Detector(#[from] DetectorError),
}

#[cfg(test)]
mod tests;
