//! What a job is: a source, a model, a postprocessor and a sink.
//!
//! The command line and the HTTP server build a [`JobSpec`], the log stores it, and the job's
//! results keep it.

use std::num::NonZero;

use crate::migrations::DefaultScaleV5;
use crate::migrations::IsMigratedV2;
use serde::{Deserialize, Serialize};

use crate::encoding::stored::{converted, since};
use crate::model::precision::DefaultScale;
use crate::model::{FileRef, ModelKey, ModelRecord, OutputKind};
use crate::parts::PartsSpec;
use crate::source::kept::{KeptColumn, KeptType};
use crate::{Digest, FileName, NodeId};

/// A job runs at most this many models with `--also`, in addition to its first model.
pub const EXTRA_MODELS_MAX: usize = 8;

/// The parameters of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobSpec {
    /// The dataset as the user typed it.
    pub dataset: String,
    /// Where the inputs come from.
    pub source: SourceSpec,
    /// The column of a table that has the images or their addresses, as `--column` names it.
    pub column: Option<String>,
    /// The list of inputs in SDFS, if the client has uploaded it. See
    /// [`Selection::uploaded`](crate::source::selection::Selection::uploaded).
    pub uploaded: Option<FileRef>,
    /// The version of the model that computes all rows, and its precision.
    pub model: ModelKey,
    /// How the model's outputs become rows.
    pub output: OutputSpec,
    /// Where the rows go.
    pub sink: SinkSpec,
    /// The maximum number of inputs per task. If `None`, the scheduler chooses.
    pub batch_size: Option<u32>,
    /// The job's share of the cluster relative to other jobs, at least 1.
    pub weight: u32,
    /// The key that makes the submission safe to repeat. If an unfinished job or a job in the
    /// history has this key, the submission returns that job.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The maximum number of inputs, counted in the order of the files and of the records in each.
    pub limit: Option<NonZero<u64>>,
    /// Whether the job was [migrated](crate::migrations) from a layout whose listing cannot
    /// continue.
    #[serde(deserialize_with = "converted::<3, IsMigratedV2, _, _>")]
    pub is_migrated: bool,
    /// What the job's parts record about its first model. It is `None` if the client could not read
    /// the model's manifest.
    #[serde(deserialize_with = "since::<4, _, _>")]
    pub model_record: Option<Box<ModelRecord>>,
    /// The node through which the job was submitted, which the coordinator fills in. It is the node
    /// most likely to see the dataset as the user does, so it lists the dataset if it can.
    #[serde(deserialize_with = "since::<5, _, _>")]
    pub client_node: Option<NodeId>,
}

/// Identifies a submission that its sender may repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The digest of the key that the sender has chosen.
    pub key: Digest,
    /// The digest of the request as it was sent. The [`JobSpec`] is not compared, because the same
    /// request gives a different specification once its model is replaced.
    pub request: Digest,
}

/// Where the inputs of a job come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceSpec {
    /// The SDFS files that [`JobSpec::dataset`] names: an uploaded dataset, or a pattern. The
    /// coordinator changes this to [`SourceSpec::Share`] if a member has that path in its shares.
    Sdfs,
    /// The path or address [`JobSpec::dataset`], which the nodes read in place.
    Share,
    /// This temporary dataset, which the client has uploaded from its
    /// own path [`JobSpec::dataset`].
    Temporary(FileName),
}

/// Where the rows of a job go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkSpec {
    /// Into parts in SDFS: see `dlc_messages::results`.
    Sdfs,
    /// Into the parts of a table in a destination: see [`parts`](crate::parts).
    Parts(Box<PartsSpec>),
}

/// Selects a postprocessor, and with it the columns of the rows. `dlc_model::postprocess` gives
/// these fields their meaning.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OutputSpec {
    /// The postprocessor, which `--task` selects.
    pub kind: OutputKind,
    /// The maximum number of labels in the column `top`.
    pub top: Option<u32>,
    /// The confidence, from 0 to 1, that a label in `top` or a box in `boxes` must exceed.
    pub threshold: Option<f32>,
    /// Whether there is a column `embedding`.
    pub has_embedding: bool,
    /// Whether embeddings are scaled to length 1.
    pub is_normalized: bool,
    /// The outputs of the model from which the rows are made. If empty, they are chosen by the role
    /// (scores, embedding, boxes, ...) that the model's manifest gives each output.
    pub outputs: Vec<SelectedOutput>,
    /// The kept columns.
    pub kept: Vec<KeptColumn>,
    /// An SDFS file with the linear head for zero-shot labels, which is too large for the log.
    pub parameters: Option<FileRef>,
    /// Whether JPEG files are never decoded at a reduced scale.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub is_full_decode: bool,
    /// How each image is cut into tiles for a detector, or `None` if it is not cut.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub tiling: Option<Tiling>,
    /// The task of the model that runs on each box. See [`OutputSpec::of_crops`].
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub each_box: Option<OutputKind>,
    /// One struct column for each model of `--also`, in the order of the models in the manifest.
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub also: Vec<ExtraColumn>,
    /// Whether there is a struct column `metadata`, which describes the image's file.
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub has_metadata: bool,
    /// Which extra field each detected box has, if any: a mask, keypoints or a rotated box.
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub box_field: Option<BoxField>,
    /// The name and the type of each column that the answer of an endpoint fills.
    #[serde(deserialize_with = "since::<5, _, _>")]
    pub answer: Vec<(String, KeptType)>,
    /// The sorted labels of the boxes that a detector keeps. If empty, it keeps all boxes.
    #[serde(deserialize_with = "since::<5, _, _>")]
    pub classes: Vec<String>,
    /// The scale of JPEG files, unless [`OutputSpec::is_full_decode`] is set.
    #[serde(deserialize_with = "converted::<6, DefaultScaleV5, _, _>")]
    pub default_scale: DefaultScale,
    /// Whether the rows of an endpoint have the size of the image that it has got. A table that was
    /// begun without those columns continues without them.
    #[serde(deserialize_with = "since::<6, _, _>")]
    pub has_sent_size: bool,
    /// The start of the prompt of an endpoint, for pages to show. It determines no row.
    #[serde(deserialize_with = "since::<6, _, _>")]
    pub prompt: Option<String>,
}

/// A field that some detectors give each box, beside its label, confidence and bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BoxField {
    /// The object's pixels, in COCO's compressed run-length encoding.
    Mask,
    /// The landmarks of a pose.
    Keypoints,
    /// The four corners of a rotated box.
    Corners,
}

impl BoxField {
    /// Returns the name of the field in a table.
    pub fn name(self) -> &'static str {
        match self {
            BoxField::Mask => "mask",
            BoxField::Keypoints => "keypoints",
            BoxField::Corners => "corners",
        }
    }
}

/// The struct column of an extra model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtraColumn {
    /// The name of the column.
    pub name: String,
    /// The default task of the model.
    pub kind: OutputKind,
    /// The outputs of the model from which the column is made. See [`OutputSpec::outputs`].
    pub outputs: Vec<SelectedOutput>,
    /// The length of the model's embeddings, if the model declares that length.
    pub embedding_length: Option<u32>,
    /// Which extra field each detected box has, if any: a mask, keypoints or a rotated box.
    pub box_field: Option<BoxField>,
}

/// How an image is cut into square tiles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tiling {
    /// The side of a tile, in pixels.
    pub size: u32,
    /// The number of pixels that two neighboring tiles share, which is less than `size`.
    pub overlap: u32,
}

/// How the images of a job are decoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Decoding {
    /// The resolution at which images are decoded for the job's first model.
    pub scale: DecodingScale,
    /// See [`OutputSpec::default_scale`]. It applies to all models of the job.
    pub default_scale: DefaultScale,
    /// Whether the decoder also reads the metadata of each file.
    pub has_metadata: bool,
}

/// The scale at which an image is decoded for a model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DecodingScale {
    /// The [`DefaultScale`] decides.
    #[default]
    Default,
    /// Each image is decoded at its full scale.
    Full,
    /// Each image is decoded at its full scale, but only once its first tile is needed.
    Tiled,
}

/// An output of a model, with the type of its column. The type is recorded here because a job's
/// table outlives its model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectedOutput {
    /// The name of the output in the model's graph.
    pub name: String,
    /// The number of nested lists; 0 for a single value.
    pub rank: u8,
    /// Whether the output's values are integers rather than floats.
    pub is_integer: bool,
}

impl JobSpec {
    /// Describes a job that stores one label per image of `dataset`, with weight 1 and an automatic
    /// batch size.
    pub fn new(model: ModelKey, dataset: &str) -> JobSpec {
        JobSpec {
            dataset: dataset.into(),
            source: SourceSpec::Sdfs,
            column: None,
            uploaded: None,
            model,
            output: OutputSpec::default(),
            sink: SinkSpec::Sdfs,
            batch_size: None,
            weight: 1,
            idempotency_key: None,
            limit: None,
            is_migrated: false,
            model_record: None,
            client_node: None,
        }
    }

    /// Sets the dataset's `column` that has the inputs, and the columns to `keep` in the rows.
    pub fn with_columns(mut self, column: Option<String>, keep: &[String]) -> JobSpec {
        self.output.kept = keep.iter().map(|name| KeptColumn::new(name.trim())).collect();
        JobSpec { column, ..self }
    }

    /// Returns whether the job selects columns of its dataset with `--column` or `--keep`.
    pub fn has_columns(&self) -> bool {
        self.column.is_some() || !self.output.kept.is_empty()
    }

    /// Returns the uploaded dataset that is deleted when the job ends, if the job has such a
    /// dataset.
    pub fn temporary_dataset(&self) -> Option<&FileName> {
        if let SourceSpec::Temporary(name) = &self.source { Some(name) } else { None }
    }

    /// Returns the destination and its settings, if the job has `--out DIR/`.
    pub fn parts(&self) -> Option<&PartsSpec> {
        if let SinkSpec::Parts(parts) = &self.sink { Some(parts) } else { None }
    }
}

impl OutputSpec {
    /// Describes rows that hold only an embedding.
    pub fn embedding() -> OutputSpec {
        OutputSpec { kind: OutputKind::Embedding, has_embedding: true, ..OutputSpec::default() }
    }

    /// Returns the specification for the model of `--each-box`, if the job has such a model. That
    /// model gets all the options that a detector does not use.
    pub fn of_crops(&self) -> Option<OutputSpec> {
        Some(OutputSpec {
            kind: self.each_box?,
            threshold: None,
            kept: Vec::new(),
            tiling: None,
            each_box: None,
            also: Vec::new(),
            has_metadata: false,
            box_field: None,
            classes: Vec::new(),
            ..self.clone()
        })
    }

    /// Returns the file of the zero-shot labels, if those labels replace the classes of the job's
    /// first model. With `--each-box`, they belong to the model that runs on the boxes, so this
    /// returns `None`.
    pub fn own_label_set(&self) -> Option<&FileRef> {
        self.parameters.as_ref().filter(|_| self.each_box.is_none())
    }

    /// Returns whether the rows are the answers of a server, which the nodes only call.
    pub fn calls_endpoint(&self) -> bool {
        self.kind == OutputKind::Answer
    }

    /// Returns how the images are decoded.
    pub fn decoding(&self) -> Decoding {
        let scale = match self.tiling {
            Some(_) => DecodingScale::Tiled,
            None if self.is_full_decode => DecodingScale::Full,
            None => DecodingScale::Default,
        };
        Decoding { scale, default_scale: self.default_scale, has_metadata: self.has_metadata }
    }

    /// Returns whether the rows have columns from `--also` or `--metadata`.
    pub fn has_extra_columns(&self) -> bool {
        !self.also.is_empty() || self.has_metadata
    }

    /// Returns whether each row is small enough to be stored in the Raft log.
    pub fn has_small_rows(&self) -> bool {
        self.kind.is_classifier()
            && !self.has_ranking()
            && !self.has_embedding
            && !self.has_extra_columns()
    }

    /// Returns whether the rows of a classifier have the column `top`.
    pub fn has_ranking(&self) -> bool {
        self.top.is_some() || self.threshold.is_some()
    }
}
