//! Decides the pixel values and the channel order, from all sources and from the graph.

use dlc_model::onnx::{OwnNormalization, PixelRange};

use super::colors::{Colors, are_close};
use super::settings::{PreprocessingError, Settings};
use super::{Evidence, InputError, Sourced, unanimous, with_class, without_class};
use crate::conflict::{Conflict, GRAPH, Source};

pub(super) const VALUE_KEYS: [&str; 7] =
    ["image_mean", "image_std", "mean", "std", "do_normalize", "do_rescale", "rescale_factor"];
pub(super) const ORDER_KEY: &str = "do_flip_channel_order";

/// Returns the colors on which the stated sources and the graph agree, or else assumed ones.
pub(super) fn choose(evidence: &Evidence) -> Result<Sourced<Colors>, InputError> {
    let mut claims = Vec::new();
    for settings in evidence.stated.iter().filter(|settings| settings.decides(&VALUE_KEYS)) {
        let colors = derive(settings, evidence)?;
        check_against_graph(&colors, evidence.prologue.normalization)?;
        claims.push(colors);
    }
    let mut colors = match unanimous(claims, Colors::has_values_of, Colors::describe_exactly)? {
        Some(stated) => stated,
        None => assume(evidence)?,
    };
    let is_bgr = stated_order(evidence)?.unwrap_or(colors.value.is_bgr);
    colors.value.is_bgr = is_bgr && evidence.channels == 3;
    Ok(colors)
}

fn derive(settings: &Settings, evidence: &Evidence) -> Result<Sourced<Colors>, PreprocessingError> {
    let channels = evidence.channels as usize;
    let value = match settings.class {
        Some(class) => with_class::colors(settings, class, channels)?,
        None => without_class::colors(settings, channels, &evidence.prologue)?,
    };
    Ok(Sourced { value, source: settings.source })
}

/// Fails if the graph would scale the `colors`, or subtract their mean, a second time.
fn check_against_graph(
    colors: &Sourced<Colors>,
    normalization: Option<OwnNormalization>,
) -> Result<(), Conflict> {
    let mut bounds = colors.value.bounds();
    let range = match normalization {
        Some(OwnNormalization::Centers(range))
            if !bounds.all(|bounds| are_close(range.bounds(), bounds)) =>
        {
            range
        }
        // The settings may subtract the mean that the graph does not subtract.
        Some(OwnNormalization::Scales(range)) if !has_span_of(&colors.value, range) => range,
        Some(OwnNormalization::Spreads) if !has_span_of(&colors.value, PixelRange::Unit) => {
            PixelRange::Unit
        }
        _ => return Ok(()),
    };
    let [black, white] = range.bounds();
    Err(Conflict::new(
        (colors.source, format!("asks for {}", colors.value.describe())),
        (GRAPH, format!("takes values from {black} to {white}, and scales them itself")),
    ))
}

/// Returns whether black and white are about as far apart in `colors` as in `range`.
fn has_span_of(colors: &Colors, range: PixelRange) -> bool {
    let span = |[black, white]: [f32; 2]| white - black;
    colors.bounds().all(|bounds| (0.25..1.5).contains(&(span(bounds) / span(range.bounds()))))
}

/// Returns the colors of a model whose files give no pixel values.
fn assume(evidence: &Evidence) -> Result<Sourced<Colors>, InputError> {
    let range = match evidence.prologue.normalization {
        Some(OwnNormalization::Scales(range) | OwnNormalization::Centers(range)) => range,
        Some(OwnNormalization::PerImage) => PixelRange::Unit,
        Some(OwnNormalization::Spreads | OwnNormalization::Unclear) => {
            return Err(InputError::UnclearRange);
        }
        None => {
            // A file that gives only the channel order asks for no normalization.
            let stated = evidence.stated.iter().find(|settings| settings.has(ORDER_KEY));
            return Ok(derive(stated.unwrap_or(evidence.assumption(&VALUE_KEYS)), evidence)?);
        }
    };
    let [black, white] = range.bounds();
    let channels = evidence.channels as usize;
    let value = Colors {
        mean: vec![(0.0 - black) / (white - black); channels],
        std: vec![(white - black).recip(); channels],
        is_bgr: evidence.assumption(&[ORDER_KEY]).get(ORDER_KEY) == true,
    };
    Ok(Sourced { value, source: Source::Other("from the input's type and first operators") })
}

/// Returns whether the stated sources and the graph ask for BGR, or `None` if all are silent.
fn stated_order(evidence: &Evidence) -> Result<Option<bool>, InputError> {
    let prologue = evidence.prologue;
    let mut claims = Vec::new();
    for settings in &evidence.stated {
        // A library that normalizes implies RGB, but a handwritten file may leave the order open.
        let is_implied = !settings.is_processor_file() && settings.decides(&VALUE_KEYS);
        if !is_implied && !settings.decides(&[ORDER_KEY]) {
            continue;
        }
        let Sourced { value: Colors { is_bgr, .. }, source } = derive(settings, evidence)?;
        // A processor's flip is a step, which a graph may repeat. Metadata describes the input.
        let flips_twice = is_bgr && prologue.flips_channels && settings.is_processor_file();
        if flips_twice && !prologue.has_bgr_mean {
            let own = (GRAPH, "reverses the channels itself".into());
            return Err(Conflict::new((source, "asks for BGR".into()), own).into());
        }
        claims.push(Sourced { value: is_bgr, source });
    }
    if prologue.has_bgr_mean {
        claims.push(Sourced { value: true, source: Source::Other("the mean in the graph") });
    }
    let describe = |is_bgr: &bool| if *is_bgr { "BGR" } else { "RGB" }.into();
    Ok(unanimous(claims, bool::eq, describe)?.map(|claim| claim.value))
}
