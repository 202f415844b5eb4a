//! `POST /api/train`: classifies cached embeddings zero-shot, with a linear probe trained on the
//! user's examples, or with both.
//!
//! Users mostly label the images that were misclassified, and a probe trained only on those would
//! do badly on typical ones. Confident zero-shot predictions are therefore added as pseudo-labelled
//! examples, until the user has labelled enough images of that class.

use std::collections::BTreeMap;

use dlc_client::images::classifier;
use dlc_client::images::classifier::{Labels, Ranked, WORDS_MAX, Word};
use dlc_client::registry::{FEATURES, probes};
use dlc_client::{Client, registry};
use dlc_http::message::{Refused, refuse};
use dlc_model::linear::Layer;
use dlc_model::manifest;
use dlc_model::manifest::NOT_SURE;
use dlc_protocol::scheduler::Outcome;
use dlc_protocol::types::ModelName;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{EXAMPLES_MAX, Examples};

/// The limit on labels times images, which bounds a request to a few seconds.
const SIZE_MAX: usize = 1_000_000;
/// Pseudo-labels fill a class up to this many examples, if twice as many images match its label.
const EXAMPLES_OF_WORD: usize = 20;
/// The probability that the probe needs to override a zero-shot result of [`NOT_SURE`].
const SURE: f32 = 0.6;

/// The body of `/api/train`. Images are identified by their content hashes.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lesson {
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

impl Lesson {
    /// Validates the request.
    ///
    /// # Errors
    ///
    /// Fails with 400 for missing or invalid labels or an invalid model name, with 413 if the
    /// request is too large, and with 409 if the model name is taken.
    pub fn check(&self, client: &mut Client) -> Result<(), Refused> {
        if self.words.is_empty() && self.labels.len() < 2 || self.labels.values().any(Vec::is_empty)
        {
            return Err(refuse(400, "give some words, or at least two labels with an image each"));
        }
        let images = self.images.len() + self.labels.values().flatten().count();
        let labels = self.words.len() + self.labels.len();
        if images > EXAMPLES_MAX || labels > WORDS_MAX || images * labels > SIZE_MAX {
            return Err(refuse(
                413,
                "there are too many photographs or names for one page: sort them in parts",
            ));
        }
        let mut labels = self.words.iter().chain(self.labels.keys());
        labels
            .try_for_each(|label| manifest::check_label(label))
            .map_err(|why| refuse(400, why))?;
        match &self.model_name()? {
            Some(name) if !self.replace && probes::is_taken(client, name)? => {
                let why = format!(
                    "a model named {name} already exists: use another name, or send \"replace\": true"
                );
                Err(Refused(409, json!({ "error": why, "taken": name })))
            }
            _ => Ok(()),
        }
    }

    fn model_name(&self) -> Result<Option<ModelName>, Refused> {
        let name = self.name.as_deref().map(ModelName::for_user_model).transpose();
        name.map_err(|error| refuse(400, error.to_string()))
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
    pub fn learn(&self, client: &mut Client, known: &Examples) -> Result<Value, Refused> {
        let all = known.outcomes(self.images.iter().chain(self.labels.values().flatten()))?;
        let (others, mut next) = (&all[..self.images.len()], self.images.len()..);
        let places = |(label, images): (&String, &Vec<_>)| {
            (label.clone(), next.by_ref().take(images.len()).collect())
        };
        let mut classes: Classes = self.labels.iter().map(places).collect();
        let (mut sorter, mut ranked) = (None, Vec::new());
        if !self.words.is_empty() {
            let words = self.words.iter().map(|word| Word::new(word)).collect();
            let words = known.labels.replace(client, &known.network, words, 0.0)?;
            (ranked, sorter) = (words.rank(others.to_vec()), Some(words));
            self.add_examples(&mut classes, &ranked);
        }
        if !self.labels.is_empty() && classes.len() >= 2 {
            let trained = sorter.insert(train(client, known, &classes, &all));
            let mut by_words = ranked.into_iter();
            let choose = |new: Ranked| match by_words.next() {
                Some(old) if best(&old).0 == NOT_SURE && best(&new).1 < SURE => old,
                _ => new,
            };
            ranked = trained.rank(others.to_vec()).into_iter().map(choose).collect();
        }
        let (labels, layer) = sorter.expect("validated: it has words or two labels").into_parts();
        let proposals = self.images.iter().zip(&ranked);
        let proposals = proposals.map(
            |(image, it)| json!({ "image": image, "label": best(it).0, "confidence": best(it).1 }),
        );
        let answer = json!({ "labels": labels, "proposals": proposals.collect::<Vec<_>>(), "model": self.name });
        if let Some(name) = &self.model_name()? {
            let source = format!("{}on a page", registry::TAUGHT);
            let backbone = probes::find_backbone(client, name, None)?;
            probes::publish(client, name, source, backbone, labels, layer)?;
        }
        Ok(answer)
    }

    /// Adds confident zero-shot predictions as examples, and drops classes that still have none.
    fn add_examples(&self, classes: &mut Classes, ranked: &[Ranked]) {
        for word in &self.words {
            let mut fitting: Vec<usize> =
                (0..ranked.len()).filter(|it| best(&ranked[*it]).0 == word).collect();
            fitting.sort_by(|a, b| best(&ranked[*b]).1.total_cmp(&best(&ranked[*a]).1));
            let examples = classes.entry(word.clone()).or_default();
            let better = &fitting[..fitting.len().div_ceil(2)];
            // Sample evenly from the better half, because the very best matches look alike.
            let count = EXAMPLES_OF_WORD.saturating_sub(examples.len()).min(better.len());
            examples.extend((0..count).map(|number| better[number * better.len() / count]));
        }
        classes.retain(|_, examples| !examples.is_empty());
    }
}

fn best(ranked: &Ranked) -> (&str, f32) {
    ranked.as_ref().map_or((NOT_SURE, 0.0), |labels| (&labels[0].0, labels[0].1))
}

/// Trains a linear probe on the examples in `classes`.
fn train(client: &mut Client, known: &Examples, classes: &Classes, all: &[Outcome]) -> Labels {
    let examples = classes.values().enumerate();
    let examples =
        examples.flat_map(|(class, places)| places.iter().map(move |it| (class, all[*it].clone())));
    let (numbers, examples): (Vec<usize>, Vec<Outcome>) = examples.unzip();
    let labels: Vec<String> = classes.keys().cloned().collect();
    let names = probes::embed_class_names(client, &known.network, &labels, FEATURES);
    known.labels.with_layer(
        labels,
        Layer::train(&classifier::samples(&examples, FEATURES), &numbers, &names),
    )
}
