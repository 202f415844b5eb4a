//! Zero-shot and few-shot classification on the client.
//!
//! Each label is a vector in the image embedding space, derived from text prompts (as in CLIP,
//! Radford et al. 2021) or from examples. The label with the highest cosine similarity wins.
//! Because embeddings are cached, changing the labels needs no second inference.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use dlc_model::linear::{LinearHead, stack_rows};
use dlc_model::manifest::{Manifest, NOT_SURE};
use dlc_model::postprocess::{dequantize_embedding, quantize_embedding};
use dlc_protocol::client::{ConnectionRequest, PublishedModel, Reply, TEXTS_MAX, TextEmbeddings};
use dlc_protocol::scheduler::{Model, Outcome, OutputKind, TEXT_MAX};
use dlc_util::progress;
use ndarray::Array2;
use rayon::prelude::*;

use super::cache::Cache;
use super::session::JobSpec;
use crate::error::RegistryError;
use crate::table::Columns;
use crate::{Client, ClientError, ask, registry};

/// Maximum number of labels in a user's list.
pub const LABELS_MAX: usize = 1_000;
/// How far a search lowers the rejection threshold, in logits.
///
/// Results are sorted best first, so weak matches do no harm, and broad queries such as "building"
/// need them.
pub const SEARCH_MARGIN: f32 = 2.0;
/// Two images are similar if the cosine similarity of their embeddings exceeds this.
const SIMILARITY_THRESHOLD: f32 = 0.8;
/// Converts that cosine similarity to a logit (an inverse temperature).
const SIMILARITY_SCALE: f32 = 20.0;
/// Images per matrix multiplication.
const BLOCK_ROWS: usize = 256;

/// The matching labels of an image with their probabilities, best first, or an error message.
pub type Prediction = Result<Vec<(String, f32)>, String>;

/// Why the argument of `--labels` is invalid.
#[derive(Debug, thiserror::Error)]
pub enum LabelsError {
    /// It names a file of another type.
    #[error("{0} is a file, but its name does not end in .txt: rename it")]
    Extension(PathBuf),
    /// The file cannot be read.
    #[error("cannot read {path}: {cause}")]
    Read {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The file has another encoding.
    #[error("{0} is not valid UTF-8: save it as UTF-8")]
    NotUtf8(PathBuf),
    /// There are no labels, or more than [`LABELS_MAX`].
    #[error(
        "{argument:?} has {count} labels: give 1 to {LABELS_MAX}, as in --labels \"rose, tulip\""
    )]
    Count {
        /// The list, or the path of the file.
        argument: String,
        /// The number of labels.
        count: usize,
    },
}

/// A label and the prompts that describe it to the text encoder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelPrompts {
    /// The name shown to the user.
    pub label: String,
    /// Phrases for [`format_prompt`]. Their embeddings are averaged.
    pub prompts: Vec<String>,
}

impl LabelPrompts {
    /// Creates a label that is its own only prompt.
    pub fn new(text: &str) -> LabelPrompts {
        LabelPrompts { label: text.into(), prompts: vec![text.into()] }
    }

    fn parse(label: &str, texts: &str) -> LabelPrompts {
        let texts = texts.split(',').map(str::trim).filter(|it| !it.is_empty());
        LabelPrompts { label: label.trim().into(), prompts: texts.map(String::from).collect() }
    }
}

/// Parses the argument of `--labels`: an inline list, or a `.txt` file with one label per line.
///
/// A line such as `Hund = dog, puppy` gives the displayed label, then its prompts.
///
/// # Errors
/// The file is unreadable, is not UTF-8 or has another extension, or the number of labels is not
/// between 1 and [`LABELS_MAX`].
pub fn parse_labels(argument: &str) -> Result<Vec<LabelPrompts>, LabelsError> {
    let path = Path::new(argument);
    let is_file = path.extension().is_some_and(|it| it.eq_ignore_ascii_case("txt"));
    if !is_file && path.is_file() {
        return Err(LabelsError::Extension(path.into()));
    }
    let mut prompts: Vec<LabelPrompts> = if is_file {
        let text =
            std::fs::read(path).map_err(|cause| LabelsError::Read { path: path.into(), cause })?;
        let text = String::from_utf8(text).map_err(|_| LabelsError::NotUtf8(path.into()))?;
        let lines = text.trim_start_matches('\u{feff}').lines();
        let prompts = lines.map(|line| {
            let (label, texts) = line.split_once('=').unwrap_or((line, line));
            LabelPrompts::parse(label, texts)
        });
        prompts.collect()
    } else {
        self::parse_label_list(argument)
    };
    prompts.retain(|entry| !entry.label.is_empty() && !entry.prompts.is_empty());
    if prompts.is_empty() || prompts.len() > LABELS_MAX {
        return Err(LabelsError::Count { argument: argument.into(), count: prompts.len() });
    }
    Ok(prompts)
}

/// Splits an inline label list at commas (including the CJK forms) and semicolons.
pub fn parse_label_list(text: &str) -> Vec<LabelPrompts> {
    let prompts = text.split([',', ';', '，', '、']).map(str::trim).filter(|it| !it.is_empty());
    prompts.map(LabelPrompts::new).collect()
}

/// Merges repeated labels, which would otherwise split their probability. Labels that differ only
/// in case count as repeated if their prompts do too, because the text encoder ignores case.
fn merge_duplicates(entries: Vec<LabelPrompts>) -> Vec<LabelPrompts> {
    let mut merged: Vec<LabelPrompts> = Vec::new();
    let mut seen = HashSet::new();
    for entry in entries {
        let prompts: Vec<String> = entry.prompts.iter().map(|it| it.to_lowercase()).collect();
        if !seen.insert((entry.label.to_lowercase(), prompts)) {
            continue;
        }
        match merged.iter_mut().find(|known| known.label == entry.label) {
            Some(known) => known.prompts.extend(entry.prompts),
            None => merged.push(entry),
        }
    }
    merged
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

    /// Builds a zero-shot classifier that has `prompts` in place of the model's own labels.
    ///
    /// It keeps the model's logit scale, and its rejection threshold lowered by `margin`. A label
    /// must also beat the empty prompt; otherwise a search for an animal that no image shows may
    /// return a person.
    ///
    /// # Errors
    /// The model does not support zero-shot classification, or the text encoder fails.
    pub fn zero_shot(
        &self,
        client: &mut Client,
        model: &PublishedModel,
        prompts: Vec<LabelPrompts>,
        margin: f32,
    ) -> Result<Classifier, ClientError> {
        // A probe may abstain too, but its head is not made of text embeddings.
        let is_zero_shot = self.0.can_abstain() && self.0.backbone.is_none();
        let head = self.0.head.as_ref().filter(|_| is_zero_shot);
        let head = head.ok_or_else(|| RegistryError::NoZeroShot(model.model.name.clone()))?;
        let scale = head.weights.row(0).pow2().sum().sqrt();
        let threshold = head.biases.last();
        let threshold = threshold.copied().unwrap_or_default();
        let mut prompts = merge_duplicates(prompts);
        prompts.push(LabelPrompts { label: NOT_SURE.into(), ..LabelPrompts::new("") });
        let texts: Vec<String> = prompts.iter().flat_map(|entry| entry.prompts.clone()).collect();
        let mut texts = embed_texts(client, &texts)?.into_iter();
        let rows = prompts.into_iter().map(|entry| {
            let row = normalized_mean(texts.by_ref().take(entry.prompts.len()), scale);
            (entry.label, row)
        });
        Ok(self.with_label_vectors(rows.collect(), threshold - margin))
    }

    /// Builds a classifier with one label, which matches images similar to the quantized
    /// `embedding`.
    pub fn similar_to(&self, label: String, embedding: &[u8]) -> Classifier {
        let row = dequantize_embedding(embedding).map(|it| it * SIMILARITY_SCALE);
        self.with_label_vectors(
            vec![(label, row.collect())],
            SIMILARITY_SCALE * SIMILARITY_THRESHOLD,
        )
    }

    /// Builds a classifier from label vectors, plus a [`NOT_SURE`] class with the constant logit
    /// `threshold`.
    fn with_label_vectors(&self, labels: Vec<(String, Vec<f32>)>, threshold: f32) -> Classifier {
        let (mut labels, mut rows): (Vec<_>, Vec<_>) = labels.into_iter().unzip();
        let mut biases = vec![0.0; labels.len()];
        rows.push(vec![0.0; rows[0].len()]);
        biases.push(threshold);
        labels.push(NOT_SURE.into());
        let weights = stack_rows(&rows).expect("all embeddings have the same dimension");
        self.with_head(labels, LinearHead { weights, biases })
    }

    /// Returns a classifier for the same backbone with other labels and another head.
    pub fn with_head(&self, labels: Vec<String>, head: LinearHead) -> Classifier {
        Classifier(Manifest { labels, head: Some(head), ..self.0.clone() })
    }

    /// Returns the labels and the linear head.
    ///
    /// # Panics
    /// If the classifier has no head.
    pub fn into_parts(self) -> (Vec<String>, LinearHead) {
        (self.0.labels, self.0.head.expect("the classifier has a linear head"))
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
        JobSpec { model: model.key(), input: self.0.input, title, group: None, output_kind }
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
            let probabilities =
                head.probabilities(&embedding_matrix(outcomes, head.weights.ncols()));
            probabilities.into_iter().map(|row| self.0.rank(&row))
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

    /// Converts the cluster's outcomes to ranked labels, in the same order.
    pub fn rank(&self, outcomes: Vec<Outcome>) -> Vec<Prediction> {
        self.add_labels(outcomes).into_iter().map(into_prediction).collect()
    }

    /// Selects the ranked labels that are suitable as keywords.
    ///
    /// A model with a rejection class keeps all matching labels. Any other keeps the best one, and
    /// those with a probability above 0.5, which only a multi-label model can have several of.
    pub fn keywords<'a>(&self, ranked: &'a [(String, f32)]) -> Vec<&'a str> {
        let count = ranked.iter().filter(|it| self.0.can_abstain() || it.1 > 0.5).count();
        let labels = ranked.iter().take(count.max(1)).map(|(label, _)| &label[..]);
        labels.filter(|it| *it != NOT_SURE).collect()
    }
}

/// Dequantizes embeddings into a matrix `[outcomes, columns]`. Other outcomes get a row of zeros.
pub fn embedding_matrix(outcomes: &[Outcome], columns: usize) -> Array2<f32> {
    let mut matrix = Array2::zeros((outcomes.len(), columns));
    for (mut row, outcome) in matrix.outer_iter_mut().zip(outcomes) {
        if let Outcome::Embedding(embedding) = outcome {
            let pairs = row.iter_mut().zip(dequantize_embedding(embedding));
            pairs.for_each(|(slot, value)| *slot = value);
        }
    }
    matrix
}

/// Extracts the ranking, or else the error message.
fn into_prediction(outcome: Outcome) -> Prediction {
    match outcome {
        Outcome::Ranking(labels) | Outcome::LabeledEmbedding { labels, .. } => Ok(labels),
        other => Err(other.label().err().unwrap_or("the model returned no labels").into()),
    }
}

/// Applies the prompt template. Without the article, the text encoder takes "rose" and "daisy" for
/// people's names.
pub fn format_prompt(text: &str) -> String {
    format!("a photo of a {text}.")
}

/// Returns the mean of `vectors`, scaled to the L2 norm `norm`.
pub fn normalized_mean(vectors: impl Iterator<Item = Vec<f32>>, norm: f32) -> Vec<f32> {
    let sum = vectors.reduce(|a, b| a.iter().zip(b).map(|(a, b)| a + b).collect());
    let sum = sum.unwrap_or_default();
    let squares: f32 = sum.iter().map(|it| it * it).sum();
    let factor = norm / squares.sqrt().max(f32::MIN_POSITIVE);
    sum.into_iter().map(|it| it * factor).collect()
}

/// Returns the text embeddings of `texts`, after applying [`format_prompt`].
///
/// They share their space with the image embeddings. Only uncached texts are sent to the node.
///
/// # Errors
/// A text is too long, the node's text encoder is missing or fails, or the node is unreachable.
pub(crate) fn embed_texts(
    client: &mut Client,
    texts: &[String],
) -> Result<Vec<Vec<f32>>, ClientError> {
    let prompts: Vec<String> = texts.iter().map(|text| format_prompt(text)).collect();
    if let Some(prompt) = prompts.iter().find(|prompt| prompt.len() > TEXT_MAX) {
        return Err(RegistryError::PromptTooLong(prompt.len()).into());
    }
    let encoder = request_embeddings(client, Vec::new())?.encoder;
    let cache = Cache::of_user();
    let cached = cache.texts(encoder);
    let mut embeddings = cached.get(&prompts);
    let uncached: Vec<usize> = (0..prompts.len()).filter(|it| embeddings[*it].is_none()).collect();
    let bar = progress::steps(uncached.len() as u64, "embed labels");
    // Each text takes about 0.1 s, and longer on a busy machine.
    for chunk in uncached.chunks(TEXTS_MAX) {
        let chunk_prompts = chunk.iter().map(|index| prompts[*index].clone()).collect();
        let reply = request_embeddings(client, chunk_prompts)?;
        if reply.encoder != encoder {
            return Err(RegistryError::TextEncoderReplaced.into());
        }
        for (index, embedding) in chunk.iter().zip(reply.embeddings) {
            let quantized = embeddings[*index].insert(quantize_embedding(&embedding));
            cached.insert(&prompts[*index], quantized.clone());
        }
        cache.commit();
        bar.inc(chunk.len() as u64);
    }
    Ok(embeddings.iter().flatten().map(|it| dequantize_embedding(it).collect()).collect())
}

fn request_embeddings(
    client: &mut Client,
    prompts: Vec<String>,
) -> Result<TextEmbeddings, ClientError> {
    let count = prompts.len();
    let reply = ask!(client.request(ConnectionRequest::EmbedTexts(prompts)), Reply::Embeddings)?;
    if reply.embeddings.len() == count { Ok(reply) } else { Err(client.unexpected()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_parse_from_a_list_or_a_file() {
        let entry = |label: &str, texts: &[&str]| LabelPrompts {
            label: label.into(),
            prompts: texts.iter().map(|it| it.to_string()).collect(),
        };
        let prompts = parse_labels("rose，a = b ;,").expect("valid");
        assert_eq!(prompts, [entry("rose", &["rose"]), entry("a = b", &["a = b"])]);
        let directory = tempfile::tempdir().expect("created");
        let path = directory.path().join("words.TXT").display().to_string();
        std::fs::write(&path, "\u{feff}Hund = dog, puppy\r\n\r\nrose\n").expect("written");
        let prompts = parse_labels(&path).expect("valid");
        assert_eq!(prompts, [entry("Hund", &["dog", "puppy"]), entry("rose", &["rose"])]);
        for empty in ["", " , ", "nowhere.txt"] {
            assert!(parse_labels(empty).is_err(), "{empty:?}");
        }
    }

    #[test]
    fn repeated_labels_are_merged() {
        let merged = merge_duplicates(parse_label_list("cat, cat, coffee, Cat"));
        assert_eq!(merged, parse_label_list("cat, coffee"));
        let entries = [("pet", "cat"), ("Turkey", "country"), ("turkey", "bird"), ("pet", "dog")];
        let expected = [("pet", "cat, dog"), ("Turkey", "country"), ("turkey", "bird")];
        let parse = |(label, prompts)| LabelPrompts::parse(label, prompts);
        assert_eq!(merge_duplicates(entries.map(parse).into()), expected.map(parse));
    }

    #[test]
    fn weak_and_ambiguous_predictions_are_not_sure() {
        let text = r#"
            name = "net"
            architecture = "onnx"
            weights = "net.onnx"
            input = { channels = 1, height = 1, width = 1 }
            mean = [0.0]
            std = [1.0]
        "#;
        let labels = Classifier(Manifest::parse(text.as_bytes(), "net.toml").expect("valid"));
        let rows = [("a", vec![9.0, 0.0]), ("b", vec![0.0, 9.0])];
        let labels =
            labels.with_label_vectors(rows.map(|(label, row)| (label.into(), row)).into(), 3.0);
        let outcome = |embedding: [f32; 2]| Outcome::Embedding(quantize_embedding(&embedding));
        let error = Outcome::Error("bad".into());
        let ranked = labels.rank(vec![
            outcome([0.9, 0.8]),
            error,
            outcome([0.1, 0.2]),
            outcome([0.5, 0.45]),
            outcome([0.5, 0.35]),
        ]);
        let keywords = |ranked: &Prediction| {
            let ranked = ranked.as_ref().map_err(Clone::clone)?;
            Ok(labels.keywords(ranked).join(" "))
        };
        let keywords: Vec<Result<String, String>> = ranked.iter().map(keywords).collect();
        let expected = [Ok("a b"), Err("bad"), Ok(""), Ok(""), Ok("a b")];
        assert_eq!(keywords, expected.map(|it| it.map(String::from).map_err(String::from)));
        assert_eq!(ranked[2].as_ref().map(|it| &it[0].0[..]), Ok(NOT_SURE));
    }
}
