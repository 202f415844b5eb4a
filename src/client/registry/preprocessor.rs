//! Derives a model's image preprocessing (resize, crop, normalization) from exporter metadata.
//!
//! The setting names are those of Hugging Face `transformers` and timm.

use dlc_model::manifest::{Filter, Fit, InputSpec, Resize};
use serde_json::Value;

use crate::error::ImportError;

/// Input size in pixels if neither the graph nor the metadata gives one.
const DEFAULT_SIDE: u32 = 224;
/// The usual center crop, as a fraction of the shorter side (224 / 256).
const DEFAULT_CROP_FRACTION: f64 = 0.875;
/// ImageNet's channel statistics, which most models expect.
const IMAGENET_MEAN: [f32; 3] = [0.485, 0.456, 0.406];
const IMAGENET_STD: [f32; 3] = [0.229, 0.224, 0.225];

/// The configuration file of a Hugging Face image processor.
pub(crate) const HUGGING_FACE_CONFIG: &str = "preprocessor_config.json";
/// Groups of related settings. All settings of a group are taken from the same source.
const SIZE_KEYS: [&str; 4] = ["size", "crop_size", "input_size", "crop_pct"];
const FILTER_KEYS: [&str; 2] = ["resample", "interpolation"];
const COLOR_KEYS: [&str; 8] = [
    "image_mean",
    "image_std",
    "mean",
    "std",
    "do_normalize",
    "do_rescale",
    "rescale_factor",
    FLIP_KEY,
];
const FLIP_KEY: &str = "do_flip_channel_order";

/// A piece of metadata, and where it was found.
pub(crate) struct Sourced<T> {
    /// The metadata.
    pub(crate) value: T,
    /// A file name or a phrase, for the user.
    pub(crate) source: &'static str,
}

impl<T> Sourced<T> {
    /// Returns `None` if `source` has no such metadata.
    pub(crate) fn new(value: Option<T>, source: &'static str) -> Option<Sourced<T>> {
        Some(Sourced { value: value?, source })
    }
}

/// Applies if no source has a setting of a group.
static NO_SETTINGS: Sourced<Value> =
    Sourced { value: Value::Null, source: "a guess, as for ImageNet" };

/// Settings with the names of their sources, in order of precedence. For each group, the first
/// source that has any of its settings wins.
pub(crate) struct Preprocessor<'a>(pub &'a [Sourced<Value>]);

impl Preprocessor<'_> {
    fn find_settings(&self, keys: &[&str]) -> &Sourced<Value> {
        let has_any = |it: &&Sourced<Value>| keys.iter().any(|key| !it.value[key].is_null());
        self.0.iter().find(has_any).unwrap_or(&NO_SETTINGS)
    }

    /// Derives the input size, resize and crop.
    ///
    /// `graph` is the model's input shape in NCHW order, with `None` for dynamic dimensions. Fixed
    /// dimensions override the settings.
    pub(crate) fn input(&self, graph: &[Option<u64>]) -> Result<InputSpec, ImportError> {
        let [_, channels, height, width] = graph else {
            return Err(ImportError::InputRank(graph.len()));
        };
        if !matches!(channels, None | Some(1 | 3)) {
            return Err(ImportError::InputChannels);
        }
        let Sourced { value: settings, source } = self.find_settings(&SIZE_KEYS);
        let size = parse_size(&settings["size"]).or(parse_size(&settings["input_size"]));
        let crop =
            parse_size(&settings["crop_size"]).filter(|_| settings["do_center_crop"] != false);
        let shorter = number(&settings["size"]["shortest_edge"]);
        let shorter = shorter.or(number(&settings["size"]).filter(|_| crop.is_some()));
        let configured = crop.or(size).or(shorter.map(|side| [side; 2]));
        let configured = configured.unwrap_or([DEFAULT_SIDE; 2]);
        let fixed = |graph: &Option<u64>, side| graph.map_or(side, |side| side as u32);
        let actual = [fixed(height, configured[0]), fixed(width, configured[1])];
        let larger = f64::from(actual[0].max(actual[1]));
        // The model may have been exported for another input size than the settings give.
        let scale = larger / f64::from(configured[0].max(configured[1]));
        let scaled = |side: u32| (f64::from(side) * scale).round() as u32;
        // timm omits `crop_pct` if it has the default value.
        let uses_default_crop = settings.is_null() || settings.get("input_size").is_some();
        let crop_fraction =
            settings["crop_pct"].as_f64().or(uses_default_crop.then_some(DEFAULT_CROP_FRACTION));
        let is_convnext =
            settings["image_processor_type"].as_str().is_some_and(|it| it.starts_with("ConvNext"));
        let resize = match crop_fraction {
            Some(crop_fraction) if settings["crop_mode"] == "squash" => {
                Resize::Exact(actual.map(|side| (f64::from(side) / crop_fraction) as u32))
            }
            _ if is_convnext && larger >= 384.0 => Resize::Exact(actual),
            // Models with a rectangular input are usually trained on stretched, uncropped images.
            _ if settings.is_null() && actual[0] != actual[1] => Resize::Exact(actual),
            Some(crop_fraction) if crop.is_none() => {
                Resize::Shorter((larger / crop_fraction) as u32)
            }
            _ => match (shorter, crop.and(size)) {
                (Some(side), _) => Resize::Shorter(scaled(side)),
                (None, size) => {
                    Resize::Exact(size.map_or(actual, |dimensions| dimensions.map(scaled)))
                }
            },
        };
        let is_letterbox = settings["letterbox"] == true;
        Ok(InputSpec {
            fit: if is_letterbox { Fit::Letterbox } else { Fit::Crop },
            multiple_of: None,
            is_bgr: self.is_bgr() && fixed(channels, 3) == 3,
            channels: fixed(channels, 3),
            height: actual[0],
            width: actual[1],
            resize: Some(resize).filter(|_| !is_letterbox),
            filter: self.filter(),
            rounds_down: *source == HUGGING_FACE_CONFIG,
        })
    }

    fn filter(&self) -> Filter {
        let settings = &self.find_settings(&FILTER_KEYS).value;
        // The integers are Pillow's `Resampling` values.
        match (settings["resample"].as_u64(), settings["interpolation"].as_str()) {
            (Some(0), _) | (None, Some("nearest")) => Filter::Nearest,
            (Some(1), _) | (None, Some("lanczos")) => Filter::Lanczos,
            (Some(3), _) | (None, Some("bicubic")) => Filter::Bicubic,
            (Some(4), _) | (None, Some("box")) => Filter::Box,
            (Some(5), _) | (None, Some("hamming")) => Filter::Hamming,
            (None, Some("linear")) => Filter::Linear,
            _ => Filter::Bilinear,
        }
    }

    /// Mean and standard deviation of each channel, for values from 0 to 1.
    pub(crate) fn normalization(&self, channels: u32) -> [Vec<f32>; 2] {
        let settings = &self.find_settings(&COLOR_KEYS).value;
        let values = |names: [&str; 2], imagenet: [f32; 3], identity: f32| {
            let found = names.iter().map(|name| &settings[*name]).find(|it| !it.is_null());
            let values = match found.map(parse_floats) {
                _ if settings["do_normalize"] == false => vec![identity],
                Some(values) => values.into_iter().map(|it| it as f32).collect(),
                // MobileViT, recognizable by this setting, does not normalize.
                None if channels == 3
                    && settings[FLIP_KEY].is_null()
                    && settings["do_rescale"] != false =>
                {
                    imagenet.into()
                }
                None => vec![identity],
            };
            if values.len() == 1 { values.repeat(channels as usize) } else { values }
        };
        let mean = values(["image_mean", "mean"], IMAGENET_MEAN, 0.0);
        let std = values(["image_std", "std"], IMAGENET_STD, 1.0);
        // The upper end of the model's input range before normalization.
        let factor = if settings["do_rescale"] == false {
            255.0
        } else {
            255.0 * settings["rescale_factor"].as_f64().unwrap_or(1.0 / 255.0)
        };
        [mean, std].map(|values| values.iter().map(|it| it / factor as f32).collect())
    }

    /// Returns whether the model expects the channel order BGR.
    pub(crate) fn is_bgr(&self) -> bool {
        self.find_settings(&COLOR_KEYS).value[FLIP_KEY] == true
    }

    /// Describes the preprocessing and its sources for the user.
    pub(crate) fn describe(&self, input: &InputSpec) -> String {
        let InputSpec { height, width, .. } = input;
        let filter = format!("{:?}", input.filter).to_lowercase();
        let size = match input.effective_resize() {
            Resize::Exact([height, width]) => format!("{width}x{height}"),
            Resize::Shorter(side) => format!("a shorter side of {side}"),
        };
        let [mean, std] = self.normalization(input.channels);
        let [black, white] = [0.0, 1.0].map(|value| {
            ((value - mean.first().unwrap_or(&0.0)) / std.first().unwrap_or(&1.0) * 10.0).round()
                / 10.0
        });
        let order = if self.is_bgr() { ", BGR" } else { "" };
        let size_source = self.find_settings(&SIZE_KEYS).source;
        let color_source = self.find_settings(&COLOR_KEYS).source;
        format!(
            "images resized to {size} ({filter}), center crop of {width}x{height} \
             ({size_source}), pixel values from {black} to {white}{order} ({color_source})"
        )
    }
}

/// Parses a scalar or an array of numbers.
pub(crate) fn parse_floats(value: &Value) -> Vec<f64> {
    let all = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    all.iter().flat_map(Value::as_f64).collect()
}

fn number(value: &Value) -> Option<u32> {
    value.as_u64().and_then(|number| number.try_into().ok())
}

/// Parses `[height, width]` from a scalar, an object, or the last two entries of an array.
fn parse_size(value: &Value) -> Option<[u32; 2]> {
    let [height, width] = match value {
        Value::Number(_) => [value; 2],
        Value::Array(dimensions) => dimensions.last_chunk::<2>()?.each_ref(),
        _ => [&value["height"], &value["width"]],
    };
    Some([number(height)?, number(width)?])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn resizing_follows_the_settings() {
        let any = [None, Some(3), None, None];
        let fixed = |side| [Some(1), Some(3), Some(side), Some(side)];
        let shorter = Resize::Shorter;
        for (settings, graph, side, resize) in [
            (Value::Null, any, 224, shorter(256)),
            (Value::Null, fixed(288), 288, shorter(329)),
            // As in google/vit-base-patch16-224, microsoft/resnet-50, CLIP, DeiT, ConvNeXt and
            // DINOv2.
            (json!({"size": {"height": 224, "width": 224}}), any, 224, Resize::Exact([224; 2])),
            (json!({"size": 224}), any, 224, Resize::Exact([224; 2])),
            (json!({"size": 224, "crop_pct": 0.875}), any, 224, shorter(256)),
            (json!({"size": 224, "crop_size": 224}), any, 224, shorter(224)),
            (
                json!({"size": {"height": 256, "width": 256}, "crop_size": {"height": 224, "width": 224}}),
                any,
                224,
                Resize::Exact([256; 2]),
            ),
            (json!({"size": {"shortest_edge": 224}, "crop_pct": 0.875}), any, 224, shorter(256)),
            (
                json!({"size": {"shortest_edge": 256}, "crop_size": {"height": 224, "width": 224}}),
                any,
                224,
                shorter(256),
            ),
            (
                json!({"size": {"shortest_edge": 256}, "crop_size": 224}),
                fixed(112),
                112,
                shorter(128),
            ),
            // As in timm.
            (json!({"input_size": [3, 224, 224], "crop_pct": 0.95}), any, 224, shorter(235)),
            (json!({"input_size": [3, 240, 240]}), any, 240, shorter(274)),
            (
                json!({"input_size": [3, 224, 224], "crop_mode": "squash"}),
                any,
                224,
                Resize::Exact([256; 2]),
            ),
        ] {
            let sources = [Sourced { value: settings.clone(), source: "" }];
            let found = Preprocessor(&sources).input(&graph).expect("valid");
            let expected = (side, side, Some(resize));
            assert_eq!((found.height, found.width, found.resize), expected, "{settings}");
        }
    }

    #[test]
    fn normalization_comes_from_the_first_source_that_sets_it() {
        let normalization = |settings: Value, channels| {
            let sources = [json!({"size": 9}), settings, json!({"mean": 7, "std": 7})]
                .map(|value| Sourced { value, source: "" });
            Preprocessor(&sources).normalization(channels)
        };
        assert_eq!(normalization(json!({"do_normalize": false}), 3), [vec![0.0; 3], vec![1.0; 3]]);
        assert_eq!(normalization(json!({}), 3), [vec![7.0; 3], vec![7.0; 3]]);
        let [mean, std] = normalization(
            json!({"image_mean": [0.5], "image_std": [0.25], "do_rescale": false}),
            1,
        );
        assert!((mean[0] - 0.5 / 255.0).abs() < 1e-9 && (std[0] - 0.25 / 255.0).abs() < 1e-9);
    }
}
