//! Runs an ONNX file once, in a sandbox, to see how the outputs of a possible detector behave.
//!
//! The evidence is all that is known about the model: its graph, its metadata, the user's settings,
//! and any outputs for a test image. This module adds those outputs.

use std::collections::BTreeMap;
use std::error::Error;

use dlc_model::onnx;
use dlc_model::tensor::{NamedTensors, Tensor};
use dlc_model::weights::WeightsFile;
use dlc_os::terminal::detail;
use dlc_runners::RawRunner;
use dlc_runners::findings::Subject;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde::{Deserialize, Serialize};

use super::evidence::{Evidence, ObservedOutput};
use super::{queries, yolo};
use crate::copies;
use crate::exporters::is_ultralytics_detr;

/// The side of the test image, in pixels, if neither the graph nor its files give a size.
const DEFAULT_SIDE: u64 = 640;
/// The maximum number of values in the test input. An untrusted file chooses the input's shape, and
/// this process must hold it in memory.
const INPUT_VALUES_MAX: u64 = 100_000_000;

/// The names of a model's outputs, which the sandboxed process reports after it has loaded the
/// model.
#[derive(Deserialize)]
struct Signature {
    outputs: Vec<String>,
}

/// One output for the test image, without the batch axis.
#[derive(Serialize, Deserialize)]
struct TestOutput {
    shape: Vec<i64>,
    values: Vec<f32>,
}

/// Adds the shapes and the values of the outputs for a test image to `evidence`, if they can help
/// to recognize a detector. The calling program must start with
/// [`dlc_runners::run_if_sandboxed`].
pub(crate) fn observe(evidence: &mut Evidence, file: &WeightsFile) {
    if !is_needed(evidence) {
        return;
    }
    let mut found = match recall_or_run(evidence, file) {
        Ok(found) => found,
        // This is not fatal: the model may just need another image size. It is then recognized from
        // its declared shapes and its labels alone.
        Err(error) => return detail(&format!("the model fails on a test image: {error}")),
    };
    for output in &mut evidence.outputs {
        if let Some(TestOutput { shape, values }) = found.remove(&output.name) {
            output.shape = shape;
            output.values = values;
        }
    }
}

/// Returns the outputs for the test image by their names. Only the first command runs the model.
fn recall_or_run(
    evidence: &Evidence,
    file: &WeightsFile,
) -> Result<BTreeMap<String, TestOutput>, Box<dyn Error>> {
    let input = input_shape(evidence);
    let subject = Subject::new("detector", file.digest()?, &format!("{input:?}"));
    if let Some(outputs) = subject.recall() {
        return Ok(outputs);
    }
    let mut outputs = BTreeMap::new();
    for (name, mut tensor) in run(evidence, file, input)? {
        // Remove the batch axis, if the output has one.
        if tensor.shape.first() == Some(&(input[0] as usize)) {
            tensor = tensor.slice(0);
        }
        let shape = tensor.shape.iter().map(|size| *size as i64).collect();
        outputs.insert(name, TestOutput { shape, values: tensor.into_floats() });
    }
    subject.remember(&outputs);
    Ok(outputs)
}

/// Returns whether a test pass could help to recognize a detector. Other models skip the pass,
/// because loading a model takes seconds.
fn is_needed(Evidence { graph, metadata, outputs, .. }: &Evidence) -> bool {
    // The metadata of Ultralytics suffices, except that its RT-DETR has two output formats.
    if yolo::is_ultralytics(graph) {
        return is_ultralytics_detr(graph);
    }
    let has_names = ["pred_boxes", "logits"]
        .iter()
        .all(|name| outputs.iter().any(|output| output.name == *name && output.shape.len() == 2));
    if has_names && queries::declared_layout(metadata).is_some() {
        return false;
    }
    // These shapes omit the batch axis. `[]` is an unknown rank, and -1 is an unknown size.
    let may_be_boxes = |output: &ObservedOutput| matches!(output.shape[..], [] | [4] | [_, 4 | -1]);
    let matrices = outputs.iter().filter(|output| matches!(output.shape[..], [] | [_, _]));
    // A detector has three lists (boxes, scores, classes), or two matrices (boxes, logits).
    outputs.iter().any(may_be_boxes) && (outputs.len() >= 3 || matrices.count() == 2)
}

/// Returns the shape of the test input, `[images, channels, height, width]`.
fn input_shape(Evidence { graph, metadata, .. }: &Evidence) -> [u64; 4] {
    let mut shape = [1, 3, DEFAULT_SIDE, DEFAULT_SIDE];
    if let Ok(configured) = metadata.resolve(graph)
        && configured.guess.is_none()
    {
        shape[2] = configured.input.height.into();
        shape[3] = configured.input.width.into();
    }
    for (size, declared) in shape.iter_mut().zip(&graph.input_shape) {
        *size = declared.unwrap_or(*size);
    }
    shape
}

fn run(
    evidence: &Evidence,
    file: &WeightsFile,
    shape: [u64; 4],
) -> Result<NamedTensors, Box<dyn Error>> {
    let length = shape.into_iter().fold(1, u64::saturating_mul);
    if length > INPUT_VALUES_MAX {
        return Err(format!("its input {shape:?} is too large").into());
    }
    // A ramp from 0 to 1 shows no object, and is within the range of every normalization.
    let width = shape[3];
    let ramp = (0..length).map(|index| (index % width) as f32 / width as f32);
    let image = Tensor::new(shape.map(|size| size as usize).into(), ramp.collect());

    let content = file.map()?;
    let adapted = onnx::adapt(&content, evidence.graph)?;
    let adapted = copies::of_adapted(&copies::weights_cache(), file, adapted)?;
    drop(content);
    let (runner, signature) = RawRunner::start(&adapted)?;
    let Signature { outputs } = json::parse(&signature, JsonKind::Message)?;
    Ok(runner.run_on_tensor(image, &Vec::from_iter(outputs.iter().map(String::as_str)))?)
}
