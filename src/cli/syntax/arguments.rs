//! The arguments and value parsers that several commands share.

use std::str::FromStr;

use dlc_client::registry::JobModels;
use dlc_model::backend::Device;
use dlc_model::postprocess::{self, OutputRequest, parse_threshold};
use dlc_protocol::job::{ExtraColumn, OutputSpec};
use dlc_protocol::model::OutputKind;
use dlc_protocol::model::precision::Precision;
use dlc_table::Schema;

const ROWS: &str = "Contents of the rows";
const DETECTION: &str = "Detectors";

/// The options of `infer` that decide what the rows hold.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct InferenceOptions {
    /// What to compute [default: the model's own task]
    ///
    /// TASK is classification, multi-label, embedding, detection, segmentation, matting,
    /// depth or raw.
    #[arg(long, help_heading = ROWS)]
    pub(crate) task: Option<OutputKind>,
    /// Zero-shot labels for CLIP or SigLIP: "rose, tulip"
    ///
    /// LIST may also be a file NAME.txt with one label per line, which may contain commas.
    #[arg(long, value_name = "LIST", help_heading = ROWS)]
    pub(crate) labels: Option<String>,
    /// List up to K labels per row
    #[arg(long, value_name = "K", value_parser = positive::<u32>, help_heading = ROWS)]
    pub(crate) top: Option<u32>,
    /// List all labels or boxes with a confidence above T
    ///
    /// The default for boxes is 0.5.
    #[arg(long, value_name = "T", value_parser = parse_threshold, help_heading = ROWS)]
    pub(crate) threshold: Option<f32>,
    /// Also write each image's embedding beside its label
    ///
    /// The table must be Parquet or JSON Lines.
    #[arg(long, help_heading = ROWS)]
    pub(crate) embeddings: bool,
    /// Scale embeddings to length 1
    #[arg(long, help_heading = ROWS)]
    pub(crate) normalize: bool,
    /// Also run MODEL, and add its results as the column NAME
    ///
    /// Repeat the option for up to eight models. Each image is still read once. These models run
    /// with their default tasks, because the other options belong to the first model. The table
    /// must be Parquet or JSON Lines.
    #[arg(long, value_name = "NAME=MODEL", value_parser = extra_model, help_heading = ROWS)]
    pub(crate) also: Vec<(String, String)>,
    /// Add each image's size, format, SHA-256, time and position
    ///
    /// These values are the fields of the column `metadata`. The time and the position come from
    /// EXIF. The table must be Parquet or JSON Lines.
    #[arg(long, help_heading = ROWS)]
    pub(crate) metadata: bool,
    /// Use the model's output tensor of this name
    ///
    /// Repeat the option to select several raw outputs.
    #[arg(long = "output", value_name = "NAME", help_heading = ROWS, hide_short_help = true)]
    pub(crate) outputs: Vec<String>,
    /// Never decode a large JPEG at a reduced scale
    ///
    /// Decoding at full scale is slower, but matches Python's pixels more closely. Segmentation,
    /// matting and depth always decode at full scale.
    #[arg(long, help_heading = ROWS, hide_short_help = true)]
    pub(crate) full_decode: bool,
    /// `half` allows 16 bits where they are faster [default: full]
    ///
    /// Each node times bfloat16, and compares its rows with float32 on eight of your images. It
    /// stays in float32 unless bfloat16 is clearly faster and those rows agree. The results then
    /// change a little. Xeons with AMX gain the most.
    #[arg(long, value_name = "full|half", help_heading = ROWS)]
    pub(crate) precision: Option<Precision>,
    /// Also detect on tiles of SIZE x SIZE pixels
    ///
    /// The boxes of the tiles and of the whole image are merged.
    #[arg(long, value_name = "SIZE", value_parser = positive::<u32>, help_heading = DETECTION)]
    pub(crate) tile: Option<u32>,
    /// The fraction of a tile's side by which it overlaps the next tile [default: 0.2]
    #[arg(long, value_name = "FRACTION", requires = "tile", value_parser = share)]
    #[arg(help_heading = DETECTION, hide_short_help = true)]
    pub(crate) overlap: Option<f64>,
    /// Run a classifier or an embedding model on each box
    ///
    /// --labels, --task, --output, --top, --embeddings and --normalize then apply to that model.
    #[arg(long, value_name = "MODEL", help_heading = DETECTION)]
    pub(crate) each_box: Option<String>,
}

impl InferenceOptions {
    /// Converts these options to the request from which the postprocessor is configured.
    pub(crate) fn request(&self) -> OutputRequest {
        OutputRequest {
            task: self.task,
            outputs: self.outputs.clone(),
            top: self.top,
            threshold: self.threshold,
            has_embedding: self.embeddings,
            is_normalized: self.normalize,
            is_full_decode: self.full_decode,
            tile: self.tile,
            overlap: self.overlap,
            has_metadata: self.metadata,
        }
    }

    /// Returns the names of all models of a job: `first`, and the models of `--each-box` and
    /// `--also`.
    pub(crate) fn models(&self, first: &str) -> JobModels<String> {
        JobModels { first: first.into(), each_box: self.each_box.clone(), also: self.also.clone() }
    }

    /// Returns the columns that follow from the options alone, before the model is known.
    pub(crate) fn known_columns(&self) -> Schema {
        let has_boxes = self.tile.is_some() || self.each_box.is_some();
        let kind = if has_boxes { OutputKind::Detection } else { self.task.unwrap_or_default() };
        let also = self
            .also
            .iter()
            .map(|(name, _)| ExtraColumn { name: name.clone(), ..ExtraColumn::default() });
        postprocess::schema(&OutputSpec {
            also: also.collect(),
            has_metadata: self.metadata,
            kind,
            has_embedding: self.embeddings,
            ..Default::default()
        })
    }
}

/// Parses a count. Clap's own range check would print Rust's range syntax.
pub(crate) fn positive<T: FromStr + From<u8> + PartialOrd>(word: &str) -> Result<T, &'static str> {
    word.parse().ok().filter(|number| *number >= T::from(1)).ok_or("expected a positive integer")
}

/// Validates the name of a device, and returns it unchanged for a node's command line.
pub(crate) fn device(word: &str) -> Result<String, <Device as FromStr>::Err> {
    word.parse::<Device>().map(|_| word.into())
}

/// Validates the URL of `infer --share`, and returns it unchanged for a node's command line.
pub(crate) fn url_prefix(word: &str) -> Result<String, &'static str> {
    if dlc_protocol::source::address::is_url(word) {
        return Ok(word.into());
    }
    Err("expected http://HOST/PREFIX or https://HOST/PREFIX. Files and buckets need no --share")
}

/// Parses a value of `--also` into the column's name and the model. Splits at the first equal sign,
/// because the model's path may contain more.
fn extra_model(word: &str) -> Result<(String, String), &'static str> {
    let Some((column, model)) = word.split_once('=').filter(|(_, model)| !model.is_empty()) else {
        return Err("expected the name of a column and a model, such as objects=./yolo11n.onnx");
    };
    // Unlike bash, zsh and sh expand no tilde after the equal sign of an argument.
    match (model.strip_prefix("~/"), std::env::home_dir()) {
        (Some(rest), Some(home)) => Ok((column.into(), home.join(rest).display().to_string())),
        _ => Ok((column.into(), model.into())),
    }
}

/// Parses a fraction that is at least 0 and less than 1.
fn share(word: &str) -> Result<f64, &'static str> {
    let share = word.parse().ok().filter(|share| (0.0..1.0).contains(share));
    share.ok_or("expected a number from 0 to below 1, such as 0.2")
}

/// Parses the name or path of a dataset. Rejects an empty name, which would list every file.
pub(crate) fn dataset(word: &str) -> Result<String, &'static str> {
    if word.is_empty() { Err("use a dataset such as lenet.png") } else { Ok(word.into()) }
}
