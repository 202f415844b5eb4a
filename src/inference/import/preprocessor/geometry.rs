//! Decides how an image is resized, cropped and padded, from all sources and from the graph.

use dlc_image::{Extent, Formula, Scaling, Window};
use dlc_model::manifest::Filter;
use dlc_model::onnx::OwnResize;

use super::layout::{GraphSides, Layout};
use super::settings::{PreprocessingError, ROUNDING_KEY, Settings};
use super::{Evidence, InputError, Sourced, unanimous, with_class, without_class};
use crate::conflict::{Conflict, GRAPH, Source};

/// The settings that determine the size of the input.
pub(super) const SIZE_KEYS: [&str; 5] =
    ["size", "crop_size", "input_size", "crop_pct", "letterbox"];
pub(super) const FILTER_KEYS: [&str; 2] = ["resample", "interpolation"];
/// The source of a layout that leaves the work to the graph.
const OWN_GEOMETRY: Source = Source::Other("because the graph resizes or crops them itself");
/// The source of a layout that limits the size of the images, for a graph that then resizes them.
const SHRUNK_IN_ADVANCE: Source =
    Source::Guess("a guess at the size to which the graph resizes them itself");

/// Returns the layout on which the stated sources and the graph agree, or else an assumed one.
pub(super) fn choose(evidence: &Evidence) -> Result<Sourced<Layout>, InputError> {
    let mut layouts = Vec::new();
    let mut filters = Vec::new();
    for settings in &evidence.stated {
        let source = settings.source;
        if settings.decides(&SIZE_KEYS) || settings.get("do_resize") == false {
            let value = derive(settings, evidence.sides)?.with_filter(settings.filter()?);
            layouts.push(Sourced { value, source });
        }
        if settings.decides(&FILTER_KEYS) {
            filters.push(Sourced { value: settings.filter()?, source });
        }
    }
    let layout = unanimous(layouts, Layout::is_like, Layout::describe)?;
    let describe = |filter: &Filter| format!("the filter {filter:?}").to_lowercase();
    let filter = match unanimous(filters, are_alike, describe)? {
        Some(stated) => stated.value,
        None => evidence.assumption(&FILTER_KEYS).filter()?,
    };
    let Some(Sourced { value, source }) = layout else { return Ok(assume(evidence, filter)?) };
    let layout = Sourced { value: value.with_filter(filter), source };
    check_against_graph(&layout, evidence)?;
    Ok(layout)
}

/// Returns whether two filters have the same kernel. `resample` cannot turn antialiasing off, so
/// the two linear filters do not contradict each other.
fn are_alike(first: &Filter, second: &Filter) -> bool {
    let is_linear = |filter| matches!(filter, Filter::Linear | Filter::Bilinear);
    first == second || is_linear(*first) && is_linear(*second)
}

/// Fails if the `layout` would repeat the graph's crop, or gives another size than the graph's own
/// resize.
fn check_against_graph(layout: &Sourced<Layout>, evidence: &Evidence) -> Result<(), Conflict> {
    let Sourced { value: layout, source } = layout;
    let prologue = evidence.prologue;
    let claim = match prologue.resize.and_then(|resize| resize.size) {
        _ if layout.scaling().is_none() && layout.fixed_sides().is_none() => return Ok(()),
        _ if prologue.crops && (layout.cuts_margin() || layout.is_overridden()) => {
            "crops the images itself".into()
        }
        // A fixed input is the size that the graph asks for, whatever it does afterwards.
        Some(sides @ [height, width])
            if evidence.sides == [None; 2] && layout.fixed_sides() != Some(sides) =>
        {
            format!("resizes the images to {width}x{height} itself")
        }
        _ => return Ok(()),
    };
    Err(Conflict::new((*source, format!("asks for {}", layout.describe())), (GRAPH, claim)))
}

/// Returns the layout of a model whose files give no size.
fn assume(evidence: &Evidence, filter: Filter) -> Result<Sourced<Layout>, PreprocessingError> {
    let settings = evidence.assumption(&SIZE_KEYS);
    let usual = derive(settings, evidence.sides)?.with_filter(filter);
    let prologue = evidence.prologue;
    let has_own_geometry = prologue.resize.is_some() || prologue.crops;
    if has_own_geometry && evidence.sides == [None; 2] {
        let value = leave_to_graph(prologue.resize, &usual)
            .with_filter(prologue.resize.and_then(|resize| resize.filter).unwrap_or(filter));
        let shrinks = value.scaling().is_some_and(|scaling| scaling.only_shrinks);
        return Ok(Sourced {
            value,
            source: if shrinks { SHRUNK_IN_ADVANCE } else { OWN_GEOMETRY },
        });
    }
    // An image must be brought to a fixed input somehow, but the graph gets all of it.
    if has_own_geometry && usual.cuts_margin() {
        let value = Layout::stretch(usual.sides(), evidence.sides).with_filter(filter);
        return Ok(Sourced {
            value,
            source: Source::Guess("a guess, to fill the model's fixed input"),
        });
    }
    Ok(Sourced { value: usual, source: settings.source })
}

/// Returns the layout for a graph that takes any size, and resizes or crops images itself.
fn leave_to_graph(resize: Option<OwnResize>, usual: &Layout) -> Layout {
    let scaling = match (resize, usual.scaling()) {
        // The same resize in advance allows batches, and images of any size.
        (Some(OwnResize { size, filter: Some(_) }), _) => {
            Some(Scaling { to: size, ..Scaling::default() })
        }
        // A detector of torchvision resizes by the rule of its family. A larger image must shrink
        // in advance, because a photograph exceeds the limit on a tensor.
        (Some(OwnResize { size: None, .. }), Some(scaling)) if usual.fixed_sides().is_none() => {
            Some(Scaling { only_shrinks: true, formula: Formula::Scale, ..scaling })
        }
        _ => None,
    };
    Layout::of_step(scaling, None)
}

/// Derives the layout that one source asks for.
fn derive(settings: &Settings, graph: GraphSides) -> Result<Layout, PreprocessingError> {
    let pad_size = read_pad_size(settings)?;
    // The graph's fixed sides are those after the padding.
    let sides = if pad_size.is_some() { [None; 2] } else { graph };
    let mut layout = match settings.class {
        Some(class) => with_class::layout(settings, class, sides)?,
        None => without_class::layout(settings, sides)?,
    };
    if settings.is_processor_file() && !settings.flag(ROUNDING_KEY, false)? {
        layout = layout.rounding_down();
    }
    if let Some(sides) = pad_size {
        if !layout.fits_into(sides) {
            return Err(settings.refuse("pad_size", "no smaller than any resized image"));
        }
        let window = Window { position: [0.0; 2], ..Window::centered(Extent::Pixels(sides)) };
        layout = layout.padded(window);
    }
    let fits =
        |sides: [u32; 2]| (0..2).all(|axis| graph[axis].is_none_or(|side| side == sides[axis]));
    match (layout.fixed_sides(), graph) {
        (Some(sides), _) if fits(sides) => Ok(layout),
        (None, [None, None]) => Ok(layout),
        _ if layout.scaling().is_none() => {
            Err(settings.refuse("do_resize", "true, because the model's input has a fixed size"))
        }
        (None, [Some(height), Some(width)]) => Ok(Layout::forced([height, width])),
        _ => {
            let key = if pad_size.is_some() { "pad_size" } else { "size" };
            Err(settings.refuse(key, "such that images get the fixed size of the model's input"))
        }
    }
}

/// Returns the size to which the processor pads. Without `pad_size`, `transformers` pads to the
/// largest image of a batch. That has no effect here, because each image is preprocessed alone.
fn read_pad_size(settings: &Settings) -> Result<Option<[u32; 2]>, PreprocessingError> {
    let pads_by_default = settings.class.is_none_or(|class| class.family.is_detr());
    if !settings.has("pad_size")
        || !settings.flag("do_pad", pads_by_default)?
        || settings.class.is_some_and(|class| class.ignores_pad_size())
    {
        return Ok(None);
    }
    settings.sides("pad_size", None)
}
