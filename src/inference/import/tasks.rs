//! Decides what the outputs of an ONNX file mean, and refuses a file whose outputs are ambiguous.
//!
//! | evidence | task |
//! |---|---|
//! | a task of Ultralytics with one value per pixel | segmentation or depth |
//! | the outputs of a known detector: see [`detectors`] | detection |
//! | `problem_type` is `regression` in `config.json` | raw |
//! | exactly one vector that is not named like an embedding | classification, or multi-label if `problem_type` says so |
//! | no such vector, but an embedding or tokens | embedding |
//!
//! An unknown task that the model's library has recorded is refused by its name.
//! If the evidence gives no task, or a task that could fail the model's warm-up, the options of the
//! command that imports the file decide.
//!
//! The task `raw` returns the outputs unchanged.

use dlc_model::manifest::{Activation, Detector, Output, Role};
use dlc_model::onnx::{Ending, GraphInfo, GraphOutput};
use dlc_model::postprocess::{OutputRequest, describe_outputs};
use dlc_types::model::OutputKind;

use crate::detectors::{self, DetectorError, Evidence};
use crate::exporters::ExportMetadata;
use crate::roles::{self, RoleError, is_embedding};
use crate::ultralytics::{self, UltralyticsTask, UnknownTask};

/// The task of a model, and which of its outputs hold the scores, the embedding and so on.
pub(crate) struct Meaning {
    pub(crate) task: OutputKind,
    pub(crate) outputs: Vec<Output>,
    pub(crate) detector: Option<Detector>,
    /// Whether the job's options, rather than the model's files, have decided the task or the
    /// output.
    pub(crate) is_chosen: bool,
}

/// Interprets the outputs of a model. `request` matters only if the model's files do not settle the
/// task.
pub(crate) fn interpret(
    evidence: &Evidence,
    request: &OutputRequest,
) -> Result<Meaning, UnclearTask> {
    let Evidence { graph, metadata, .. } = evidence;
    let outputs = graph.outputs.iter().map(|output| to_output(output, metadata)).collect();
    let mut meaning = Meaning { task: OutputKind::Raw, outputs, detector: None, is_chosen: false };
    roles::assign_named_embedding(&mut meaning.outputs, metadata);
    match meaning.decide(evidence, request) {
        Ok(()) => Ok(meaning),
        Err(cause) => Err(UnclearTask::new(cause, &meaning.outputs)),
    }
}

/// Fails if the output with the class scores comes from `TopK`, because a position in it is then a
/// rank and not a class.
pub(crate) fn check_unsorted(graph: &GraphInfo, outputs: &[Output]) -> Result<(), TaskError> {
    for sorted in graph.outputs.iter().filter(|output| output.ending == Ending::Sorted) {
        if outputs
            .iter()
            .any(|output| output.name == sorted.name && output.role == Some(Role::Scores))
        {
            return Err(TaskError::Sorted(sorted.name.clone()));
        }
    }
    Ok(())
}

impl Meaning {
    fn decide(&mut self, evidence: &Evidence, request: &OutputRequest) -> Result<(), TaskError> {
        let has_choice = request.task.is_some() || request.embeddings || !request.output.is_empty();
        match self.follow_evidence(evidence) {
            Ok(()) if request.task.is_some_and(|task| self.yields_to(task, evidence.metadata)) => {
                self.follow_request(evidence, request)
            }
            // The model's files are ambiguous, but the user's options may settle the task.
            Err(_) if has_choice => self.follow_request(evidence, request),
            result => result,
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

    /// Returns whether the requested `task` must replace the inferred task in the manifest. Usually
    /// each job can choose its task later. But the cluster accepts a model only if its default task
    /// works, and detection and per-pixel tasks need their own manifest settings.
    fn yields_to(&self, task: OutputKind, metadata: &ExportMetadata) -> bool {
        // Whether the inferred task is sure to work when the model is loaded and tried.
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

    fn follow_evidence(&mut self, evidence: &Evidence) -> Result<(), TaskError> {
        let Evidence { graph, metadata, .. } = evidence;
        ultralytics::check_task(graph)?;
        if let Some(task) = UltralyticsTask::of(graph).and_then(UltralyticsTask::map_kind) {
            self.task = task;
            return Ok(roles::assign_for_task(&mut self.outputs, task, None, graph, metadata)?);
        }
        if let Some(found) = detectors::recognize(evidence)? {
            self.set_detector(found);
            return Ok(());
        }
        // A regression keeps the initial task, `raw`.
        if metadata.config["problem_type"] == "regression" {
            return Ok(());
        }
        if let Some(sorted) = graph.outputs.iter().find(|output| output.ending == Ending::Sorted) {
            return Err(TaskError::Sorted(sorted.name.clone()));
        }
        // `to_output` gives an activation only to vectors of floats.
        let vectors = self.outputs.iter().filter(|output| output.activation.is_some()).cloned();
        let (embeddings, mut candidates): (Vec<_>, Vec<_>) = vectors.partition(is_embedding);
        if candidates.is_empty() {
            // A vector that is named like an embedding counts as scores only if the labels fit its
            // length, because a backbone often keeps the labels of its classifier.
            candidates
                .extend(embeddings.into_iter().filter(|vector| metadata.has_labels_for(vector)));
        }
        match &candidates[..] {
            [scores] => {
                check_head(metadata)?;
                check_scores(scores, metadata)?;
                roles::assign(&mut self.outputs, &scores.name, Role::Scores);
                self.task = classifier_task(metadata);
            }
            [] if self.output(Role::Embedding).is_some() => self.task = OutputKind::Embedding,
            [] if !self.outputs.iter().any(is_embedding) => {
                return Err(explain_no_vector(evidence));
            }
            _ => return Err(RoleError::Several.into()),
        }
        Ok(())
    }

    fn follow_request(
        &mut self,
        evidence: &Evidence,
        request: &OutputRequest,
    ) -> Result<(), TaskError> {
        let Evidence { graph, metadata, .. } = evidence;
        self.is_chosen = true;
        let named = |name: &String| self.outputs.iter().find(|output| output.name == *name);
        if let Some(unknown) = request.output.iter().find(|name| named(name).is_none()) {
            return Err(RoleError::UnknownOutput(unknown.clone()).into());
        }
        let chosen = match (&request.output[..], &self.outputs[..]) {
            ([name], _) => named(name).cloned(),
            ([], [only]) => Some(only.clone()),
            _ => None,
        };

        let task = request.task.unwrap_or(match &chosen {
            Some(output) if may_be_labeled_scores(output, metadata) => classifier_task(metadata),
            _ if request.embeddings => OutputKind::Embedding,
            _ => OutputKind::Raw,
        });
        if task == OutputKind::Detection {
            self.set_detector(detectors::assume(evidence)?);
            return Ok(());
        }
        let name = chosen.as_ref().map(|output| output.name.as_str());
        roles::assign_for_task(&mut self.outputs, task, name, graph, metadata)?;
        self.task = task;
        if task.is_classifier() { check_unsorted(graph, &self.outputs) } else { Ok(()) }
    }
}

/// Returns the most specific reason why a model without a vector or tokens has no task.
fn explain_no_vector(evidence: &Evidence) -> TaskError {
    if let Err(error) = check_head(evidence.metadata) {
        return error;
    }
    match detectors::assume(evidence) {
        Err(error @ DetectorError::Yolox) => error.into(),
        _ => TaskError::NoVector,
    }
}

/// Fails if `config.json` names a class of transformers with another head than a classifier's, such
/// as `VitPoseForPoseEstimation`, and has no `problem_type` either.
fn check_head(metadata: &ExportMetadata) -> Result<(), TaskError> {
    let class = metadata.config["architectures"][0].as_str().unwrap_or_default();
    // `PoolFormerModel` has no head.
    let has_head = class.split("For").skip(1).any(|rest| rest.starts_with(char::is_uppercase));
    // A classifier may have kept the configuration of the backbone from which it was trained.
    let may_classify =
        ["Classif", "PreTraining", "MaskedImageModeling"].iter().any(|head| class.contains(head));
    if has_head && !may_classify && !metadata.config["problem_type"].is_string() {
        return Err(TaskError::UnknownHead(class.chars().take(100).collect()));
    }
    Ok(())
}

fn may_be_labeled_scores(output: &Output, metadata: &ExportMetadata) -> bool {
    output.activation.is_some() && output.length() > Some(1) && metadata.has_labels_for(output)
}

fn classifier_task(metadata: &ExportMetadata) -> OutputKind {
    let is_multi_label = metadata.config["problem_type"] == "multi_label_classification";
    if is_multi_label { OutputKind::MultiLabel } else { OutputKind::Classification }
}

/// Converts an output of the graph to its entry in the manifest. The activation is `None` if the
/// output cannot be class scores, and `Some(Activation::None)` if it holds probabilities already.
fn to_output(graph_output: &GraphOutput, metadata: &ExportMetadata) -> Output {
    let GraphOutput { name, shape, is_integer, ending } = graph_output.clone();
    let output = Output { name, shape, is_integer, ..Output::default() };
    let is_multi_label = classifier_task(metadata) == OutputKind::MultiLabel;
    let activation = match ending {
        _ if !roles::is_vector(&output) => None,
        Ending::Sorted => None,
        Ending::Probabilities => Some(Activation::None),
        _ if is_multi_label || output.length() == Some(1) => Some(Activation::Sigmoid),
        Ending::Squashed | Ending::Other => Some(Activation::Auto),
    };
    Output { activation, ..output }
}

/// Checks that an output can be taken for class scores. Fails if its length suggests a regression
/// value or an embedding instead, and nothing else shows that the model is a classifier.
fn check_scores(scores: &Output, metadata: &ExportMetadata) -> Result<(), TaskError> {
    let is_declared =
        scores.activation == Some(Activation::None) || metadata.config["problem_type"].is_string();
    match scores.length() {
        _ if is_declared => Ok(()),
        // A single value counts as the logit of a binary classifier only if there are two labels.
        Some(1) if metadata.labels(Some(2)).is_none_or(|labels| labels.value.len() != 2) => {
            Err(TaskError::SingleValue)
        }
        // Such a size is typical of a hidden layer, and rare for a set of classes.
        Some(length @ 128..)
            if length % 32 == 0
                && !metadata.has_labels_for(scores)
                && !roles::is_named_like_scores(scores) =>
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

/// Why the task of a model cannot be determined. The message follows a list of the outputs.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TaskError {
    /// No output suits the task, or several do.
    #[error(transparent)]
    Role(#[from] RoleError),
    /// The output of this name comes from `TopK`.
    #[error(
        "{0:?} is sorted by TopK, so its positions are not classes: use --task raw, or export the \
         model without that operator"
    )]
    Sorted(String),
    /// The model returns a single value, which could be either a regression or the logit of a
    /// binary classifier.
    #[error(
        "Use --task raw if that value is a regression, or --task classification if it is the logit \
         of a binary classifier"
    )]
    SingleValue,
    /// The only vector has no labels, and has the size of a hidden layer, so it could be either
    /// class scores or an embedding.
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
    /// `config.json` names this class of transformers, whose outputs dlc does not interpret.
    #[error(
        "Its config.json names the class {0:?}, whose task dlc does not recognize in an ONNX file: \
         use --task segmentation, matting or depth for values per pixel, --task classification for \
         class scores, or --task raw"
    )]
    UnknownHead(String),
    /// Ultralytics has recorded a task that dlc does not know.
    #[error(transparent)]
    UnknownTask(#[from] UnknownTask),
    /// The model is a detector of an unknown kind.
    #[error(transparent)]
    Detector(#[from] DetectorError),
}

#[cfg(test)]
mod tests;
