//! Derives a model's image preprocessing (resize, crop, normalization) from exporter metadata.
//!
//! This is for ONNX files, and for checkpoints that use a shipped graph. There dlc cannot run the
//! original preprocessing to observe it. A source is one place with settings, such as a JSON file,
//! the ONNX metadata or a guess.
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
//! | `geometry`, `values` | compare what all sources and the graph say about each of the two |

mod classes;
mod colors;
mod geometry;
mod layout;
mod proposal;
mod settings;
mod values;
mod with_class;
mod without_class;

use dlc_model::manifest::InputSpec;
use dlc_model::onnx::Prologue;
use serde_json::Value;

use self::layout::GraphSides;
pub use self::settings::PreprocessingError;
use self::settings::Settings;
use crate::conflict::{Conflict, SETTLE, Source};
use crate::directory::{ModelDirectory, ReadError};

/// The configuration file of a Hugging Face image processor.
const HUGGING_FACE_CONFIG: &str = "preprocessor_config.json";
/// The configuration file of a processor for images and text.
const PROCESSOR_CONFIG: &str = "processor_config.json";

/// An empty preprocessing configuration, which yields the ImageNet defaults. It is used for the
/// settings that none of the model's configurations specifies.
static NO_SETTINGS: Sourced<Value> =
    Sourced { value: Value::Null, source: Source::Guess("a guess, as for ImageNet") };

/// A piece of metadata, and where it was found.
pub(crate) struct Sourced<T> {
    /// The metadata.
    pub(crate) value: T,
    /// Where the metadata was found.
    pub(crate) source: Source,
}

impl<T> Sourced<T> {
    /// Pairs `value` with its `source`, or returns `None` if there is no value.
    pub(crate) fn new(value: Option<T>, source: Source) -> Option<Sourced<T>> {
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
    Ok(Sourced::new(settings.map(Value::Object), Source::File(source)))
}

/// How an image becomes a model's input tensor. `input`, `mean` and `std` go into the manifest.
#[derive(Debug)]
pub(crate) struct Preprocessing {
    pub(crate) input: InputSpec,
    pub(crate) mean: Vec<f32>,
    pub(crate) std: Vec<f32>,
    /// Tells the user the steps, and where each comes from or that it is a guess.
    pub(crate) description: String,
    /// If the size or the normalization is a guess, the `preprocessor_config.json` that states it.
    pub(crate) guess: Option<Value>,
}

/// All that is known about the preprocessing of a model.
pub(crate) struct Sources<'a> {
    /// What the model's files and metadata say. These sources must agree with each other and with
    /// the graph.
    pub(crate) stated: &'a [Sourced<Value>],
    /// What is usual for such a model, in order of precedence. It counts only where the stated
    /// sources and the graph are silent.
    pub(crate) assumed: &'a [Sourced<Value>],
    /// The model's input shape in NCHW order, with `None` for dynamic dimensions. Fixed dimensions
    /// override the settings.
    pub(crate) shape: &'a [Option<u64>],
    /// The preprocessing that the graph performs itself.
    pub(crate) prologue: Prologue,
}

/// The parsed [`Sources`].
struct Evidence<'a> {
    stated: Vec<Settings<'a>>,
    assumed: Vec<Settings<'a>>,
    guess: Settings<'a>,
    channels: u32,
    sides: GraphSides,
    prologue: Prologue,
}

impl<'a> Evidence<'a> {
    /// Returns the first assumption that decides any of these settings, or else ImageNet's.
    fn assumption(&self, keys: &[&str]) -> &Settings<'a> {
        self.assumed.iter().find(|settings| settings.decides(keys)).unwrap_or(&self.guess)
    }
}

impl Preprocessing {
    /// Derives the preprocessing. Each of the size, the filter, the pixel values and the channel
    /// order comes from the stated sources, or else from the graph, or else from an assumption.
    ///
    /// # Errors
    /// The graph does not take images, two sources contradict each other, or the settings are
    /// unknown or cannot be reproduced.
    pub(crate) fn resolve(sources: &Sources) -> Result<Preprocessing, InputError> {
        let (channels, sides) = split_shape(sources.shape)?;
        let evidence = Evidence {
            stated: sources.stated.iter().map(Settings::new).collect::<Result<_, _>>()?,
            assumed: sources.assumed.iter().map(Settings::new).collect::<Result<_, _>>()?,
            guess: Settings::new(&NO_SETTINGS)?,
            channels,
            sides,
            prologue: sources.prologue,
        };
        let layout = geometry::choose(&evidence)?;
        let colors = values::choose(&evidence)?;
        let description = format!(
            "{} ({}{}), {} ({})",
            layout.value.describe(),
            layout.source,
            layout.value.describe_override().map(|text| format!(", {text}")).unwrap_or_default(),
            colors.value.describe(),
            colors.source,
        );
        Ok(Preprocessing {
            guess: proposal::propose(&evidence, &layout, &colors),
            input: layout.value.to_input(channels, &colors.value),
            mean: colors.value.mean,
            std: colors.value.std,
            description,
        })
    }
}

/// Derives the preprocessing that the `stated` sources ask for, without a graph's own operators.
pub(crate) fn resolve_stated(
    stated: &[Sourced<Value>],
    shape: &[Option<u64>],
) -> Result<Preprocessing, InputError> {
    Preprocessing::resolve(&Sources { stated, assumed: &[], shape, prologue: Prologue::default() })
}

/// Returns whether two names, such as `ViTFeatureExtractor` and `ViTImageProcessorFast`, stand for
/// the same known image processor class.
pub(crate) fn is_same_class(first: &str, second: &str) -> bool {
    let find = |name| classes::Class::find(name).map(|class| class.name);
    find(first).is_some() && find(first) == find(second)
}

/// Returns the first of the `claims`, and fails unless all of them `agree` with each other.
fn unanimous<T>(
    claims: Vec<Sourced<T>>,
    agree: impl Fn(&T, &T) -> bool,
    describe: impl Fn(&T) -> String,
) -> Result<Option<Sourced<T>>, Conflict> {
    for (index, first) in claims.iter().enumerate() {
        for second in &claims[index + 1..] {
            if !agree(&first.value, &second.value) {
                let [first, second] = [first, second]
                    .map(|claim| (claim.source, format!("asks for {}", describe(&claim.value))));
                return Err(Conflict::new(first, second));
            }
        }
    }
    Ok(claims.into_iter().next())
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
    /// Two sources contradict each other.
    #[error("{0}. {SETTLE}")]
    Conflict(#[from] Conflict),
    /// The graph normalizes its input, but nothing says which values it takes.
    #[error(
        "its graph normalizes the pixels itself, but does not show which values it takes: put a \
         preprocessor_config.json beside it, with {{\"do_normalize\": false}} for values from 0 to \
         1, and also \"do_rescale\": false for values from 0 to 255"
    )]
    UnclearRange,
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
