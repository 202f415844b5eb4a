//! Rows with the most probable labels, from a model's own scores or from a linear head on its
//! embeddings.

use std::collections::HashSet;

use dlc_protocol::job::{OutputKind, OutputSpec};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::results::Row;
use dlc_protocol::scheduler::Accuracy;
use dlc_protocol::types::ModelName;
use dlc_table::{Column, ColumnType, Record, Schema, UnitVector, Value};
use ndarray::Array2;
use serde::{Deserialize, Serialize};

use super::Postprocessor;
use super::embedding::{self, InvalidEmbedding, take_unit_vector};
use crate::linear::LinearHead;
use crate::manifest::{Manifest, NOT_SURE, check_label};
use crate::preprocess::Geometry;
use crate::probe::detect_outliers;
use crate::tensor::{EMBEDDING, NamedTensors, PROBABILITIES};
use crate::vector::top_k;

/// Maximum number of labels in the column `top`.
pub const TOP_MAX: u8 = 5;

// The positions of the values in a row. The embedding follows them.
const LABEL: usize = 0;
const CONFIDENCE: usize = 1;
const TOP: usize = 2;

/// A label with its probability.
pub type Prediction = (String, f32);

/// Why a model's output for one image cannot be converted to labels.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClassificationError {
    /// The output of this model is an embedding.
    #[error(
        "model {0} outputs an embedding, and has no labels: use --embeddings. If it is a \
         classifier, put a labels.txt with one label per output beside its file"
    )]
    EmbeddingModel(ModelName),
    /// The output of this model is empty, or contains NaN or infinity.
    #[error("model {0} produced no finite output for this image: train the model again")]
    NotFinite(ModelName),
    /// The model has more outputs than labels.
    #[error("model {model} predicted class {class}, which has no label: correct the labels")]
    Unlabeled {
        /// The model.
        model: ModelName,
        /// The index of the output.
        class: usize,
    },
    /// The length of the embedding depends on the image.
    #[error(
        "the embedding of this image has {actual} dimensions, but the head of model {model} takes \
         {expected}: use a model whose embeddings all have the same length"
    )]
    Dimensions {
        /// The model.
        model: ModelName,
        /// The length of this embedding.
        actual: usize,
        /// The length that the linear head takes.
        expected: usize,
    },
    /// The embedding is unusable.
    #[error(transparent)]
    Embedding(#[from] InvalidEmbedding),
}

/// Labels that replace a model's own for one job, with the head that predicts them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LabelSet {
    /// One label per output of `head`.
    pub labels: Vec<String>,
    /// Takes the model's unit embeddings.
    pub head: LinearHead,
}

impl LabelSet {
    /// Serializes it for [`OutputSpec::parameters`].
    pub fn to_bytes(&self) -> Vec<u8> {
        toml::to_string(self).expect("a label set is a table").into_bytes()
    }

    /// Parses the result of [`LabelSet::to_bytes`]. Returns `None` if it is invalid.
    pub fn parse(bytes: &[u8]) -> Option<LabelSet> {
        let set: LabelSet = toml::from_slice(bytes).ok()?;
        let is_valid = set.head.is_valid()
            && set.head.biases.len() == set.labels.len()
            && set.labels.iter().all(|label| check_label(label).is_ok());
        is_valid.then_some(set)
    }
}

/// A number of labels per row that is out of range.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an integer from 1 to {TOP_MAX}")]
pub struct InvalidTop;

/// Parses a value for [`OutputSpec::top`].
///
/// # Errors
/// It is not an integer from 1 to [`TOP_MAX`].
pub fn parse_top(text: &str) -> Result<u8, InvalidTop> {
    text.parse().ok().filter(|top| (1..=TOP_MAX).contains(top)).ok_or(InvalidTop)
}

/// Checks that a model predicts classes.
///
/// # Errors
/// It is an embedding model without a linear head.
pub fn check_classifier(manifest: &Manifest) -> Result<(), ClassificationError> {
    if manifest.outputs_embedding && manifest.head.is_none() {
        return Err(ClassificationError::EmbeddingModel(manifest.name.clone()));
    }
    Ok(())
}

pub(super) fn schema(spec: &OutputSpec) -> Schema {
    let mut columns = vec![
        Column::new("label", LABEL, ColumnType::Text),
        Column::new("confidence", CONFIDENCE, ColumnType::Float),
    ];
    if let Some(top) = spec.top {
        let fields = [("label", ColumnType::Text), ("confidence", ColumnType::Float)];
        let column = Column::new("top", TOP, ColumnType::list(ColumnType::fields(fields)));
        columns.push(Column { ranks: Some(top.into()), ..column });
    }
    if spec.has_embedding {
        let floats = ColumnType::list(ColumnType::Float);
        columns.push(Column::new("embedding", embedding::POSITION, floats));
    }
    Schema::new(columns)
}

/// The postprocessor of classifiers.
pub struct Classification<'a> {
    spec: &'a OutputSpec,
    manifest: &'a Manifest,
    labels: &'a [String],
    head: Option<&'a LinearHead>,
}

impl<'a> Classification<'a> {
    /// Creates the postprocessor of a model, with its own labels unless `labels` replaces them.
    pub fn new(
        spec: &'a OutputSpec,
        manifest: &'a Manifest,
        labels: Option<&'a LabelSet>,
    ) -> Classification<'a> {
        Classification {
            spec,
            manifest,
            labels: labels.map_or(&manifest.labels, |set| &set.labels),
            head: labels.map(|set| &set.head).or(manifest.head.as_ref()),
        }
    }

    /// Converts rows of [`OutputKind::Embedding`], such as cached ones, to exactly the rows that a
    /// node computes with the linear head. Without a head, and for errors, nothing changes.
    pub fn apply_head(&self, rows: &[Outcome]) -> Vec<Outcome> {
        let Some(head) = self.head else {
            return rows.into();
        };
        let embeddings = rows.iter().map(|row| embedding::of_row(row).map_err(String::from));
        self.rows_from_embeddings(head, embeddings.collect())
    }

    fn rows_from_embeddings(
        &self,
        head: &LinearHead,
        embeddings: Vec<Result<UnitVector, String>>,
    ) -> Vec<Outcome> {
        let expected = head.weights.ncols();
        // The rows of unusable embeddings stay zero, and their probabilities are not used.
        let mut matrix = Array2::zeros((embeddings.len(), expected));
        for (mut row, embedding) in matrix.outer_iter_mut().zip(&embeddings) {
            let values = embedding.iter().flat_map(UnitVector::values);
            row.iter_mut().zip(values).for_each(|(slot, value)| *slot = value);
        }
        let support = self.manifest.support.as_ref();
        let support = support.filter(|support| support.weights.ncols() == expected);
        let scores = head.probabilities(&matrix).into_iter().zip(detect_outliers(support, &matrix));
        let outcomes = embeddings.into_iter().zip(scores).map(|(embedding, scores)| {
            let (probabilities, outlier) = scores;
            let embedding = embedding?;
            let actual = embedding.values().len();
            let ranking = match outlier {
                _ if actual != expected => {
                    let model = self.manifest.name.clone();
                    Err(ClassificationError::Dimensions { model, actual, expected })
                }
                Some(confidence) => Ok(vec![(NOT_SURE.into(), confidence)]),
                None => self.rank(&probabilities),
            };
            let ranking = ranking.map_err(|error| error.to_string())?;
            Ok(row(self.spec, ranking, Some(embedding)))
        });
        outcomes.map(|outcome| outcome.unwrap_or_else(Outcome::Error)).collect()
    }

    fn row_from_scores(&self, mut tensors: NamedTensors) -> Result<Outcome, ClassificationError> {
        check_classifier(self.manifest)?;
        let embedding = self.spec.has_embedding.then(|| take_unit_vector(&mut tensors));
        let embedding = embedding.transpose()?;
        let probabilities = tensors.remove(PROBABILITIES).unwrap_or_default().values;
        Ok(row(self.spec, self.rank(&probabilities)?, embedding))
    }

    /// Returns the top labels in descending order, at least one. If there is the class
    /// [`NOT_SURE`], the list has only the labels that rank above it, or that class alone.
    fn rank(&self, probabilities: &[f32]) -> Result<Vec<Prediction>, ClassificationError> {
        let model = || self.manifest.name.clone();
        let classes = top_k(probabilities, self.spec.top.unwrap_or(1).max(1).into());
        let classes = classes.filter(|classes| !classes.is_empty());
        let mut ranking = Vec::new();
        for (class, probability) in
            classes.ok_or_else(|| ClassificationError::NotFinite(model()))?
        {
            let label = match self.labels.get(class) {
                Some(label) => label.clone(),
                None if self.labels.is_empty() => class.to_string(),
                None => return Err(ClassificationError::Unlabeled { model: model(), class }),
            };
            ranking.push((label, probability));
        }
        if let Some(position) = ranking.iter().position(|(label, _)| label == NOT_SURE) {
            ranking.truncate(position.max(1));
        }
        Ok(ranking)
    }
}

impl Postprocessor for Classification<'_> {
    fn outputs(&self) -> Vec<&str> {
        match self.head {
            Some(_) => vec![EMBEDDING],
            None if self.spec.has_embedding => vec![PROBABILITIES, EMBEDDING],
            None => vec![PROBABILITIES],
        }
    }

    fn rows(&self, tensors: Vec<NamedTensors>, _: &[Geometry]) -> Vec<Outcome> {
        let Some(head) = self.head else {
            let rows = tensors.into_iter().map(|tensors| self.row_from_scores(tensors));
            let to_error = |error: ClassificationError| Outcome::Error(error.to_string());
            return rows.map(|row| row.unwrap_or_else(to_error)).collect();
        };
        // The head gets the embeddings rounded as in a row, so that a client gets the same labels.
        let embedding =
            |mut tensors| take_unit_vector(&mut tensors).map_err(|error| error.to_string());
        self.rows_from_embeddings(head, tensors.into_iter().map(embedding).collect())
    }
}

/// Encodes what `spec` asks for of a ranking, best first, and an embedding.
pub fn row(spec: &OutputSpec, ranking: Vec<Prediction>, embedding: Option<UnitVector>) -> Outcome {
    let values = |(label, confidence)| vec![Value::Text(label), Value::Float(confidence)];
    let mut record = ranking.first().cloned().map_or(vec![Value::Null; 2], values);
    record.push(match spec.top {
        Some(_) => Value::List(ranking.into_iter().map(values).map(Value::Struct).collect()),
        None => Value::Null,
    });
    record.extend(embedding.filter(|_| spec.has_embedding).map(Value::UnitVector));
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

/// Compares the rows of a job with their true labels. An error row is wrong. Only the rows of a
/// classifier count. Only a correct row shows [`Accuracy::has_known_label`] here.
pub fn accuracy(spec: &OutputSpec, rows: &[Row]) -> Accuracy {
    let mut accuracy = Accuracy::default();
    for row in rows.iter().filter(|_| spec.kind == OutputKind::Classification) {
        if let Some(truth) = &row.truth {
            let predicted = prediction(&row.outcome).ok().flatten();
            accuracy.labelled += 1;
            accuracy.correct += u64::from(predicted.is_some_and(|(label, _)| label == *truth));
        }
    }
    Accuracy { has_known_label: accuracy.correct > 0, ..accuracy }
}

/// Returns a test of whether a model with these `labels` can predict a label.
///
/// A model without labels predicts the numbers of its outputs, so any number may be one of them.
pub fn can_predict(labels: &[String]) -> impl Fn(&str) -> bool {
    let known: HashSet<&str> = labels.iter().map(String::as_str).collect();
    move |label| match known.is_empty() {
        true => label.parse::<u32>().is_ok_and(|number| number.to_string() == label),
        false => label != NOT_SURE && known.contains(label),
    }
}

#[cfg(test)]
mod tests {
    use ndarray::array;

    use super::*;
    use crate::tensor::Tensor;

    fn manifest() -> Manifest {
        let text = r#"
            name = "net"
            architecture = "onnx"
            weights = "net.onnx"
            input = { channels = 1, height = 1, width = 1 }
            mean = [0.0]
            std = [1.0]
            labels = ["x", "y"]
        "#;
        Manifest::parse(text.as_bytes(), "net.toml").expect("valid")
    }

    fn label_set() -> LabelSet {
        let weights = array![[10.0, 0.0], [0.0, 10.0], [0.0, 0.0]];
        let head = LinearHead { weights, biases: vec![0.0, 0.0, 4.0] };
        LabelSet { labels: ["a", "b", NOT_SURE].map(String::from).into(), head }
    }

    fn run(postprocessor: &dyn Postprocessor, name: &str, images: &[&[f32]]) -> Vec<Outcome> {
        let tensors = |values: &&[f32]| [(name.into(), Tensor::vector(values.to_vec()))].into();
        let geometry = vec![Geometry::new(1, 1); images.len()];
        postprocessor.rows(images.iter().map(tensors).collect(), &geometry)
    }

    fn top_labels(outcome: &Outcome) -> String {
        let spec = OutputSpec { top: Some(TOP_MAX), ..OutputSpec::default() };
        let model = dlc_protocol::model::ModelKey {
            name: manifest().name,
            digest: dlc_protocol::types::Digest::of(b""),
        };
        let row = dlc_table::row_json(None, outcome, &schema(&spec), &model).expect("valid");
        let ranks = row["top"].as_array().expect("a list").iter();
        Vec::from_iter(ranks.map(|rank| rank["label"].as_str().expect("a label"))).join(",")
    }

    #[test]
    fn a_label_set_ranks_only_the_labels_above_not_sure() {
        let spec = OutputSpec { top: Some(3), ..OutputSpec::default() };
        let manifest = manifest();
        let labels = LabelSet::parse(&label_set().to_bytes()).expect("valid");
        let classification = Classification::new(&spec, &manifest, Some(&labels));
        let rows = run(&classification, EMBEDDING, &[&[0.6, 0.8], &[0.9, 0.1], &[-1.0, 0.0]]);
        assert_eq!(Vec::from_iter(rows.iter().map(top_labels)), ["b,a", "a", NOT_SURE]);
    }

    #[test]
    fn an_embedding_of_another_length_gets_an_error_on_the_node_and_on_the_client() {
        let spec = OutputSpec { has_embedding: true, ..OutputSpec::default() };
        let manifest = manifest();
        let labels = label_set();
        let classification = Classification::new(&spec, &manifest, Some(&labels));
        let images: [&[f32]; 4] = [&[1.0], &[0.0, 1.0], &[1.0, 0.0, 0.0], &[f32::NAN, 1.0]];
        let on_node = run(&classification, EMBEDDING, &images);
        let cached = run(&embedding::Embedding, EMBEDDING, &images);
        assert_eq!(classification.apply_head(&cached), on_node);
        assert_eq!(
            Vec::from_iter(on_node.iter().map(Outcome::is_error)),
            [true, false, true, true]
        );
        let error = on_node[2].row().expect_err("too long");
        assert!(error.contains("has 3 dimensions") && error.contains("takes 2"), "{error}");
    }

    #[test]
    fn scores_without_a_label_or_a_finite_value_are_errors() {
        let spec = OutputSpec::default();
        let manifest = manifest();
        let images: [&[f32]; 4] = [&[0.25, 0.75], &[0.0, 0.0, 1.0], &[f32::NAN, 1.0], &[]];
        let rows = run(&Classification::new(&spec, &manifest, None), PROBABILITIES, &images);
        assert_eq!(prediction(&rows[0]), Ok(Some(("y".into(), 0.75))));
        assert!(rows[1..].iter().all(Outcome::is_error), "{rows:?}");
    }

    #[test]
    fn accuracy_counts_error_rows_as_wrong_and_ignores_rows_without_truth() {
        let spec = OutputSpec::default();
        let rose = || row(&spec, vec![("rose".into(), 0.5)], None);
        let rows = [
            (Some("rose"), rose()),
            (Some("tulip"), rose()),
            (Some("rose"), Outcome::Error("bad".into())),
            (None, rose()),
        ];
        let rows = rows.map(|(truth, outcome)| Row {
            index: 0,
            file: String::new(),
            truth: truth.map(String::from),
            outcome,
        });
        assert_eq!(
            accuracy(&spec, &rows),
            Accuracy { correct: 1, labelled: 3, has_known_label: true }
        );
        assert_eq!(accuracy(&OutputSpec::embedding(), &rows), Accuracy::default());
    }
}
