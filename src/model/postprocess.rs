//! Postprocessors turn the tensors of a model into result rows, on a node or on the client.
//!
//! A job's [`OutputSpec`] selects one. A new kind is a variant of [`OutputKind`], a module here, and
//! an arm in [`schema`] and in [`postprocessor`].

pub mod classification;
pub mod embedding;

use dlc_protocol::job::{OutputKind, OutputSpec};
use dlc_protocol::outcome::Outcome;
use dlc_table::Schema;

use self::classification::{Classification, LabelSet, TOP_MAX};
use self::embedding::Embedding;
use crate::manifest::Manifest;
use crate::preprocess::Geometry;
use crate::tensor::NamedTensors;

/// Turns the outputs of a model into rows.
pub trait Postprocessor {
    /// Returns the names of the outputs that the backend must compute.
    fn outputs(&self) -> Vec<&str>;

    /// Returns one outcome per image, in order. The tensors come from an untrusted model, so an
    /// image whose tensors are unusable gets an error, and nothing panics.
    fn rows(&self, tensors: Vec<NamedTensors>, geometry: &[Geometry]) -> Vec<Outcome>;
}

/// Returns the columns of the rows that `spec` describes.
pub fn schema(spec: &OutputSpec) -> Schema {
    match spec.kind {
        // The table of embeddings has the columns of a classifier, without labels in them.
        OutputKind::Classification | OutputKind::Embedding => classification::schema(spec),
    }
}

/// Returns the schemas of the tables that do not depend on a model, to recognize earlier output.
pub fn known_schemas() -> Vec<Schema> {
    let tops = (0..=TOP_MAX).map(|top| Some(top).filter(|top| *top > 0));
    let options = tops.flat_map(|top| [(top, false), (top, true)]);
    let spec = |(top, has_embedding)| OutputSpec { top, has_embedding, ..OutputSpec::default() };
    options.map(|options| schema(&spec(options))).collect()
}

/// Returns the postprocessor of a job. `labels` is the content of [`OutputSpec::parameters`].
pub fn postprocessor<'a>(
    spec: &'a OutputSpec,
    manifest: &'a Manifest,
    labels: Option<&'a LabelSet>,
) -> Box<dyn Postprocessor + 'a> {
    match spec.kind {
        OutputKind::Classification => Box::new(Classification::new(spec, manifest, labels)),
        OutputKind::Embedding => Box::new(Embedding),
    }
}
