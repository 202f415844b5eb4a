//! Ranks images by the similarity of their embeddings to a text or to an example image.

use dlc_model::linear::{LinearHead, stack_rows};
use dlc_model::vector::sigmoid;
use ndarray::aview1;

use super::classifier::Classifier;
use super::prompts::PromptWarning;
use crate::{Client, ClientError};

/// Two images are a good match if the cosine similarity of their embeddings exceeds this.
const SIMILARITY_THRESHOLD: f32 = 0.8;
/// Converts that cosine similarity to a logit (an inverse temperature).
const SIMILARITY_SCALE: f32 = 20.0;

/// What to search for.
pub struct Query {
    /// Has one output, which is positive for a good match.
    head: LinearHead,
    /// What the user should know about the text.
    pub warnings: Vec<PromptWarning>,
}

impl Query {
    /// Searches for images that `text` describes, with the embeddings of `model`.
    ///
    /// # Errors
    /// The model has no text encoder, the text is unusable, or the encoder fails.
    pub fn text(client: &mut Client, model: &Classifier, text: &str) -> Result<Query, ClientError> {
        let (calibration, text) = model.embed_texts(client, &[text.into()])?;
        Ok(Query { head: calibration.search_head(&text.embeddings), warnings: text.warnings })
    }

    /// Searches for images like the one with this unit `embedding`.
    pub fn image(embedding: &[f32]) -> Query {
        let row = embedding.iter().map(|value| value * SIMILARITY_SCALE).collect();
        let weights = stack_rows(&[row]).expect("one row cannot be ragged");
        let biases = vec![-SIMILARITY_SCALE * SIMILARITY_THRESHOLD];
        Query { head: LinearHead { weights, biases }, warnings: Vec::new() }
    }

    /// Returns the relevance of an image, or `None` if its embedding has another length than the
    /// query's.
    pub fn score(&self, embedding: &[f32]) -> Option<Relevance> {
        let weights = self.head.weights.row(0);
        let values = aview1(embedding);
        (values.len() == weights.len())
            .then(|| Relevance(weights.dot(&values) + self.head.biases[0]))
    }
}

/// How well an image matches a [`Query`]. It is a logit, because probabilities near 1 would tie.
#[derive(Clone, Copy, Debug)]
pub struct Relevance(f32);

impl Relevance {
    /// Returns whether the image probably matches. The others are weak matches.
    pub fn is_good(self) -> bool {
        self.0 > 0.0
    }

    /// Returns a value from 0 to 1, which is above 0.5 for a good match.
    pub fn confidence(self) -> f32 {
        sigmoid(self.0)
    }
}

/// Sorts images best first. Those with equal relevance keep their order.
pub fn sort_by_relevance<T>(images: &mut [(T, Relevance)]) {
    images.sort_by(|(_, a), (_, b)| b.0.total_cmp(&a.0));
}
