//! Writes a guessed preprocessing as a `preprocessor_config.json`, for the user to check and save.

use serde_json::{Map, Value, json};

use super::colors::Colors;
use super::geometry::{FILTER_KEYS, SIZE_KEYS};
use super::layout::Layout;
use super::settings::ROUNDING_KEY;
use super::values::{ORDER_KEY, VALUE_KEYS};
use super::without_class::DEFAULT_CROP_FRACTION;
use super::{Evidence, Sourced};
use crate::conflict::Source;

const CLASS_KEY: &str = "image_processor_type";

/// Returns the settings of the model's own file, together with those that were guessed. Returns
/// `None` if nothing was guessed.
pub(super) fn propose(
    evidence: &Evidence,
    layout: &Sourced<Layout>,
    colors: &Sourced<Colors>,
) -> Option<Value> {
    let is_guess = |source| matches!(source, Source::Guess(_));
    if !is_guess(layout.source) && !is_guess(colors.source) {
        return None;
    }
    let own_file = evidence.stated.iter().find(|settings| settings.is_processor_file());
    let mut file = own_file.map(|settings| settings.to_map()).unwrap_or_default();
    if is_guess(layout.source) {
        add_geometry(&mut file, evidence, &layout.value);
    }
    // A processor class has colors of its own, which the file must then override.
    if is_guess(colors.source) || file.contains_key(CLASS_KEY) {
        let Colors { mean, std, is_bgr } = &colors.value;
        file.retain(|key, _| !VALUE_KEYS.contains(&key.as_str()));
        file.insert("do_normalize".into(), true.into());
        file.insert("image_mean".into(), decimals(mean));
        file.insert("image_std".into(), decimals(std));
        if *is_bgr {
            file.insert(ORDER_KEY.into(), true.into());
        }
    }
    Some(file.into())
}

fn add_geometry(file: &mut Map<String, Value>, evidence: &Evidence, layout: &Layout) {
    let usual = evidence.assumption(&SIZE_KEYS);
    for key in [CLASS_KEY, "letterbox"].into_iter().chain(FILTER_KEYS) {
        let has_filter = FILTER_KEYS.iter().any(|key| file.contains_key(*key));
        if usual.has(key) && !(has_filter && FILTER_KEYS.contains(&key)) {
            file.insert(key.into(), usual.get(key).clone());
        }
    }
    // Otherwise the size follows from the image, by the rule of the class.
    if let Some([height, width]) = layout.fixed_sides() {
        let sides = json!({ "height": height, "width": width });
        let is_plain_square = height == width && usual.class.is_none();
        file.insert("size".into(), if is_plain_square { height.into() } else { sides });
    }
    if layout.cuts_margin() {
        file.insert("crop_pct".into(), DEFAULT_CROP_FRACTION.into());
    }
    if !layout.rounds_down() {
        file.insert(ROUNDING_KEY.into(), true.into());
    }
}

/// Converts through decimal text, so that 0.485 does not become 0.48500001430511475.
fn decimals(values: &[f32]) -> Value {
    values.iter().map(|value| value.to_string().parse::<f64>().ok()).collect()
}
