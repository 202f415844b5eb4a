//! What must be equal in all runs of one destination.

use std::collections::BTreeMap;

use dlc_protocol::job::{JobSpec, SourceSpec};
use dlc_protocol::parts::{PartsSpec, SettingsTag};
use dlc_protocol::selection::{Format, split_root};
use dlc_protocol::types::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The model and the options of a run, as the lease and the manifest show them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// Only the digest counts.
    model: String,
    digest: String,
    /// An option with its default is left out, so that a new one changes no tag.
    options: BTreeMap<String, Value>,
}

impl Settings {
    pub(crate) fn new(spec: &JobSpec, parts: &PartsSpec) -> Settings {
        let output = &spec.output;
        let options = [
            ("task", json!(output.kind)),
            ("top", json!(output.top)),
            ("threshold", json!(output.threshold.map(|threshold| threshold.to_string()))),
            ("embeddings", json!(output.has_embedding)),
            ("normalize", json!(output.is_normalized)),
            ("output", output.outputs.iter().map(|output| output.name.as_str()).collect()),
            ("keep", output.kept.iter().map(|column| column.name.as_str()).collect()),
            ("column", json!(spec.column)),
            ("labels", json!(parts.labels.map(|digest| digest.to_string()))),
            ("root", json!(root_of_keys(spec))),
        ];
        let defaults = [Value::Null, json!(false), json!([])];
        let options = options.into_iter().filter(|(_, value)| !defaults.contains(value));
        Settings {
            model: spec.model.name.to_string(),
            digest: spec.model.digest.to_string(),
            options: options.map(|(name, value)| (name.into(), value)).collect(),
        }
    }

    pub(crate) fn tag(&self) -> SettingsTag {
        let digest = Digest::of(json!([self.digest, self.options]).to_string().as_bytes());
        SettingsTag(u64::from_le_bytes(std::array::from_fn(|index| digest.0[index])))
    }

    /// Says what these settings have that `wanted` does not, after the words "computed with".
    pub(crate) fn describe_difference(&self, wanted: &Settings) -> Option<String> {
        if self.digest != wanted.digest {
            let Settings { model, digest, .. } = self;
            let other =
                if *model == wanted.model { "another version of" } else { "another model," };
            return Some(format!("{other} `{model}` (digest {digest:.12})"));
        }
        // Another task implies other options.
        let names = self.options.keys().chain(wanted.options.keys()).map(String::as_str);
        let mut names = std::iter::once("task").chain(names);
        let name = names.find(|name| self.options.get(*name) != wanted.options.get(*name))?;
        Some(match (name, self.options.get(name)) {
            ("root", Some(root)) => format!("`file` relative to another dataset, {root}"),
            ("root", None) => "a list as the dataset".into(),
            ("labels", Some(_)) => "other --labels".into(),
            (_, Some(Value::Bool(_))) => format!("the option --{name}"),
            (_, Some(value)) => format!("the option --{name} {value}"),
            (_, None) => format!("no option --{name}"),
        })
    }
}

/// Returns what the column `file` is relative to. Two datasets could have the same names, and would
/// replace each other's rows. The entries of a list stand for themselves.
fn root_of_keys(spec: &JobSpec) -> Option<String> {
    match split_root(&spec.dataset).filter(|_| spec.source == SourceSpec::Share) {
        _ if spec.uploaded.is_some() => None,
        Some((_, Some(glob))) if matches!(Format::of(&glob), Format::Csv | Format::Lines) => None,
        Some((root, _)) => Some(root),
        None => Some(spec.dataset.trim_end_matches('/').into()),
    }
}
