//! `POST /api/train`: classifies cached embeddings zero-shot, with a linear probe trained on the
//! user's examples, or with both.
//!
//! Users mostly label the images that were misclassified, and a probe trained only on those would
//! do badly on typical ones. Confident zero-shot predictions are therefore added as pseudo-labelled
//! examples, until the user has labelled enough images of that class.

use std::collections::BTreeMap;

use dlc_client::images::classifier;
use dlc_client::images::classifier::{Classifier, Prediction};
use dlc_client::images::labels::{LABELS_MAX, LabelPrompts};
use dlc_client::probe::Trainer;
use dlc_client::registry::{EMBEDDING_DIM, probes};
use dlc_client::{Client, ClientError};
use dlc_http::HttpError;
use dlc_model::manifest;
use dlc_model::manifest::NOT_SURE;
use dlc_protocol::client::Refusal;
use dlc_protocol::scheduler::Outcome;
use dlc_protocol::types::ModelName;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::ApiError;
use super::index::{EmbeddingIndex, IMAGES_MAX};

/// The limit on labels times images, which bounds a request to a few seconds.
const PROBLEM_SIZE_MAX: usize = 1_000_000;
/// Pseudo-labels fill a class up to this many examples, if twice as many images match its label.
const EXAMPLES_PER_CLASS: usize = 20;
/// The probability that the probe needs to override a zero-shot result of [`NOT_SURE`].
const OVERRIDE_PROBABILITY: f32 = 0.6;

/// The body of `/api/train`. Images are identified by their content hashes.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TrainRequest {
    /// Zero-shot labels, which need no examples.
    #[serde(default)]
    words: Vec<String>,
    /// The example images of each label.
    #[serde(default)]
    labels: BTreeMap<String, Vec<String>>,
    /// The images to predict labels for.
    #[serde(default)]
    images: Vec<String>,
    /// If set, the classifier is published as a model with this name.
    name: Option<String>,
    /// Whether to replace an existing model with that name.
    #[serde(default)]
    replace: bool,
}

/// The examples of each label, as indices into all embeddings of the request.
type Classes = BTreeMap<String, Vec<usize>>;

impl TrainRequest {
    /// Validates the request.
    ///
    /// # Errors
    ///
    /// Fails with 400 for missing or invalid labels or an invalid model name, with 413 if the
    /// request is too large, and with 409 if the model name is taken.
    pub(crate) fn validate(&self, client: &mut Client) -> Result<(), HttpError> {
        if self.words.is_empty() && self.labels.len() < 2 || self.labels.values().any(Vec::is_empty)
        {
            return Err(ApiError::TooFewLabels.into());
        }
        let images = self.images.len() + self.labels.values().flatten().count();
        let labels = self.words.len() + self.labels.len();
        if images > IMAGES_MAX || labels > LABELS_MAX || images * labels > PROBLEM_SIZE_MAX {
            return Err(ApiError::ProblemTooLarge.into());
        }
        for label in self.words.iter().chain(self.labels.keys()) {
            manifest::check_label(label).map_err(ApiError::from)?;
        }
        match &self.model_name()? {
            Some(name) if !self.replace && probes::is_taken(client, name)? => {
                Err(ApiError::ModelExists(name.clone()).into())
            }
            _ => Ok(()),
        }
    }

    fn model_name(&self) -> Result<Option<ModelName>, ApiError> {
        Ok(self.name.as_deref().map(ModelName::for_user_model).transpose()?)
    }

    /// Builds the classifier, predicts a label for each of `images`, and publishes the classifier
    /// if the request has a `name`.
    ///
    /// # Errors
    ///
    /// Fails if an embedding is not cached, or if the cluster cannot embed the labels or publish
    /// the model.
    ///
    /// # Panics
    ///
    /// May panic if the request has not passed [`Self::validate`].
    pub(crate) fn run(
        &self,
        client: &mut Client,
        index: &EmbeddingIndex,
    ) -> Result<Value, HttpError> {
        let embeddings =
            index.embeddings(self.images.iter().chain(self.labels.values().flatten()))?;
        let unlabelled = &embeddings[..self.images.len()];
        let mut next = self.images.len()..;
        let assign_indices = |(label, images): (&String, &Vec<_>)| {
            (label.clone(), next.by_ref().take(images.len()).collect())
        };
        let mut classes: Classes = self.labels.iter().map(assign_indices).collect();
        let mut classifier = None;
        let mut ranked = Vec::new();
        if !self.words.is_empty() {
            let zero_shot = self.words.iter().map(|label| LabelPrompts::new(label)).collect();
            let zero_shot = index.model.classifier.zero_shot(client, zero_shot)?.classifier;
            ranked = zero_shot.rank(unlabelled.to_vec());
            classifier = Some(zero_shot);
            self.add_pseudo_labels(&mut classes, &ranked);
        }
        if !self.labels.is_empty() && classes.len() >= 2 {
            let probe = classifier.insert(train_probe(client, index, &classes, &embeddings));
            let mut zero_shot_results = ranked.into_iter();
            let choose = |new: Prediction| match zero_shot_results.next() {
                Some(old) if !overrides(&new, &old) => old,
                _ => new,
            };
            ranked = probe.rank(unlabelled.to_vec()).into_iter().map(choose).collect();
        }
        let classifier = classifier.expect("validated: it has words or two labels");
        let labels = classifier.labels();
        let propose = |(image, prediction): (&String, &Prediction)| {
            let (label, confidence) = top_prediction(prediction);
            json!({ "image": image, "label": label, "confidence": confidence })
        };
        let proposals: Vec<Value> = self.images.iter().zip(&ranked).map(propose).collect();
        let response = json!({ "labels": labels, "proposals": proposals, "model": self.name });
        if let Some(name) = &self.model_name()? {
            let backbone = probes::find_backbone(client, name, None)?;
            // The head fits only the embeddings that it was trained on.
            if backbone.model.embedding_digest != index.model.backbone.model.embedding_digest {
                return Err(ClientError::from(Refusal::ModelReplaced(backbone.model.name)).into());
            }
            probes::publish(client, name, "a page", backbone, &classifier)?;
        }
        Ok(response)
    }

    /// Adds confident zero-shot predictions as examples, and drops classes that still have none.
    fn add_pseudo_labels(&self, classes: &mut Classes, ranked: &[Prediction]) {
        for label in &self.words {
            let mut matching: Vec<usize> =
                (0..ranked.len()).filter(|it| top_prediction(&ranked[*it]).0 == label).collect();
            matching.sort_by(|a, b| {
                top_prediction(&ranked[*b]).1.total_cmp(&top_prediction(&ranked[*a]).1)
            });
            let examples = classes.entry(label.clone()).or_default();
            let better = &matching[..matching.len().div_ceil(2)];
            // Sample evenly from the better half, because the very best matches look alike.
            let count = EXAMPLES_PER_CLASS.saturating_sub(examples.len()).min(better.len());
            examples.extend((0..count).map(|sample| better[sample * better.len() / count]));
        }
        classes.retain(|_, examples| !examples.is_empty());
    }
}

/// Returns whether the probe's prediction replaces the zero-shot one.
fn overrides(probe: &Prediction, zero_shot: &Prediction) -> bool {
    let (label, probability) = top_prediction(probe);
    label != NOT_SURE
        && (top_prediction(zero_shot).0 != NOT_SURE || probability >= OVERRIDE_PROBABILITY)
}

fn top_prediction(ranked: &Prediction) -> (&str, f32) {
    ranked.as_ref().map_or((NOT_SURE, 0.0), |labels| (&labels[0].0, labels[0].1))
}

/// Trains a linear probe on the examples in `classes`.
fn train_probe(
    client: &mut Client,
    index: &EmbeddingIndex,
    classes: &Classes,
    embeddings: &[Outcome],
) -> Classifier {
    let examples = classes.values().enumerate();
    let examples = examples.flat_map(|(class, indices)| {
        indices.iter().map(move |it| (class, embeddings[*it].clone()))
    });
    let (targets, examples): (Vec<usize>, Vec<Outcome>) = examples.unzip();
    let labels: Vec<String> = classes.keys().cloned().collect();
    let backbone = &index.model.classifier;
    let trainer = Trainer::new(client, backbone, &labels, EMBEDDING_DIM);
    let probe = trainer.train(&classifier::embedding_matrix(&examples, EMBEDDING_DIM), &targets);
    backbone.with_probe(labels, probe)
}
