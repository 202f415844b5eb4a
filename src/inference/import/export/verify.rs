//! Compares dlc with the original Python pipeline, from file to row.
//!
//! Each test image passes three checks. Rows alone would prove little: random weights hide wrong
//! pixels, and a real detector finds nothing in a drawn image.
//!
//! 1. Our decoder and resizer give Python's input tensor.
//! 2. On Python's tensors, all in one request, a runner gives the outputs that Python has computed
//!    for each alone. A detector gives nearly all the same boxes at a threshold of 0, and a map
//!    has nearly all the same pixels.
//! 3. On the file, the predictor gives the same row. Jobs take this path. After the first two checks,
//!    only the model's response to rounded pixels can differ, so a few outliers are merely reported.
//!
//! The checks decode JPEG files in full. The effect of reduced decoding is only reported, because a
//! job can turn it off.
//!
//! Reduced decoding saves time by decoding a large JPEG at a lower resolution.

use std::fmt;
use std::num::NonZero;
use std::path::Path;

use dlc_image::{InputImage, InputSpec, Layout, Samples, View, isolated};
use dlc_model::backend::Device;
use dlc_model::compare::record_max;
use dlc_model::manifest::{Manifest, Role};
use dlc_model::postprocess::classification::USUAL_TOP;
use dlc_model::postprocess::{
    OutputRequest, StopSignal, classification, detection, embedding, maps,
};
use dlc_model::tensor::{InputTensor, NamedTensors};
use dlc_model::weights::WeightsFile;
use dlc_predictor::decoder::Isolation;
use dlc_predictor::{Predictor, RowSpec};
use dlc_runners::ModelLoader;
use dlc_types::model::OutputKind;
use dlc_types::model::precision::Precision;
use dlc_types::outcome::Outcome;

use super::compare::{self, Mismatch, Prediction};
use super::description::{Sample, read, read_floats};
use super::error::ExportError;
use crate::directory::ModelDirectory;

/// The number of test images per tolerated outlier when dlc's final results are compared with
/// Python's. Trained models can exceed a limit on a dark image, whose rounding errors are large
/// relative to its contrast.
const IMAGES_PER_OUTLIER: usize = 4;
/// The number of test images per request for a model with per-pixel outputs. The maps of all test
/// images could take gigabytes.
const MAPS_PER_REQUEST: usize = 2;

/// The original Python pipeline's results for one test image: a [`Sample`] with the contents of its
/// files.
struct Original {
    name: String,
    file: Vec<u8>,
    shape: [usize; 3],
    tensor: Vec<f32>,
    outputs: Vec<(String, Vec<f32>)>,
    predictions: Option<Vec<Prediction>>,
    map: Option<Vec<f32>>,
}

impl Original {
    fn read(sample: &Sample, directory: &ModelDirectory) -> Result<Original, ExportError> {
        let output = |(name, file): (&String, &String)| {
            Ok::<_, ExportError>((name.clone(), read_floats(directory, file)?))
        };
        Ok(Original {
            name: sample.image.clone(),
            file: read(directory, &sample.image)?,
            shape: sample.shape,
            tensor: read_floats(directory, &sample.tensor)?,
            outputs: sample.outputs.iter().map(output).collect::<Result<_, _>>()?,
            predictions: sample.predictions.clone(),
            map: sample.map.as_ref().map(|file| read_floats(directory, file)).transpose()?,
        })
    }

    fn predictions(&self) -> &[Prediction] {
        self.predictions.as_deref().unwrap_or_default()
    }

    fn error(&self, mismatch: Mismatch) -> ExportError {
        ExportError::Mismatch { image: self.name.clone(), mismatch }
    }
}

/// The largest differences between dlc and the original model over all test images. Its display
/// text follows the model's name: "agrees with the original on …". A field is `None` if that kind
/// of result was not compared.
#[derive(Default)]
pub(super) struct Agreement {
    images: usize,
    /// The mean difference of an input tensor, in 8-bit levels.
    pixels: f64,
    /// The mean difference between dlc's input tensor and the original model's, in 8-bit levels,
    /// when large JPEGs are decoded at a reduced size (with `--precision half`).
    reduced_pixels: f64,
    /// The relative error of an output.
    outputs: Option<f64>,
    confidence: Option<f64>,
    /// One minus the cosine similarity of an embedding.
    cosine_distance: Option<f64>,
    /// How many boxes were compared, and their largest distance in pixels.
    boxes: Option<(usize, f64)>,
    /// The fraction of the pixels that differ in a mask or a depth map.
    map: Option<f64>,
    /// The test images that differ from Python by more than a tolerance, but are few enough to be
    /// accepted.
    outliers: Vec<(String, Mismatch)>,
}

impl fmt::Display for Agreement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Agreement { images, pixels, .. } = self;
        write!(f, "agrees with the original on {images} test images: ")?;
        write!(f, "input tensors within {pixels:.2} of 255 levels")?;
        if self.reduced_pixels > self.pixels && self.map.is_none() {
            write!(f, " ({:.2} for a large JPEG with --precision half)", self.reduced_pixels)?;
        }
        if let Some(error) = self.outputs {
            write!(f, ", outputs within {:.3} %", 100.0 * error)?;
        }
        if let Some((count, distance)) = self.boxes {
            write!(f, ", {count} boxes within {distance:.1} pixels")?;
        }
        if let Some(share) = self.map {
            write!(f, ", {:.2} % of the pixels", 100.0 * (1.0 - share))?;
        }
        if let Some(difference) = self.confidence {
            write!(f, ", confidences within {difference:.3}")?;
        }
        if let Some(distance) = self.cosine_distance {
            write!(f, ", cosine {:.5}", 1.0 - distance)?;
        }
        for (image, mismatch) in &self.outliers {
            write!(f, "; but rounded pixels affect the model so much that {mismatch} for {image}")?;
        }
        Ok(())
    }
}

/// Each method compares one of our results with the original, and records the difference.
impl Agreement {
    /// Compares dlc's input tensor with Python's, and returns dlc's preprocessed image.
    fn add_input(&mut self, original: &Original, manifest: &Manifest) -> Result<View, Mismatch> {
        let view_and_difference = |is_full_decode| {
            let input =
                InputSpec { is_full_decode, prefers_reduced_scale: true, ..manifest.input.clone() };
            let view = isolated::prepare(&original.file, &input).map_err(no_result)?;
            let ours = manifest.normalization().tensor(&view.image);
            let actual = [input.channels, ours.height, ours.width].map(|size| size as usize);
            if actual != original.shape || ours.values.len() != original.tensor.len() {
                return Err(Mismatch::InputShape { actual, expected: original.shape });
            }
            Ok((view, compare::levels(&ours.values, &original.tensor, &manifest.std)))
        };
        let (view, levels) = view_and_difference(true)?;
        self.pixels = self.pixels.max(compare::pixels(levels)?);
        self.reduced_pixels = self.reduced_pixels.max(view_and_difference(false)?.1);
        self.images += 1;
        Ok(view)
    }

    fn add_outputs(&mut self, original: &Original, tensors: &NamedTensors) -> Result<(), Mismatch> {
        for (name, expected) in &original.outputs {
            let actual = tensors.get(name).map(|tensor| tensor.clone().into_floats());
            record_max(
                &mut self.outputs,
                compare::output(name, &actual.unwrap_or_default(), expected)?,
            );
        }
        Ok(())
    }

    fn add_ranking(&mut self, original: &Original, row: &Outcome) -> Result<(), Mismatch> {
        let ranking = classification::ranking(row).map_err(no_result)?;
        record_max(&mut self.confidence, compare::ranking(&ranking, original.predictions())?);
        Ok(())
    }

    fn add_embedding(&mut self, expected: &[f32], row: &Outcome) -> Result<(), Mismatch> {
        let actual = embedding::of_row(row).map_err(no_result)?;
        record_max(&mut self.cosine_distance, 1.0 - compare::embedding(&actual, expected)?);
        Ok(())
    }

    fn add_map(
        &mut self,
        original: &Original,
        row: &Outcome,
        kind: OutputKind,
        share_max: f64,
    ) -> Result<(), Mismatch> {
        let actual = maps::values_of_row(kind, row).map_err(no_result)?;
        let expected = original.map.as_deref().unwrap_or_default();
        record_max(&mut self.map, compare::map(kind, &actual, expected, share_max)?);
        Ok(())
    }

    fn add_all_boxes(&mut self, original: &Original, row: &Outcome) -> Result<(), Mismatch> {
        let all = compare::all_boxes(&boxes(row)?, original.predictions())?;
        let (count, distance) = self.boxes.get_or_insert_default();
        *count += all.count;
        *distance = distance.max(all.pixels);
        record_max(&mut self.confidence, all.confidence);
        Ok(())
    }

    fn add_confident_boxes(&mut self, original: &Original, row: &Outcome) -> Result<(), Mismatch> {
        let confident = compare::confident_boxes(&boxes(row)?, original.predictions())?;
        let (_, distance) = self.boxes.get_or_insert_default();
        *distance = distance.max(confident.pixels);
        record_max(&mut self.confidence, confident.confidence);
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

/// Runs the ONNX `file` on the test images in `directory`, and fails unless the results match
/// Python's `samples`. The calling program must start with [`dlc_runners::run_if_sandboxed`].
pub(super) fn verify(
    manifest: &Manifest,
    file: &WeightsFile,
    samples: &[Sample],
    directory: &ModelDirectory,
) -> Result<Agreement, ExportError> {
    // Decode in a sandbox. The author of the model has chosen the test images, and this process has
    // the user's credentials.
    let _isolation = Isolation::begin();
    let originals = samples.iter().map(|sample| Original::read(sample, directory));
    let originals = originals.collect::<Result<Vec<_>, _>>()?;
    let mut agreement = Agreement::default();
    let mut views = Vec::new();
    for original in &originals {
        let view = agreement.add_input(original, manifest);
        views.push(view.map_err(|mismatch| original.error(mismatch))?);
    }
    let mut loader = ModelLoader::new(Device::Cpu, Path::new(""))?;
    let predictor = Predictor::load(
        &mut loader,
        manifest.clone(),
        std::slice::from_ref(file),
        Precision::Full,
    )?;
    let mut verifier = Verifier { predictor, manifest, originals, agreement };
    verifier.check_outputs(&views)?;
    verifier.check_rows()?;
    Ok(verifier.agreement)
}

struct Verifier<'a> {
    predictor: Predictor<'a>,
    manifest: &'a Manifest,
    /// The original pipeline's results for each test image. Never empty.
    originals: Vec<Original>,
    agreement: Agreement,
}

impl Verifier<'_> {
    /// Runs the model on Python's input tensors, and compares the outputs (check 2 of this module).
    /// `views` are dlc's preprocessed test images, which supply the padding and the geometry.
    fn check_outputs(&mut self, views: &[View]) -> Result<(), ExportError> {
        let mut tensors = Vec::new();
        for (original, view) in self.originals.iter().zip(views) {
            let Layout { height, width, .. } = view.image.layout;
            let tensor = InputTensor { height, width, values: original.tensor.clone() };
            let layout = Layout { samples: Samples::Floats, ..view.image.layout };
            tensors.push(InputImage { layout, ..tensor.into() });
        }
        let names = Vec::from_iter(self.manifest.outputs.iter().map(|output| output.name.as_str()));
        if self.manifest.task.has_map() {
            return self.check_maps(&tensors, &names, views);
        }
        let outputs = self.predictor.model().backends.reference.run(&tensors, &names)?;
        let has_predictions = self.originals[0].predictions.is_some();
        // Boxes can change places, so they are compared as sets.
        if self.manifest.task == OutputKind::Detection && has_predictions {
            return self
                .compare(&self.rows(above_zero(), outputs, views)?, Agreement::add_all_boxes);
        }
        self.compare(&outputs, Agreement::add_outputs)?;
        self.expect_class_tokens(&outputs);
        if !self.manifest.task.is_classifier() {
            return Ok(());
        }
        let rankings = self.rows(above_zero(), outputs, views)?;
        if has_predictions {
            return self.compare(&rankings, Agreement::add_ranking);
        }
        // A plain PyTorch module has no postprocessor, so the file-to-row check expects the
        // rankings that we derive from its verified outputs.
        for (original, row) in self.originals.iter_mut().zip(&rankings) {
            let ranking = classification::ranking(row).unwrap_or_default().into_iter();
            original.predictions = Some(ranking.map(Prediction::from).collect());
        }
        Ok(())
    }

    /// Makes the later comparison of result rows expect only the class token, if the model's
    /// embedding consists of tokens. The exporter subsamples large outputs, so the expected token
    /// comes from dlc's `outputs`, which have already been compared with Python's.
    fn expect_class_tokens(&mut self, outputs: &[NamedTensors]) {
        let Some(embedding) = self.manifest.output(Role::Embedding) else { return };
        for (original, tensors) in self.originals.iter_mut().zip(outputs) {
            if let Some(tokens) = tensors.get(&embedding.name)
                && !tokens.is_vector()
                && tokens.element_count() > 0
            {
                original.outputs = vec![(embedding.name.clone(), tokens.slice(0).into_floats())];
            }
        }
    }

    /// Runs a model with per-pixel outputs on Python's input `tensors`, and compares the outputs
    /// and the resulting maps.
    fn check_maps(
        &mut self,
        tensors: &[InputImage],
        names: &[&str],
        views: &[View],
    ) -> Result<(), ExportError> {
        let task = self.manifest.task;
        let mut rows = Vec::new();
        for (tensors, views) in tensors.chunks(MAPS_PER_REQUEST).zip(views.chunks(MAPS_PER_REQUEST))
        {
            let outputs = self.predictor.model().backends.reference.run(tensors, names)?;
            for (original, outputs) in self.originals[rows.len()..].iter().zip(&outputs) {
                self.agreement
                    .add_outputs(original, outputs)
                    .map_err(|mismatch| original.error(mismatch))?;
            }
            rows.extend(self.rows(OutputRequest::default(), outputs, views)?);
        }
        // If the original has no postprocessor, the file-to-row check expects the maps that we
        // derive from its verified outputs.
        for (original, row) in self.originals.iter_mut().zip(&rows) {
            original.map = original.map.take().or_else(|| maps::values_of_row(task, row).ok());
        }
        self.compare(&rows, |agreement, original, row| {
            agreement.add_map(original, row, task, compare::TIED_PIXELS_MAX)
        })
    }

    fn rows(
        &self,
        request: OutputRequest,
        outputs: Vec<NamedTensors>,
        views: &[View],
    ) -> Result<Vec<Outcome>, ExportError> {
        let geometries = Vec::from_iter(views.iter().map(|view| view.geometry));
        Ok(self.predictor.model().postprocessor(&self.spec(request)?).rows(
            outputs,
            &geometries,
            &StopSignal::default(),
        ))
    }

    /// Runs the predictor on the image files, and compares the rows (check 3 of this module). Raw
    /// rows are skipped, because they are the outputs that have already been checked.
    fn check_rows(&mut self) -> Result<(), ExportError> {
        let Manifest { task, detector, .. } = self.manifest;
        if let (OutputKind::Detection, Some(detector)) = (task, detector) {
            let rows = self.predict(above_zero())?;
            // With non-maximum suppression, changing a pixel value by 1 can decide which box stays.
            // The detectors that may use it, YOLO and torchvision, are those without relative
            // boxes. For them, or without expected boxes, check only that the rows are valid.
            if !detector.layout.has_relative_boxes() || self.originals[0].predictions.is_none() {
                return self.compare(&rows, |_, _, row| boxes(row).map(drop));
            }
            return self.compare_most(&rows, Agreement::add_confident_boxes);
        }
        if task.has_map() {
            let rows = self.predict(OutputRequest::default())?;
            return self.compare_most(&rows, |agreement, original, row| {
                agreement.add_map(original, row, *task, compare::ROUNDED_PIXELS_MAX)
            });
        }
        if task.is_classifier() {
            let rows =
                self.predict(OutputRequest { top: NonZero::new(USUAL_TOP), ..Default::default() })?;
            self.compare_most(&rows, Agreement::add_ranking)?;
        }
        if let Some(embedding) = self.manifest.output(Role::Embedding) {
            let task = Some(OutputKind::Embedding);
            let rows = self.predict(OutputRequest { task, ..Default::default() })?;
            self.compare_most(&rows, |agreement, original, row| {
                let expected = original.outputs.iter().find(|(name, _)| *name == embedding.name);
                agreement.add_embedding(expected.map_or(&[], |(_, values)| values), row)
            })?;
        }
        Ok(())
    }

    fn spec(&self, request: OutputRequest) -> Result<RowSpec, ExportError> {
        RowSpec::new(&OutputRequest { full_decode: true, ..request }, self.manifest)
            .map_err(|error| self.originals[0].error(no_result(error)))
    }

    fn predict(&mut self, request: OutputRequest) -> Result<Vec<Outcome>, ExportError> {
        let files = Vec::from_iter(self.originals.iter().map(|original| original.file.clone()));
        let rows = self.predictor.predict(&files, &self.spec(request)?)?;
        Ok(rows.into_iter().map(|row| row.outcome).collect())
    }

    /// Compares Python's result for each test image with dlc's, and fails at the first mismatch.
    fn compare<T>(
        &mut self,
        results: &[T],
        add: impl Fn(&mut Agreement, &Original, &T) -> Result<(), Mismatch>,
    ) -> Result<(), ExportError> {
        for (original, result) in self.originals.iter().zip(results) {
            add(&mut self.agreement, original, result)
                .map_err(|mismatch| original.error(mismatch))?;
        }
        Ok(())
    }

    /// Compares Python's result for each test image with dlc's row, and records a few outliers
    /// instead of failing.
    fn compare_most(
        &mut self,
        rows: &[Outcome],
        add: impl Fn(&mut Agreement, &Original, &Outcome) -> Result<(), Mismatch>,
    ) -> Result<(), ExportError> {
        let mut allowance = self.originals.len() / IMAGES_PER_OUTLIER;
        for (original, row) in self.originals.iter().zip(rows) {
            let Err(mismatch) = add(&mut self.agreement, original, row) else { continue };
            if allowance == 0 || matches!(mismatch, Mismatch::NoResult(_)) {
                return Err(original.error(mismatch));
            }
            allowance -= 1;
            self.agreement.outliers.push((original.name.clone(), mismatch));
        }
        Ok(())
    }
}

/// Returns a request with a threshold of 0, which selects all labels or boxes.
fn above_zero() -> OutputRequest {
    OutputRequest { threshold: Some(0.0), ..OutputRequest::default() }
}
