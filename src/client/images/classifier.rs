//! The labels of photographs: those of a network, or any words.
//!
//! A network for photographs gives each one some numbers. Each label has a row of as many numbers, in which examples or a text
//! have resulted. What is nearest to the photograph is its label. So other labels need no second look at the photographs.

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

pub const WORDS_MAX: usize = 1_000;
/// A search shows the best photographs first, so it may show some that hardly fit. Broad words such as "building" need that.
pub const EASE: f32 = 2.0;
/// Photographs are alike if the cosine between their numbers is larger than this.
const ALIKE: f32 = 0.8;
/// How fast the confidence rises with the cosine.
const ALIKE_SCALE: f32 = 20.0;
/// Photographs whose labels are computed together.
const BLOCK: usize = 256;

/// The labels of a photograph that fit it, best first, or why it has none.
pub type Ranked = Result<Vec<(String, f32)>, String>;

/// A label, and the texts that the network gets for it.
#[derive(Debug, PartialEq)]
pub struct Word {
    pub label: String,
    pub texts: Vec<String>,
}

impl Word {
    /// A text that is its own label.
    pub fn new(text: &str) -> Word {
        Word { label: text.into(), texts: vec![text.into()] }
    }

    fn parse(label: &str, texts: &str) -> Word {
        let texts = texts.split(',').map(str::trim).filter(|it| !it.is_empty());
        Word { label: label.trim().into(), texts: texts.map(String::from).collect() }
    }
}

/// The words that a user means: a list, or a file with a word on each line. There, `Hund = dog, puppy` has what people see first,
/// and then what the network gets.
pub fn parse_words(list: &str) -> Result<Vec<Word>, ClientError> {
    let (path, refuse) = (Path::new(list), |why: &str| ClientError::local(list, why));
    let is_file = path.extension().is_some_and(|it| it.eq_ignore_ascii_case("txt"));
    if !is_file && path.is_file() {
        return Err(refuse("is a file, but its name does not end in .txt: rename it"));
    }
    let mut words: Vec<Word> = if is_file {
        let text = std::fs::read(list).map_err(|error| refuse(&error.to_string()))?;
        let text = String::from_utf8(text)
            .map_err(|_| refuse("has letters in an old form: save it as UTF-8"))?;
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
            format!("has {count} labels: name 1 to {WORDS_MAX}, as in --labels \"rose, tulip\"");
        return Err(refuse(&why));
    }
    Ok(words)
}

/// The words between the commas.
pub fn list(list: &str) -> Vec<Word> {
    let words = list.split([',', ';', '，', '、']).map(str::trim).filter(|it| !it.is_empty());
    words.map(Word::new).collect()
}

/// Gives photographs the labels that this manifest has. If it has no layer, the cluster does that.
pub struct Labels(Manifest);

impl Labels {
    /// The labels of a network.
    pub fn of(client: &mut Client, model: &PublishedModel) -> Result<Labels, ClientError> {
        registry::read_manifest(client, model).map(Labels)
    }

    /// These words in place of those that the network `model` has. They fit a photograph if it is as near to their texts as it
    /// must be to those of the others, or less by `ease`. They must also fit better than a sentence that names nothing. Otherwise
    /// a search for an animal that no photograph shows may find a person.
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
            ClientError::Other(format!("{name} cannot read words: use it without --labels"))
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

    /// One label, for the photographs that look like the one with these numbers.
    pub fn like(&self, label: String, numbers: &[u8]) -> Labels {
        let row = unpack_features(numbers).map(|it| it * ALIKE_SCALE);
        self.with(vec![(label, row.collect())], ALIKE_SCALE * ALIKE)
    }

    /// These labels with their rows, and [`NOT_SURE`] where the product with none of them is above the limit.
    fn with(&self, labels: Vec<(String, Vec<f32>)>, limit: f32) -> Labels {
        let (mut labels, mut rows): (Vec<_>, Vec<_>) = labels.into_iter().unzip();
        let mut biases = vec![0.0; labels.len()];
        rows.push(vec![0.0; rows[0].len()]);
        biases.push(limit);
        labels.push(NOT_SURE.into());
        let weights = Matrix::try_from(rows).expect("texts and photographs have as many numbers");
        self.with_layer(labels, Layer { weights, biases })
    }

    pub fn with_layer(&self, labels: Vec<String>, layer: Layer) -> Labels {
        Labels(Manifest { labels, layer: Some(layer), ..self.0.clone() })
    }

    /// What [`Labels::with_layer`] was given.
    pub fn into_parts(self) -> (Vec<String>, Layer) {
        (self.0.labels, self.0.layer.expect("it has a layer"))
    }

    pub fn is_of_a_user(&self) -> bool {
        !self.0.has_own_weights()
    }

    /// What the cluster is to find out about each photograph.
    pub fn wanted(&self) -> Wanted {
        match self.0.layer {
            Some(_) => Wanted::Features,
            None => Wanted::Ranking,
        }
    }

    /// What the answers of the cluster mean.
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

    /// Those of the labels that are good keywords: all that fit, if the network knows when none does. Otherwise the
    /// best one, and others above one half, which only labels that do not exclude each other can be.
    pub fn keywords<'a>(&self, ranked: &'a [(String, f32)]) -> Vec<&'a str> {
        let most = ranked.iter().filter(|it| self.0.knows_none() || it.1 > 0.5).count();
        let labels = ranked.iter().take(most.max(1)).map(|(label, _)| &label[..]);
        labels.filter(|it| *it != NOT_SURE).collect()
    }
}

/// A row with so many columns for each photograph. One without features gets zeros.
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

/// What an answer says if the cluster has given the labels.
pub fn ranking(outcome: Outcome) -> Ranked {
    match outcome {
        Outcome::Ranking(labels) => Ok(labels),
        other => Err(other.label().err().unwrap_or("it has no labels").into()),
    }
}

/// A row for programs, with the `top` best labels.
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

/// The labels, and why there are none.
pub fn split(row: &Ranked) -> (&[(String, f32)], Option<&str>) {
    match row {
        Ok(labels) => (labels, None),
        Err(why) => (&[], Some(why)),
    }
}

/// What the network for texts gets. Without the article, it takes "rose" and "daisy" for people.
pub fn sentence(text: &str) -> String {
    format!("a photo of a {text}.")
}

/// The mean of vectors, with this length.
pub fn direction(vectors: impl Iterator<Item = Vec<f32>>, length: f32) -> Vec<f32> {
    let sum = vectors.reduce(|a, b| a.iter().zip(b).map(|(a, b)| a + b).collect());
    let sum = sum.unwrap_or_default();
    let squares: f32 = sum.iter().map(|it| it * it).sum();
    let factor = length / squares.sqrt().max(f32::MIN_POSITIVE);
    sum.into_iter().map(|it| it * factor).collect()
}

/// The numbers of `texts`, which can be compared with those of photographs. A node computes each text once.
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
    let bar = progress::steps(new.len() as u64, "read the words");
    // Each text takes a tenth of a second, and more on a busy machine.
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
