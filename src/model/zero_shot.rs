//! Calibrated zero-shot classification: one rule for labels and search.
//!
//! The raw cosine similarity of an image and a text (Radford et al., CLIP, 2021) cannot be compared
//! with a fixed threshold: a broad label such as "people" scores low with every image, and some
//! images score high with every text. Centering both embeddings removes most of these offsets:
//!
//! ```text
//! logit = LOGIT_SCALE * (text - text_mean) · (image - IMAGE_MEAN_WEIGHT * image_mean)
//! ```
//!
//! This is linear in the image embedding, so it fits a [`LinearHead`]. A label matches if its logit
//! exceeds a threshold. The constants were chosen on `data/scenes`; see `models/siglip.md`.

use ndarray::{Array2, aview1};
use serde::{Deserialize, Serialize};

use crate::linear::LinearHead;

/// Converts a similarity to a logit (an inverse temperature). It is close to SigLIP's own.
const LOGIT_SCALE: f32 = 100.0;
/// Subtracting the whole mean would penalize labels that are common in ordinary photographs.
const IMAGE_MEAN_WEIGHT: f32 = 0.7;
/// The logit above which a label matches.
const MATCH_THRESHOLD: f32 = 3.75;
/// The logit above which an image is a good match in a search.
const GOOD_MATCH_THRESHOLD: f32 = 5.0;

/// The means by which embeddings are centered. They are constants of the model, so that the result
/// for an image never depends on the other images.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Calibration {
    /// The mean embedding of ordinary photographs.
    pub image_mean: Vec<f32>,
    /// The mean embedding of the default labels.
    pub text_mean: Vec<f32>,
}

impl Calibration {
    /// Builds a classification head from unit text embeddings, `[labels, dimensions]`.
    ///
    /// It has one more class than there are labels, for [`NOT_SURE`](crate::manifest::NOT_SURE),
    /// whose constant logit is the threshold.
    ///
    /// # Panics
    ///
    /// Panics if the embeddings and the means have different dimensions.
    pub fn label_head(&self, texts: &Array2<f32>) -> LinearHead {
        let mut head = self.centered_head(texts);
        head.push(aview1(&vec![0.0; texts.ncols()]), MATCH_THRESHOLD);
        head
    }

    /// Builds a head with one output per text, which is positive for good matches of that text.
    ///
    /// # Panics
    ///
    /// As for [`Calibration::label_head`].
    pub fn search_head(&self, texts: &Array2<f32>) -> LinearHead {
        let mut head = self.centered_head(texts);
        head.biases.iter_mut().for_each(|bias| *bias -= GOOD_MATCH_THRESHOLD);
        head
    }

    fn centered_head(&self, texts: &Array2<f32>) -> LinearHead {
        let weights = (texts - &aview1(&self.text_mean)) * LOGIT_SCALE;
        let biases = weights.dot(&aview1(&self.image_mean)) * -IMAGE_MEAN_WEIGHT;
        LinearHead { weights, biases: biases.to_vec() }
    }
}

#[cfg(test)]
mod tests {
    use ndarray::array;

    use super::*;

    #[test]
    fn centering_lifts_a_label_that_scores_low_with_every_image() {
        // All images share the third dimension, in which the first label is negative.
        let calibration = Calibration { image_mean: vec![0.0, 0.0, 0.8], text_mean: vec![0.0; 3] };
        let texts = array![[0.1, 0.0, -0.05], [0.0, 0.1, 0.05]];
        let image = array![[0.6, 0.0, 0.8]];
        let raw = image.dot(&texts.t());
        assert!(raw[[0, 0]] < raw[[0, 1]]);
        let logits = calibration.label_head(&texts).logits(&image);
        let not_sure = logits[[0, 2]];
        assert!(logits[[0, 0]] > not_sure && not_sure > logits[[0, 1]], "{logits}");
        // It is a label, but too weak for a good match.
        assert!(calibration.search_head(&texts).logits(&image)[[0, 0]] < 0.0);
    }
}
