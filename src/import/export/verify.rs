//! Compares dlc with the original Python pipeline, from file to row.
//!
//! Each test image passes three checks. Rows alone would prove little: random weights hide wrong
//! pixels, and a real detector finds nothing in a drawn image.
//!
//! 1. Our decoder and resizer give Python's input tensor.
//! 2. On Python's tensor, a runner gives the same logits and embeddings, or nearly all the same
//!    boxes at a threshold of 0.
//! 3. On our tensor, the runner and the postprocessor give the same row.

mod compare;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use dlc_image::{Geometry, prepare};
use dlc_inference::ModelLoader;
use dlc_model::backend::{Backend, BackendLoader as _, Device};
use dlc_model::manifest::{Activation, Manifest};
use dlc_model::postprocess::classification::{self, USUAL_TOP};
use dlc_model::postprocess::{self, OutputRequest, detection, embedding};
use dlc_model::tensor::{InputTensor, NamedTensors};
use dlc_protocol::job::OutputKind;
use dlc_protocol::outcome::Outcome;
use serde::Deserialize;

pub use self::compare::Mismatch;
use self::compare::Prediction;
use super::error::{ExportError, invalid};
use crate::directory::ModelDirectory;

const REFERENCE_FILE: &str = "reference.json";
/// Size limit of that file, of a test image, and of its tensor.
const FILE_BYTES_MAX: u64 = 512 << 20;
const EMBEDDING_OUTPUT: &str = "image_embeds";

/// What the exporter has found out by running the original pipeline.
#[derive(Deserialize)]
pub(super) struct Reference {
    /// How many boxes a detector keeps, unless it keeps one per query.
    pub(super) boxes_max: Option<u32>,
    /// How zero-shot labels are scored, if the model has a text tower.
    pub(super) text_activation: Option<Activation>,
    samples: Vec<Sample>,
}

/// One test image in the original pipeline.
#[derive(Deserialize)]
struct Sample {
    /// The names of the image file, and of the file with its input tensor.
    image: String,
    tensor: String,
    /// `[channels, height, width]`.
    shape: [usize; 3],
    /// The flattened outputs of the model, by name.
    outputs: BTreeMap<String, Vec<f32>>,
    /// All classes of a classifier, or all boxes of a detector.
    predictions: Vec<Prediction>,
}

impl Reference {
    pub(super) fn read(directory: &ModelDirectory) -> Result<Reference, ExportError> {
        let reference: Reference = serde_json::from_slice(&read(directory, REFERENCE_FILE)?)
            .map_err(|error| invalid(REFERENCE_FILE, error))?;
        match reference.samples.is_empty() {
            true => Err(invalid(REFERENCE_FILE, "it has no test images")),
            false => Ok(reference),
        }
    }
}

fn read(directory: &ModelDirectory, name: &str) -> Result<Vec<u8>, ExportError> {
    directory.read(name, FILE_BYTES_MAX).map_err(ExportError::file(name))
}

/// The largest differences over all test images. It displays as a predicate of the model.
#[derive(Default)]
pub(super) struct Agreement {
    images: usize,
    /// The mean difference of an input tensor, in 8-bit levels.
    pixels: f64,
    /// The relative error of an output.
    outputs: Option<f64>,
    confidence: Option<f64>,
    /// One minus the cosine similarity of an embedding.
    cosine_distance: Option<f64>,
    /// How many boxes were compared, and their largest distance in pixels.
    boxes: Option<(usize, f64)>,
}

impl fmt::Display for Agreement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Agreement { images, pixels, .. } = self;
        write!(f, "agrees with the original on {images} test images: ")?;
        write!(f, "input tensors within {pixels:.2} of 255 levels")?;
        if let Some(error) = self.outputs {
            write!(f, ", outputs within {:.3} %", 100.0 * error)?;
        }
        if let Some((count, distance)) = self.boxes {
            write!(f, ", {count} boxes within {distance:.1} pixels")?;
        }
        if let Some(difference) = self.confidence {
            write!(f, ", confidences within {difference:.3}")?;
        }
        if let Some(distance) = self.cosine_distance {
            write!(f, ", cosine {:.5}", 1.0 - distance)?;
        }
        Ok(())
    }
}

fn raise(largest: &mut Option<f64>, value: f64) {
    *largest = Some(largest.unwrap_or(0.0).max(value));
}

/// Runs the ONNX `file` on the test images in `directory`. The calling program must start with
/// [`dlc_inference::run_if_sandboxed`].
pub(super) fn verify(
    manifest: &mut Manifest,
    file: &[u8],
    reference: &Reference,
    directory: &ModelDirectory,
) -> Result<Agreement, ExportError> {
    let mut loader = ModelLoader::new(Device::Cpu, Path::new("")).expect("there is always a CPU");
    let backend = loader.load(manifest, file)?;
    let mut verifier = Verifier { manifest, backend: &*backend, agreement: Agreement::default() };
    for sample in &reference.samples {
        let image = read(directory, &sample.image)?;
        let tensor = read(directory, &sample.tensor)?;
        let [_, height, width] = sample.shape.map(|size| size as u32);
        let values = tensor.as_chunks().0.iter().copied().map(f32::from_le_bytes).collect();
        verifier
            .check(sample, &image, InputTensor { height, width, values })
            .map_err(|mismatch| ExportError::Mismatch { image: sample.image.clone(), mismatch })?;
    }
    Ok(verifier.agreement)
}

struct Verifier<'a> {
    manifest: &'a Manifest,
    backend: &'a dyn Backend,
    agreement: Agreement,
}

fn no_result(error: impl ToString) -> Mismatch {
    Mismatch::NoResult(error.to_string())
}

impl Verifier<'_> {
    fn check(
        &mut self,
        sample: &Sample,
        image: &[u8],
        theirs: InputTensor,
    ) -> Result<(), Mismatch> {
        let (ours, geometry) = prepare(image, &self.manifest.input).map_err(no_result)?;
        let ours = self.manifest.normalization().tensor(&ours);
        let actual = [self.manifest.input.channels, ours.height, ours.width];
        let actual = actual.map(|size| size as usize);
        if actual != sample.shape || ours.values.len() != theirs.values.len() {
            return Err(Mismatch::InputShape { actual, expected: sample.shape });
        }
        let pixels = compare::pixels(&ours.values, &theirs.values, &self.manifest.std)?;
        self.agreement.pixels = self.agreement.pixels.max(pixels);
        self.agreement.images += 1;

        let names: Vec<&str> = sample.outputs.keys().map(String::as_str).collect();
        let outputs = self.backend.run(&[ours.into(), theirs.into()], &names).map_err(no_result)?;
        let [from_file, from_tensor] = outputs.try_into().expect("one result per image");
        if self.manifest.task == OutputKind::Detection {
            return self.check_boxes(sample, from_file, from_tensor, geometry);
        }
        for (name, expected) in &sample.outputs {
            let actual = from_tensor[name].clone().into_floats();
            raise(&mut self.agreement.outputs, compare::output(name, &actual, expected)?);
        }
        self.check_row(sample, from_file, geometry)
    }

    fn row(
        &self,
        request: OutputRequest,
        tensors: NamedTensors,
        geometry: Geometry,
    ) -> Result<Outcome, Mismatch> {
        let spec = postprocess::resolve(&request, self.manifest).map_err(no_result)?;
        let postprocessor = postprocess::postprocessor(&spec, self.manifest, None);
        Ok(postprocessor.rows(vec![tensors], &[geometry]).remove(0))
    }

    /// The row of a regression is the output itself, which has been checked.
    fn check_row(
        &mut self,
        sample: &Sample,
        tensors: NamedTensors,
        geometry: Geometry,
    ) -> Result<(), Mismatch> {
        let is_classifier = self.manifest.task == OutputKind::Classification;
        if is_classifier || !sample.predictions.is_empty() {
            let request = OutputRequest { top: Some(USUAL_TOP), ..OutputRequest::default() };
            let row = self.row(request, tensors.clone(), geometry)?;
            let ranking = classification::ranking(&row).map_err(no_result)?;
            let difference = compare::ranking(&ranking, &sample.predictions)?;
            raise(&mut self.agreement.confidence, difference);
        }
        if let Some(expected) = sample.outputs.get(EMBEDDING_OUTPUT) {
            let task = Some(OutputKind::Embedding);
            let row = self.row(OutputRequest { task, ..Default::default() }, tensors, geometry)?;
            let cosine =
                compare::embedding(&embedding::of_row(&row).map_err(no_result)?, expected)?;
            raise(&mut self.agreement.cosine_distance, 1.0 - cosine);
        }
        Ok(())
    }

    /// Queries can change places, so the outputs of a detector are compared only as sets of boxes.
    fn check_boxes(
        &mut self,
        sample: &Sample,
        from_file: NamedTensors,
        from_tensor: NamedTensors,
        geometry: Geometry,
    ) -> Result<(), Mismatch> {
        let boxes = |tensors| {
            let request = OutputRequest { threshold: Some(0.0), ..OutputRequest::default() };
            let row = self.row(request, tensors, geometry)?;
            let found = detection::of_row(&row).map_err(no_result)?.boxes;
            Ok::<Vec<_>, Mismatch>(found.into_iter().map(Prediction::from).collect())
        };
        let all = compare::all_boxes(&boxes(from_tensor)?, &sample.predictions)?;
        let confident = compare::confident_boxes(&boxes(from_file)?, &sample.predictions)?;
        let (count, distance) = self.agreement.boxes.get_or_insert_default();
        *count += all.count;
        *distance = distance.max(all.pixels).max(confident.pixels);
        raise(&mut self.agreement.confidence, all.confidence.max(confident.confidence));
        Ok(())
    }
}
