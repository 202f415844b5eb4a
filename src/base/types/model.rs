//! What identifies a model, where it comes from, and what it outputs.

pub mod precision;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::encoding::stored::since;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use self::precision::Precision;
use crate::{Blob, BlobId, Digest, FileName, ModelName};

/// Identifies one version of a model at one precision, which is the unit that a node loads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ModelKey {
    /// The name that the model is published under.
    pub name: ModelName,
    /// The digest of the model's manifest and weights.
    pub digest: Digest,
    /// The precision at which the model runs.
    #[serde(deserialize_with = "since::<4, _, _>")]
    pub precision: Precision,
}

impl ModelKey {
    /// Identifies a model at full precision.
    pub fn new(name: ModelName, digest: Digest) -> ModelKey {
        ModelKey { name, digest, precision: Precision::Full }
    }

    /// Identifies the same model at another `precision`.
    pub fn at(self, precision: Precision) -> ModelKey {
        ModelKey { precision, ..self }
    }
}

/// The properties of a model that determine its results. They show whether a job uses the same
/// model as the earlier runs of its table. They exclude names, paths, comments and the exporter's
/// version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelIdentity {
    /// A digest or a short value for each property of the model, under the name that an error about
    /// a mismatch shows, such as `weights`.
    pub aspects: BTreeMap<String, String>,
    /// The model's commit on Hugging Face, if it came from there. The commit does not affect
    /// whether two models count as the same.
    pub commit: Option<HubCommit>,
    /// The commit on Hugging Face of the model of `--each-box`, if it came from there.
    pub each_box_commit: Option<HubCommit>,
    /// The commits of the models of `--also` that came from Hugging Face, by their columns.
    #[serde(default, deserialize_with = "since::<3, _, _>")]
    pub also_commits: BTreeMap<String, HubCommit>,
}

impl ModelIdentity {
    /// Returns one digest of the aspects of the job's first model, for [`ModelRecord::identity`].
    pub fn digest_of_first(mut self) -> String {
        self.aspects.retain(|name, _| !name.contains(" for --"));
        Digest::of(&serde_json::to_vec(&self.aspects).expect("text is valid JSON")).to_string()
    }
}

/// What a part records about the first model of the job that has computed its rows. The file's
/// metadata has the record as JSON, under the key `dlc.model`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelRecord {
    /// Determines what `name` and `revision` mean.
    pub kind: RecordKind,
    /// The model's repository, its directory, or a name for display.
    pub name: String,
    /// The model's commit, or a digest.
    pub revision: String,
    /// A digest of the model's [`ModelIdentity`], which is equal for all copies of the model.
    pub identity: String,
}

impl ModelRecord {
    /// The maximum size of the texts of a record together, in bytes. A path has at most 4 KiB.
    const TEXT_BYTES_MAX: usize = 8 << 10;

    /// Returns whether both records stand for one model, possibly at different paths or commits.
    pub fn is_same_model(&self, other: &ModelRecord) -> bool {
        self.identity == other.identity
    }

    /// Returns whether the record is small enough that dlc could have written it.
    pub fn is_plausible(&self) -> bool {
        self.name.len() + self.revision.len() + self.identity.len() <= Self::TEXT_BYTES_MAX
    }
}

/// Where the model of a [`ModelRecord`] can be found again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordKind {
    /// On Hugging Face. The name is `OWNER/NAME`, and the revision is a commit.
    Hub,
    /// In a checkpoint with a text tower. The name is the absolute path of its directory, and the
    /// revision is the digest of its files.
    Checkpoint,
    /// The record does not say. The name is only for display, and the revision is the identity.
    Other,
}

/// The place of a model among the models of one job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ModelSlot {
    /// The argument MODEL of `infer`.
    First,
    /// The model of `--each-box`.
    EachBox,
    /// The model that `--also` names for this column.
    Also(String),
}

/// A commit on Hugging Face.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubCommit {
    /// `OWNER/NAME`, without a revision.
    pub repository: String,
    /// The hash, in 40 hexadecimal digits.
    pub commit: String,
}

/// Refers to one version of an SDFS file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRef {
    /// The SDFS name, which may have newer versions by now.
    pub name: FileName,
    /// The blob with the content of the version.
    pub blob: BlobId,
}

impl From<&Blob> for FileRef {
    fn from(blob: &Blob) -> FileRef {
        FileRef { name: blob.name.clone(), blob: blob.id }
    }
}

/// Where a model that is registered in the cluster has come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ModelOrigin {
    /// The model directory of a node.
    ModelDirectory,
    /// An ONNX file at this absolute path, on the machine of the client that imported it. The text
    /// may instead name a repository on Hugging Face, if a job has chosen the task or the output of
    /// that repository's ONNX file.
    OnnxFile(String),
    /// This repository on Hugging Face: `OWNER/NAME`, with any revision.
    Hub(String),
    /// A linear classifier that was trained on another model's embeddings.
    LinearProbe {
        /// Where the training examples were, for display. Unknown if the linear probe was published
        /// from a saved manifest.
        trained_on: Option<String>,
    },
    /// A transformers or timm model in the directory at this absolute path, on the machine of the
    /// client that exported it.
    Checkpoint(String),
    /// Several models that `--each-box` or `--also` has joined. The text names all of them.
    Composite(String),
    /// The server of an endpoint, which knows the model by this name. Such a model belongs to one
    /// job, whose submission unpublishes it.
    Endpoint(String),
}

impl ModelOrigin {
    /// Returns whether the model is a linear probe, or may begin with one.
    pub fn may_be_trained(&self) -> bool {
        matches!(self, ModelOrigin::LinearProbe { .. } | ModelOrigin::Composite(_))
    }

    /// Returns whether dlc may have exported the model to ONNX itself, from a repository on Hugging
    /// Face or a local checkpoint. Zero-shot labels need such an origin, because they are embedded
    /// by the original model's text encoder, in Python.
    pub fn may_be_exported(&self) -> bool {
        matches!(self, ModelOrigin::Hub(_) | ModelOrigin::Checkpoint(_))
    }
}

impl fmt::Display for ModelOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ModelOrigin::ModelDirectory => f.write_str("the model directory of a node"),
            ModelOrigin::OnnxFile(name)
            | ModelOrigin::Hub(name)
            | ModelOrigin::Composite(name)
            | ModelOrigin::Endpoint(name)
            | ModelOrigin::Checkpoint(name) => f.write_str(name),
            ModelOrigin::LinearProbe { trained_on: Some(examples) } => {
                write!(f, "trained on {examples}")
            }
            ModelOrigin::LinearProbe { trained_on: None } => f.write_str("trained earlier"),
        }
    }
}

/// What a postprocessor makes of a model's outputs. Users know it as the model's *task*.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OutputKind {
    /// The most probable labels.
    #[default]
    Classification,
    /// An embedding, without labels.
    Embedding,
    /// The boxes and labels of objects.
    Detection,
    /// The model's output tensors, without postprocessing.
    Raw,
    /// The most probable labels, each with a probability that is independent of the others.
    MultiLabel,
    /// The class of each pixel.
    Segmentation,
    /// The opacity of each pixel, which separates the subject from its background.
    Matting,
    /// The depth of each pixel.
    Depth,
    /// The answer of an endpoint to a prompt. `--endpoint` selects it, and `--task` cannot.
    #[schemars(skip)]
    Answer,
}

impl OutputKind {
    /// The values of `--task`.
    const ALL: [OutputKind; 8] = [
        OutputKind::Classification,
        OutputKind::MultiLabel,
        OutputKind::Embedding,
        OutputKind::Detection,
        OutputKind::Segmentation,
        OutputKind::Matting,
        OutputKind::Depth,
        OutputKind::Raw,
    ];

    /// Returns the value of `--task` that selects this kind.
    pub fn name(self) -> &'static str {
        match self {
            OutputKind::Classification => "classification",
            OutputKind::Embedding => "embedding",
            OutputKind::Detection => "detection",
            OutputKind::Raw => "raw",
            OutputKind::MultiLabel => "multi-label",
            OutputKind::Segmentation => "segmentation",
            OutputKind::Matting => "matting",
            OutputKind::Depth => "depth",
            OutputKind::Answer => "answer",
        }
    }

    /// Returns whether rows of this kind have the columns `label` and `confidence`.
    pub fn is_classifier(self) -> bool {
        matches!(self, OutputKind::Classification | OutputKind::MultiLabel)
    }

    /// Returns whether rows of this kind have a *map*: a PNG with one value per pixel.
    pub fn has_map(self) -> bool {
        matches!(self, OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth)
    }
}

impl fmt::Display for OutputKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for OutputKind {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<OutputKind, &'static str> {
        let kind = OutputKind::ALL.into_iter().find(|kind| kind.name() == name);
        kind.ok_or("use classification, multi-label, embedding, detection, segmentation, matting, depth or raw")
    }
}
