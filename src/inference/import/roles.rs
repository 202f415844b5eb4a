//! Chooses the output that a task needs, for ONNX files and for models from Python alike.
//!
//! An output must have a suitable shape. Among several such outputs, the labels and the usual names
//! decide, or else the user must. The outputs of a detector are chosen in `detectors`.

use dlc_model::manifest::{Output, Role};
use dlc_model::onnx::GraphInfo;
use dlc_types::model::OutputKind;

use crate::exporters::ExportMetadata;
use crate::ultralytics::UltralyticsTask;

/// The names of embedding outputs in transformers, in order of preference: CLIP has both
/// `image_embeds`, which is comparable with its text embeddings, and `pooler_output`.
const KNOWN_EMBEDDINGS: [&str; 2] = ["image_embeds", "pooler_output"];
/// Parts of the names that other exporters give to an embedding.
const EMBEDDING_NAMES: [&str; 4] = ["feature", "embed", "pooler", "pooled"];
/// Substrings of an output's name which suggest that the output holds class scores.
const SCORE_NAMES: [&str; 4] = ["logit", "prob", "score", "class"];
/// The name that transformers gives to the output with one vector per token.
const TOKENS: &str = "last_hidden_state";
/// Prefixes of `model_type` in `config.json`, for the architectures whose first token is an
/// ordinary patch instead of a class token.
const WITHOUT_CLASS_TOKEN: [&str; 9] =
    ["siglip", "swin", "donut", "focalnet", "levit", "hiera", "ijepa", "aimv2", "dinat"];
/// The names of per-pixel outputs in transformers and torchvision, in order of preference.
const KNOWN_MAPS: [&str; 3] = ["logits", "predicted_depth", "out"];

/// Why no output can be chosen. The message follows a list of the outputs.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RoleError {
    /// Several outputs could be the result.
    #[error("Choose one with --output NAME, or get all of them unchanged with --task raw")]
    Several,
    /// `--output` names no output.
    #[error("It has no output {0:?}: correct --output")]
    UnknownOutput(String),
    /// No output has the shape that the task needs.
    #[error("But {task} needs {needs}: choose another --task or --output, or use --task raw")]
    Unsuitable { task: OutputKind, needs: &'static str },
    /// No vector has one score for each of this many labels.
    #[error(
        "But a classifier needs one score for each of the {0} labels: correct the labels or --output"
    )]
    LabelCount(usize),
}

/// Keeps only the `candidates` that are `preferred`, unless none of them is.
pub(crate) fn prefer<T>(candidates: &mut Vec<T>, preferred: impl Fn(&T) -> bool) {
    if candidates.iter().any(&preferred) {
        candidates.retain(preferred);
    }
}

/// Gives `role` to the output with this `name`, and takes it from any other output.
pub(crate) fn assign(outputs: &mut [Output], name: &str, role: Role) {
    for output in outputs {
        if output.name == name {
            output.role = Some(role);
        } else if output.role == Some(role) {
            output.role = None;
        }
    }
}

/// Chooses the output that `task` needs, and marks it as the scores, the embedding or the per-pixel
/// map. The user may have `named` that output.
///
/// # Errors
/// No output suits the task, or several do.
pub(crate) fn assign_for_task(
    outputs: &mut [Output],
    task: OutputKind,
    named: Option<&str>,
    graph: &GraphInfo,
    metadata: &ExportMetadata,
) -> Result<(), RoleError> {
    let mut candidates = Vec::from_iter(outputs.iter());
    if let Some(name) = named {
        candidates.retain(|output| output.name == name);
        if candidates.is_empty() {
            return Err(RoleError::UnknownOutput(name.into()));
        }
    }
    let (role, needs) = match task {
        // `detectors` chooses a detector's outputs, and the task `raw` returns outputs unchanged.
        OutputKind::Detection | OutputKind::Raw | OutputKind::Answer => return Ok(()),
        OutputKind::Classification | OutputKind::MultiLabel => {
            keep_scores(&mut candidates, metadata)?;
            (Role::Scores, "one vector of floats per image")
        }
        OutputKind::Embedding => {
            keep_embeddings(&mut candidates, metadata);
            (Role::Embedding, "one vector per image, or tokens that begin with a class token")
        }
        OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => {
            // The integers of other exporters may be quantized scores or opacities.
            let has_classes = task == OutputKind::Segmentation
                && UltralyticsTask::of(graph) == Some(UltralyticsTask::Semantic);
            candidates.retain(|output| output.may_be_map() || has_classes && output.is_integer);
            prefer_names(&mut candidates, &KNOWN_MAPS);
            (Role::Map, "floats per pixel")
        }
    };
    let name = match candidates[..] {
        [] => return Err(RoleError::Unsuitable { task, needs }),
        [only] => only.name.clone(),
        _ => return Err(RoleError::Several),
    };
    assign(outputs, &name, role);
    Ok(())
}

/// Assigns [`Role::Embedding`] if exactly one output is clearly the embedding, so that any job can
/// ask for it.
pub(crate) fn assign_named_embedding(outputs: &mut [Output], metadata: &ExportMetadata) {
    let named = outputs.iter().filter(|output| is_embedding(output) || output.name == TOKENS);
    let mut candidates = Vec::from_iter(named);
    keep_embeddings(&mut candidates, metadata);
    let [only] = candidates[..] else { return };
    let name = only.name.clone();
    assign(outputs, &name, Role::Embedding);
}

fn keep_scores(candidates: &mut Vec<&Output>, metadata: &ExportMetadata) -> Result<(), RoleError> {
    candidates.retain(|output| is_vector(output));
    // If the model has any label list, the number of scores must match one of its lists.
    if let Some(labels) = metadata.labels(None)
        && !candidates.is_empty()
    {
        candidates.retain(|output| match output.length() {
            // The single score of a binary classifier stands for two classes.
            Some(1) if metadata.has_labels(2) => true,
            Some(length) => metadata.has_labels(length),
            None => true,
        });
        if candidates.is_empty() {
            return Err(RoleError::LabelCount(labels.value.len()));
        }
    }
    prefer(candidates, |output| !is_embedding(output));
    prefer_names(candidates, &["logits"]);
    Ok(())
}

fn keep_embeddings(candidates: &mut Vec<&Output>, metadata: &ExportMetadata) {
    candidates.retain(|output| can_embed(output, metadata));
    prefer(candidates, |output| is_embedding(output));
    prefer_names(candidates, &KNOWN_EMBEDDINGS);
    prefer(candidates, |output| is_vector(output) || output.name == TOKENS);
    prefer(candidates, |output| !is_named_like_scores(output));
}

/// Keeps only the candidate whose name comes earliest in `names`. Keeps all candidates if no name
/// matches.
fn prefer_names(candidates: &mut Vec<&Output>, names: &[&str]) {
    for name in names {
        prefer(candidates, |output| output.name == *name);
    }
}

/// Returns whether `output` may be one vector of floats per image. Quantized integers do not count,
/// because their scale is not in the graph.
pub(crate) fn is_vector(output: &Output) -> bool {
    !output.is_integer && output.may_be_vector() && !is_tokens(output)
}

pub(crate) fn is_named_like_scores(output: &Output) -> bool {
    name_contains(output, &SCORE_NAMES)
}

fn name_contains(output: &Output, parts: &[&str]) -> bool {
    let name = output.name.to_lowercase();
    parts.iter().any(|part| name.contains(part))
}

/// Returns whether `output` is named like a sequence of tokens. Its shape cannot tell, because
/// Hugging Face often declares no sizes for tokens.
fn is_tokens(output: &Output) -> bool {
    name_contains(output, &["hidden_state", "attentions"])
}

/// Returns whether `output` is a vector that is named like an embedding.
pub(crate) fn is_embedding(output: &Output) -> bool {
    is_vector(output) && name_contains(output, &EMBEDDING_NAMES)
}

fn can_embed(output: &Output, metadata: &ExportMetadata) -> bool {
    let model_type = metadata.model_type();
    let has_class_token = !WITHOUT_CLASS_TOKEN.iter().any(|name| model_type.starts_with(name));
    // A pooled vector may be named like tokens.
    let has_one_axis = !output.is_integer && matches!(output.shape.as_deref(), Some([_]));
    is_vector(output) || has_one_axis || output.may_be_tokens() && has_class_token
}
