//! Applies a model's linear head on the client.
//!
//! The head is made of text embeddings (zero-shot), or trained on examples (a linear probe).
//! Because image embeddings are cached, changing the head needs no second inference.

use dlc_model::manifest::{InputSpec, Manifest, NOT_SURE, TextEncoder};
use dlc_model::postprocess::classification::{Classification, USUAL_TOP};
use dlc_model::postprocess::{self, OutputRequest};
use dlc_model::probe::Probe;
use dlc_model::zero_shot::Calibration;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::job::{OutputKind, OutputSpec};
use dlc_protocol::model::ModelOrigin;
use dlc_protocol::outcome::Outcome;
use dlc_util::progress;
use rayon::prelude::*;

use super::labels::{self, LabelPrompts};
use super::prompts::{self, EmbeddedTexts, PromptWarning};
use crate::error::RegistryError;
use crate::{Client, ClientError, registry};

/// Images per matrix multiplication.
const BLOCK_ROWS: usize = 256;
const APPROXIMATE_EMBEDDINGS: &str = "the built-in siglip is quantized and merges tokens, so its \
    embeddings have a median cosine of 0.979 to the original's: for exact ones, use the model \
    google/siglip-base-patch16-224";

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

    /// Builds a zero-shot classifier that has `entries` in place of the model's own labels. For an
    /// exported model, new labels start Python.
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
        if let Some(encoder) = &self.0.text_encoder {
            let classifier = self.with_text_tower(client, encoder, entries)?;
            return Ok(ZeroShot { classifier, warnings: Vec::new() });
        }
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

    /// Scores labels as transformers does, which never abstains.
    fn with_text_tower(
        &self,
        client: &mut Client,
        encoder: &TextEncoder,
        entries: Vec<LabelPrompts>,
    ) -> Result<Classifier, ClientError> {
        let name = &self.0.name;
        let mut models = registry::published(client)?.into_iter().map(|published| published.model);
        let origin = models.find(|model| model.name == *name).map(|model| model.origin);
        let origin = origin.filter(ModelOrigin::may_be_exported);
        let origin = origin.ok_or_else(|| RegistryError::NoZeroShot(name.clone()))?;
        Ok(Classifier(Manifest {
            task: OutputKind::Classification,
            head: Some(dlc_import::zero_shot_head(
                &origin,
                encoder,
                &Vec::from_iter(entries.iter().map(|entry| entry.prompts.join(", "))),
            )?),
            groups: labels::groups(&entries),
            labels: entries.into_iter().map(|entry| entry.label).collect(),
            ..self.0.clone()
        }))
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
            task: OutputKind::Classification,
            labels,
            groups: Default::default(),
            head: Some(probe.head),
            support: probe.support,
            zero_shot: None,
            text_encoder: None,
            ..self.0.clone()
        })
    }

    /// Returns the group of `label`, if it has one.
    pub fn group(&self, label: &str) -> Option<&str> {
        let group =
            self.0.groups.iter().find(|(_, labels)| labels.iter().any(|member| member == label));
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

    /// Returns the size of the model's input.
    pub fn input(&self) -> InputSpec {
        self.0.input
    }

    /// Chooses the postprocessor and the columns for what a user has asked.
    ///
    /// # Errors
    /// The model cannot give that.
    pub fn resolve_output(&self, request: &OutputRequest) -> Result<OutputSpec, ClientError> {
        let model = self.0.name.clone();
        let output = postprocess::resolve(request, &self.0);
        let output = output.map_err(|cause| RegistryError::Request { model, cause })?;
        let is_implied = request.task.is_none() && request.outputs.is_empty();
        if is_implied && output.kind != self.0.task {
            let name = &self.0.name;
            progress::notice(&format!("{name} has no labels, so the rows have only embeddings"));
        }
        if output.has_embedding && self.0.name.as_str() == registry::DEFAULT_MODEL {
            progress::notice(APPROXIMATE_EMBEDDINGS);
        }
        Ok(output)
    }

    /// Returns the rows to compute and cache for `output`. They also serve other labels, and the
    /// usual values of `--top`. Pass them through [`Classifier::apply_head`].
    pub fn reusable_output(&self, output: &OutputSpec) -> OutputSpec {
        match output.kind {
            OutputKind::Classification if self.0.head.is_some() => OutputSpec::embedding(),
            OutputKind::Classification if output.threshold.is_none() => {
                OutputSpec { top: output.top.max(Some(USUAL_TOP)), ..output.clone() }
            }
            _ => output.clone(),
        }
    }

    /// Converts rows of [`Classifier::reusable_output`] to those of `output`, in the same order.
    pub fn apply_head(&self, output: &OutputSpec, rows: &[Outcome]) -> Vec<Outcome> {
        if output.kind != OutputKind::Classification {
            return rows.into();
        }
        let classification = Classification::new(output, &self.0, None);
        rows.par_chunks(BLOCK_ROWS).flat_map_iter(|rows| classification.apply_head(rows)).collect()
    }
}
