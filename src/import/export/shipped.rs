//! The graphs of popular models, which were exported and verified in advance, and need no Python.
//!
//! A shipped graph has no weights. It takes them as inputs, which have the names of the tensors in
//! the author's `model.safetensors`. A checkpoint gets such a graph only if everything that
//! determines the graph is the same: the [`settings`] of the model and of its processor, and the
//! names, shapes and types of its tensors. The checkpoint may have its own [`classes`].
//!
//! The result has the manifest and the identifying digests that an export would have, so a result
//! table that was started with either can be continued with the other. `make graphs` writes the
//! archive with `dlc_export.shipping`.

mod classes;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::Path;

use dlc_model::onnx::{self, FloatTensor};
use dlc_protocol::model::HubCommit;
use dlc_protocol::types::Digest;
use dlc_util::terminal::detail;
use flate2::read::GzDecoder;
use serde::Deserialize;
use serde_json::Value;

use self::classes::Library;
use self::settings::Rules;
use super::checkpoint::tensors::{StoredTensor, Tensors};
use super::checkpoint::{Checkpoint, read_json};
use super::description::{Description, ObservedOutputs};
use super::error::{ExportError, invalid};
use crate::file_names::CONFIG_FILES;
use crate::prepare::{PrepareError, PreparedModel};
use crate::preprocessor::read_processor_file;

/// The archive of the shipped graphs. For each model, it has `NAME.json` with a [`ShippedGraph`],
/// and then `NAME.onnx`.
const ARCHIVE: &[u8] = include_bytes!("../../../models/graphs.tar.gz");
/// The maximum number of class scores that a checkpoint's head may output, if the checkpoint is to
/// use a graph that ships with dlc. An untrusted checkpoint chooses this number, and a larger head
/// is left to the Python exporter.
const SCORES_MAX: u64 = 100_000;

/// An ONNX graph without weights that ships with dlc, and the requirements for a checkpoint to use
/// it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ShippedGraph {
    /// The repository of the checkpoint with which the graph was verified.
    repository: String,
    commit: String,
    library: Library,
    configuration: Rules,
    /// The rules for the image processor's settings. `None` for timm, which keeps its preprocessing
    /// in the configuration.
    processor: Option<Rules>,
    tensors: BTreeMap<String, ExpectedTensor>,
    pub(super) description: Description,
    #[serde(skip)]
    onnx: Vec<u8>,
}

#[derive(Deserialize)]
struct ExpectedTensor {
    dtype: String,
    /// The tensor's shape. `None` stands for the number of scores, which the checkpoint chooses.
    shape: Vec<Option<u64>>,
    /// Whether only training uses the tensor, so that a checkpoint may lack it.
    is_optional: bool,
}

/// Why a checkpoint cannot use a certain ONNX graph that ships with dlc.
#[derive(Debug, PartialEq, thiserror::Error)]
enum Difference {
    #[error("its setting {0:?} is different or unknown")]
    Setting(String),
    #[error("its tensor {0:?} is different, missing or unknown")]
    Tensor(String),
    #[error("its labels or its problem_type do not fit its head")]
    Classes,
}

/// Returns a text that changes with each change to the ONNX graphs that ship with dlc, for use in
/// cache keys.
pub(super) fn version() -> String {
    Digest::of(ARCHIVE).to_string()
}

fn unpack() -> io::Result<Vec<ShippedGraph>> {
    let mut graphs: Vec<ShippedGraph> = Vec::new();
    for member in tar::Archive::new(GzDecoder::new(ARCHIVE)).entries()? {
        let mut member = member?;
        let mut content = Vec::new();
        member.read_to_end(&mut content)?;
        match graphs.last_mut() {
            Some(graph) if member.path_bytes().ends_with(b".onnx") => graph.onnx = content,
            _ => graphs.push(serde_json::from_slice(&content)?),
        }
    }
    Ok(graphs)
}

/// Finds an ONNX graph that ships with dlc and fits `checkpoint`. Returns it with the checkpoint's
/// labels and tensors, or `None` if the checkpoint must be exported in Python.
pub(super) fn find(
    checkpoint: &Checkpoint,
) -> Result<Option<(ShippedGraph, Tensors)>, ExportError> {
    let config = read_json(&checkpoint.directory, CONFIG_FILES[0])?;
    for mut graph in unpack().expect("the shipped archive is valid") {
        if !settings::is_same_family(&graph.configuration, &config) {
            continue;
        }
        let Some(tensors) = checkpoint.list_tensors()? else { return Ok(None) };
        let processor = read_processor_file(&checkpoint.directory).map_err(PrepareError::from)?;
        let processor = processor.map(|file| file.value).unwrap_or_default();
        match graph.fit(&config, &processor, &tensors) {
            Ok(()) => return Ok(Some((graph, tensors))),
            Err(difference) => detail(&format!(
                "the model cannot use the shipped graph of {}, because {difference}",
                graph.repository
            )),
        }
    }
    Ok(None)
}

impl ShippedGraph {
    /// Checks that a checkpoint's settings and tensors fit the graph, and copies the checkpoint's
    /// labels and task into `self.description`.
    fn fit(
        &mut self,
        config: &Value,
        processor: &Value,
        tensors: &Tensors,
    ) -> Result<(), Difference> {
        settings::compare(&self.configuration, config).map_err(Difference::Setting)?;
        if let Some(rules) = &self.processor {
            settings::compare(rules, processor).map_err(Difference::Setting)?;
        }
        let Some(scores) = self.compare_tensors(tensors)? else { return Ok(()) };
        classes::adopt(&mut self.description, self.library, config, scores)
            .ok_or(Difference::Classes)
    }

    /// Checks that a checkpoint's `tensors` have the expected names, types and shapes. Returns the
    /// number of class scores that its head outputs, or `None` if the graph has no head.
    fn compare_tensors(&self, tensors: &Tensors) -> Result<Option<u64>, Difference> {
        for (name, expected) in &self.tensors {
            if !expected.is_optional && !tensors.contains_key(name) {
                return Err(Difference::Tensor(name.clone()));
            }
        }
        let mut scores = None;
        for (name, tensor) in tensors {
            if !self.tensors.get(name).is_some_and(|expected| expected.accepts(tensor, &mut scores))
            {
                return Err(Difference::Tensor(name.clone()));
            }
        }
        Ok(scores)
    }

    /// Returns the model with these `tensors` as its weights. `revision` is the checkpoint's commit
    /// or digest.
    pub(super) fn bind(
        &self,
        tensors: &Tensors,
        path: &Path,
        revision: &str,
    ) -> Result<PreparedModel, ExportError> {
        let file = onnx::bind_inputs(&self.onnx, |name| {
            tensors.get(name).map(|tensor| read_weights(name, tensor)).transpose()
        })?;
        self.description.prepare(file, &ObservedOutputs::new(), path, revision)
    }

    /// Says how a model with this graph was verified. The text can follow the model's name.
    pub(super) fn describe_verification(&self, commit: Option<&HubCommit>) -> String {
        let ShippedGraph { repository, library, .. } = self;
        if commit.is_some_and(|own| own.repository == *repository && own.commit == self.commit) {
            return format!("was verified against {library} in advance");
        }
        format!(
            "has a graph that was verified against {library} in advance, with the weights of {repository}"
        )
    }
}

impl ExpectedTensor {
    /// Returns whether `tensor` has the expected type and shape. The first tensor of a
    /// classification head stores the head's size in `scores`, and later tensors must agree with
    /// it.
    fn accepts(&self, tensor: &StoredTensor, scores: &mut Option<u64>) -> bool {
        if tensor.dtype != self.dtype || tensor.shape.len() != self.shape.len() {
            return false;
        }
        for (expected, &size) in self.shape.iter().zip(&tensor.shape) {
            let expected = match expected {
                Some(fixed) => *fixed,
                None if (1..=SCORES_MAX).contains(&size) => *scores.get_or_insert(size),
                None => return false,
            };
            if size != expected {
                return false;
            }
        }
        true
    }
}

/// Reads a tensor of a checkpoint. Its type and shape must already have been checked against one of
/// the ONNX graphs that dlc ships.
fn read_weights(name: &str, tensor: &StoredTensor) -> Result<FloatTensor, ExportError> {
    assert_eq!(tensor.dtype, "F32", "`make graphs` accepts only weights in float32");
    let subject = format!("the tensor {name}");
    if tensor.bytes != tensor.shape.iter().product::<u64>() * size_of::<f32>() as u64 {
        return Err(invalid(&subject, "its size does not fit its shape"));
    }
    let mut data = vec![0; tensor.bytes as usize];
    let read = tensor.open().and_then(|mut file| file.read_exact(&mut data));
    read.map_err(ExportError::io(&tensor.path))?;
    // Catch the weights of a diverged training run here. An export would notice them when it runs
    // the model, but a shipped graph gets no such test run.
    if !data.as_chunks().0.iter().all(|value| f32::from_le_bytes(*value).is_finite()) {
        return Err(invalid(&subject, "it has NaN or infinity"));
    }
    Ok(FloatTensor { shape: tensor.shape.clone(), data })
}
