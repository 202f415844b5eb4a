//! Compares the settings of a checkpoint with the settings of a shipped graph.
//!
//! This module knows nothing about the settings' meaning in transformers or timm.
//! `dlc_export/shipping/settings.py` has asked the library which settings it reads, which values
//! are defaults, and which spellings mean the same.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

/// The settings by which transformers and timm choose the code of a model.
const FAMILY_SETTINGS: [&str; 3] = ["model_type", "architectures", "architecture"];

/// The rule for each setting that the library knows, by name.
pub(super) type Rules = BTreeMap<String, Rule>;

/// What a checkpoint may have for one setting.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Rule {
    /// The setting does not affect the graph, so any value is allowed.
    Free,
    /// The library may read the setting, and the graph was exported without it.
    Absent,
    /// The setting must be equivalent to the value with which the graph was exported.
    Fixed {
        /// Whether the setting may be absent, because the library's default is equivalent.
        is_optional: bool,
        /// The allowed values, which are equivalent to the value with which the graph was exported.
        values: Vec<Value>,
        /// The rules for the nested settings, if this setting's value is a JSON object.
        settings: Option<Rules>,
    },
}

/// What a setting without a [`Rule`] means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unknown {
    /// The library does not read it.
    IsObsolete,
    /// A later release of the library may read it.
    MayMatter,
}

impl Unknown {
    /// Returns what unknown settings mean in `config`, to rules from this `release` of
    /// transformers.
    pub(super) fn in_file(config: &Value, release: &str) -> Unknown {
        let is_earlier = match &config["transformers_version"] {
            // Early releases have written no version for a model with two towers.
            Value::Null => true,
            saved => match (saved.as_str().and_then(parse_release), parse_release(release)) {
                (Some(saved), Some(ours)) => saved <= ours,
                _ => false,
            },
        };
        if is_earlier { Unknown::IsObsolete } else { Unknown::MayMatter }
    }
}

/// Returns the major and the minor number of a version such as `4.16.0.dev0`.
fn parse_release(version: &str) -> Option<[u32; 2]> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??])
}

/// Returns whether `config` names the same model architecture as `rules`, whatever its other
/// settings are.
pub(super) fn is_same_family(rules: &Rules, config: &Value) -> bool {
    let is_same = |name| compare_setting(rules, name, config.get(name), Unknown::MayMatter).is_ok();
    FAMILY_SETTINGS.into_iter().all(is_same)
}

/// Fails with the name of the first setting of `object` that is different, missing or unknown.
pub(super) fn compare(rules: &Rules, object: &Value, unknown: Unknown) -> Result<(), String> {
    let present = object.as_object().into_iter().flat_map(|settings| settings.keys());
    for name in rules.keys().chain(present) {
        compare_setting(rules, name, object.get(name), unknown)?;
    }
    Ok(())
}

fn compare_setting(
    rules: &Rules,
    name: &str,
    value: Option<&Value>,
    unknown: Unknown,
) -> Result<(), String> {
    let is_allowed = match (rules.get(name), value) {
        (None, _) => value.is_none() || unknown == Unknown::IsObsolete,
        (Some(Rule::Free), _) => true,
        (Some(Rule::Absent), _) => value.is_none(),
        (Some(Rule::Fixed { is_optional, .. }), None) => *is_optional,
        (Some(Rule::Fixed { settings: Some(nested), .. }), Some(value)) if value.is_object() => {
            return compare(nested, value, unknown).map_err(|inner| format!("{name}.{inner}"));
        }
        (Some(Rule::Fixed { values, .. }), Some(value)) => values.contains(value),
    };
    if is_allowed { Ok(()) } else { Err(name.into()) }
}
