//! Collects the preprocessing settings and labels that ONNX exporters write.
//!
//! What these sources state must agree, and must suit the preprocessing that the graph does itself.
//! What is only usual for an exporter is an assumption, which counts where all of them are silent.
//!
//! - **Hugging Face**: size, crop, filter, normalization and channel order in
//!   `processor_config.json` or `preprocessor_config.json`; `id2label` and `problem_type`
//!   (multi-label) in `config.json`.
//! - **timm**: size, crop, filter and normalization in `pretrained_cfg` of `config.json`; labels in
//!   `label_names`.
//! - **KerasHub**: size, crop and normalization in `image_converter.json`.
//! - **Teachable Machine, Custom Vision, users**: one label per line in `labels.txt`, `classes.txt`
//!   or `class_names.txt`.
//! - **WD taggers**: the tags in `selected_tags.csv`. Their own pipeline pads an image to a white
//!   square, and takes BGR from 0 to 255.
//! - **Ultralytics**: `imgsz`, `names` and `task` in `metadata_props`. Its own pipeline takes a
//!   square crop, a stretch (`depth`) or a letterbox, with values from 0 to 1.
//! - **RF-DETR**: labels, normalization and filter in the entry `rfdetr_inference` of
//!   `metadata_props`.
//! - **Custom Vision**: pixel range and channel order in the `Image.…` entries of `metadata_props`;
//!   without them, BGR from 0 to 255. The labels are the keys of the output map. Its sample code
//!   resizes without cropping (bicubic).
//! - **Keras through `tf2onnx`**: no metadata, but recognizable by `producer_name`. Keras datasets
//!   resize without cropping (linear). The name of the first layer gives the `keras.applications`
//!   family, and thus the normalization.
//! - **torchvision and all others**: no metadata. The default is a shorter side of 256, a center
//!   crop of 224, and ImageNet normalization.
//!
//! A detector without any settings gets its family's defaults. [`tasks`](super::tasks) interprets
//! the outputs.

use dlc_model::manifest::{LABELS_MAX, Layout, Output};
use dlc_model::onnx::GraphInfo;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde_json::{Value, json};

use crate::conflict::{GRAPH, Source};
use crate::directory::{ModelDirectory, ReadError};
use crate::labels::{self, TAGS_FILE, are_placeholders};
use crate::preprocessor::{InputError, Preprocessing, Sourced, Sources, read_processor_file};
use crate::ultralytics::UltralyticsTask;

/// The settings of KerasHub's preprocessing.
pub(crate) const KERAS_HUB_CONFIG: &str = "image_converter.json";
/// The source of the labels that an exporter has written into the ONNX file.
const ONNX_METADATA: Source = Source::Other("the ONNX metadata");
const CONFIG: Source = Source::File("config.json");
const KERAS_GUESS: Source = Source::Guess("a guess, as usual in Keras");
/// The side of the input of YOLO, in pixels, if neither the graph nor its metadata says anything.
const YOLO_SIDE: u32 = 640;
/// The side of the input of RF-DETR's base model, in pixels.
const RF_DETR_SIDE: u32 = 560;

/// The metadata found in and beside an ONNX file.
#[derive(Default)]
pub(crate) struct ExportMetadata {
    /// Settings in the format of `preprocessor_config.json`, each with the source that states it.
    pub(crate) preprocessing: Vec<Sourced<Value>>,
    /// The settings that are usual for such a model, in the same format, by precedence.
    pub(crate) assumptions: Vec<Sourced<Value>>,
    /// Lists of labels in class order, each with its source, by precedence.
    pub(crate) label_lists: Vec<Sourced<Vec<String>>>,
    /// The content of `config.json`, or null.
    pub(crate) config: Value,
    /// What RF-DETR has recorded in the file, or null.
    pub(crate) rf_detr: Value,
}

impl ExportMetadata {
    /// Collects the settings and labels in an ONNX file and in the files beside it. Fails if one of
    /// those files is invalid.
    pub(crate) fn collect(
        model: &GraphInfo,
        directory: &ModelDirectory,
    ) -> Result<ExportMetadata, MetadataError> {
        let mut config = directory.read_json("config.json")?;
        let keras_hub = directory.read_json(KERAS_HUB_CONFIG)?;
        let is_tagger = directory.has(TAGS_FILE);
        // Other taggers have copied the file, but not the preprocessing.
        if is_tagger && !model.form.is_channels_last {
            return Err(MetadataError::UnknownTagger);
        }
        let rf_detr = rf_detr_record(model);
        let preprocessing = [
            read_processor_file(directory)?,
            timm_settings(&config),
            Sourced::new(keras_hub_settings(&keras_hub["config"]), Source::File(KERAS_HUB_CONFIG)),
            Sourced::new(is_tagger.then(tagger_settings), Source::File(TAGS_FILE)),
            Sourced::new(ultralytics_settings(model), Source::Exporter("Ultralytics")),
            Sourced::new(rf_detr_settings(&rf_detr), Source::Exporter("RF-DETR")),
            Sourced::new(custom_vision_settings(model), Source::Exporter("Custom Vision")),
        ];
        let assumptions = [
            Sourced::new(custom_vision_defaults(model), Source::Exporter("Custom Vision")),
            Sourced::new(
                unknown_ultralytics_settings(model),
                Source::Guess("a guess, as usual in Ultralytics"),
            ),
            Sourced::new(keras_settings(model), KERAS_GUESS),
        ];
        let mut lists = Vec::from_iter(Sourced::new(configured_labels(&config)?, CONFIG));
        lists.extend(labels::read_files(directory)?);
        if is_tagger && (config.is_object() || config.is_null()) {
            config["problem_type"] = "multi_label_classification".into();
        }
        let mut label_lists = with_embedded_labels(lists, model);
        // transformers numbers the classes that nobody has named, which renames nothing.
        label_lists.sort_by_key(|list| list.source == CONFIG && are_placeholders(&list.value));
        Ok(ExportMetadata {
            preprocessing: preprocessing.into_iter().flatten().collect(),
            assumptions: assumptions.into_iter().flatten().collect(),
            label_lists,
            config,
            rf_detr,
        })
    }

    /// Creates metadata from the `labels` that a user has given and from the ONNX file itself,
    /// without reading other files.
    pub(crate) fn of_labels(labels: &[String], model: &GraphInfo) -> ExportMetadata {
        let lists = vec![Sourced { value: labels.to_vec(), source: Source::Other("Python") }];
        let label_lists = with_embedded_labels(lists, model);
        ExportMetadata { label_lists, rf_detr: rf_detr_record(model), ..ExportMetadata::default() }
    }

    /// Derives the preprocessing from this metadata and from the `model`'s own first operators.
    pub(crate) fn resolve(&self, model: &GraphInfo) -> Result<Preprocessing, InputError> {
        Preprocessing::resolve(&Sources {
            stated: &self.preprocessing,
            assumed: &self.assumptions,
            shape: &model.input_shape,
            prologue: model.prologue,
        })
    }

    /// Returns whether two sources contradict each other about the `model`'s pixels.
    pub(crate) fn has_conflict(&self, model: &GraphInfo) -> bool {
        matches!(self.resolve(model), Err(InputError::Conflict(_)))
    }

    /// Makes the metadata in the ONNX file count only where the graph and the files are silent.
    pub(crate) fn prefer_graph(&mut self) {
        let is_embedded =
            |settings: &mut Sourced<Value>| matches!(settings.source, Source::Exporter(_));
        self.assumptions.splice(..0, self.preprocessing.extract_if(.., is_embedded));
    }

    /// Returns the `model_type` in `config.json`, or an empty text.
    pub(crate) fn model_type(&self) -> &str {
        self.config["model_type"].as_str().unwrap_or_default()
    }

    /// Returns the labels of a model with `count` classes. The directory may also hold another
    /// model's labels, so a list of that length is preferred.
    pub(crate) fn labels(&self, count: Option<u64>) -> Option<&Sourced<Vec<String>>> {
        // Final boxes and class maps do not show the number of classes, but their exporter knew it.
        let embedded = self.label_lists.iter().find(|list| list.source == ONNX_METADATA);
        let count = count.or(embedded.map(|list| list.value.len() as u64));
        self.label_lists.iter().min_by_key(|list| Some(list.value.len() as u64) != count)
    }

    /// Returns whether any of the model's label lists has exactly `count` labels.
    pub(crate) fn has_labels(&self, count: u64) -> bool {
        self.label_lists.iter().any(|list| list.value.len() as u64 == count)
    }

    /// Returns whether any of the model's label lists has one label per value of `output`.
    pub(crate) fn has_labels_for(&self, output: &Output) -> bool {
        output.length().is_some_and(|length| self.has_labels(length))
    }

    /// Adds a fallback that resizes the whole image, in place of the usual guess of a center crop.
    pub(crate) fn guess_stretch(&mut self) {
        self.assumptions
            .push(Sourced { value: json!({ "size": 512 }), source: Source::Guess("a guess") });
    }

    /// Adds the usual preprocessing of a detector's family, with the lowest precedence.
    ///
    /// # Errors
    /// The model is a YOLO model whose input resolution is unknown.
    pub(crate) fn add_family_settings(
        &mut self,
        layout: Layout,
        model: &GraphInfo,
    ) -> Result<(), MetadataError> {
        // Only the output names tell an early export of RF-DETR from RT-DETR. The difference
        // matters, because RT-DETR does not normalize its input.
        let is_rf_detr = layout == Layout::RfDetr
            || layout == Layout::RtDetr && model.outputs.iter().any(|output| output.name == "dets");
        let (value, source) = match layout {
            _ if is_rf_detr => (
                json!({ "size": RF_DETR_SIDE, "interpolation": "linear", "do_normalize": true }),
                Source::Guess("a guess, as for RF-DETR"),
            ),
            Layout::Detr => {
                let is_yolos = self.config["model_type"] == "yolos";
                let class = if is_yolos { "YolosImageProcessor" } else { "DetrImageProcessor" };
                self.preprocessing.iter_mut().for_each(|file| name_class(&mut file.value, class));
                (json!({ "image_processor_type": class }), Source::Guess("a guess, as for DETR"))
            }
            Layout::UltralyticsDetr => {
                (stretch_settings(json!(YOLO_SIDE)), Source::Guess("a guess, as in Ultralytics"))
            }
            Layout::RtDetr | Layout::RfDetr | Layout::DFine => (
                json!({ "image_processor_type": "RTDetrImageProcessor" }),
                Source::Guess("a guess, as for RT-DETR"),
            ),
            // RF-DETR's processor class is borrowed here, because it has the sizes and the filter
            // with which torchvision's detectors resize by default.
            Layout::Torchvision => (
                json!({ "image_processor_type": "RfDetrImageProcessor", "do_normalize": false }),
                Source::Guess("a guess, as for torchvision's detectors"),
            ),
            Layout::Yolov5 | Layout::Yolov8 | Layout::EndToEnd => {
                (letterbox_settings(self.yolo_size(model)?), Source::Exporter("YOLO"))
            }
        };
        // Drop the guess for Keras, which matches any channels-last graph and would take
        // precedence.
        self.assumptions.retain(|settings| settings.source != KERAS_GUESS);
        self.assumptions.push(Sourced { value, source });
        Ok(())
    }

    /// Returns the input size of a YOLO model. Fails for a dynamic export of YOLOv5 without a
    /// configured size, because it does not record whether it was trained at 640 or 1,280 pixels.
    fn yolo_size(&self, model: &GraphInfo) -> Result<Value, MetadataError> {
        let is_configured = self.preprocessing.iter().any(|settings| {
            matches!(settings.source, Source::File(name) if name.ends_with(".json"))
                && !settings.value["size"].is_null()
        });
        match image_size(model) {
            None if dynamic_stride(model).is_some() && !is_configured => {
                Err(MetadataError::YoloSize)
            }
            size => Ok(size.unwrap_or(json!(YOLO_SIDE))),
        }
    }
}

/// Appends the labels in the ONNX file itself to `lists`, and drops the empty lists.
fn with_embedded_labels(
    mut lists: Vec<Sourced<Vec<String>>>,
    model: &GraphInfo,
) -> Vec<Sourced<Vec<String>>> {
    let names = model.metadata.get("names").map(|names| parse_quoted_strings(names));
    lists.extend(Sourced::new(names, ONNX_METADATA));
    lists.extend(Sourced::new(rf_detr_labels(&rf_detr_record(model)), ONNX_METADATA));
    lists.push(Sourced { value: model.class_names.clone(), source: GRAPH });
    lists.retain(|list| !list.value.is_empty());
    lists
}

/// Returns the stride that YOLO has recorded, if both sides of the input are dynamic.
pub(crate) fn dynamic_stride(model: &GraphInfo) -> Option<u32> {
    let [_, _, None, None] = model.input_shape[..] else { return None };
    model.metadata.get("stride")?.parse().ok().filter(|stride| *stride > 0)
}

/// Sets the processor `class` in settings that have a `longest_edge` but name no class. That
/// setting cannot be interpreted without a class.
fn name_class(settings: &mut Value, class: &str) {
    let keys = ["image_processor_type", "feature_extractor_type"];
    if settings["size"]["longest_edge"].is_u64() && keys.iter().all(|key| settings[key].is_null()) {
        settings[keys[0]] = class.into();
    }
}

/// Returns timm's settings in `config.json`, which its early releases wrote at the top level.
pub(crate) fn timm_settings(config: &Value) -> Option<Sourced<Value>> {
    // A handwritten file may have an `architecture` too.
    let is_early = config["architecture"].is_string()
        && config["input_size"].is_array()
        && config["mean"].is_array()
        && config["pretrained_cfg"].is_null();
    let settings = if is_early { config } else { &config["pretrained_cfg"] };
    Sourced::new(settings.is_object().then(|| settings.clone()), CONFIG)
}

fn tagger_settings() -> Value {
    json!({
        "size": 448, "pad_to_white_square": true, "interpolation": "bicubic",
        "do_rescale": false, "do_normalize": false, "do_flip_channel_order": true,
    })
}

fn keras_hub_settings(config: &Value) -> Option<Value> {
    let [height, width] = parse_floats(&config["image_size"]).try_into().ok()?;
    let [mut scales, mut offsets] = ["scale", "offset"].map(|key| parse_floats(&config[key]));
    scales.resize(3, scales.first().copied().unwrap_or(1.0));
    offsets.resize(3, offsets.first().copied().unwrap_or(0.0));
    let mean: Vec<f64> =
        offsets.iter().zip(&scales).map(|(offset, scale)| -offset / scale).collect();
    let std: Vec<f64> = scales.iter().map(|scale| scale.recip()).collect();
    // In dlc, "bilinear" is Pillow's antialiased filter. Keras does not antialias, which dlc calls
    // "linear".
    let filter = config["interpolation"].as_str().filter(|filter| *filter != "bilinear");
    Some(json!({
        "size": [height as u32, width as u32], "crop_pct": (config["crop_to_aspect_ratio"] != false).then_some(1.0),
        "interpolation": filter.unwrap_or("linear"), "do_rescale": false, "mean": mean, "std": std,
    }))
}

/// Parses a scalar or an array of numbers.
fn parse_floats(value: &Value) -> Vec<f64> {
    let all = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    all.iter().flat_map(Value::as_f64).collect()
}

/// Returns the `[height, width]` that Ultralytics has written.
fn image_size(model: &GraphInfo) -> Option<Value> {
    json::parse(model.metadata.get("imgsz")?.as_bytes(), JsonKind::Settings).ok()
}

fn ultralytics_settings(model: &GraphInfo) -> Option<Value> {
    let size = image_size(model)?;
    match UltralyticsTask::of(model)? {
        UltralyticsTask::Classify => {
            let crop_fraction = (size[0] == size[1]).then_some(1.0);
            Some(json!({ "size": size, "crop_pct": crop_fraction, "do_normalize": false }))
        }
        UltralyticsTask::Depth => Some(stretch_settings(size)),
        UltralyticsTask::Unknown => None,
        _ if is_ultralytics_detr(model) => Some(stretch_settings(size)),
        _ => Some(letterbox_settings(size)),
    }
}

/// Returns what most tasks of Ultralytics do, if dlc does not know the model's task.
fn unknown_ultralytics_settings(model: &GraphInfo) -> Option<Value> {
    let is_unknown = UltralyticsTask::of(model)? == UltralyticsTask::Unknown;
    is_unknown.then_some(letterbox_settings(image_size(model)?))
}

/// Returns whether Ultralytics has exported an RT-DETR instead of a YOLO.
pub(crate) fn is_ultralytics_detr(model: &GraphInfo) -> bool {
    // Older releases record no head, but only a description with the model's name.
    let name = model.metadata.get("head").map_or(model.property("description"), String::as_str);
    name.to_lowercase().replace(['-', '_'], "").contains("rtdetr")
}

fn rf_detr_record(model: &GraphInfo) -> Value {
    json::parse(model.property("rfdetr_inference").as_bytes(), JsonKind::Settings)
        .unwrap_or_default()
}

fn rf_detr_settings(record: &Value) -> Option<Value> {
    let size = record["input_shape"].as_array()?.get(2..)?;
    let filter = if record["resize_antialias"] == true { "bilinear" } else { "linear" };
    Some(
        json!({ "size": size, "interpolation": filter, "mean": record["means"], "std": record["stds"] }),
    )
}

/// Returns one label per class number. A class without a name, as in the gaps of COCO's numbering,
/// gets its number as its label.
fn rf_detr_labels(record: &Value) -> Option<Vec<String>> {
    let names = record["class_id_to_name"].as_object()?;
    let last = names.keys().filter_map(|key| key.parse::<u32>().ok()).max()?;
    let count = record["num_classes"].as_u64()?.max(u64::from(last) + 1);
    let mut labels = Vec::new();
    for class in 0..count.min(LABELS_MAX as u64) {
        let number = class.to_string();
        let name = names.get(&number).and_then(Value::as_str).filter(|name| !name.is_empty());
        labels.push(name.map_or(number, String::from));
    }
    Some(labels)
}

fn stretch_settings(size: Value) -> Value {
    json!({ "size": size, "interpolation": "linear", "do_normalize": false })
}

fn letterbox_settings(size: Value) -> Value {
    json!({ "size": size, "letterbox": true, "interpolation": "linear", "do_normalize": false })
}

/// Returns what the `Image.…` entries of the metadata state.
fn custom_vision_settings(model: &GraphInfo) -> Option<Value> {
    let order = model.metadata.get("Image.BitmapPixelFormat");
    let range = model.metadata.get("Image.NominalPixelRange");
    order.or(range)?;
    let mut settings = range.map_or(json!({}), |range| {
        json!({
            "do_rescale": range != "NominalRange_0_255", "do_normalize": range == "Normalized_1_1",
            "mean": 0.5, "std": 0.5,
        })
    });
    settings["do_flip_channel_order"] = json!(order.map(|order| order == "Bgr8"));
    Some(settings)
}

/// Returns what the sample code of Custom Vision does.
fn custom_vision_defaults(model: &GraphInfo) -> Option<Value> {
    let mut settings = json!({ "size": 224, "interpolation": "bicubic" });
    if custom_vision_settings(model).is_none() {
        model.class_names.first()?;
        settings["do_flip_channel_order"] = true.into();
        settings["do_rescale"] = false.into();
    }
    Some(settings)
}

fn keras_settings(model: &GraphInfo) -> Option<Value> {
    if !model.form.is_channels_last && !["tf2onnx", "keras2onnx"].contains(&&model.producer[..]) {
        return None;
    }
    let layer = model.first_convolution.to_lowercase();
    let is_family = |families: &[&str]| families.iter().any(|family| layer.contains(family));
    let mut settings = if model.prologue.normalization.is_some() {
        json!({})
    } else if is_family(&["mobilenet", "xception", "inception", "nasnet", "50v2", "101v2", "152v2"])
    {
        json!({ "mean": 0.5, "std": 0.5 })
    } else if is_family(&["resnet", "vgg"]) {
        // ImageNet's mean in BGR order, as in the "caffe" mode of Keras.
        json!({ "do_rescale": false, "do_flip_channel_order": true, "mean": [103.939, 116.779, 123.68] })
    } else {
        json!({ "do_normalize": is_family(&["densenet"]) })
    };
    settings["size"] = json!(224);
    settings["interpolation"] = json!("linear");
    Some(settings)
}

/// Returns the labels in `config.json`.
pub(crate) fn configured_labels(config: &Value) -> Result<Option<Vec<String>>, MetadataError> {
    let text = |label: &Value| label.as_str().map_or_else(|| label.to_string(), Into::into);
    let numbered = &config["id2label"];
    if let Some(labels) = numbered.as_object() {
        let label = |number: usize| labels.get(&number.to_string()).map(text);
        let labels: Option<_> = (0..labels.len()).map(label).collect();
        return labels.map(Some).ok_or(MetadataError::LabelGap);
    }
    let lists = [numbered, &config["label_names"], &config["pretrained_cfg"]["label_names"]];
    let list = lists.into_iter().find_map(Value::as_array);
    Ok(list.map(|labels| labels.iter().map(text).collect()))
}

/// Extracts the strings from the `repr` of a Python dictionary, in the order of their keys:
/// `{0: 'rose', 1: "cat's ear"}`.
fn parse_quoted_strings(text: &str) -> Vec<String> {
    let mut characters = text.chars();
    let mut entries = Vec::new();
    let mut key = String::new();
    while let Some(next) = characters.next() {
        if !['\'', '"'].contains(&next) {
            key.extend(Some(next).filter(char::is_ascii_digit));
            continue;
        }
        let mut text = String::new();
        while let Some(character) = characters.next().filter(|character| *character != next) {
            text.extend(if character == '\\' { characters.next() } else { Some(character) });
        }
        entries.push((std::mem::take(&mut key).parse::<u64>().ok(), text));
    }
    entries.sort_by_key(|(key, _)| *key);
    entries.into_iter().map(|(_, text)| text).collect()
}

/// Why the metadata of a model is unusable.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    /// A file beside the model cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The class indexes in `id2label` are not consecutive from 0.
    #[error(
        "the model has a gap in `id2label` of config.json: label every output, starting at \"0\""
    )]
    LabelGap,
    /// The model has the tags of a WD tagger, but another input.
    #[error(
        "it has a selected_tags.csv like a WD tagger, which takes BGR on a white square, but its \
         graph does not have the channels-last input of those taggers: use `dlc.Model.from_onnx` \
         in Python, or describe the model in a manifest NAME.toml beside NAME.onnx. Without that \
         file, `models show NAME.onnx` prints a manifest to start from"
    )]
    UnknownTagger,
    /// Nothing says at which size a dynamic YOLO runs.
    #[error(
        "the model takes any size, and does not record the one that it was trained for: put a \
         preprocessor_config.json such as {{\"size\": 1280, \"letterbox\": true}} beside it, or use \
         `dlc.Model.from_onnx` in Python"
    )]
    YoloSize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_read_as_their_exporters_write_them() {
        assert_eq!(
            parse_quoted_strings(r#"{0: 'a, b', 1: "cat's", 2: 'x\'"\\', 3: 'ü'}"#),
            ["a, b", "cat's", "x'\"\\", "ü"]
        );
        assert_eq!(parse_quoted_strings("{10: 'c', 2: 'b1', 0: 'a'}"), ["a", "b1", "c"]);
        let labels = |config: Value| configured_labels(&config).unwrap().unwrap();
        let gap = configured_labels(&json!({"id2label": {"10": "k", "0": "a"}}));
        assert!(matches!(gap, Err(MetadataError::LabelGap)));
        assert_eq!(labels(json!({"id2label": {"1": "b", "0": "a"}})), ["a", "b"]);
        assert_eq!(labels(json!({"label_names": ["x", "y"]})), ["x", "y"]);
    }
}
