//! The graphs of popular models, which were exported and verified in advance, and need no Python.
//!
//! A shipped graph has no weights. It takes them as inputs, which have the names of the tensors in
//! the author's files. A checkpoint gets such a graph only if everything that determines the graph
//! is the same: the [`settings`] that its library reads, and the names and shapes of its
//! [`tensors`]. The checkpoint has its own [`classes`] and its own [`preprocessing`].
//!
//! The result has the manifest and the identifying digests that an export would have, so a result
//! table that was started with either can be continued with the other. `make graphs` writes the
//! archive with `dlc_export.shipping`.

mod classes;
mod preprocessing;
mod settings;
mod tensors;
#[cfg(test)]
mod tests;
mod text_tower;
mod timm_wrapper;

use std::cmp::Reverse;
use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use dlc_model::weights::{WeightsCache, WeightsFile};
use dlc_os::progress;
use dlc_tokenizer::TokenizerError;
use dlc_types::Digest;
use dlc_types::model::{HubCommit, OutputKind};
use dlc_weights::{Tensors, Unsupported};
use flate2::read::GzDecoder;
use serde::Deserialize;
use serde_json::Value;

use self::settings::{Rules, Unknown};
use self::tensors::{ExpectedTensors, Size};
pub(super) use self::text_tower::TextEmbeddings;
use self::text_tower::TextTower;
use super::checkpoint::{Checkpoint, read_json};
use super::description::{Description, ObservedOutputs};
use super::error::ExportError;
use crate::file_names::CONFIG_FILES;
use crate::prepare::{PrepareError, PreparedModel};
use crate::preprocessor::read_processor_file;

/// The archive of the shipped graphs. For each model, it has `NAME.json` with a [`ShippedGraph`],
/// then `NAME.onnx`, and `NAME.text.onnx` if the model has a text tower.
const ARCHIVE: &[u8] = include_bytes!("../../../../models/graphs.tar.gz");

/// An ONNX graph without weights, and the requirements for a checkpoint to use it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShippedGraph {
    repository: String,
    /// The commit with whose weights the graph was verified, or `None` for random weights.
    commit: Option<String>,
    /// The class of transformers that adds a head to the repository's model, if any.
    added_head: Option<String>,
    /// The repositories of popular fine-tuned copies.
    copies: Vec<String>,
    library: Library,
    /// The ways to write `config.json`. A checkpoint must obey one of them.
    spellings: Vec<Rules>,
    tensors: ExpectedTensors,
    /// The shape of the class scores of one image, if the model has classes.
    scores: Option<Vec<Size>>,
    description: Description,
    text_tower: Option<TextTower>,
    #[serde(skip)]
    onnx: Vec<u8>,
    #[serde(skip)]
    text_onnx: Vec<u8>,
}

/// The library whose code a graph was exported from.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Library {
    Transformers {
        release: String,
        /// The class of the model's image processor.
        processor: String,
    },
    Timm,
}

impl fmt::Display for Library {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Library::Transformers { .. } => "transformers",
            Library::Timm => "timm",
        })
    }
}

/// Why no shipped graph can run a checkpoint. Each message continues "MODEL needs Python, because".
#[derive(Debug, thiserror::Error)]
pub(super) enum NeedsPython {
    #[error("dlc ships no graph for its architecture")]
    Architecture,
    #[error("it is in the format of open_clip")]
    OpenClip,
    #[error("it has an adapter")]
    Adapter,
    #[error("only PyTorch can read its {file}: {reason}")]
    Pickle { file: String, reason: Unsupported },
    #[error("it has two tensors of one name, or very many tensors")]
    Tensors,
    #[error("it cannot use the shipped graph of {repository}: {difference}")]
    Differs { repository: String, difference: Difference },
    #[error("dlc cannot reproduce its tokenizer: {0}")]
    Tokenizer(String),
}

impl NeedsPython {
    /// Tells the user why `model` needs Python, before that is looked for or installed.
    pub(super) fn announce(&self, model: &str) {
        progress::notice(&format!("{model} needs Python, because {self}"));
    }
}

/// Why a checkpoint cannot use a certain shipped graph, in the order of the comparison.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Difference {
    #[error("its setting {0:?} is different or unknown")]
    Setting(String),
    #[error("its tensor {0:?} is different, missing or unknown")]
    Tensor(String),
    #[error("its labels or its problem_type do not fit its head")]
    Classes,
    #[error("its preprocessing is unusual: {0}")]
    Preprocessing(String),
}

impl Difference {
    /// Returns how many steps of the comparison the checkpoint has passed.
    fn passed_steps(&self) -> u8 {
        match self {
            Difference::Setting(_) => 0,
            Difference::Tensor(_) => 1,
            Difference::Classes => 2,
            Difference::Preprocessing(_) => 3,
        }
    }
}

/// A popular model that needs no Python.
pub struct ShippedModel {
    /// The model's name on Hugging Face.
    pub repository: String,
    /// The model's default task.
    pub task: OutputKind,
    /// Whether the model also embeds texts, and so takes zero-shot labels.
    pub has_text_tower: bool,
    /// Whether the model's real files were tested. Otherwise they are only expected to fit.
    pub is_tested: bool,
}

/// Lists the popular models that need no Python, in the order of `models/graphs.toml`.
pub fn shipped_models() -> Vec<ShippedModel> {
    let mut models = Vec::new();
    for graph in unpack().into_iter().filter(|graph| graph.added_head.is_none()) {
        for repository in [&graph.repository].into_iter().chain(&graph.copies) {
            models.push(ShippedModel {
                repository: repository.clone(),
                task: graph.description.task.expect("a checkpoint's class declares its task"),
                has_text_tower: graph.text_tower.is_some(),
                is_tested: graph.commit.is_some() && *repository == graph.repository,
            });
        }
    }
    models
}

/// Returns a text that changes with each change to the shipped graphs, for use in cache keys.
pub(super) fn version() -> String {
    Digest::of(ARCHIVE).to_string()
}

fn unpack() -> Vec<ShippedGraph> {
    read_archive().expect("the shipped archive is valid")
}

fn read_archive() -> io::Result<Vec<ShippedGraph>> {
    let mut graphs: Vec<ShippedGraph> = Vec::new();
    for member in tar::Archive::new(GzDecoder::new(ARCHIVE)).entries()? {
        let mut member = member?;
        let mut content = Vec::new();
        member.read_to_end(&mut content)?;
        let name = member.path_bytes();
        match graphs.last_mut() {
            Some(graph) if name.ends_with(b".text.onnx") => graph.text_onnx = content,
            Some(graph) if name.ends_with(b".onnx") => graph.onnx = content,
            _ => graphs.push(serde_json::from_slice(&content)?),
        }
    }
    Ok(graphs)
}

/// A checkpoint together with the shipped graph that fits it.
pub(super) struct ShippedCheckpoint {
    /// The graph, whose description has the checkpoint's labels and preprocessing.
    graph: ShippedGraph,
    config: Value,
    tensors: Tensors,
}

/// Finds the shipped graph that fits `checkpoint`, or says why it needs the exporter.
pub(super) fn find(
    checkpoint: &Checkpoint,
) -> Result<Result<ShippedCheckpoint, NeedsPython>, ExportError> {
    if checkpoint.is_open_clip() {
        return Ok(Err(NeedsPython::OpenClip));
    }
    if checkpoint.has_adapter() {
        return Ok(Err(NeedsPython::Adapter));
    }
    let config = timm_wrapper::unwrap_config(read_json(&checkpoint.directory, CONFIG_FILES[0])?);
    let mut family = unpack();
    family.retain(|graph| settings::is_same_family(&graph.spellings[0], &config));
    if family.is_empty() {
        return Ok(Err(NeedsPython::Architecture));
    }
    let tensors = match checkpoint.list_tensors()? {
        Ok(tensors) => timm_wrapper::unwrap_tensors(tensors),
        Err(reason) => return Ok(Err(reason)),
    };
    let processor = read_processor_file(&checkpoint.directory).map_err(PrepareError::from)?;
    let processor = processor.map(|file| file.value).unwrap_or_default();
    let mut differences = Vec::new();
    for mut graph in family {
        match graph.fit(&config, &processor, &tensors) {
            Ok(()) => return Ok(Ok(ShippedCheckpoint { graph, config, tensors })),
            Err(difference) => differences.push((graph.repository, difference)),
        }
    }
    // The graph that comes closest shows what the user would have to change.
    differences.sort_by_key(|(_, difference)| Reverse(difference.passed_steps()));
    let (repository, difference) = differences.swap_remove(0);
    Ok(Err(NeedsPython::Differs { repository, difference }))
}

impl ShippedGraph {
    /// Checks that a checkpoint's settings and tensors fit the graph, and copies the checkpoint's
    /// labels, task and preprocessing into `self.description`.
    fn fit(
        &mut self,
        config: &Value,
        processor: &Value,
        tensors: &Tensors,
    ) -> Result<(), Difference> {
        self.compare_settings(config)?;
        if let Some(classes) = self.tensors.compare(tensors)? {
            let scores = self.scores.as_deref().expect("a model with classes has scores");
            classes::adopt(&mut self.description, &self.library, config, classes, scores)
                .ok_or(Difference::Classes)?;
        }
        preprocessing::adopt(&mut self.description, &self.library, config, processor)
            .map_err(Difference::Preprocessing)
    }

    fn compare_settings(&self, config: &Value) -> Result<(), Difference> {
        let unknown = match &self.library {
            Library::Transformers { release, .. } => Unknown::in_file(config, release),
            // timm does not record its release.
            Library::Timm => Unknown::MayMatter,
        };
        let mut difference = None;
        for rules in &self.spellings {
            match settings::compare(rules, config, unknown) {
                Ok(()) => return Ok(()),
                Err(name) => difference.get_or_insert(name),
            };
        }
        Err(Difference::Setting(difference.expect("a graph has a spelling")))
    }
}

impl ShippedCheckpoint {
    pub(super) fn description(&self) -> &Description {
        &self.graph.description
    }

    /// Writes the image model with the checkpoint's weights to `path`, and prepares it. `revision`
    /// is the checkpoint's commit or digest.
    pub(super) fn bind(
        &self,
        path: &Path,
        cache: &WeightsCache,
        revision: &str,
    ) -> Result<PreparedModel, ExportError> {
        let mut out = File::create_new(path).map_err(ExportError::io(path))?;
        tensors::bind(&self.graph.onnx, &self.tensors, &mut out)?;
        let file = WeightsFile::open(path).map_err(ExportError::io(path))?;
        self.graph.description.prepare(&file, cache, &ObservedOutputs::new(), path, revision)
    }

    /// Embeds `texts` with the text tower, or says why only Python can do that.
    pub(super) fn embed_texts(
        &self,
        checkpoint: &Checkpoint,
        texts: &[String],
    ) -> Result<Result<TextEmbeddings, NeedsPython>, ExportError> {
        let Some(tower) = &self.graph.text_tower else {
            return Ok(Err(NeedsPython::Architecture));
        };
        match tower.tokenize(checkpoint, &self.config, texts) {
            Ok(tokens) => tower.embed(&self.graph.text_onnx, &self.tensors, &tokens).map(Ok),
            Err(ExportError::Tokenizer(TokenizerError::Unsupported(reason))) => {
                Ok(Err(NeedsPython::Tokenizer(reason)))
            }
            Err(error) => Err(error),
        }
    }

    /// Says which weights the model uses, and with which weights its graph was verified. The text
    /// can follow the model's name. `own` is the checkpoint's commit, if it comes from the hub.
    pub(super) fn describe_verification(&self, own: Option<&HubCommit>) -> String {
        let ShippedGraph { repository, commit, library, .. } = &self.graph;
        let weights = match commit {
            Some(commit) if own.is_some_and(|own| own.commit == *commit) => {
                return format!("was verified against {library} in advance, with its real weights");
            }
            Some(_) => format!("the real weights of {repository}"),
            None => "random weights".into(),
        };
        format!(
            "runs with its own weights. Its graph was verified against {library} in advance, with \
             {weights}"
        )
    }
}
