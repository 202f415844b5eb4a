//! Interprets settings that name no image processor class of `transformers`: timm's configuration,
//! a handwritten `preprocessor_config.json`, and the hints that [`super::super::exporters`]
//! collects.

use dlc_image::{Formula, Rounding, Scaling};
use dlc_model::manifest::Resize;
use dlc_model::onnx::Prologue;

use super::classes::IMAGENET;
use super::colors::Colors;
use super::layout::{Fill, GraphSides, Layout, enlarge};
use super::settings::{PreprocessingError, Settings, Size};

/// Input size in pixels if neither the graph nor the settings give one.
const DEFAULT_SIDE: u32 = 224;
/// The usual center crop, as a fraction of the shorter side (224 / 256).
pub(super) const DEFAULT_CROP_FRACTION: f64 = 0.875;

/// Derives the resize and the crop from settings that name no image processor class.
pub(super) fn layout(settings: &Settings, graph: GraphSides) -> Result<Layout, PreprocessingError> {
    if settings.is_empty() {
        return Ok(guess_layout(graph));
    }
    let is_cropped = settings.flag("do_center_crop", true)?;
    let crop = if is_cropped { settings.sides("crop_size", None)? } else { None };
    if !settings.flag("do_resize", true)? {
        return Ok(Layout::of_step(None, crop));
    }
    match settings.size("size", None)? {
        Some(Size::Within(sides)) => return Ok(Layout::within(sides, crop)),
        Some(Size::Shorter(side)) if !is_cropped && !settings.has("crop_pct") => {
            return Ok(Layout::covering(side));
        }
        _ => {}
    }
    let resize = read_resize(settings, crop.is_some())?;
    let resized_sides = resize.map(|resize| match resize {
        Resize::Shorter(side) => [side; 2],
        Resize::Exact(sides) => sides,
    });
    let configured = crop.or(resized_sides).unwrap_or([DEFAULT_SIDE; 2]);
    let stretched = Layout::stretch(configured, graph);
    if settings.flag("letterbox", false)? {
        return Ok(stretched.letterboxed());
    }
    if settings.flag("pad_to_white_square", false)? {
        return Ok(stretched.after_white_square());
    }
    let layout = resize.map_or(stretched.clone(), |resize| Layout::crop(resize, configured, graph));
    // `input_size` marks timm's configuration, which omits `crop_pct` if it has the default value.
    let default_fraction = settings.has("input_size").then_some(DEFAULT_CROP_FRACTION);
    let mode = read_crop_mode(settings)?;
    let fraction = settings.factor("crop_pct", None)?.or(default_fraction);
    let Some(fraction) = fraction.filter(|_| crop.is_none() || mode != CropMode::Center) else {
        return Ok(layout);
    };
    let is_rectangle = configured[0] != configured[1] && !settings.is_processor_file();
    Ok(crop_fraction(stretched, fraction, mode, is_rectangle))
}

/// Returns a layout whose tensor has the size of `stretched`, and is `fraction` of the resized
/// image. If `is_rectangle`, an image covers that size, rather than a square around it.
fn crop_fraction(stretched: Layout, fraction: f64, mode: CropMode, is_rectangle: bool) -> Layout {
    let sides = stretched.sides();
    let enlarged = sides.map(|side| enlarge(side, fraction));
    // This is the arithmetic of timm's `ResizeKeepRatio`.
    let scaling =
        Scaling { formula: Formula::Ratio, rounding: Rounding::Even, ..Scaling::default() };
    match mode {
        CropMode::Squash => stretched.with_resize(Resize::Exact(enlarged)),
        CropMode::Border => {
            Layout::of_step(Some(Scaling { within: Some(enlarged), ..scaling }), Some(sides))
                .with_fill(Fill::RoundedMean)
        }
        // timm and Keras scale an image until it covers a rectangle.
        CropMode::Center if is_rectangle => {
            Layout::of_step(Some(Scaling { cover: Some(enlarged), ..scaling }), Some(sides))
        }
        CropMode::Center => stretched.with_crop_fraction(fraction),
    }
}

/// Guesses the resize and the crop of a model that comes without preprocessing settings.
fn guess_layout(graph: GraphSides) -> Layout {
    let layout = Layout::stretch(graph.map(|side| side.unwrap_or(DEFAULT_SIDE)), graph);
    // Models with a rectangular input are usually trained on stretched, uncropped images.
    if layout.sides()[0] != layout.sides()[1] {
        return layout;
    }
    layout.with_crop_fraction(DEFAULT_CROP_FRACTION)
}

fn read_resize(settings: &Settings, has_crop: bool) -> Result<Option<Resize>, PreprocessingError> {
    Ok(match settings.size("size", None)? {
        Some(Size::Integer(side)) if has_crop => Some(Resize::Shorter(side)),
        Some(Size::Integer(_)) if !settings.flag("default_to_square", true)? => {
            return Err(settings.refuse("default_to_square", "true, unless there is a `crop_size`"));
        }
        Some(Size::Integer(side)) => Some(Resize::Exact([side; 2])),
        Some(Size::Exact(sides)) => Some(Resize::Exact(sides)),
        Some(Size::Shorter(side)) => Some(Resize::Shorter(side)),
        // The processor classes round such a size differently, so it is ambiguous without a class.
        Some(Size::Bounded { .. }) => {
            return Err(settings.refuse(
                "size",
                "without `longest_edge`, unless the file has `image_processor_type`",
            ));
        }
        Some(Size::Within(_)) | None => settings.sides("input_size", None)?.map(Resize::Exact),
    })
}

/// How timm resizes an image before its crop.
#[derive(Clone, Copy, PartialEq)]
enum CropMode {
    /// The image covers the crop.
    Center,
    /// The image is stretched.
    Squash,
    /// The image fits into the crop, and is padded.
    Border,
}

fn read_crop_mode(settings: &Settings) -> Result<CropMode, PreprocessingError> {
    match settings.get("crop_mode") {
        mode if mode == "center" || mode.is_null() => Ok(CropMode::Center),
        mode if mode == "squash" => Ok(CropMode::Squash),
        mode if mode == "border" => Ok(CropMode::Border),
        _ => Err(settings.refuse("crop_mode", "center, squash or border")),
    }
}

/// Derives the normalization and the channel order. Settings without statistics get
/// ImageNet's statistics, unless the graph has a normalization of its own.
pub(super) fn colors(
    settings: &Settings,
    channels: usize,
    graph: &Prologue,
) -> Result<Colors, PreprocessingError> {
    let mut colors = Colors::identity(channels);
    colors.is_bgr = settings.flag("do_flip_channel_order", false)?;
    if !settings.flag("do_normalize", true)? {
        return colors.rescaled(settings);
    }
    // Default to ImageNet's statistics, but only for RGB values from 0 to 1.
    if channels == 3
        && (graph.normalization.is_none() || settings.get("do_normalize") == true)
        && !settings.has("do_flip_channel_order")
        && settings.flag("do_rescale", true)?
    {
        colors.mean = IMAGENET.mean.into();
        colors.std = IMAGENET.std.into();
    }
    let read = |key, timm_key| {
        settings.per_channel(if settings.has(key) { key } else { timm_key }, None, channels)
    };
    colors.mean = read("image_mean", "mean")?.unwrap_or(colors.mean);
    colors.std = read("image_std", "std")?.unwrap_or(colors.std);
    colors.rescaled(settings)
}
