//! Interprets a Hugging Face image processor's configuration that names its class, such as
//! `ViTImageProcessor`, as `transformers` does.

use dlc_image::{Extent, Formula, Rounding, Scaling, Window};
use dlc_model::manifest::Resize;

use super::classes::{Class, Family};
use super::colors::Colors;
use super::layout::{GraphSides, Layout, enlarge};
use super::settings::{PreprocessingError, Settings, Size};

/// The input size from which ConvNeXt stretches the image instead of cropping it.
const CONVNEXT_STRETCH_SIDE: u32 = 384;
const CONVNEXT_CROP_FRACTION: f64 = 0.875;
const POOLFORMER_CROP_FRACTION: f64 = 0.9;
const LEVIT_ENLARGEMENT: f64 = 256.0 / 224.0;
/// The default of DETR's setting `max_size`, which limits the longer side, in pixels.
const DETR_LONGER_SIDE: u32 = 1333;
const YOLOS_PATCH_SIDE: u32 = 16;

/// Derives the resize and the crop. `graph` has the height and width of the ONNX input, with `None`
/// for a dynamic side.
pub(super) fn layout(
    settings: &Settings,
    class: &Class,
    graph: GraphSides,
) -> Result<Layout, PreprocessingError> {
    if !settings.flag("do_resize", true)? {
        let crop = read_crop(settings, class, class.size)?;
        return pad_for_dpt(settings, class, Layout::of_step(None, crop));
    }
    let size = read_size(settings, class)?;
    let crop = read_crop(settings, class, size)?;
    let size = match class.family {
        Family::ConvNext => return convnext_layout(settings, size, graph),
        Family::Dpt => return dpt_layout(settings, class, size, crop, graph),
        Family::Levit | Family::PoolFormer if matches!(size, Size::Within(_)) => {
            return Err(settings.refuse("size", "`height` and `width`, or `shortest_edge`"));
        }
        Family::Levit => levit_size(size),
        Family::PoolFormer => poolformer_size(settings, size)?,
        _ => size,
    };
    let is_detector = class.family.is_detr() || class.family == Family::RtDetr;
    match (size, crop, graph) {
        (Size::Exact(sides), crop, _) => {
            Ok(Layout::crop(Resize::Exact(sides), crop.unwrap_or(sides), graph))
        }
        (Size::Shorter(side), Some(crop), _) => {
            Ok(Layout::crop(Resize::Shorter(side), crop, graph))
        }
        (_, None, [Some(height), Some(width)]) => Ok(Layout::forced([height, width])),
        (Size::Bounded { shorter, longer }, None, [None, None]) if shorter <= longer => {
            let multiple = (class.family == Family::Yolos).then_some(YOLOS_PATCH_SIDE);
            Ok(Layout::bounded([shorter, longer], multiple))
        }
        (Size::Bounded { shorter, longer }, Some(_), _) if shorter <= longer => {
            Ok(Layout::of_step(Layout::bounded([shorter, longer], None).scaling(), crop))
        }
        (Size::Shorter(side), None, _) if !is_detector => Ok(Layout::covering(side)),
        (Size::Within(sides), crop, _) => Ok(Layout::within(sides, crop)),
        _ => Err(settings.refuse(
            "size",
            "`height` and `width`, or `shortest_edge` and a larger `longest_edge` for a model with \
             two dynamic sides",
        )),
    }
}

/// Reads `size`, and gives an integer the meaning that it has for the class.
fn read_size(settings: &Settings, class: &Class) -> Result<Size, PreprocessingError> {
    // CLIP's processor then ignores `size`, and stretches to its default.
    if let (true, Size::Shorter(side)) = (settings.flag("use_square_size", false)?, class.size) {
        return Ok(Size::Exact([side; 2]));
    }
    let size = settings.size("size", Some(class.size))?;
    let size = size.ok_or_else(|| settings.refuse("size", "a size in pixels"))?;
    let Size::Integer(side) = size else {
        return Ok(size);
    };
    if class.family.is_detr() {
        let longer = settings.pixels("max_size", Some(DETR_LONGER_SIDE))?;
        return Ok(
            longer.map_or(Size::Shorter(side), |longer| Size::Bounded { shorter: side, longer })
        );
    }
    let is_square = settings.flag("default_to_square", class.default_to_square)?;
    Ok(if is_square { Size::Exact([side; 2]) } else { Size::Shorter(side) })
}

/// Returns the `[height, width]` of the crop that `do_center_crop` enables, if it applies.
fn read_crop(
    settings: &Settings,
    class: &Class,
    size: Size,
) -> Result<Option<[u32; 2]>, PreprocessingError> {
    if !settings.flag("do_center_crop", class.do_center_crop)? {
        return Ok(None);
    }
    if class.family.is_detr() || matches!(class.family, Family::RtDetr | Family::Uncropped) {
        return Ok(None);
    }
    let crop = settings.sides("crop_size", class.crop_size)?;
    let crop = crop.ok_or_else(|| settings.refuse("crop_size", "a size in pixels"))?;
    // ConvNeXt crops as part of its resize, so a further crop must have no effect.
    if class.family == Family::ConvNext
        && settings.flag("do_resize", true)?
        && !matches!(size, Size::Shorter(side) if crop == [side; 2])
    {
        return Err(settings.refuse("crop_size", "the same as `size`"));
    }
    Ok(Some(crop))
}

fn convnext_layout(
    settings: &Settings,
    size: Size,
    graph: GraphSides,
) -> Result<Layout, PreprocessingError> {
    let Size::Shorter(side) = size else {
        return Err(settings.refuse("size", "a positive integer, or `shortest_edge`"));
    };
    let stretched = Layout::stretch([side; 2], graph);
    if stretched.longer_side() >= CONVNEXT_STRETCH_SIDE {
        return Ok(stretched);
    }
    let fraction = settings.factor("crop_pct", None)?.unwrap_or(CONVNEXT_CROP_FRACTION);
    Ok(stretched.with_crop_fraction(fraction))
}

fn dpt_layout(
    settings: &Settings,
    class: &Class,
    size: Size,
    crop: Option<[u32; 2]>,
    graph: GraphSides,
) -> Result<Layout, PreprocessingError> {
    let Size::Exact(sides) = size else {
        return Err(settings.refuse("size", "`height` and `width`"));
    };
    let multiple = settings.pixels("ensure_multiple_of", None)?.unwrap_or(1);
    let layout = if settings.flag("keep_aspect_ratio", false)? {
        let scaling = Scaling {
            closest: Some(sides),
            formula: Formula::Scale,
            rounding: Rounding::None,
            multiple_of: Some(multiple),
            multiple_rounding: Rounding::Even,
            ..Scaling::default()
        };
        Layout::of_step(Some(scaling), crop)
    } else {
        let multiple = f64::from(multiple);
        let round = |side| ((f64::from(side) / multiple).round_ties_even() * multiple) as u32;
        let sides = sides.map(round);
        let graph = if settings.flag("do_pad", false)? { [None; 2] } else { graph };
        Layout::crop(Resize::Exact(sides), crop.unwrap_or(sides), graph)
    };
    pad_for_dpt(settings, class, layout)
}

/// Adds the padding of DPT's processor, which centers the image within multiples of `size_divisor`.
fn pad_for_dpt(
    settings: &Settings,
    class: &Class,
    layout: Layout,
) -> Result<Layout, PreprocessingError> {
    if class.family != Family::Dpt || !settings.flag("do_pad", false)? {
        return Ok(layout);
    }
    let divisor = settings.pixels("size_divisor", None)?;
    let divisor = divisor.ok_or_else(|| settings.refuse("size_divisor", "a positive integer"))?;
    Ok(layout.padded(Window::centered(Extent::MultipleOf(divisor))))
}

fn levit_size(size: Size) -> Size {
    match size {
        Size::Shorter(shorter) | Size::Bounded { shorter, .. } => {
            Size::Shorter((LEVIT_ENLARGEMENT * f64::from(shorter)) as u32)
        }
        _ => size,
    }
}

fn poolformer_size(settings: &Settings, size: Size) -> Result<Size, PreprocessingError> {
    let Some(fraction) = settings.factor("crop_pct", Some(POOLFORMER_CROP_FRACTION))? else {
        return Ok(size);
    };
    Ok(match size {
        Size::Within(_) => size,
        Size::Exact(sides) if sides[0] != sides[1] => {
            Size::Exact(sides.map(|side| enlarge(side, fraction)))
        }
        Size::Integer(side)
        | Size::Exact([side, _])
        | Size::Shorter(side)
        | Size::Bounded { shorter: side, .. } => Size::Shorter(enlarge(side, fraction)),
    })
}

/// Derives the normalization and the channel order.
pub(super) fn colors(
    settings: &Settings,
    class: &Class,
    channels: usize,
) -> Result<Colors, PreprocessingError> {
    let read = |key, default| {
        let values = settings.per_channel(key, default, channels)?;
        values.ok_or_else(|| settings.refuse(key, "a number for each channel"))
    };
    let read_std = || read("image_std", Some(class.statistics.std));
    let mut colors = Colors::identity(channels);
    if class.family == Family::MobileVit {
        colors.is_bgr = settings.flag("do_flip_channel_order", true)?;
    } else if settings.flag("do_normalize", class.do_normalize)? {
        colors.mean = read("image_mean", Some(class.statistics.mean))?;
        colors.std = read_std()?;
    }
    // This processor subtracts 1 with `rescale_offset`, and divides by `image_std` a second time
    // with `include_top`. Both steps are folded into the mean and the standard deviation.
    if class.family == Family::EfficientNet {
        if settings.flag("do_rescale", true)? && settings.flag("rescale_offset", false)? {
            colors.mean.iter_mut().for_each(|mean| *mean += 1.0);
        }
        if settings.flag("include_top", true)? {
            colors.std.iter_mut().zip(read_std()?).for_each(|(std, again)| *std *= again);
        }
    }
    colors.rescaled(settings)
}
