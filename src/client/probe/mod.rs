//! Trains and validates linear probes. [`crate::registry::probes`] publishes them.

pub mod examples;
pub mod validation;

use dlc_model::probe::Probe;
use dlc_model::zero_shot::Calibration;
use dlc_util::terminal::notice;
use ndarray::Array2;

use crate::Client;
use crate::images::classifier::Classifier;

/// What training knows apart from the examples.
pub struct Trainer<'a> {
    classes: &'a [String],
    /// Text embeddings of the class names, `[classes, dimensions]`, or zeros.
    text_embeddings: Array2<f32>,
    calibration: Option<&'a Calibration>,
}

impl<'a> Trainer<'a> {
    /// Prepares training on the embeddings of `backbone`, which have these `dimensions`. If it has
    /// a text encoder, the class names serve as a prior.
    pub fn new(
        client: &mut Client,
        backbone: &'a Classifier,
        classes: &'a [String],
        dimensions: usize,
    ) -> Trainer<'a> {
        let calibration = backbone.calibration();
        let mut text_embeddings = Array2::zeros((classes.len(), dimensions));
        if calibration.is_some() {
            let texts: Vec<String> = classes.iter().map(|name| name.replace('/', " ")).collect();
            match backbone.embed_texts(client, &texts) {
                Ok((_, texts)) => text_embeddings = texts.embeddings,
                Err(error) => {
                    notice(&format!("training without text embeddings of the class names: {error}"))
                }
            }
        }
        Trainer { classes, text_embeddings, calibration }
    }

    /// Trains a probe. `labels` has the class index of each row of `embeddings`.
    ///
    /// # Panics
    /// If there is not one valid class index per row.
    pub fn train(&self, embeddings: &Array2<f32>, labels: &[usize]) -> Probe {
        Probe::train(embeddings, labels, &self.text_embeddings, self.calibration)
    }
}
