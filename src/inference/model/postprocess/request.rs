//! Checks what a user asks of a model, and turns it into an [`OutputSpec`].

use std::collections::BTreeSet;
use std::num::NonZero;

use dlc_image::Plan;
use dlc_types::job::{BoxField, ExtraColumn, OutputSpec, SelectedOutput, Tiling};
use dlc_types::model::OutputKind;
use dlc_types::outcome::RESULT_BYTES_MAX;
use dlc_types::text::positive;
use schemars::JsonSchema;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::classification::USUAL_TOP;
use super::detection::DEFAULT_THRESHOLD;
use super::embedding::declared_length;
use crate::manifest::{ExtraModel, LABELS_MAX, Manifest, Output, Role, YoloHead};

/// The image sizes with which a model is tested for cropping. A model that crops either size is
/// refused for per-pixel tasks. If it crops only other sizes, those images get error rows.
const USUAL_IMAGE_SIZES: [(u32, u32); 2] = [(640, 480), (480, 640)];
/// The default of `--overlap`, as in SAHI.
const DEFAULT_OVERLAP: f64 = 0.2;

/// The heading in the help for the options that decide what the rows hold.
pub const ROWS: &str = "Contents of the rows";
/// The heading in the help for the options of detectors.
pub const DETECTORS: &str = "Detectors";

// The doc comments of the fields are the help of `infer`, and the descriptions in the HTTP API.
/// The part of a job's request that chooses the postprocessor and its columns.
#[derive(Clone, Debug, Default, PartialEq, clap::Args, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OutputRequest {
    /// What to compute [default: the model's own task]
    ///
    /// TASK is classification, multi-label, embedding, detection, segmentation, matting,
    /// depth or raw.
    #[arg(long, help_heading = ROWS)]
    pub task: Option<OutputKind>,
    /// List up to K labels per row
    #[arg(long, value_name = "K", value_parser = positive::<NonZero<u32>>, help_heading = ROWS)]
    pub top: Option<NonZero<u32>>,
    /// List all labels or boxes with a confidence above T
    ///
    /// The default for boxes is 0.5.
    #[arg(long, value_name = "T", value_parser = parse_threshold, help_heading = ROWS)]
    #[serde(deserialize_with = "deserialize_threshold")]
    #[schemars(range(min = 0, max = 1))]
    pub threshold: Option<f32>,
    /// Also write each image's embedding beside its label
    ///
    /// The table must be Parquet or JSON Lines.
    #[arg(long, help_heading = ROWS)]
    pub embeddings: bool,
    /// Scale embeddings to length 1
    #[arg(long, help_heading = ROWS)]
    pub normalize: bool,
    /// Add each image's size, format, SHA-256, time and position
    ///
    /// These values are the fields of the column `metadata`. The time and the position come from
    /// EXIF.
    #[arg(long, help_heading = ROWS)]
    pub metadata: bool,
    /// Use the model's output tensor of this name
    ///
    /// Repeat the option to select several raw outputs.
    #[arg(long, value_name = "NAME", help_heading = ROWS, hide_short_help = true)]
    #[serde(deserialize_with = "deserialize_names")]
    #[schemars(with = "Names", description = "The output to use, or a list of raw outputs.")]
    pub output: Vec<String>,
    /// Never decode a large JPEG at a reduced scale
    ///
    /// Without this option, --precision half and prompts reduce it, which is faster and changes its
    /// pixels a little.
    #[arg(long, help_heading = ROWS, hide_short_help = true)]
    pub full_decode: bool,
    /// Keep only the boxes of these classes: person,car
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = DETECTORS)]
    #[schemars(description = "Keep only the boxes of these classes.")]
    pub classes: Vec<String>,
    /// Also detect on tiles of SIZE x SIZE pixels
    ///
    /// The boxes of the tiles and of the whole image are merged.
    #[arg(long, value_name = "SIZE", value_parser = positive::<u32>, help_heading = DETECTORS)]
    #[schemars(range(min = 1, max = u32::MAX))]
    pub tile: Option<u32>,
    /// The fraction of a tile's side by which it overlaps the next tile [default: 0.2]
    #[arg(long, value_name = "FRACTION", requires = "tile", value_parser = parse_overlap)]
    #[arg(help_heading = DETECTORS, hide_short_help = true)]
    #[schemars(range(min = 0), extend("exclusiveMaximum" = 1))]
    pub overlap: Option<f64>,
}

/// One name, or a list of names.
#[derive(Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a name, or a list of names")]
enum Names {
    One(String),
    Several(Vec<String>),
}

fn deserialize_names<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<String>, D::Error> {
    Ok(match Names::deserialize(json)? {
        Names::One(name) => vec![name],
        Names::Several(names) => names,
    })
}

fn deserialize_threshold<'de, D: Deserializer<'de>>(json: D) -> Result<Option<f32>, D::Error> {
    let text = Option::<f32>::deserialize(json)?.map(|number| number.to_string());
    text.as_deref().map(parse_threshold).transpose().map_err(D::Error::custom)
}

impl OutputRequest {
    /// Splits the options of a job with `--each-box` into a request for the detector and a request
    /// for the second model, in that order.
    pub fn split(&self) -> [OutputRequest; 2] {
        let mut second = self.clone();
        let detector = OutputRequest {
            task: second.task.take_if(|task| *task == OutputKind::Detection),
            threshold: second.threshold.take(),
            classes: std::mem::take(&mut second.classes),
            tile: second.tile.take(),
            overlap: second.overlap.take(),
            full_decode: self.full_decode,
            ..OutputRequest::default()
        };
        [detector, second]
    }
}

fn choose_tiling(tile: Option<u32>, overlap: Option<f64>) -> Result<Option<Tiling>, RequestError> {
    if tile.is_none() && overlap.is_none() {
        return Ok(None);
    }
    let size = tile.unwrap_or(0);
    let share = overlap.unwrap_or(DEFAULT_OVERLAP);
    if size == 0 || !(0.0..1.0).contains(&share) {
        return Err(RequestError::Tiling);
    }
    Ok(Some(Tiling { size, overlap: (share * f64::from(size)) as u32 }))
}

/// Why a model cannot give the requested rows. Each message lacks a subject, so the caller must put
/// the model's name before it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// `--output` names no output.
    #[error("has no output {name:?}: its outputs are {outputs}")]
    UnknownOutput {
        /// The requested name.
        name: String,
        /// The result of [`describe_outputs`].
        outputs: String,
    },
    /// The model has no output for the task, or `--output` names one that does not suit it.
    #[error(
        "has no such output for {task}: its outputs are {outputs}. Choose another --task or \
         --output; --task raw returns any of them unchanged"
    )]
    Unsuitable {
        /// The requested task.
        task: OutputKind,
        /// The result of [`describe_outputs`].
        outputs: String,
    },
    /// An option does not apply to the task.
    #[error(
        "runs the task {task} here, to which {option} does not apply: remove that \
         option, or choose another --task"
    )]
    Option {
        /// The task.
        task: OutputKind,
        /// The option as the user typed it.
        option: &'static str,
    },
    /// This task needs the whole image, but the model's preprocessing crops it.
    #[error(
        "crops its images, so {0} would miss their edges: give it a preprocessing that resizes the \
         whole image, or pads it"
    )]
    Cropped(OutputKind),
    /// `--classes` names a class that the detector lacks.
    #[error("has no class {name:?}: did you mean {nearest:?}? `models show` lists its classes")]
    UnknownClass {
        /// The requested name.
        name: String,
        /// The detector's class whose name is most similar.
        nearest: String,
    },
    /// The tile size is zero or missing, or the overlap is out of range.
    #[error("needs a --tile of at least 1 pixel, and an --overlap from 0 to below 1")]
    Tiling,
    /// The detector gives each box this field, which cannot be merged across tiles.
    #[error(
        "gives each box the field `{}`, which dlc cannot merge for an object that spans several \
         tiles: remove --tile, and export the model with a larger `imgsz` for small objects",
        .0.name()
    )]
    TiledField(BoxField),
    /// The model of `--each-box` has this task, which gives neither labels nor an embedding.
    #[error("runs the task {0}, but --each-box takes a classifier or an embedding model")]
    CropTask(OutputKind),
    /// `--each-box` was given for a detector that already runs a second model on its boxes.
    #[error("has a second model already, and there is no third stage: remove --each-box")]
    ThirdStage,
    /// A model that already combines several models would become a part of another combination,
    /// through `--each-box` or `--also`.
    #[error("consists of several models already: name each of those models instead")]
    Composite,
    /// The number of the model's labels differs from the number of classes in the requested output.
    #[error(
        "has {labels} labels, but its output {name:?} has {classes} classes: correct the labels, \
         or use --task raw"
    )]
    LabelCount {
        /// The requested output.
        name: String,
        /// The number of classes in the output.
        classes: u64,
        /// The number of the model's labels.
        labels: usize,
    },
    /// Each row would have this many bytes, which exceeds the limit.
    #[error(
        "returns {:.1} MiB per image, but a row holds at most {} MiB: choose smaller outputs with \
         --output, or export the model with a smaller one",
        *.0 as f64 / f64::from(1 << 20), RESULT_BYTES_MAX >> 20
    )]
    RowTooLarge(u64),
}

/// Parses a value for [`OutputRequest::threshold`].
///
/// # Errors
/// Fails if `text` is not a number from 0 to 1.
pub fn parse_threshold(text: &str) -> Result<f32, &'static str> {
    let threshold = text.parse().ok().filter(|threshold| (0.0..=1.0).contains(threshold));
    threshold.ok_or("expected a number from 0 to 1")
}

fn parse_overlap(text: &str) -> Result<f64, &'static str> {
    let overlap = text.parse().ok().filter(|overlap| (0.0..1.0).contains(overlap));
    overlap.ok_or("expected a number from 0 to below 1, such as 0.2")
}

/// Lists outputs with their shapes per image, as in `"age" [1], "species" [2]`.
pub fn describe_outputs(outputs: &[Output]) -> String {
    let describe = |Output { name, shape, .. }: &Output| match shape {
        Some(shape) => format!("{name:?} {}", format!("{shape:?}").replace("-1", "?")),
        None => format!("{name:?}"),
    };
    Vec::from_iter(outputs.iter().map(describe)).join(", ")
}

/// Returns the postprocessor and the columns that `request` means for a model.
///
/// # Errors
/// Fails if the model cannot produce the requested rows, or if an option would have no effect.
pub fn resolve(request: &OutputRequest, manifest: &Manifest) -> Result<OutputSpec, RequestError> {
    let mut spec = resolve_first(request, manifest)?;
    spec.has_metadata = request.metadata;
    let mut all_raw_outputs = raw_outputs(&spec, manifest);
    for ExtraModel { column, manifest, .. } in manifest.extras() {
        let own = resolve_for_extra(manifest)?;
        all_raw_outputs.extend(raw_outputs(&own, manifest));
        check_row_size(&all_raw_outputs)?;
        let embedding_length = declared_length(&own, manifest);
        let OutputSpec { kind, outputs, box_field, .. } = own;
        spec.also.push(ExtraColumn {
            name: column.clone(),
            kind,
            outputs,
            embedding_length,
            box_field,
        });
    }
    Ok(spec)
}

/// Returns the outputs that the rows of `spec` contain unchanged.
fn raw_outputs<'a>(spec: &OutputSpec, manifest: &'a Manifest) -> Vec<&'a Output> {
    if spec.kind != OutputKind::Raw {
        return Vec::new();
    }
    let names = Vec::from_iter(spec.outputs.iter().map(|selected| &selected.name));
    manifest.outputs.iter().filter(|output| names.contains(&&output.name)).collect()
}

/// Returns the output specification of a model that `--also` adds. Such a model runs with its
/// default task and options.
///
/// # Errors
/// The model cannot run its own task, or consists of several models.
pub fn resolve_for_extra(manifest: &Manifest) -> Result<OutputSpec, RequestError> {
    if manifest.is_composite() {
        return Err(RequestError::Composite);
    }
    resolve_single(&OutputRequest::default(), manifest)
}

/// Returns the output specification of a model and of any `--each-box` model, without the columns
/// of `--also` and `--metadata`.
fn resolve_first(request: &OutputRequest, manifest: &Manifest) -> Result<OutputSpec, RequestError> {
    let Some(second) = &manifest.each_box else { return resolve_single(request, manifest) };
    let [for_detector, for_second] = request.split();
    let OutputSpec { kind, threshold, tiling, box_field, classes, .. } =
        resolve_single(&for_detector, manifest)?;
    let crops = resolve_for_crops(&for_second, &second.manifest)?;
    let each_box = Some(crops.kind);
    Ok(OutputSpec { kind, threshold, tiling, box_field, classes, each_box, ..crops })
}

/// Returns the output specification of the model that `--each-box` runs on each box.
///
/// # Errors
/// Fails like [`resolve`], and also if the task gives neither labels nor an embedding.
pub fn resolve_for_crops(
    request: &OutputRequest,
    manifest: &Manifest,
) -> Result<OutputSpec, RequestError> {
    let spec = resolve_single(request, manifest)?;
    let is_suitable = spec.kind.is_classifier() || spec.kind == OutputKind::Embedding;
    if is_suitable { Ok(spec) } else { Err(RequestError::CropTask(spec.kind)) }
}

/// Returns whether the preprocessing of a model cuts off the edges of usual images.
pub fn crops_edges(manifest: &Manifest) -> bool {
    let is_cropped = |size| Plan::new(&manifest.input, size).image_extent().is_none();
    USUAL_IMAGE_SIZES.into_iter().any(is_cropped)
}

fn resolve_single(
    request: &OutputRequest,
    manifest: &Manifest,
) -> Result<OutputSpec, RequestError> {
    // The pattern has no `..`, so that a new option must find its place in the specification.
    // `choose_task` reads `task`, and `resolve` reads `metadata`.
    let OutputRequest {
        task: _,
        top,
        threshold,
        embeddings,
        normalize,
        metadata: _,
        ref output,
        full_decode,
        ref classes,
        tile,
        overlap,
    } = *request;
    let mut selected = select(output, manifest)?;
    let kind = choose_task(request, &selected, manifest);
    check_options(request, kind)?;
    // If the model has a single output, `--task` selects it without `--output`.
    if kind != manifest.task && manifest.head.is_none() && manifest.outputs.len() == 1 {
        selected = manifest.outputs.iter().collect();
    }
    let mut spec = OutputSpec {
        kind,
        threshold,
        has_embedding: embeddings || kind == OutputKind::Embedding,
        is_normalized: normalize,
        is_full_decode: full_decode,
        tiling: choose_tiling(tile, overlap)?,
        ..OutputSpec::default()
    };
    if !is_suitable(&spec, &selected, manifest) {
        let outputs = describe_outputs(&manifest.outputs);
        return Err(RequestError::Unsuitable { task: kind, outputs });
    }
    match kind {
        OutputKind::Classification | OutputKind::MultiLabel => {
            let scores = selected.first().copied().or(manifest.output(Role::Scores));
            let classes = count_classes(kind, scores, manifest)?;
            // Limit `--top`, because a CSV file has columns for each rank, even for unused ranks.
            spec.top = top.map(|top| top.get().min(classes.max(USUAL_TOP)));
        }
        OutputKind::Embedding | OutputKind::Answer => {}
        OutputKind::Detection => {
            spec.threshold = threshold.or(Some(DEFAULT_THRESHOLD));
            spec.classes = choose_classes(classes, &manifest.labels)?;
            spec.box_field = choose_box_field(request, manifest)?;
        }
        OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => {
            if crops_edges(manifest) {
                return Err(RequestError::Cropped(kind));
            }
            // Decoding at a reduced scale changes each pixel a little, which would show in a
            // per-pixel result.
            spec.is_full_decode = true;
        }
        OutputKind::Raw => {
            if selected.is_empty() {
                selected = default_raw_outputs(request, manifest);
            }
            check_row_size(&selected)?;
        }
    }
    spec.outputs = selected.into_iter().map(to_column).collect();
    Ok(spec)
}

/// Returns the value of [`OutputSpec::classes`] for a detector with these `labels`.
fn choose_classes(names: &[String], labels: &[String]) -> Result<Vec<String>, RequestError> {
    let mut classes = BTreeSet::new();
    for name in names.iter().map(|name| name.trim()) {
        // A detector without labels gives the numbers of its classes.
        let number = name.parse::<u32>().unwrap_or(0).to_string();
        let distance = |label: &&String| {
            (strsim::osa_distance(&name.to_lowercase(), &label.to_lowercase()), *label != name)
        };
        let nearest = labels.iter().min_by_key(distance).unwrap_or(&number);
        if nearest != name {
            return Err(RequestError::UnknownClass { name: name.into(), nearest: nearest.clone() });
        }
        classes.insert(name.to_string());
    }
    Ok(classes.into_iter().collect())
}

fn choose_box_field(
    request: &OutputRequest,
    manifest: &Manifest,
) -> Result<Option<BoxField>, RequestError> {
    match manifest.detector.and_then(|detector| detector.head).map(YoloHead::field) {
        Some(field) if request.tile.is_some() => Err(RequestError::TiledField(field)),
        field => Ok(field),
    }
}

/// Returns the outputs of a raw job without `--output`. An explicit `--task raw` selects all
/// outputs. A model that is raw by default, such as a regression, omits its embedding unless that
/// is its only output.
fn default_raw_outputs<'a>(request: &OutputRequest, manifest: &'a Manifest) -> Vec<&'a Output> {
    let is_answer = |output: &Output| output.role != Some(Role::Embedding);
    let wants_all = request.task.is_some() || !manifest.outputs.iter().any(is_answer);
    manifest.outputs.iter().filter(|output| wants_all || is_answer(output)).collect()
}

/// Returns the job's task: the value of `--task`, or else the task that the `selected` outputs and
/// the other options imply.
fn choose_task(request: &OutputRequest, selected: &[&Output], manifest: &Manifest) -> OutputKind {
    let has_labels = |output: &Output| output.length() == Some(manifest.labels.len() as u64);
    let task = match (request.task, selected) {
        (Some(task), _) => return task,
        (None, []) => manifest.task,
        (None, [_]) if manifest.detector.is_some() => OutputKind::Raw,
        (None, [Output { role: Some(Role::Scores | Role::Map), .. }]) => manifest.task,
        (None, [Output { role: Some(Role::Embedding), .. }]) => OutputKind::Embedding,
        (None, [_]) if request.embeddings => OutputKind::Embedding,
        (None, [output]) if has_labels(output) && manifest.task.is_classifier() => manifest.task,
        (None, _) => OutputKind::Raw,
    };
    // The class indices of a model without labels are of no use beside its embedding.
    let wants_labels =
        !manifest.labels.is_empty() || request.top.is_some() || request.threshold.is_some();
    let wants_only_embedding = task.is_classifier() && request.embeddings && !wants_labels;
    if wants_only_embedding { OutputKind::Embedding } else { task }
}

fn check_options(request: &OutputRequest, task: OutputKind) -> Result<(), RequestError> {
    use OutputKind::{Detection, Embedding, Raw};
    let has_embedding = task == Embedding || task.is_classifier() && request.embeddings;
    // Each entry has an option's name, whether it was given, and whether it applies to the task.
    let options = [
        ("--top", request.top.is_some(), task.is_classifier()),
        ("--threshold", request.threshold.is_some(), task.is_classifier() || task == Detection),
        ("--embeddings", request.embeddings, has_embedding),
        ("--normalize without embeddings", request.normalize, has_embedding),
        ("--output", !request.output.is_empty(), task != Detection),
        ("--classes", !request.classes.is_empty(), task == Detection),
        ("--tile", request.tile.is_some(), task == Detection),
        ("a second --output", request.output.len() > 1, task == Raw),
    ];
    match options.into_iter().find(|(_, is_given, applies)| *is_given && !applies) {
        Some((option, ..)) => Err(RequestError::Option { task, option }),
        None => Ok(()),
    }
}

fn select<'a>(names: &[String], manifest: &'a Manifest) -> Result<Vec<&'a Output>, RequestError> {
    let mut selected = Vec::new();
    for name in names {
        let Some(output) = manifest.outputs.iter().find(|output| output.name == *name) else {
            let outputs = describe_outputs(&manifest.outputs);
            return Err(RequestError::UnknownOutput { name: name.clone(), outputs });
        };
        if !selected.contains(&output) {
            selected.push(output);
        }
    }
    Ok(selected)
}

/// Returns whether the model can run the task of `spec` with the outputs that `--output` has
/// `selected`, or with its default output if there are none.
fn is_suitable(spec: &OutputSpec, selected: &[&Output], manifest: &Manifest) -> bool {
    let selected = selected.first().copied();
    match spec.kind {
        // A linear head on the embedding replaces the model's own scores, so no output may be
        // selected.
        OutputKind::Classification | OutputKind::MultiLabel if manifest.head.is_some() => {
            selected.is_none()
        }
        OutputKind::Classification | OutputKind::MultiLabel => {
            let scores = selected.or(manifest.output(Role::Scores));
            scores.is_some_and(|scores| scores.activation.is_some() && scores.may_be_vector())
        }
        OutputKind::Embedding => {
            let embedding = selected.or(manifest.embedding_output());
            embedding.is_some_and(|output| output.may_be_vector() || output.may_be_tokens())
        }
        OutputKind::Detection => manifest.detector.is_some(),
        OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => {
            selected.or(manifest.output(Role::Map)).is_some_and(|map| {
                map.may_be_map() || spec.kind == OutputKind::Segmentation && map.is_class_map()
            })
        }
        OutputKind::Raw => true,
        OutputKind::Answer => false,
    }
}

/// Returns the number of classes, or an upper bound of it.
fn count_classes(
    task: OutputKind,
    scores: Option<&Output>,
    manifest: &Manifest,
) -> Result<u32, RequestError> {
    let scores = if manifest.head.is_none() { scores } else { None };
    // `is_own` means single-label classification from the output that the manifest declares as the
    // model's scores. If that output has one score, the model is a binary classifier, and the score
    // stands for two classes.
    let is_own = task == OutputKind::Classification
        && scores.is_some_and(|scores| scores.role == Some(Role::Scores));
    let classes_min = if is_own { 2 } else { 1 };
    let classes = scores.and_then(Output::length).map(|length| length.max(classes_min));
    let labels = manifest.labels.len();
    if labels == 0 {
        return Ok(classes.unwrap_or(u64::MAX).min(LABELS_MAX as u64) as u32);
    }
    if let Some(scores) = scores
        && let Some(classes) = classes
        && classes != labels as u64
    {
        return Err(RequestError::LabelCount { name: scores.name.clone(), classes, labels });
    }
    Ok(labels as u32)
}

fn check_row_size(outputs: &[&Output]) -> Result<(), RequestError> {
    let values = outputs.iter().filter_map(|output| output.length()).fold(0, u64::saturating_add);
    match values.saturating_mul(size_of::<f32>() as u64) {
        bytes if bytes > RESULT_BYTES_MAX as u64 => Err(RequestError::RowTooLarge(bytes)),
        _ => Ok(()),
    }
}

/// Describes the column of an output. A single value per image is a number, and an output without a
/// declared shape is a flat list.
fn to_column(Output { name, shape, is_integer, .. }: &Output) -> SelectedOutput {
    let rank = match shape.as_deref() {
        Some([1]) => 0,
        Some(shape) => shape.len() as u8,
        None => 1,
    };
    SelectedOutput { name: name.clone(), rank, is_integer: *is_integer }
}
