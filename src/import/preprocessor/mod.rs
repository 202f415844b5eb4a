//! Derives a model's image preprocessing (resize, crop, normalization) from exporter metadata.
//!
//! This is only for ONNX files that come without Python code, so that dlc cannot run the original
//! preprocessing to observe it. A source is one place with settings, such as a JSON file, the ONNX
//! metadata or a guess.
//!
//! The setting names come from Hugging Face `transformers` and timm. A processor file that names
//! its class, such as `ViTImageProcessor`, gives the same tensor as in `transformers`, or is
//! refused.
//!
//! | module | purpose |
//! |---|---|
//! | `settings` | reads the settings of one source, and refuses unknown ones |
//! | `classes` | the processor classes and their defaults |
//! | `with_class` | what the settings mean for a class |
//! | `without_class` | what they mean in all other sources |
//! | `layout` | the resulting resize and crop |
//! | `colors` | the resulting pixel values |

mod classes;
mod colors;
mod layout;
mod settings;
mod with_class;
mod without_class;

use dlc_model::manifest::InputSpec;
use serde_json::Value;

use self::colors::Colors;
use self::layout::{GraphSides, Layout};
pub use self::settings::PreprocessingError;
use self::settings::Settings;
use crate::directory::{ModelDirectory, ReadError};

/// The configuration file of a Hugging Face image processor.
const HUGGING_FACE_CONFIG: &str = "preprocessor_config.json";
/// The configuration file of a processor for images and text.
const PROCESSOR_CONFIG: &str = "processor_config.json";

/// The settings that determine the input size. They are all taken from the same file or other
/// source of metadata.
const SIZE_KEYS: [&str; 5] = ["size", "crop_size", "input_size", "crop_pct", "letterbox"];
const FILTER_KEYS: [&str; 2] = ["resample", "interpolation"];
const COLOR_KEYS: [&str; 8] = [
    "image_mean",
    "image_std",
    "mean",
    "std",
    "do_normalize",
    "do_rescale",
    "rescale_factor",
    "do_flip_channel_order",
];

/// The prefix of [`Sourced::source`] for settings that are guessed instead of read from the model's
/// files.
const GUESS: &str = "a guess";
/// An empty preprocessing configuration, which yields the ImageNet defaults. It is used for the
/// settings that none of the model's configurations specifies.
static NO_SETTINGS: Sourced<Value> =
    Sourced { value: Value::Null, source: "a guess, as for ImageNet" };

/// A piece of metadata, and where it was found.
pub(crate) struct Sourced<T> {
    /// The metadata.
    pub(crate) value: T,
    /// Where the metadata was found, for messages: a file name, or a phrase such as "as in YOLO".
    pub(crate) source: &'static str,
}

impl<T> Sourced<T> {
    /// Pairs `value` with its `source`, or returns `None` if there is no value.
    pub(crate) fn new(value: Option<T>, source: &'static str) -> Option<Sourced<T>> {
        Some(Sourced { value: value?, source })
    }
}

/// Reads the settings of a Hugging Face image processor. As in `transformers`, those inside
/// `processor_config.json` replace `preprocessor_config.json`.
///
/// # Errors
/// The file is unreadable, or its settings are not a JSON object.
pub(crate) fn read_processor_file(
    directory: &ModelDirectory,
) -> Result<Option<Sourced<Value>>, ReadError> {
    let (value, source) = match &directory.read_json(PROCESSOR_CONFIG)?["image_processor"] {
        Value::Null => (directory.read_json(HUGGING_FACE_CONFIG)?, HUGGING_FACE_CONFIG),
        nested => (nested.clone(), PROCESSOR_CONFIG),
    };
    let settings = serde_json::from_value::<Option<serde_json::Map<_, _>>>(value)
        .map_err(|cause| ReadError::InvalidJson { name: source.into(), cause })?;
    Ok(Sourced::new(settings.map(Value::Object), source))
}

/// How an image becomes a model's input tensor. `input`, `mean` and `std` go into the manifest.
#[derive(Debug)]
pub(crate) struct Preprocessing {
    pub(crate) input: InputSpec,
    pub(crate) mean: Vec<f32>,
    pub(crate) std: Vec<f32>,
    /// Tells the user the steps, and where each comes from or that it is a guess.
    pub(crate) description: String,
    /// Whether the size or the normalization is a guess.
    pub(crate) is_guess: bool,
}

impl Preprocessing {
    /// Derives the preprocessing from `sources`, which are in order of precedence. The size, the
    /// filter and the colors each come from the first source that has any setting for them, or that
    /// names an image processor class of `transformers`.
    ///
    /// `graph` is the model's input shape in NCHW order, with `None` for dynamic dimensions. Fixed
    /// dimensions override the settings.
    ///
    /// # Errors
    /// The graph does not take images, or the settings are unknown or cannot be reproduced.
    pub(crate) fn resolve(
        sources: &[Sourced<Value>],
        graph: &[Option<u64>],
    ) -> Result<Preprocessing, InputError> {
        let (channels, sides) = split_shape(graph)?;
        let sources = sources.iter().map(Settings::new);
        let sources = sources.collect::<Result<Vec<_>, _>>()?;
        sources.iter().try_for_each(check_steps)?;
        let guess = Settings::new(&NO_SETTINGS)?;
        let find = |keys: &[&str]| {
            let has_any = |settings: &Settings| keys.iter().any(|key| settings.has(key));
            let mut sources = sources.iter();
            sources.find(|settings| settings.class.is_some() || has_any(settings)).unwrap_or(&guess)
        };
        let size_settings = find(&SIZE_KEYS);
        let color_settings = find(&COLOR_KEYS);
        let layout = derive_layout(size_settings, sides)?;
        let colors = derive_colors(color_settings, channels)?;
        let input = InputSpec {
            channels,
            height: layout.sides[0],
            width: layout.sides[1],
            fit: layout.fit,
            resize: layout.resize,
            multiple_of: layout.multiple_of,
            filter: find(&FILTER_KEYS).filter()?,
            rounds_down: size_settings.is_processor_file() && layout.resize.is_some(),
            is_bgr: colors.is_bgr,
            ..InputSpec::default()
        };
        let description = format!(
            "{} ({}{}), {} ({})",
            layout.describe(&input),
            size_settings.source,
            layout.describe_override().map(|text| format!(", {text}")).unwrap_or_default(),
            colors.describe(),
            color_settings.source,
        );
        let is_guess =
            size_settings.source.starts_with(GUESS) || color_settings.source.starts_with(GUESS);
        Ok(Preprocessing { input, mean: colors.mean, std: colors.std, description, is_guess })
    }
}

/// Splits an NCHW input shape into the number of channels, and the height and width.
fn split_shape(graph: &[Option<u64>]) -> Result<(u32, GraphSides), InputError> {
    let [_, channels, height, width] = *graph else {
        return Err(InputError::Rank(graph.len()));
    };
    let channels = match channels {
        Some(1) => 1,
        None | Some(3) => 3,
        Some(_) => return Err(InputError::Channels),
    };
    // The manifest's validation reports a side that is too long.
    let saturate = |side: u64| side.try_into().unwrap_or(u32::MAX);
    Ok((channels, [height, width].map(|side| side.map(saturate))))
}

/// Fails if the `settings` skip the resize, or pad to a fixed size.
fn check_steps(settings: &Settings) -> Result<(), PreprocessingError> {
    if !settings.flag("do_resize", true)? {
        return Err(settings.refuse("do_resize", "true"));
    }
    // Without `pad_size`, transformers pads to the largest image of a batch. That has no effect
    // here, because each image is preprocessed alone.
    if settings.has("pad_size") && settings.get("do_pad") != false {
        return Err(settings.refuse("pad_size", "null, because images are not padded"));
    }
    Ok(())
}

fn derive_layout(settings: &Settings, graph: GraphSides) -> Result<Layout, PreprocessingError> {
    let layout = match settings.class {
        Some(class) => with_class::layout(settings, class, graph)?,
        None => without_class::layout(settings, graph)?,
    };
    if layout.needs_padding() {
        let key = if settings.has("crop_pct") { "crop_pct" } else { "crop_size" };
        return Err(settings.refuse(key, "such that the crop is no larger than the resized image"));
    }
    Ok(layout)
}

fn derive_colors(settings: &Settings, channels: u32) -> Result<Colors, PreprocessingError> {
    let colors = match settings.class {
        Some(class) => with_class::colors(settings, class, channels as usize)?,
        None => without_class::colors(settings, channels as usize)?,
    };
    Ok(Colors { is_bgr: colors.is_bgr && channels == 3, ..colors })
}

/// Why images cannot be turned into the input of a model.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// The configuration files describe a preprocessing that we cannot reproduce.
    #[error(
        "{0}. Correct that, measure the preprocessing with `dlc.Model.from_onnx` in Python, or \
         describe the preprocessing of NAME.onnx in a manifest NAME.toml \
         beside it. Without that file, `models show NAME.onnx` prints a manifest to start from"
    )]
    Preprocessing(#[from] PreprocessingError),
    /// The input has this many dimensions instead of four.
    #[error(
        "the model takes an input with {0} dimensions instead of [batch, channels, height, \
         width]: use `dlc.Model.from_onnx` in Python, which measures the input"
    )]
    Rank(usize),
    /// The input is neither grayscale nor RGB.
    #[error(
        "the model does not take 1 or 3 channels: export it with an input of shape [batch, 3, \
         height, width]"
    )]
    Channels,
}

#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod tests;
