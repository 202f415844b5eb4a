//! Rows with the most probable labels, from a model's own scores or from a linear head on its
//! embeddings.

use std::collections::HashSet;

use dlc_image::Geometry;
use dlc_rows::{Column, ColumnType, Floats, Record, Schema, Value};
use dlc_types::job::OutputSpec;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::model::OutputKind;
use dlc_types::outcome::Outcome;
use dlc_types::row::Row;
use serde::{Deserialize, Serialize};

use super::budget::Budget;
use super::class_names::ClassNames;
use super::embedding::{self, Embedding};
use super::{
    LABELED_ITEM_BYTES, OutputError, Postprocessor, StopSignal, label_of, selected_output, tensor,
};
use crate::linear::LinearHead;
use crate::manifest::{Activation, Manifest, Output, Role, check_label};
use crate::tensor::NamedTensors;
use crate::vector::top_k;

/// The usual value of `--top`, as in top-5 accuracy.
pub const USUAL_TOP: u32 = 5;
/// The memory to rank one class: its confidence, and a pair of its index and its confidence.
const BYTES_PER_CLASS: usize = size_of::<f32>() + size_of::<(usize, f32)>();

// The positions of the values in a row. The embedding follows them.
const LABEL: usize = 0;
const CONFIDENCE: usize = 1;
const TOP: usize = 2;

/// A label with its probability.
pub type Prediction = (String, f32);

/// Labels that replace a model's own for one job, with the head that predicts them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LabelSet {
    /// One label per output of `head`.
    pub labels: Vec<String>,
    /// The linear head that maps the model's L2-normalized embeddings to one logit per label.
    pub head: LinearHead,
}

/// Returns the classes of a job's first model, in their order. `file` has the zero-shot labels if
/// those [replace](OutputSpec::own_label_set) the classes, and otherwise the model's manifest. If
/// it is invalid, no node has computed a row with it, so the result is empty.
pub fn parse_classes(output: &OutputSpec, file: &[u8]) -> Vec<String> {
    let classes = match output.own_label_set() {
        Some(_) => LabelSet::parse(file).map(|set| set.labels),
        None => Manifest::parse(file, "").ok().map(|manifest| manifest.class_names()),
    };
    classes.unwrap_or_default()
}

impl LabelSet {
    /// Serializes the label set as TOML, for [`OutputSpec::parameters`].
    pub fn to_bytes(&self) -> Vec<u8> {
        toml::to_string(self).expect("a label set is a table").into_bytes()
    }

    /// Parses the result of [`LabelSet::to_bytes`]. Returns `None` if it is invalid.
    pub fn parse(bytes: &[u8]) -> Option<LabelSet> {
        crate::document::check_complexity(bytes).ok()?;
        let set: LabelSet = toml::from_slice(bytes).ok()?;
        let is_valid = set.head.is_valid()
            && set.head.biases.len() == set.labels.len()
            && set.labels.iter().all(|label| check_label(label).is_ok());
        is_valid.then_some(set)
    }
}

pub(super) fn schema(spec: &OutputSpec) -> Schema {
    let mut columns = vec![
        Column::new("label", LABEL, ColumnType::Text),
        Column::new("confidence", CONFIDENCE, ColumnType::Float),
    ];
    if spec.has_ranking() {
        let fields = [("label", ColumnType::Text), ("confidence", ColumnType::Float)];
        let column = Column::new("top", TOP, ColumnType::list(ColumnType::fields(fields)));
        columns.push(Column { ranks: spec.top.map(|top| top as usize), ..column });
    }
    columns.extend(spec.has_embedding.then(embedding::column));
    Schema::new(columns)
}

/// The postprocessor of classifiers.
pub(super) struct Classification<'a> {
    spec: &'a OutputSpec,
    manifest: &'a Manifest,
    labels: &'a [String],
    head: Option<&'a LinearHead>,
    /// The output with the class scores. Unused if there is a linear head.
    scores: Option<&'a Output>,
    embedding: Embedding<'a>,
}

impl<'a> Classification<'a> {
    /// Creates the postprocessor of a model, with its own labels unless `labels` replaces them.
    pub(super) fn new(
        spec: &'a OutputSpec,
        manifest: &'a Manifest,
        labels: Option<&'a LabelSet>,
    ) -> Classification<'a> {
        let scores = selected_output(spec, manifest, Role::Scores);
        Classification {
            spec,
            manifest,
            labels: labels.map_or(&manifest.labels, |set| &set.labels),
            head: labels.map(|set| &set.head).or(manifest.head.as_ref()),
            scores,
            embedding: Embedding::new(spec, manifest),
        }
    }

    fn rows_from_embeddings(
        &self,
        head: &LinearHead,
        embeddings: Vec<Result<Vec<f32>, Outcome>>,
        stop: &StopSignal,
    ) -> Vec<Outcome> {
        let vectors = embeddings.iter().map(|embedding| embedding.as_deref().unwrap_or_default());
        let logits = head.apply(&Vec::from_iter(vectors));
        let text_encoder = self.manifest.text_encoder.as_ref();
        let activation = text_encoder.map_or(Activation::Softmax, |encoder| encoder.activation);
        let activation = self.activation_for_task(activation, head.biases.len());
        let outcomes = embeddings.into_iter().zip(logits).map(|(embedding, logits)| {
            let embedding = embedding?;
            let Some(mut confidences) = logits else {
                let expected = head.weights.ncols();
                return Err(OutputError::Dimensions { actual: embedding.len(), expected }.into());
            };
            activation.apply(&mut confidences);
            // Errors name the linear head by its key in the manifest, `layer`.
            let ranking = self.rank("layer", &confidences, &mut Budget::new(stop))?;
            let embedding = self.spec.has_embedding.then(|| self.embedding.to_value(embedding));
            Ok(row(self.spec, ranking, embedding))
        });
        outcomes.map(|outcome| outcome.unwrap_or_else(|error| error)).collect()
    }

    fn row_from_scores(
        &self,
        tensors: &NamedTensors,
        budget: &mut Budget,
    ) -> Result<Outcome, OutputError> {
        let Some(Output { name, activation: Some(activation), .. }) = self.scores else {
            return Err(OutputError::Missing);
        };
        let scores = tensor(tensors, name)?;
        if !scores.is_vector() || scores.shape.contains(&0) {
            return Err(OutputError::shape(name, scores, "one score per label"));
        }
        budget.reserve(scores.element_count(), BYTES_PER_CLASS)?;
        let mut confidences = scores.clone().into_floats();
        let activation = self.activation_for_task(*activation, confidences.len());
        activation.apply(&mut confidences);
        if let ([positive], OutputKind::Classification) = (&confidences[..], self.spec.kind) {
            if matches!(activation, Activation::Softmax | Activation::Auto) {
                return Err(OutputError::SingleScore);
            }
            // A binary classifier returns only the probability of its positive class.
            confidences = vec![1.0 - positive, *positive];
        }
        let embedding = if self.spec.has_embedding {
            let values = self.embedding.extract(tensors, budget)?;
            Some(self.embedding.to_value(values))
        } else {
            None
        };
        Ok(row(self.spec, self.rank(name, &confidences, budget)?, embedding))
    }

    /// Returns the activation that turns logits into probabilities for this job. A job whose task
    /// differs from the model's task can override the model's `own` activation.
    fn activation_for_task(&self, own: Activation, classes: usize) -> Activation {
        if own == Activation::None {
            // The scores are already probabilities.
            return own;
        }
        if self.spec.kind == OutputKind::MultiLabel {
            return Activation::Sigmoid;
        }
        if self.manifest.task == OutputKind::MultiLabel && classes > 1 {
            // The job asks a multi-label model for a single label.
            return Activation::Softmax;
        }
        own
    }

    /// Returns the labels that `--top` and `--threshold` select, most confident first. The best
    /// label is always included. `output` names the model's output in error messages.
    fn rank(
        &self,
        output: &str,
        confidences: &[f32],
        budget: &mut Budget,
    ) -> Result<Vec<Prediction>, OutputError> {
        if !self.labels.is_empty() && self.labels.len() != confidences.len() {
            let expected = self.labels.len();
            return Err(OutputError::LabelCount { expected, actual: confidences.len() });
        }
        let above = |threshold| confidences.iter().filter(|value| **value > threshold).count();
        let limits = [self.spec.top.map(|top| top as usize), self.spec.threshold.map(above)];
        let count = limits.into_iter().flatten().min().unwrap_or(1).max(1);
        budget.reserve(count.min(confidences.len()), LABELED_ITEM_BYTES)?;
        let classes =
            top_k(confidences, count).ok_or_else(|| OutputError::NotFinite(output.into()));
        let mut ranking = Vec::new();
        for (class, confidence) in classes? {
            ranking.push((label_of(self.labels, class)?, confidence));
        }
        Ok(ranking)
    }
}

impl Postprocessor for Classification<'_> {
    fn outputs(&self) -> Vec<&str> {
        let mut names = Vec::new();
        if self.head.is_none() {
            names.extend(self.scores.map(|output| output.name.as_str()));
        }
        if self.head.is_some() || self.spec.has_embedding {
            names.extend(self.embedding.output);
        }
        names.dedup();
        names
    }

    fn rows(&self, tensors: Vec<NamedTensors>, _: &[Geometry], stop: &StopSignal) -> Vec<Outcome> {
        if let Some(head) = self.head {
            let extract = |image| Ok(self.embedding.extract(image, &mut Budget::new(stop))?);
            return self.rows_from_embeddings(head, tensors.iter().map(extract).collect(), stop);
        }
        let rows =
            tensors.iter().map(|tensors| self.row_from_scores(tensors, &mut Budget::new(stop)));
        rows.map(|row| row.unwrap_or_else(Outcome::from)).collect()
    }
}

/// Returns the rows that a job would give for images with these `embeddings`. An error stays as it
/// is.
///
/// # Panics
/// If neither `labels` nor `manifest` has a linear head.
pub fn classify_embeddings(
    spec: &OutputSpec,
    manifest: &Manifest,
    labels: Option<&LabelSet>,
    embeddings: Vec<Result<Vec<f32>, Outcome>>,
) -> Vec<Outcome> {
    let classifier = Classification::new(spec, manifest, labels);
    let head = classifier.head.expect("only a linear head takes embeddings");
    classifier.rows_from_embeddings(head, embeddings, &StopSignal::default())
}

/// Encodes a classifier's row from a `ranking` (best first) and an embedding, with the columns that
/// `spec` requests. The columns `label` and `confidence` hold the best label even if it is below
/// the threshold.
pub fn row(spec: &OutputSpec, mut ranking: Vec<Prediction>, embedding: Option<Floats>) -> Outcome {
    let values = |(label, confidence)| vec![Value::Text(label), Value::Float(confidence)];
    let mut record = ranking.first().cloned().map_or(vec![Value::Null; 2], values);
    ranking.retain(|(_, confidence)| spec.threshold.is_none_or(|limit| *confidence > limit));
    if spec.has_ranking() {
        record.push(Value::List(ranking.into_iter().map(values).map(Value::Struct).collect()));
    } else {
        record.push(Value::Null);
    }
    if spec.has_embedding {
        record.extend(embedding.map(Value::Floats));
    }
    Record(record).encode()
}

/// Returns the best label of a row, or `None` if it has only an embedding.
///
/// # Errors
/// The message of an error row.
pub fn prediction(outcome: &Outcome) -> Result<Option<Prediction>, &str> {
    let record = Record::decode(outcome)?;
    Ok(match (record.get(LABEL), record.get(CONFIDENCE)) {
        (Value::Text(label), Value::Float(confidence)) => Some((label.clone(), *confidence)),
        _ => None,
    })
}

/// Returns the column `top` of a row, which is empty unless it was asked for.
///
/// # Errors
/// The message of an error row.
pub fn ranking(outcome: &Outcome) -> Result<Vec<Prediction>, &str> {
    let record = Record::decode(outcome)?;
    let Value::List(entries) = record.get(TOP) else { return Ok(Vec::new()) };
    let mut ranking = Vec::new();
    for entry in entries {
        if let Value::Struct(fields) = entry
            && let [Value::Text(label), Value::Float(confidence)] = &fields[..]
        {
            ranking.push((label.clone(), *confidence));
        }
    }
    Ok(ranking)
}

/// Compares the rows of a classification job with their true labels. `labels` are the model's. An
/// error row counts as a wrong prediction, and jobs with other tasks count nothing.
pub fn accuracy(spec: &OutputSpec, rows: &[Row], labels: &[String]) -> Accuracy {
    let mut accuracy = Accuracy::default();
    if !spec.kind.is_classifier() {
        return accuracy;
    }
    let names = ClassNames::of_model(labels);
    let mut truths = HashSet::new();
    for row in rows.iter().filter(|row| !row.is_update()) {
        let Some(truth) = row.true_label() else { continue };
        let predicted = prediction(&row.outcome).ok().flatten();
        let is_correct = predicted.is_some_and(|(label, _)| label == names.translate(truth));
        accuracy.labelled += 1;
        accuracy.correct += u64::from(is_correct);
        if truths.insert(truth) {
            accuracy.classes.add(truth, names.find(truth).is_some());
        }
    }
    accuracy
}
