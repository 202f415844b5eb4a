//! Reads the labels and the task of a checkpoint that uses a shipped graph. Fine-tuning may change
//! both.
//!
//! The results must equal the exporter's, which come from `labels_of` and `classifier_settings` in
//! `dlc_export`. Each function returns `None` for anything unusual, which leaves it to the
//! exporter.

use dlc_model::manifest::Activation;
use dlc_types::model::OutputKind;
use serde_json::Value;

use super::Library;
use super::tensors::Size;
use crate::export::description::Description;

/// The output that has the scores, in each model with classes.
const SCORES_OUTPUT: &str = "logits";
/// The default number of classes in transformers, for which it saves no labels unless they were
/// named.
const DEFAULT_CLASSES: u64 = 2;
/// The class counts for which timm gives a model the labels of a larger ImageNet, such as
/// ImageNet-21k.
const LARGER_IMAGENETS: [u64; 5] = [11_221, 11_821, 21_841, 21_842, 21_843];

/// Sets the labels and the task of `description` from the checkpoint's `config`. Its head has this
/// many `classes`, and outputs scores of the shape `scores`. Returns `None` if the configuration is
/// unusual, so that the exporter must handle the checkpoint.
pub(super) fn adopt(
    description: &mut Description,
    library: &Library,
    config: &Value,
    classes: u64,
    scores: &[Size],
) -> Option<()> {
    description.labels = match library {
        Library::Transformers { .. } => read_transformers_labels(config, classes)?,
        Library::Timm => read_timm_labels(config, classes, &description.labels)?,
    };
    let output = description.outputs.iter_mut().find(|output| output.name == SCORES_OUTPUT)?;
    output.shape = Some(scores.iter().map(|size| size.with_classes(classes) as i64).collect());
    // Only a classifier's task depends on its configuration.
    if matches!(description.task, Some(OutputKind::Detection | OutputKind::Segmentation)) {
        return Some(());
    }
    let task = choose_task(&config["problem_type"], classes)?;
    description.task = Some(task);
    output.activation = match task {
        OutputKind::Classification => Some(Activation::Softmax),
        OutputKind::MultiLabel => Some(Activation::Sigmoid),
        _ => None,
    };
    Some(())
}

fn choose_task(problem_type: &Value, classes: u64) -> Option<OutputKind> {
    if problem_type.is_null() {
        // By default, a single output is a regression.
        return Some(if classes == 1 { OutputKind::Raw } else { OutputKind::Classification });
    }
    match problem_type.as_str()? {
        "regression" => Some(OutputKind::Raw),
        "multi_label_classification" => Some(OutputKind::MultiLabel),
        "single_label_classification" if classes > 1 => Some(OutputKind::Classification),
        _ => None,
    }
}

fn read_transformers_labels(config: &Value, classes: u64) -> Option<Vec<String>> {
    let declared = &config["num_labels"];
    if !declared.is_null() && *declared != classes {
        return None;
    }
    if !config["id2label"].is_null() {
        return read_names(&config["id2label"], classes);
    }
    if declared.is_null() && classes != DEFAULT_CLASSES {
        return None;
    }
    Some((0..classes).map(|index| format!("LABEL_{index}")).collect())
}

/// `imagenet` has the shipped graph's labels, the default for a head with that many classes.
fn read_timm_labels(config: &Value, classes: u64, imagenet: &[String]) -> Option<Vec<String>> {
    // A top-level key of the configuration overrides the same key in `pretrained_cfg`.
    let pretrained = &config["pretrained_cfg"];
    let declared = config.get("num_classes").unwrap_or(&pretrained["num_classes"]);
    let built = config["model_args"].get("num_classes").unwrap_or(declared);
    // With other numbers, timm would replace the head by a random head.
    if *declared != classes || *built != classes {
        return None;
    }
    let names = config.get("label_names").unwrap_or(&pretrained["label_names"]);
    if !names.is_null() {
        return read_names(names, classes);
    }
    if classes == imagenet.len() as u64 {
        return Some(imagenet.into());
    }
    if LARGER_IMAGENETS.contains(&classes) {
        return None;
    }
    Some((0..classes).map(|index| index.to_string()).collect())
}

/// Reads exactly one name per class, from a list or from an object whose keys are the indices.
fn read_names(names: &Value, classes: u64) -> Option<Vec<String>> {
    let count = match names {
        Value::Array(list) => list.len(),
        _ => names.as_object()?.len(),
    };
    if count as u64 != classes {
        return None;
    }
    let mut labels = Vec::new();
    for index in 0..count {
        let name = names.get(index).or(names.get(index.to_string()))?;
        labels.push(match name {
            Value::String(text) => text.clone(),
            _ => name.as_i64()?.to_string(),
        });
    }
    Some(labels)
}
