//! Reads the settings of one source, and refuses names and values that it does not understand.
//!
//! A source is one place with image preprocessing settings, such as `preprocessor_config.json` or
//! the metadata of an ONNX file. Its class is the image processor of `transformers` that it names,
//! if any, such as `ViTImageProcessor`.

use dlc_model::manifest::Filter;
use serde_json::Value;

use super::classes::{CLASSES, Class, Family};
use super::{HUGGING_FACE_CONFIG, PROCESSOR_CONFIG, Sourced};
use crate::conflict::Source;

/// The settings that name the image processor class, in order of precedence.
const CLASS_KEYS: [&str; 2] = ["image_processor_type", "feature_extractor_type"];
/// The settings that the configuration of any Hugging Face image processor may have.
const COMMON_KEYS: [&str; 13] = [
    "do_resize",
    "size",
    "default_to_square",
    "resample",
    "do_center_crop",
    "crop_size",
    "do_rescale",
    "rescale_factor",
    "do_normalize",
    "image_mean",
    "image_std",
    "do_pad",
    "pad_size",
];
/// dlc's own setting, for a crop whose margin is rounded as in torchvision.
pub(super) const ROUNDING_KEY: &str = "torchvision_crop";
/// The further settings that are allowed in a configuration that names no image processor class.
const CLASSLESS_KEYS: [&str; 8] = [
    "input_size",
    "crop_pct",
    "crop_mode",
    "letterbox",
    "interpolation",
    "mean",
    "std",
    "do_flip_channel_order",
];
/// Settings that do not change the pixels of a single RGB image.
const IRRELEVANT_KEYS: [&str; 16] = [
    "_processor_class",
    "_valid_kwargs_names",
    "_valid_processor_keys",
    "data_format",
    "device",
    "disable_grouping",
    "do_convert_annotations",
    "do_convert_rgb",
    "do_reduce_labels",
    "format",
    "image_seq_length",
    "input_data_format",
    "pad_and_return_pixel_mask",
    "processor_class",
    "reduce_labels",
    "return_tensors",
];

/// Pillow's filters, in the order of their `Resampling` values.
const PILLOW_FILTERS: [(&str, Filter); 6] = [
    ("nearest", Filter::Nearest),
    ("lanczos", Filter::Lanczos),
    ("bilinear", Filter::Bilinear),
    ("bicubic", Filter::Bicubic),
    ("box", Filter::Box),
    ("hamming", Filter::Hamming),
];

/// The value of a setting such as `size`, in pixels.
#[derive(Clone, Copy)]
pub(super) enum Size {
    /// An integer, whose meaning depends on the image processor class.
    Integer(u32),
    /// `height` and `width`, or the last two entries of an array.
    Exact([u32; 2]),
    /// The length of the shorter side, from `shortest_edge`.
    Shorter(u32),
    /// The shorter side and a bound on the longer side, from `shortest_edge` and `longest_edge`.
    Bounded { shorter: u32, longer: u32 },
    /// The bounds of both sides, from `max_height` and `max_width`.
    Within([u32; 2]),
}

/// The preprocessing settings from one source, such as `preprocessor_config.json`.
///
/// A method that reads a setting fails if its value has another type. It returns `None` for
/// `null`, and its default only if the setting is absent, as `transformers` does.
pub(super) struct Settings<'a> {
    values: &'a Value,
    /// Where the settings were found.
    pub(super) source: Source,
    /// The processor class that the source names.
    pub(super) class: Option<&'static Class>,
}

impl<'a> Settings<'a> {
    /// Looks up the image processor class that the settings name. Fails on an unknown class, or on
    /// an unknown setting in a Hugging Face processor's file.
    pub(super) fn new(
        Sourced { value: values, source }: &'a Sourced<Value>,
    ) -> Result<Settings<'a>, PreprocessingError> {
        let mut settings = Settings { values, source: *source, class: None };
        settings.class = settings.find_class()?;
        // The other sources are written by us, or mix in unrelated metadata as timm's does.
        if settings.is_processor_file() {
            settings.check_names()?;
        }
        Ok(settings)
    }

    fn find_class(&self) -> Result<Option<&'static Class>, PreprocessingError> {
        let Some(name) = CLASS_KEYS.iter().map(|key| self.get(key)).find(|name| !name.is_null())
        else {
            return Ok(None);
        };
        match name.as_str().and_then(Class::find) {
            Some(class) => Ok(Some(class)),
            None if name.as_str().is_some_and(Class::is_generic) && self.is_complete() => Ok(None),
            None => Err(PreprocessingError::UnknownClass {
                file: self.source.to_string(),
                class: name.to_string(),
                choices: CLASSES.iter().map(|class| class.name).collect(),
            }),
        }
    }

    /// Returns whether the settings leave neither the size nor the normalization to a class.
    fn is_complete(&self) -> bool {
        let has_statistics = self.has("image_mean") && self.has("image_std");
        (self.has("size") || self.get("do_resize") == false)
            && (has_statistics || self.get("do_normalize") == false)
    }

    fn check_names(&self) -> Result<(), PreprocessingError> {
        let own_keys = self.class.map_or(&CLASSLESS_KEYS[..], |class| class.family.settings());
        let choices = [&COMMON_KEYS, own_keys, &[ROUNDING_KEY]].concat();
        let Some(entries) = self.values.as_object() else { return Ok(()) };
        let is_clip = self.class.is_some_and(|class| class.name == "CLIP");
        for (key, value) in entries {
            let key = key.as_str();
            let is_known = choices.contains(&key)
                || CLASS_KEYS.contains(&key)
                || IRRELEVANT_KEYS.contains(&key)
                || value.is_null()
                // Some versions of CLIP's and BiT's processors saved this default.
                || (key == "use_square_size" && (*value == false || is_clip));
            if !is_known {
                return Err(PreprocessingError::UnknownSetting {
                    file: self.source.to_string(),
                    setting: key.into(),
                    choices,
                });
            }
        }
        Ok(())
    }

    /// Returns whether the source is a file of a Hugging Face processor.
    pub(super) fn is_processor_file(&self) -> bool {
        matches!(self.source, Source::File(HUGGING_FACE_CONFIG | PROCESSOR_CONFIG))
    }

    /// Returns whether the source has no settings at all.
    pub(super) fn is_empty(&self) -> bool {
        self.values.is_null()
    }

    /// Returns the value of a setting, or `null`.
    pub(super) fn get(&self, key: &str) -> &'a Value {
        &self.values[key]
    }

    /// Returns whether the source has a value other than `null` for a setting.
    pub(super) fn has(&self, key: &str) -> bool {
        !self.get(key).is_null()
    }

    /// Returns whether the source decides any of these settings, by naming it or through its class.
    pub(super) fn decides(&self, keys: &[&str]) -> bool {
        self.class.is_some() || keys.iter().any(|key| self.has(key))
    }

    /// Returns the settings as they were written.
    pub(super) fn to_map(&self) -> serde_json::Map<String, Value> {
        self.values.as_object().cloned().unwrap_or_default()
    }

    /// Returns the error for a value that we cannot reproduce. `expected` names the choices.
    pub(super) fn refuse(&self, key: &'static str, expected: &'static str) -> PreprocessingError {
        PreprocessingError::UnsupportedValue {
            file: self.source.to_string(),
            setting: key,
            value: self.values.get(key).map_or("left at its default".into(), Value::to_string),
            expected,
        }
    }

    fn read<T>(
        &self,
        key: &'static str,
        default: Option<T>,
        expected: &'static str,
        parse: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<Option<T>, PreprocessingError> {
        match self.values.get(key) {
            None => Ok(default),
            Some(Value::Null) => Ok(None),
            Some(value) => parse(value).map(Some).ok_or_else(|| self.refuse(key, expected)),
        }
    }

    /// Reads a Boolean, or returns `default` if it is absent. An explicit `null` means false if the
    /// settings name an image processor class, as in `transformers`, and otherwise `default`.
    pub(super) fn flag(
        &self,
        key: &'static str,
        default: bool,
    ) -> Result<bool, PreprocessingError> {
        let flag = self.read(key, Some(default), "true or false", Value::as_bool)?;
        Ok(flag.unwrap_or(default && self.class.is_none()))
    }

    /// Reads a positive number.
    pub(super) fn factor(
        &self,
        key: &'static str,
        default: Option<f64>,
    ) -> Result<Option<f64>, PreprocessingError> {
        let parse = |value: &Value| value.as_f64().filter(|factor| *factor > 0.0);
        self.read(key, default, "a positive number", parse)
    }

    /// Reads a positive integer.
    pub(super) fn pixels(
        &self,
        key: &'static str,
        default: Option<u32>,
    ) -> Result<Option<u32>, PreprocessingError> {
        self.read(key, default, "a positive integer", parse_pixels)
    }

    /// Reads a size in any of its notations.
    pub(super) fn size(
        &self,
        key: &'static str,
        default: Option<Size>,
    ) -> Result<Option<Size>, PreprocessingError> {
        let expected = "a positive integer, `height` and `width`, `shortest_edge`, or `max_height` \
                        and `max_width`";
        self.read(key, default, expected, parse_size)
    }

    /// Reads `[height, width]`. An integer is a square.
    pub(super) fn sides(
        &self,
        key: &'static str,
        default: Option<u32>,
    ) -> Result<Option<[u32; 2]>, PreprocessingError> {
        let parse = |value: &Value| match parse_size(value)? {
            Size::Integer(side) => Some([side; 2]),
            Size::Exact(sides) => Some(sides),
            Size::Shorter(_) | Size::Bounded { .. } | Size::Within(_) => None,
        };
        let expected = "a positive integer, or `height` and `width`";
        self.read(key, default.map(|side| [side; 2]), expected, parse)
    }

    /// Reads one number per channel. A single number applies to all channels.
    pub(super) fn per_channel(
        &self,
        key: &'static str,
        default: Option<[f32; 3]>,
        channels: usize,
    ) -> Result<Option<Vec<f32>>, PreprocessingError> {
        let expected = "a number, or one number for each channel of the model's input";
        let parse = |value: &Value| {
            let entries = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            entries.iter().map(|entry| Some(entry.as_f64()? as f32)).collect()
        };
        match self.read(key, default.map(Vec::from), expected, parse)? {
            Some(values) if values.len() == 1 => Ok(Some(values.repeat(channels))),
            Some(values) if values.len() != channels => Err(self.refuse(key, expected)),
            values => Ok(values),
        }
    }

    /// Reads the resampling filter from `resample`, or also from `interpolation` if the settings
    /// name no image processor class.
    pub(super) fn filter(&self) -> Result<Filter, PreprocessingError> {
        let by_number = |value: &Value| Some(PILLOW_FILTERS.get(value.as_u64()? as usize)?.1);
        let by_name = |value: &Value| {
            let mut filters = PILLOW_FILTERS.into_iter().chain([("linear", Filter::Linear)]);
            filters.find(|(name, _)| value == name).map(|(_, filter)| filter)
        };
        let numbers = "0 (nearest), 1 (lanczos), 2 (bilinear), 3 (bicubic), 4 (box) or 5 (hamming)";
        let names = "nearest, lanczos, bilinear, bicubic, box, hamming or linear";
        let filter = match (self.read("resample", None, numbers, by_number)?, self.class) {
            (Some(filter), _) => filter,
            (None, Some(class)) => class.resample,
            (None, None) => self.read("interpolation", None, names, by_name)?.unwrap_or_default(),
        };
        match (self.class.map(|class| class.family), filter) {
            // RF-DETR resizes without antialiasing, which `Filter::Linear` stands for.
            (Some(Family::RfDetr), Filter::Bilinear) => Ok(Filter::Linear),
            (Some(Family::RfDetr), _) => Err(self.refuse("resample", "2 (bilinear)")),
            (_, filter) => Ok(filter),
        }
    }
}

fn parse_pixels(value: &Value) -> Option<u32> {
    value.as_u64().filter(|pixels| *pixels > 0)?.try_into().ok()
}

fn parse_size(value: &Value) -> Option<Size> {
    let entries = match value {
        Value::Object(entries) => entries,
        Value::Array(sides) => {
            let [height, width] = sides.last_chunk()?;
            return Some(Size::Exact([parse_pixels(height)?, parse_pixels(width)?]));
        }
        _ => return parse_pixels(value).map(Size::Integer),
    };
    let count = entries.values().filter(|entry| !entry.is_null()).count();
    if let (2, Some(height), Some(width)) =
        (count, parse_pixels(&value["max_height"]), parse_pixels(&value["max_width"]))
    {
        return Some(Size::Within([height, width]));
    }
    let keys = ["height", "width", "shortest_edge", "longest_edge"];
    match (count, keys.map(|key| parse_pixels(&value[key]))) {
        (2, [Some(height), Some(width), ..]) => Some(Size::Exact([height, width])),
        (1, [.., Some(shorter), _]) => Some(Size::Shorter(shorter)),
        (2, [.., Some(shorter), Some(longer)]) => Some(Size::Bounded { shorter, longer }),
        _ => None,
    }
}

/// Why the preprocessing that a file describes cannot be reproduced.
#[derive(Debug, thiserror::Error)]
pub enum PreprocessingError {
    /// The file names a processor class that is not in our table.
    #[error(
        "the processor class {class} in {file} is not supported. The supported classes are {}, \
         each followed by ImageProcessor",
        .choices.join(", ")
    )]
    UnknownClass {
        /// The file's name.
        file: String,
        /// The name of the class, in quotes.
        class: String,
        /// The supported classes.
        choices: Vec<&'static str>,
    },
    /// The file has a setting that may change the pixels in a way that we do not know.
    #[error(
        "the setting {setting:?} in {file} is unknown. The known settings are {}",
        .choices.join(", ")
    )]
    UnknownSetting {
        /// The file's name.
        file: String,
        /// The name of the setting.
        setting: String,
        /// The settings that this file may have.
        choices: Vec<&'static str>,
    },
    /// A setting has a value that is invalid, or that a manifest cannot express.
    #[error("the setting {setting:?} in {file} is {value}, but must be {expected}")]
    UnsupportedValue {
        /// The file's name.
        file: String,
        /// The name of the setting.
        setting: &'static str,
        /// The value, as JSON.
        value: String,
        /// The supported values.
        expected: &'static str,
    },
}
