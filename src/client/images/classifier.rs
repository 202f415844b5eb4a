//! Applies a model's linear head on the client.
//!
//! The head is made of text embeddings (zero-shot), or trained on examples (a linear probe).
//! Because image embeddings are cached, changing the head needs no second inference.

use dlc_model::manifest::{Manifest, NOT_SURE};
use dlc_model::postprocess::dequantize_embedding;
use dlc_model::probe::Probe;
use dlc_model::zero_shot::Calibration;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Model, Outcome, OutputKind};
use dlc_util::progress;
use ndarray::Array2;
use rayon::prelude::*;

use super::labels::{self, LabelPrompts};
use super::prompts::{self, EmbeddedTexts, PromptWarning};
use super::session::JobSpec;
use crate::error::RegistryError;
use crate::table::Columns;
use crate::{Client, ClientError, registry};

/// Images per matrix multiplication.
const BLOCK_ROWS: usize = 256;

/// The result of [`Classifier::zero_shot`].
pub struct ZeroShot {
    /// The classifier with the new labels.
    pub classifier: Classifier,
    /// What the user should know about their prompts.
    pub warnings: Vec<PromptWarning>,
}

impl ZeroShot {
    /// Prints the warnings, and returns the classifier.
    pub fn with_notices(self) -> Classifier {
        self.warnings.iter().for_each(|warning| progress::notice(&warning.to_string()));
        self.classifier
    }
}

/// Applies a manifest's linear head to embeddings. Without a head, the cluster ranks the labels.
pub struct Classifier(Manifest);

impl Classifier {
    /// Loads the model's own labels and head from its manifest.
    ///
    /// # Errors
    /// The manifest cannot be downloaded, or is invalid.
    pub fn load(client: &mut Client, model: &PublishedModel) -> Result<Classifier, ClientError> {
        registry::read_manifest(client, model).map(Classifier)
    }

    /// Builds a zero-shot classifier that has `entries` in place of the model's own labels.
    ///
    /// # Errors
    /// A label is [`NOT_SURE`], the model has no text encoder, a prompt is unusable, or the encoder
    /// fails.
    pub fn zero_shot(
        &self,
        client: &mut Client,
        entries: Vec<LabelPrompts>,
    ) -> Result<ZeroShot, ClientError> {
        if entries.iter().any(|entry| entry.label.eq_ignore_ascii_case(NOT_SURE)) {
            return Err(RegistryError::ReservedLabel.into());
        }
        let entries = labels::merge_duplicates(entries);
        let texts: Vec<String> = entries.iter().flat_map(|entry| entry.prompts.clone()).collect();
        let (calibration, texts) = self.embed_texts(client, &texts)?;
        let counts: Vec<usize> = entries.iter().map(|entry| entry.prompts.len()).collect();
        let head = calibration.label_head(&prompts::average_prompts(&texts.embeddings, &counts));
        let groups = labels::groups(&entries);
        let labels =
            entries.into_iter().map(|entry| entry.label).chain([NOT_SURE.into()]).collect();
        let manifest = Manifest { labels, groups, head: Some(head), ..self.0.clone() };
        Ok(ZeroShot { classifier: Classifier(manifest), warnings: texts.warnings })
    }

    /// Embeds `texts`. They have the same dimension as the calibration that comes with them.
    ///
    /// # Errors
    /// The model has no text encoder, a text is unusable, or the encoder fails.
    pub(crate) fn embed_texts(
        &self,
        client: &mut Client,
        texts: &[String],
    ) -> Result<(&Calibration, EmbeddedTexts), ClientError> {
        let unsupported = || RegistryError::NoZeroShot(self.0.name.clone());
        let calibration = self.calibration().ok_or_else(unsupported)?;
        let texts = prompts::embed_texts(client, texts)?;
        if texts.embeddings.ncols() != calibration.text_mean.len() {
            return Err(unsupported().into());
        }
        Ok((calibration, texts))
    }

    /// Returns the calibration of a zero-shot classifier.
    pub fn calibration(&self) -> Option<&Calibration> {
        self.0.zero_shot.as_ref()
    }

    /// Returns a classifier for the same backbone, with a probe for these `labels`.
    pub fn with_probe(&self, labels: Vec<String>, probe: Probe) -> Classifier {
        Classifier(Manifest {
            labels,
            groups: Default::default(),
            head: Some(probe.head),
            support: probe.support,
            zero_shot: None,
            ..self.0.clone()
        })
    }

    /// Returns the group of `label`, if it has one.
    pub fn group(&self, label: &str) -> Option<&str> {
        let group = self.0.groups.iter().find(|(_, labels)| labels.iter().any(|it| it == label));
        group.map(|(name, _)| name.as_str())
    }

    /// Returns whether the weights were imported by a user rather than built in.
    pub fn is_imported(&self) -> bool {
        !self.0.is_builtin()
    }

    /// Returns whether the model has names for its outputs.
    pub fn has_labels(&self) -> bool {
        !self.0.labels.is_empty()
    }

    /// Returns the manifest with this classifier's labels and head.
    pub(crate) fn manifest(&self) -> &Manifest {
        &self.0
    }

    /// Returns what the cluster must compute to fill `columns` by itself.
    ///
    /// With embeddings, a model without labels gets none: its output may well be an embedding that
    /// was not recognized as one.
    ///
    /// # Errors
    /// The model computes only embeddings, and the columns have none.
    pub(crate) fn output_kind(&self, columns: Columns) -> Result<OutputKind, ClientError> {
        if !columns.has_embedding {
            self.0.check_classifier().map_err(RegistryError::NotClassifier)?;
            return Ok(if columns.top.is_some() { OutputKind::Ranking } else { OutputKind::Label });
        }
        if self.has_labels() {
            return Ok(OutputKind::LabeledEmbedding);
        }
        if !self.0.outputs_embedding {
            let name = &self.0.name;
            progress::notice(&format!("{name} has no labels, so the rows have only embeddings"));
        }
        Ok(OutputKind::Embedding)
    }

    /// Describes the job that computes this classifier's inputs with `model`.
    pub fn job_spec(&self, model: &Model, title: String) -> JobSpec {
        let output_kind = match self.0.head {
            Some(_) => OutputKind::Embedding,
            None => OutputKind::Ranking,
        };
        JobSpec { model: model.key(), input: self.0.input, title, output_kind }
    }

    /// Like [`Classifier::job_spec`], for a table with these `columns`.
    ///
    /// # Errors
    /// The model computes only embeddings, and the columns have none.
    pub fn job_spec_for(
        &self,
        columns: Columns,
        model: &Model,
        title: String,
    ) -> Result<JobSpec, ClientError> {
        let mut spec = self.job_spec(model, title);
        let output_kind = self.output_kind(columns)?;
        if columns.has_embedding && self.0.head.is_none() {
            spec.output_kind = output_kind;
        }
        Ok(spec)
    }

    /// Adds the labels of the linear head to embeddings. Other outcomes stay as they are.
    pub fn add_labels(&self, outcomes: Vec<Outcome>) -> Vec<Outcome> {
        let Some(head) = &self.0.head else {
            return outcomes;
        };
        let rank_block = |outcomes: &[Outcome]| {
            self.0.rank_embeddings(&embedding_matrix(outcomes, head.weights.ncols()))
        };
        let rankings: Vec<_> = outcomes.par_chunks(BLOCK_ROWS).flat_map_iter(rank_block).collect();
        let labeled = outcomes.into_iter().zip(rankings).map(|pair| match pair {
            (Outcome::Embedding(embedding), Ok(labels)) => {
                Outcome::LabeledEmbedding { labels, embedding }
            }
            (Outcome::Embedding(_), Err(error)) => Outcome::Error(error.to_string()),
            (other, _) => other,
        });
        labeled.collect()
    }
}

/// Dequantizes embeddings into a matrix `[outcomes, columns]`. Other outcomes get a row of zeros.
pub(crate) fn embedding_matrix(outcomes: &[Outcome], columns: usize) -> Array2<f32> {
    let mut matrix = Array2::zeros((outcomes.len(), columns));
    for (mut row, outcome) in matrix.outer_iter_mut().zip(outcomes) {
        if let Some(embedding) = outcome.embedding() {
            let pairs = row.iter_mut().zip(dequantize_embedding(embedding));
            pairs.for_each(|(slot, value)| *slot = value);
        }
    }
    matrix
}

#[cfg(test)]
mod tests {
    use dlc_model::postprocess::quantize_embedding;
    use ndarray::array;

    use super::*;

    #[test]
    fn all_matching_labels_are_reported() {
        let text = r#"
            name = "net"
            architecture = "onnx"
            weights = "net.onnx"
            input = { channels = 1, height = 1, width = 1 }
            mean = [0.0]
            std = [1.0]
        "#;
        let calibration = Calibration { image_mean: vec![0.0; 2], text_mean: vec![0.0; 2] };
        let classifier = Classifier(Manifest {
            labels: ["a", "b", NOT_SURE].map(String::from).into(),
            head: Some(calibration.label_head(&array![[0.1, 0.0], [0.0, 0.1]])),
            zero_shot: Some(calibration),
            ..Manifest::parse(text.as_bytes(), "net.toml").expect("valid")
        });
        for (embedding, labels) in
            [([0.8, 0.9], "b,a"), ([0.9, 0.4], "a,b"), ([0.45, 0.3], "a"), ([0.1, 0.2], NOT_SURE)]
        {
            let outcome = Outcome::Embedding(quantize_embedding(&embedding));
            let outcome = &classifier.add_labels(vec![outcome])[0];
            let ranked: Vec<&str> = outcome.labels().into_iter().map(|it| it.0).collect();
            assert_eq!(ranked.join(","), labels);
        }
        let errors = vec![Outcome::Error("bad".into())];
        assert_eq!(classifier.add_labels(errors.clone()), errors);
    }
}
