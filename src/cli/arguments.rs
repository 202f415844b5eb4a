//! The arguments that several commands have.

use std::str::FromStr;

use dlc_model::postprocess::{self, OutputRequest, parse_threshold};
use dlc_protocol::job::OutputSpec;
use dlc_protocol::model::OutputKind;
use dlc_table::Schema;

/// The options of `infer` that decide what the rows hold.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct InferenceOptions {
    /// Zero-shot labels for a CLIP or SigLIP model, as in "rose, tulip". Or a file NAME.txt with one
    /// label per line, which may contain commas
    #[arg(long, value_name = "LIST")]
    pub(crate) labels: Option<String>,
    /// What the rows hold: classification, multi-label, embedding, detection, segmentation, matting,
    /// depth or raw [default: the model's own]
    #[arg(long)]
    pub(crate) task: Option<OutputKind>,
    /// Use this output of the model. Repeat it to select several raw outputs
    #[arg(long = "output", value_name = "NAME")]
    pub(crate) outputs: Vec<String>,
    /// List up to K labels per row
    #[arg(long, value_name = "K", value_parser = positive::<u32>)]
    pub(crate) top: Option<u32>,
    /// List all labels or boxes whose confidence exceeds T [default for boxes: 0.5]
    #[arg(long, value_name = "T", value_parser = parse_threshold)]
    pub(crate) threshold: Option<f32>,
    /// Add each image's embedding to its row. The table must be Parquet or JSON Lines.
    #[arg(long)]
    pub(crate) embeddings: bool,
    /// Scale embeddings to length 1
    #[arg(long)]
    pub(crate) normalize: bool,
    /// Never decode a large JPEG at a reduced scale. That is slower, and closer to Python's pixels
    #[arg(long)]
    pub(crate) full_decode: bool,
}

impl InferenceOptions {
    /// Returns what these options ask of the rows.
    pub(crate) fn request(&self) -> OutputRequest {
        OutputRequest {
            task: self.task,
            outputs: self.outputs.clone(),
            top: self.top,
            threshold: self.threshold,
            has_embedding: self.embeddings,
            is_normalized: self.normalize,
            is_full_decode: self.full_decode,
        }
    }

    /// Returns the columns as far as they do not depend on the model.
    pub(crate) fn known_columns(&self) -> Schema {
        let kind = self.task.unwrap_or_default();
        postprocess::schema(&OutputSpec {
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

/// Parses the name or path of a dataset. Rejects an empty name, which would list every file.
pub(crate) fn dataset(word: &str) -> Result<String, &'static str> {
    if word.is_empty() { Err("use a dataset such as lenet.png") } else { Ok(word.into()) }
}
