//! Compares dlc with the original Python pipeline, from file to row.
//!
//! Each test image passes three checks. Rows alone would prove little: random weights hide wrong
//! pixels, and a real detector finds nothing in a drawn image.
//!
//! 1. Our decoder and resizer give Python's input tensor.
//! 2. On Python's tensor, a runner gives the same logits and embeddings, or nearly all the same
//!    boxes at a threshold of 0.
//! 3. On the file, the predictor gives the same row. Jobs take this path.

mod compare;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use dlc_image::{Geometry, prepare};
use dlc_inference::ModelLoader;
use dlc_model::backend::Device;
use dlc_model::manifest::{Activation, Manifest};
use dlc_model::postprocess::classification::{self, USUAL_TOP};
use dlc_model::postprocess::{OutputRequest, detection, embedding};
use dlc_model::tensor::{InputTensor, NamedTensors};
use dlc_predictor::{Predictor, RowSpec};
use dlc_protocol::model::OutputKind;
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

impl Sample {
    fn read_tensor(&self, directory: &ModelDirectory) -> Result<InputTensor, ExportError> {
        let bytes = read(directory, &self.tensor)?;
        let [_, height, width] = self.shape.map(|size| size as u32);
        let values = bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes).collect();
        Ok(InputTensor { height, width, values })
    }

    fn error(&self, mismatch: Mismatch) -> ExportError {
        ExportError::Mismatch { image: self.image.clone(), mismatch }
    }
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

/// Each method compares one of our results with the original, and records the difference.
impl Agreement {
    fn add_input(
        &mut self,
        sample: &Sample,
        file: &[u8],
        theirs: &InputTensor,
        manifest: &Manifest,
    ) -> Result<Geometry, Mismatch> {
        let view = prepare(file, &manifest.input).map_err(no_result)?;
        let ours = manifest.normalization().tensor(&view.image);
        let actual = [manifest.input.channels, ours.height, ours.width].map(|size| size as usize);
        if actual != sample.shape || ours.values.len() != theirs.values.len() {
            return Err(Mismatch::InputShape { actual, expected: sample.shape });
        }
        let pixels = compare::pixels(&ours.values, &theirs.values, &manifest.std)?;
        self.pixels = self.pixels.max(pixels);
        self.images += 1;
        Ok(view.geometry)
    }

    fn add_outputs(&mut self, sample: &Sample, tensors: &NamedTensors) -> Result<(), Mismatch> {
        for (name, expected) in &sample.outputs {
            let actual = tensors[name].clone().into_floats();
            raise(&mut self.outputs, compare::output(name, &actual, expected)?);
        }
        Ok(())
    }

    fn add_ranking(&mut self, sample: &Sample, row: &Outcome) -> Result<(), Mismatch> {
        let ranking = classification::ranking(row).map_err(no_result)?;
        raise(&mut self.confidence, compare::ranking(&ranking, &sample.predictions)?);
        Ok(())
    }

    fn add_embedding(&mut self, sample: &Sample, row: &Outcome) -> Result<(), Mismatch> {
        let actual = embedding::of_row(row).map_err(no_result)?;
        let cosine = compare::embedding(&actual, &sample.outputs[EMBEDDING_OUTPUT])?;
        raise(&mut self.cosine_distance, 1.0 - cosine);
        Ok(())
    }

    fn add_all_boxes(&mut self, sample: &Sample, row: &Outcome) -> Result<(), Mismatch> {
        let all = compare::all_boxes(&boxes(row)?, &sample.predictions)?;
        let (count, distance) = self.boxes.get_or_insert_default();
        *count += all.count;
        *distance = distance.max(all.pixels);
        raise(&mut self.confidence, all.confidence);
        Ok(())
    }

    fn add_confident_boxes(&mut self, sample: &Sample, row: &Outcome) -> Result<(), Mismatch> {
        let confident = compare::confident_boxes(&boxes(row)?, &sample.predictions)?;
        let (_, distance) = self.boxes.get_or_insert_default();
        *distance = distance.max(confident.pixels);
        raise(&mut self.confidence, confident.confidence);
        Ok(())
    }
}

fn boxes(row: &Outcome) -> Result<Vec<Prediction>, Mismatch> {
    let found = detection::of_row(row).map_err(no_result)?;
    Ok(found.boxes.into_iter().map(Prediction::from).collect())
}

fn no_result(error: impl ToString) -> Mismatch {
    Mismatch::NoResult(error.to_string())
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
    let predictor = Predictor::load(&mut loader, manifest.clone(), file)?;
    // The warm-up has decided which outputs are probabilities already.
    manifest.clone_from(&predictor.model().manifest);
    let samples = &reference.samples[..];
    let images = samples.iter().map(|sample| read(directory, &sample.image));
    let images = images.collect::<Result<_, _>>()?;
    let mut verifier = Verifier { predictor, samples, images, agreement: Agreement::default() };
    verifier.check_tensors(directory)?;
    verifier.check_rows()?;
    Ok(verifier.agreement)
}

struct Verifier<'a> {
    predictor: Predictor<'a>,
    /// Not empty. All come from one pipeline, so they have the same kinds of results.
    samples: &'a [Sample],
    /// The file of each sample.
    images: Vec<Vec<u8>>,
    agreement: Agreement,
}

impl Verifier<'_> {
    /// Makes the first two checks.
    fn check_tensors(&mut self, directory: &ModelDirectory) -> Result<(), ExportError> {
        let model = self.predictor.model();
        let mut tensors = Vec::new();
        let mut geometries = Vec::new();
        for (sample, image) in self.samples.iter().zip(&self.images) {
            let theirs = sample.read_tensor(directory)?;
            let geometry = self.agreement.add_input(sample, image, &theirs, &model.manifest);
            geometries.push(geometry.map_err(|mismatch| sample.error(mismatch))?);
            tensors.push(theirs.into());
        }
        let names = Vec::from_iter(self.samples[0].outputs.keys().map(String::as_str));
        let outputs = model.backend.run(&tensors, &names)?;
        if model.manifest.task != OutputKind::Detection {
            return self.compare(&outputs, Agreement::add_outputs);
        }
        // Queries can change places, so a detector's outputs are compared only as sets of boxes.
        let rows = model.postprocessor(&self.spec(all_boxes())?).rows(outputs, &geometries);
        self.compare(&rows, Agreement::add_all_boxes)
    }

    /// Makes the third check. The row of a regression is the output itself, which has been checked.
    fn check_rows(&mut self) -> Result<(), ExportError> {
        let task = self.predictor.model().manifest.task;
        if task == OutputKind::Detection {
            let rows = self.predict(all_boxes())?;
            return self.compare(&rows, Agreement::add_confident_boxes);
        }
        if task == OutputKind::Classification || !self.samples[0].predictions.is_empty() {
            let rows =
                self.predict(OutputRequest { top: Some(USUAL_TOP), ..Default::default() })?;
            self.compare(&rows, Agreement::add_ranking)?;
        }
        if self.samples[0].outputs.contains_key(EMBEDDING_OUTPUT) {
            let task = Some(OutputKind::Embedding);
            let rows = self.predict(OutputRequest { task, ..Default::default() })?;
            self.compare(&rows, Agreement::add_embedding)?;
        }
        Ok(())
    }

    fn spec(&self, request: OutputRequest) -> Result<RowSpec, ExportError> {
        RowSpec::new(&request, &self.predictor.model().manifest)
            .map_err(|error| self.samples[0].error(no_result(error)))
    }

    fn predict(&mut self, request: OutputRequest) -> Result<Vec<Outcome>, ExportError> {
        let rows = self.predictor.predict(&self.images, &self.spec(request)?)?;
        Ok(rows.into_iter().map(|row| row.outcome).collect())
    }

    /// Compares each sample with our result for it.
    fn compare<T>(
        &mut self,
        results: &[T],
        add: fn(&mut Agreement, &Sample, &T) -> Result<(), Mismatch>,
    ) -> Result<(), ExportError> {
        for (sample, result) in self.samples.iter().zip(results) {
            add(&mut self.agreement, sample, result).map_err(|mismatch| sample.error(mismatch))?;
        }
        Ok(())
    }
}

fn all_boxes() -> OutputRequest {
    OutputRequest { threshold: Some(0.0), ..OutputRequest::default() }
}
