//! Zero-shot and few-shot classification on the client.
//!
//! Each label is a vector in the image embedding space, derived from text prompts (as in CLIP,
//! Radford et al. 2021) or from examples. The label with the highest cosine similarity wins.
//! Because embeddings are cached, changing the labels needs no second inference.

use std::path::Path;

use dlc_model::linear::{Layer, Matrix};
use dlc_model::manifest::{Manifest, NOT_SURE};
use dlc_model::outputs::{pack_features, unpack_features};
use dlc_protocol::client::{ConnectionRequest, PublishedModel, Reply, TEXTS_MAX};
use dlc_protocol::scheduler::{Model, Outcome, Wanted};
use dlc_protocol::types::Digest;
use dlc_util::progress;
use rayon::prelude::*;
use serde_json::{Value, json};

use super::cache::Records;
use crate::{Client, ClientError, ask, registry};

/// Maximum number of labels in a user's list.
pub const WORDS_MAX: usize = 1_000;
/// How far a search lowers the rejection threshold, in logits.
///
/// Results are sorted best first, so weak matches do no harm, and broad queries such as "building"
/// need them.
pub const EASE: f32 = 2.0;
/// Two images are similar if the cosine similarity of their embeddings exceeds this.
const ALIKE: f32 = 0.8;
/// Converts that cosine similarity to a logit (an inverse temperature).
const ALIKE_SCALE: f32 = 20.0;
/// Images per matrix multiplication.
const BLOCK: usize = 256;

/// The matching labels of an image with their probabilities, best first, or an error message.
pub type Ranked = Result<Vec<(String, f32)>, String>;

/// A label and the prompts that describe it to the text encoder.
#[derive(Debug, PartialEq)]
pub struct Word {
    /// The name shown to the user.
    pub label: String,
    /// Phrases for [`format_prompt`]. Their embeddings are averaged.
    pub texts: Vec<String>,
}

impl Word {
    /// Creates a label that is its own only prompt.
    pub fn new(text: &str) -> Word {
        Word { label: text.into(), texts: vec![text.into()] }
    }

    fn parse(label: &str, texts: &str) -> Word {
        let texts = texts.split(',').map(str::trim).filter(|it| !it.is_empty());
        Word { label: label.trim().into(), texts: texts.map(String::from).collect() }
    }
}

/// Parses the argument of `--labels`: an inline list, or a `.txt` file with one label per line.
///
/// A line such as `Hund = dog, puppy` gives the displayed label, then its prompts.
///
/// # Errors
/// The file is unreadable, is not UTF-8 or has another extension, or the number of labels is not
/// between 1 and [`LABELS_MAX`].
pub fn parse_words(list: &str) -> Result<Vec<Word>, ClientError> {
    let (path, refuse) = (Path::new(list), |why: &str| ClientError::local(list, why));
    let is_file = path.extension().is_some_and(|it| it.eq_ignore_ascii_case("txt"));
    if !is_file && path.is_file() {
        return Err(refuse("is a file, but its name does not end in .txt: rename it"));
    }
    let mut words: Vec<Word> = if is_file {
        let text = std::fs::read(list).map_err(|error| refuse(&error.to_string()))?;
        let text =
            String::from_utf8(text).map_err(|_| refuse("is not valid UTF-8: save it as UTF-8"))?;
        let lines = text.trim_start_matches('\u{feff}').lines();
        let words = lines.map(|line| {
            let (label, texts) = line.split_once('=').unwrap_or((line, line));
            Word::parse(label, texts)
        });
        words.collect()
    } else {
        self::list(list)
    };
    words.retain(|word| !word.label.is_empty() && !word.texts.is_empty());
    if words.is_empty() || words.len() > WORDS_MAX {
        let count = words.len();
        let why =
            format!("has {count} labels: give 1 to {WORDS_MAX}, as in --labels \"rose, tulip\"");
        return Err(refuse(&why));
    }
    Ok(words)
}

/// Splits an inline label list at commas (including the CJK forms) and semicolons.
pub fn list(list: &str) -> Vec<Word> {
    let words = list.split([',', ';', '，', '、']).map(str::trim).filter(|it| !it.is_empty());
    words.map(Word::new).collect()
}

/// Applies a manifest's linear head to embeddings. Without a head, the cluster ranks the labels.
pub struct Labels(Manifest);

impl Labels {
    /// Loads the model's own labels and head from its manifest.
    pub fn of(client: &mut Client, model: &PublishedModel) -> Result<Labels, ClientError> {
        registry::read_manifest(client, model).map(Labels)
    }

    /// Builds a zero-shot classifier that has `prompts` in place of the model's own labels.
    ///
    /// It keeps the model's logit scale, and its rejection threshold lowered by `margin`. A label
    /// must also beat the empty prompt; otherwise a search for an animal that no image shows may
    /// return a person.
    ///
    /// # Errors
    /// The model does not support zero-shot classification, or the text encoder fails.
    pub fn replace(
        &self,
        client: &mut Client,
        model: &PublishedModel,
        mut words: Vec<Word>,
        ease: f32,
    ) -> Result<Labels, ClientError> {
        let own = self.0.layer.as_ref().filter(|_| self.0.knows_none());
        let own = own.ok_or_else(|| {
            let name = &model.model.name;
            ClientError::Other(format!(
                "model {name} does not support zero-shot labels: use it without --labels"
            ))
        })?;
        let squares = own.weights.row(0).iter().map(|it| it * it);
        let (scale, limit) = (squares.sum::<f32>().sqrt(), own.biases.last());
        let limit = limit.copied().unwrap_or_default();
        words.push(Word { label: NOT_SURE.into(), ..Word::new("") });
        let texts: Vec<String> = words.iter().flat_map(|word| word.texts.clone()).collect();
        let mut texts = encode(client, model, &texts)?.into_iter();
        let rows = words.into_iter().map(|word| {
            let row = direction(texts.by_ref().take(word.texts.len()), scale);
            (word.label, row)
        });
        Ok(self.with(rows.collect(), limit - ease))
    }

    /// Builds a classifier with one label, which matches images similar to the quantized
    /// `embedding`.
    pub fn like(&self, label: String, numbers: &[u8]) -> Labels {
        let row = unpack_features(numbers).map(|it| it * ALIKE_SCALE);
        self.with(vec![(label, row.collect())], ALIKE_SCALE * ALIKE)
    }

    /// Builds a classifier from label vectors, plus a [`NOT_SURE`] class with the constant logit
    /// `threshold`.
    fn with(&self, labels: Vec<(String, Vec<f32>)>, limit: f32) -> Labels {
        let (mut labels, mut rows): (Vec<_>, Vec<_>) = labels.into_iter().unzip();
        let mut biases = vec![0.0; labels.len()];
        rows.push(vec![0.0; rows[0].len()]);
        biases.push(limit);
        labels.push(NOT_SURE.into());
        let weights = Matrix::try_from(rows).expect("all embeddings have the same dimension");
        self.with_layer(labels, Layer { weights, biases })
    }

    /// Returns a classifier for the same backbone with other labels and another head.
    pub fn with_layer(&self, labels: Vec<String>, layer: Layer) -> Labels {
        Labels(Manifest { labels, layer: Some(layer), ..self.0.clone() })
    }

    /// Returns the labels and the linear head.
    ///
    /// # Panics
    /// If the classifier has no head.
    pub fn into_parts(self) -> (Vec<String>, Layer) {
        (self.0.labels, self.0.layer.expect("the classifier has a linear head"))
    }

    /// Returns whether the weights were imported by a user rather than built in.
    pub fn is_of_a_user(&self) -> bool {
        !self.0.has_own_weights()
    }

    /// Returns the output that the cluster must compute for each image.
    pub fn wanted(&self) -> Wanted {
        match self.0.layer {
            Some(_) => Wanted::Features,
            None => Wanted::Ranking,
        }
    }

    /// Converts the cluster's outcomes to ranked labels, in the same order.
    pub fn rank(&self, outcomes: Vec<Outcome>) -> Vec<Ranked> {
        let Some(layer) = &self.0.layer else {
            return outcomes.into_iter().map(ranking).collect();
        };
        let blocks = outcomes.par_chunks(BLOCK).flat_map_iter(|outcomes| {
            let samples = samples(outcomes, layer.weights.columns);
            let shares = layer.probabilities(&samples);
            let ranked = outcomes.iter().enumerate().map(move |(row, outcome)| match outcome {
                Outcome::Features(_) => self.0.rank(shares.row(row)),
                other => ranking(other.clone()),
            });
            ranked.collect::<Vec<_>>()
        });
        blocks.collect()
    }

    /// Selects the ranked labels that are suitable as keywords.
    ///
    /// A model with a rejection class keeps all matching labels. Any other keeps the best one, and
    /// those with a probability above 0.5, which only a multi-label model can have several of.
    pub fn keywords<'a>(&self, ranked: &'a [(String, f32)]) -> Vec<&'a str> {
        let most = ranked.iter().filter(|it| self.0.knows_none() || it.1 > 0.5).count();
        let labels = ranked.iter().take(most.max(1)).map(|(label, _)| &label[..]);
        labels.filter(|it| *it != NOT_SURE).collect()
    }
}

/// Dequantizes embeddings into a matrix `[outcomes, columns]`. Other outcomes get a row of zeros.
pub fn samples(outcomes: &[Outcome], columns: usize) -> Matrix {
    let mut samples = Matrix::zeros(outcomes.len(), columns);
    for (row, outcome) in samples.numbers.chunks_mut(columns.max(1)).zip(outcomes) {
        if let Outcome::Features(numbers) = outcome {
            let places = row.iter_mut().zip(unpack_features(numbers));
            places.for_each(|(place, number)| *place = number);
        }
    }
    samples
}

/// Extracts the ranking that the cluster computed, or else the error message.
pub fn ranking(outcome: Outcome) -> Ranked {
    match outcome {
        Outcome::Ranking(labels) => Ok(labels),
        other => Err(other.label().err().unwrap_or("the model returned no labels").into()),
    }
}

/// Returns the JSON object of a result row. If `top` exceeds 1, it lists up to that many labels.
pub fn row_json(file: Option<String>, row: &Ranked, top: usize, model: &Model) -> Value {
    let (labels, error) = split(row);
    let best = labels.first();
    let mut row = json!({
        "file": file, "label": best.map(|best| &best.0), "confidence": best.map(|best| best.1),
        "error": error, "model": model.name, "digest": model.digest.to_string(),
    });
    if top > 1 {
        let pair = |(label, share): &(String, f32)| json!({ "label": label, "confidence": share });
        row["top"] = labels.iter().take(top).map(pair).collect();
    }
    row
}

/// Splits a prediction into its labels, which are empty after an error, and its error message.
pub fn split(row: &Ranked) -> (&[(String, f32)], Option<&str>) {
    match row {
        Ok(labels) => (labels, None),
        Err(why) => (&[], Some(why)),
    }
}

/// Applies the prompt template. Without the article, the text encoder takes "rose" and "daisy" for
/// people's names.
pub fn sentence(text: &str) -> String {
    format!("a photo of a {text}.")
}

/// Returns the mean of `vectors`, scaled to the L2 norm `norm`.
pub fn direction(vectors: impl Iterator<Item = Vec<f32>>, length: f32) -> Vec<f32> {
    let sum = vectors.reduce(|a, b| a.iter().zip(b).map(|(a, b)| a + b).collect());
    let sum = sum.unwrap_or_default();
    let squares: f32 = sum.iter().map(|it| it * it).sum();
    let factor = length / squares.sqrt().max(f32::MIN_POSITIVE);
    sum.into_iter().map(|it| it * factor).collect()
}

/// Returns the text embeddings of `texts`, after applying [`format_prompt`].
///
/// They share their space with the image embeddings. Only uncached texts are sent to the node.
pub fn encode(
    client: &mut Client,
    model: &PublishedModel,
    texts: &[String],
) -> Result<Vec<Vec<f32>>, ClientError> {
    let network = &model.weights.blob.digest.to_string()[..16];
    let mut known = Records::open(&format!("texts-{network}"));
    let key = |text: &String| Digest::of(text.as_bytes());
    let is_new = |text: &&String| known.get(&key(text)).is_none();
    let new: Vec<String> = texts.iter().filter(is_new).cloned().collect();
    let bar = progress::steps(new.len() as u64, "embed labels");
    // Each text takes about 0.1 s, and longer on a busy machine.
    for part in new.chunks(TEXTS_MAX) {
        let sentences = part.iter().map(|text| sentence(text)).collect();
        let request = ConnectionRequest::Encode(sentences);
        let encoded = ask!(client.request(request), Reply::Encoded)?;
        known.add(part.iter().zip(encoded).map(|(text, it)| (key(text), pack_features(&it))));
        bar.inc(part.len() as u64);
    }
    let numbers = texts.iter().map(|text| known.get(&key(text)).unwrap_or_default());
    Ok(numbers.map(|it| unpack_features(it).collect()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_a_list_or_a_file() {
        let word = |label: &str, texts: &[&str]| Word {
            label: label.into(),
            texts: texts.iter().map(|it| it.to_string()).collect(),
        };
        let words = parse_words("rose，a = b ;,").expect("valid");
        assert_eq!(words, [word("rose", &["rose"]), word("a = b", &["a = b"])]);
        let folder = tempfile::tempdir().expect("created");
        let path = folder.path().join("words.TXT").display().to_string();
        std::fs::write(&path, "\u{feff}Hund = dog, puppy\r\n\r\nrose\n").expect("written");
        let words = parse_words(&path).expect("valid");
        assert_eq!(words, [word("Hund", &["dog", "puppy"]), word("rose", &["rose"])]);
        for empty in ["", " , ", "nowhere.txt"] {
            assert!(parse_words(empty).is_err(), "{empty:?}");
        }
    }

    #[test]
    fn weak_labels_and_close_rivals_are_not_sure() {
        let text = r#"
            name = "net"
            architecture = "onnx"
            weights = "net.onnx"
            input = { channels = 1, height = 1, width = 1 }
            mean = [0.0]
            std = [1.0]
        "#;
        let labels = Labels(Manifest::parse(text.as_bytes(), "net.toml").expect("valid"));
        let rows = [("a", vec![9.0, 0.0]), ("b", vec![0.0, 9.0])];
        let labels = labels.with(rows.map(|(label, row)| (label.into(), row)).into(), 3.0);
        let outcome = |numbers: [f32; 2]| Outcome::Features(pack_features(&numbers));
        let error = Outcome::Error("bad".into());
        let ranked = labels.rank(vec![
            outcome([0.9, 0.8]),
            error,
            outcome([0.1, 0.2]),
            outcome([0.5, 0.45]),
            outcome([0.5, 0.35]),
        ]);
        let words = |ranked: &Ranked| {
            let ranked = ranked.as_ref().map_err(Clone::clone)?;
            Ok(labels.keywords(ranked).join(" "))
        };
        let words: Vec<Result<String, String>> = ranked.iter().map(words).collect();
        let expected = [Ok("a b"), Err("bad"), Ok(""), Ok(""), Ok("a b")];
        assert_eq!(words, expected.map(|it| it.map(String::from).map_err(String::from)));
        assert_eq!(ranked[2].as_ref().map(|it| &it[0].0[..]), Ok(NOT_SURE));
    }
}
