//! Turns an ONNX file and the files beside it into the weights and the
//! [manifest](dlc_model::manifest) that nodes run.

use std::ffi::OsStr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use dlc_image::Extent;
use dlc_model::manifest::{
    Activation, Detector, Fit, InputSpec, Layout, Manifest, ManifestError, Output, Role,
    count_classes,
};
use dlc_model::onnx;
use dlc_model::onnx::{GraphInfo, OnnxError};
use dlc_model::postprocess::OutputRequest;
use dlc_model::weights::WeightsFile;
use dlc_types::model::OutputKind;
use serde::Deserialize;
use serde_json::Value;

use crate::conflict::{Conflict, SETTLE, Source};
use crate::detectors::{DetectorSettings, Evidence, test_run};
use crate::directory::{ModelDirectory, ReadError};
use crate::exporters::{self, ExportMetadata, MetadataError};
use crate::preprocessor::{InputError, Preprocessing, Sourced};
use crate::tasks::{self, Meaning, UnclearTask};
use crate::ultralytics::{self, UnknownTask};
use crate::{copies, labels};

const IMAGENET_CLASSES: u64 = 1_000;

/// An ONNX file that takes the input format that nodes use, with the manifest that describes it.
pub(crate) struct PreparedModel {
    /// The path from which the model's name in the cluster is derived.
    pub(crate) path: PathBuf,
    pub(crate) file: WeightsFile,
    /// The model's manifest, whose fields `name` and `weights` may be placeholders.
    pub(crate) manifest: Manifest,
    /// Tells the user which preprocessing, outputs and labels were assumed.
    pub(crate) note: String,
    /// If a part of the preprocessing is a guess, the `preprocessor_config.json` that states it.
    pub(crate) guess: Option<Value>,
    /// Whether the job's options, rather than the model's files, have decided the task or the
    /// output.
    pub(crate) is_chosen: bool,
}

/// Reads the ONNX file at `path`. A complete manifest of the same name beside it is used as it is.
/// Otherwise the preprocessing, the labels and the task are derived from the model's files, and
/// `request` decides the task if those are ambiguous.
pub(crate) fn prepare(path: &Path, request: &OutputRequest) -> Result<PreparedModel, PrepareError> {
    let directory = ModelDirectory::locate(path).map_err(ReadError::from)?;
    let cache = copies::weights_cache();
    let file = directory.read_model(path, &cache)?;
    let content = file.map().map_err(ReadError::from)?;
    let mut graph = onnx::describe(&content)?;
    let manifest_path = path.with_extension("toml");
    let name = manifest_path.file_name().and_then(OsStr::to_str).unwrap_or_default();
    let text = directory.read_text(name)?.unwrap_or_default();
    let Interpretation { manifest, mut note, guess, is_chosen } =
        match parse_partial_manifest(&text, name)? {
            Some(settings) => {
                let mut metadata = ExportMetadata::collect(&graph, &directory)?;
                // A user cannot remove the metadata from the file, so even an empty manifest
                // settles its conflict with the graph. `models show` then prints a whole manifest.
                if directory.has(name) && metadata.has_conflict(&graph) {
                    metadata.prefer_graph();
                }
                derive_manifest(&file, &graph, metadata, &settings, request)?
            }
            None => {
                let note = format!("its manifest is {}", manifest_path.display());
                let manifest = Manifest::parse(text.as_bytes(), name)?;
                Interpretation { manifest, note, guess: None, is_chosen: false }
            }
        };
    check_size_input(&graph, &manifest)?;
    if !graph.unusable_outputs.is_empty() && manifest.task == OutputKind::Raw {
        note += &format!(", without {:?}, which are not numbers", graph.unusable_outputs);
    }
    if let Some(range) = &graph.integer_range {
        check_pixel_range(&manifest, range)?;
    }
    // If the preprocessing may pad images, a `pixel_mask` input of the graph must mark the padding.
    graph.form.masks_padding =
        manifest.input.fit == Fit::Letterbox || !manifest.input.steps.is_empty();
    let file = copies::of_adapted(&cache, &file, onnx::adapt(&content, &graph)?);
    let file = file.map_err(ReadError::from)?;
    Ok(PreparedModel { path: path.into(), file, manifest, note, guess, is_chosen })
}

/// A model's TOML manifest with only the table `detector`, which says how to decode the outputs
/// into boxes. All other settings are derived from the model's files.
#[derive(Deserialize)]
struct PartialManifest {
    // An empty manifest must be valid: in `dlc models show ... > NAME.toml`, the shell creates the
    // file before dlc reads the model.
    #[serde(default)]
    detector: DetectorSettings,
}

/// Parses a manifest that has at most the table `detector`. Returns `None` for any other `text`,
/// which the caller then parses as a complete manifest.
fn parse_partial_manifest(
    text: &str,
    name: &str,
) -> Result<Option<DetectorSettings>, PrepareError> {
    // If `text` is too complex or is not TOML, the caller's `Manifest::parse` reports the error.
    if dlc_model::document::check_complexity(text.as_bytes()).is_err() {
        return Ok(None);
    }
    let Ok(table) = text.parse::<toml::Table>() else { return Ok(None) };
    if table.keys().any(|key| key != "detector") {
        return Ok(None);
    }
    match table.try_into() {
        Ok(PartialManifest { detector }) => Ok(Some(detector)),
        Err(error) => Err(PrepareError::DetectorSettings {
            file: name.into(),
            reason: error.message().into(),
        }),
    }
}

/// Refuses a model that has a second input with two values per image, unless that input is the
/// image size by which a detector such as D-FINE scales its boxes.
pub(crate) fn check_size_input(graph: &GraphInfo, manifest: &Manifest) -> Result<(), PrepareError> {
    let scales_boxes = manifest.detector.is_some_and(|detector| detector.layout == Layout::DFine);
    match graph.size_input() {
        Some(name) if !scales_boxes => Err(PrepareError::SecondInput(name)),
        _ => Ok(()),
    }
}

/// The fields of a [`PreparedModel`] that follow from the files beside its graph.
struct Interpretation {
    manifest: Manifest,
    note: String,
    guess: Option<Value>,
    is_chosen: bool,
}

fn derive_manifest(
    file: &WeightsFile,
    graph: &GraphInfo,
    mut metadata: ExportMetadata,
    settings: &DetectorSettings,
    request: &OutputRequest,
) -> Result<Interpretation, PrepareError> {
    let mut evidence = Evidence::new(graph, &metadata, settings);
    test_run::observe(&mut evidence, file);
    let mut meaning = tasks::interpret(&evidence, request)?;
    if let Some(detector) = meaning.detector {
        metadata.add_family_settings(detector.layout, graph)?;
    }
    // A per-pixel result must cover the whole image, so the guessed preprocessing must not crop.
    if meaning.task.has_map() {
        metadata.guess_stretch();
    }
    let Preprocessing { mut input, mean, std, mut description, guess } = metadata.resolve(graph)?;
    // `--task` says what the outputs of an unknown task mean, but not how its images are resized.
    // The task `raw` remains, because `models show` needs it to print a manifest for editing.
    if (guess.is_some() || metadata.preprocessing.is_empty()) && meaning.task != OutputKind::Raw {
        ultralytics::check_task(graph)?;
    }
    if let Some(detector) = &mut meaning.detector {
        fit_detector(detector, &input, graph)?;
    }
    // A graph that resizes images itself would stretch a smaller letterbox.
    if input.fit == Fit::Letterbox
        && graph.prologue.resize.is_none()
        && let Some(stride) = exporters::dynamic_stride(graph)
    {
        input = padded_to_stride(&input, stride);
        description += &format!(", padded only to a multiple of {stride}");
    }
    let mut labels = choose_labels(&meaning, &metadata);
    if let Err(conflict) = check_labels(labels.as_ref(), &meaning, &metadata) {
        if !matches!(request.task, Some(OutputKind::Raw | OutputKind::Embedding)) {
            return Err(PrepareError::Labels(conflict));
        }
        // This job needs no labels, and a later job must not get either list.
        labels = None;
        meaning.is_chosen = true;
    }
    let note = format!("{description}, {}", describe(&meaning, labels.as_ref()));
    let manifest = Manifest {
        task: meaning.task,
        labels: labels.map(|labels| labels.value).unwrap_or_default(),
        outputs: meaning.outputs,
        detector: meaning.detector,
        ..Manifest::of_onnx(input, mean, std)
    };
    Ok(Interpretation { manifest, note, guess, is_chosen: meaning.is_chosen })
}

/// Tells a `detector` what its boxes refer to, given its `input`.
fn fit_detector(
    detector: &mut Detector,
    input: &InputSpec,
    graph: &GraphInfo,
) -> Result<(), PrepareError> {
    let steps = &input.steps;
    // A processor of transformers pads at the bottom and the right, and its boxes ignore that.
    let mut windows = steps.iter().filter_map(|step| step.window);
    detector.ignores_padding |= windows.any(|window| window.position == [0.0; 2]);
    let is_yolo = matches!(detector.layout, Layout::Yolov5 | Layout::Yolov8 | Layout::EndToEnd);
    let sides = (!input.has_variable_size()).then_some([input.height, input.width]);
    let resizes =
        graph.prologue.resize.is_some_and(|resize| sides.is_none() || resize.size != sides);
    if is_yolo && (resizes || graph.prologue.crops) {
        return Err(PrepareError::BoxCoordinates);
    }
    Ok(())
}

/// Changes a `letterbox` to pad each side only to the next multiple of `stride` pixels, rather than
/// to a fixed size, as Ultralytics does.
fn padded_to_stride(letterbox: &InputSpec, stride: u32) -> InputSpec {
    let height = letterbox.height.checked_next_multiple_of(stride).unwrap_or(u32::MAX);
    let width = letterbox.width.checked_next_multiple_of(stride).unwrap_or(u32::MAX);
    let letterbox = InputSpec { height, width, ..letterbox.clone() };
    let mut steps = letterbox.steps().to_vec();
    let windows = steps.iter_mut().filter_map(|step| step.window.as_mut());
    windows.for_each(|window| window.size = Extent::MultipleOf(stride));
    letterbox.with_steps(steps)
}

/// Checks that the preprocessed pixel values suit an 8-bit input with this `range`. Normalized
/// values would wrap around, or be rounded to a few levels.
fn check_pixel_range(manifest: &Manifest, range: &RangeInclusive<i32>) -> Result<(), PrepareError> {
    for (mean, std) in manifest.mean.iter().zip(&manifest.std) {
        let [black, white] = [0.0, 1.0].map(|value| ((value - mean) / std).round() as i32);
        // Black and white must be at least a quarter of the 256 levels apart.
        if !range.contains(&black) || !range.contains(&white) || white - black < 64 {
            return Err(PrepareError::PixelRange { holds: range.clone(), gets: black..=white });
        }
    }
    Ok(())
}

fn choose_labels(meaning: &Meaning, metadata: &ExportMetadata) -> Option<Sourced<Vec<String>>> {
    let classes = count_classes(meaning.task, meaning.detector, &meaning.outputs);
    let found = match meaning.task {
        OutputKind::Embedding | OutputKind::Matting | OutputKind::Depth => return None,
        // The last logit of RF-DETR is usually unused, so its labels may be one fewer.
        _ if meaning.detector.is_some_and(|detector| detector.layout == Layout::RfDetr) => {
            metadata.label_lists.iter().min_by_key(|list| {
                let count = list.value.len() as u64;
                classes != Some(count) && classes != Some(count + 1)
            })
        }
        // Keep the labels of a raw model too, because a job may choose another task.
        _ => metadata.labels(classes),
    };
    let is_classifier = meaning.task == OutputKind::Classification;
    match found {
        Some(Sourced { value, source }) => {
            let mut value = value.clone();
            // A binary classifier or segmentation may name only its positive class.
            if (is_classifier && classes == Some(2) || meaning.task == OutputKind::Segmentation)
                && let [only] = &value[..]
            {
                value.insert(0, format!("not {only}"));
            }
            Some(Sourced { value, source: *source })
        }
        None if is_classifier => Sourced::new(imagenet_labels(classes), Source::Other("ImageNet")),
        None => None,
    }
}

/// Fails if the `chosen` labels, and the other lists that could have been chosen, disagree.
fn check_labels(
    chosen: Option<&Sourced<Vec<String>>>,
    meaning: &Meaning,
    metadata: &ExportMetadata,
) -> Result<(), Conflict> {
    let Some(count) = chosen.map(|labels| labels.value.len()) else { return Ok(()) };
    // RF-DETR's labels may leave out its last logit.
    let is_rf_detr = meaning.detector.is_some_and(|detector| detector.layout == Layout::RfDetr);
    let slack = usize::from(is_rf_detr);
    labels::check_order(&metadata.label_lists, count - slack..=count + slack)
}

/// Returns the labels of ImageNet if the model has exactly 1,000 `classes`.
pub(crate) fn imagenet_labels(classes: Option<u64>) -> Option<Vec<String>> {
    if classes != Some(IMAGENET_CLASSES) {
        return None;
    }
    let path = dlc_os::dirs::install_root().join("models/imagenet.toml");
    Some(Manifest::read(&path).ok()?.labels)
}

fn describe(meaning: &Meaning, labels: Option<&Sourced<Vec<String>>>) -> String {
    let name = |role| meaning.output(role).map(|output| format!("{:?}", output.name));
    let labels = match labels {
        Some(labels) => format!("the labels from {}", labels.source),
        None => {
            "class indices as labels: add a labels.txt beside it, with one label per line".into()
        }
    };
    let embedding = name(Role::Embedding).unwrap_or("the same".into());
    let map = name(Role::Map).unwrap_or_default();
    match (meaning.task, meaning.output(Role::Scores), meaning.detector) {
        (OutputKind::Detection, _, Some(detector)) => {
            let field =
                detector.head.map(|head| format!(" with the field `{}`", head.field().name()));
            let field = field.unwrap_or_default();
            format!("boxes{field} in the layout of {}, {labels}", detector.layout)
        }
        (OutputKind::Classification | OutputKind::MultiLabel, Some(scores), _) => {
            let activation = match scores.activation {
                Some(Activation::None) => "as probabilities",
                Some(Activation::Sigmoid) => "after a sigmoid",
                _ => "after a softmax",
            };
            let name = &scores.name;
            format!("its output {name:?} {activation}, {embedding} as its embedding, {labels}")
        }
        (OutputKind::Segmentation, ..) if meaning.outputs.iter().any(Output::is_class_map) => {
            format!("its output {map} as a class per pixel, {labels}")
        }
        (OutputKind::Segmentation, ..) => format!("its output {map} as scores per pixel, {labels}"),
        (OutputKind::Matting, ..) => format!("its output {map} as opacities or their logits"),
        (OutputKind::Depth, ..) => format!("its output {map} as depths"),
        (OutputKind::Embedding, ..) => format!("its output {embedding} as an embedding"),
        _ => "its outputs unchanged".into(),
    }
}

/// Why an ONNX file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// A file cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The graph is malformed or unsupported.
    #[error(transparent)]
    Onnx(#[from] OnnxError),
    /// The metadata in or beside the ONNX file is invalid.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The model's input or preprocessing is unsupported.
    #[error(transparent)]
    Input(#[from] InputError),
    /// Neither the graph nor a file says how images are prepared. Holds the likely settings.
    #[error(
        "nothing says how its images are resized and normalized, and a wrong guess would give wrong \
         rows. Correct these likely settings to match its training, and save them as \
         preprocessor_config.json beside the ONNX file:\n{0}\nA pixel from 0 to 1 becomes (pixel - \
         image_mean) / image_std. For a file on Hugging Face, first fetch it with `hf download`. \
         In Python, `dlc.Model.from_onnx` measures your own function instead"
    )]
    UnknownPreprocessing(Value),
    /// Two lists of labels contradict each other.
    #[error("{0}. A file may rename classes, but not reorder their names. {SETTLE}")]
    Labels(Conflict),
    /// A detector returns pixels of an image that its graph has resized or cropped.
    #[error(
        "its graph resizes or crops the images itself, so its boxes may refer to either size: put \
         a preprocessor_config.json with the size that the graph makes beside it, such as \
         {{\"size\": 640, \"letterbox\": true}}, or use `dlc.Model.from_onnx` in Python"
    )]
    BoxCoordinates,
    /// The files do not show what the outputs mean.
    #[error(transparent)]
    Task(#[from] UnclearTask),
    /// The files do not show how the images of an unknown task are prepared.
    #[error(transparent)]
    UnknownTask(#[from] UnknownTask),
    /// The labels or the preprocessing settings are invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A manifest that has only the table `detector` is invalid.
    #[error("the table `detector` in {file} is invalid: {reason}")]
    DetectorSettings {
        /// The manifest's file name.
        file: String,
        /// The parser's message.
        reason: String,
    },
    /// The graph has a second input of this name, whose meaning is unknown.
    #[error(
        "its second input {0:?} does not behave like the image's size in D-FINE, by which a detector \
         multiplies its boxes: export the model with images as its only input. If the model is such \
         a detector, write `detector = {{ layout = \"d-fine\" }}` into NAME.toml beside NAME.onnx"
    )]
    SecondInput(String),
    /// The preprocessing does not suit an 8-bit input.
    #[error(
        "its 8-bit input holds {} to {}, but its settings give pixel values from {} to {}: correct \
         or remove their mean and standard deviation",
        holds.start(), holds.end(), gets.start(), gets.end()
    )]
    PixelRange {
        /// The range of the input's type.
        holds: RangeInclusive<i32>,
        /// The range of the pixel values after normalization, from black to white.
        gets: RangeInclusive<i32>,
    },
}

#[cfg(test)]
mod tests;
