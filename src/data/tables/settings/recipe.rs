//! The *recipe* of a run, which is its model and its options, and how two recipes differ.
//!
//! Recipes are compared so that a table does not mix the rows of different models by accident.

use std::collections::{BTreeMap, BTreeSet};

use crate::migrations;
use dlc_types::job::{BoxField, ExtraColumn, JobSpec, OutputSpec, SelectedOutput, Tiling};
use dlc_types::model::precision::DefaultScale;
use dlc_types::model::precision::Precision;
use dlc_types::model::{HubCommit, ModelIdentity, ModelKey, OutputKind};
use dlc_types::parts::PartsSpec;
use dlc_types::source::kept::KeptType;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The model and the options with which one run computes its rows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Recipe {
    /// The name of the model, for display only.
    model: String,
    /// The digest of the model's files, for display only. Models are compared by `identity`.
    pub(crate) digest: String,
    /// The properties of the model that determine its rows. See
    /// [`ModelIdentity::aspects`](dlc_types::model::ModelIdentity::aspects).
    pub(crate) identity: BTreeMap<String, String>,
    /// The model's commit on Hugging Face, or `None` if it did not come from there.
    pub(crate) commit: Option<HubCommit>,
    /// The commit on Hugging Face of the model of `--each-box`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) each_box_commit: Option<HubCommit>,
    /// The commits on Hugging Face of the models of `--also`, by column name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) also_commits: BTreeMap<String, HubCommit>,
    /// The job's options by name. Defaults are left out, so that a new option in a later release
    /// changes no recipe.
    pub(crate) options: BTreeMap<String, Value>,
    /// The scale of the table's first run, which all later runs keep.
    #[serde(default = "migrations::default_scale")]
    pub(crate) default_scale: DefaultScale,
    /// Whether the table's first run had the columns `sent_width` and `sent_height`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_sent_size: bool,
    embedding_length: Option<u32>,
    /// The types of the columns of the task `raw`.
    #[serde(skip_serializing_if = "Option::is_none")]
    raw_outputs: Option<Vec<SelectedOutput>>,
    /// The types of the columns of `--also`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    extra_columns: Vec<ExtraColumn>,
    /// The extra field that some detectors give each box: a mask, keypoints or corners.
    #[serde(skip_serializing_if = "Option::is_none")]
    box_field: Option<BoxField>,
    /// The columns of the answers of an endpoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    answer: Vec<(String, KeptType)>,
}

impl Recipe {
    /// Takes from a job what belongs to the identity of its table, which has this `default_scale`.
    ///
    /// The patterns here and in [`options_of`] have no `..`, so each new field of a job must be
    /// placed. Ignore a field only if it cannot change a row.
    pub(crate) fn new(spec: &JobSpec, parts: &PartsSpec, default_scale: DefaultScale) -> Recipe {
        let JobSpec {
            model: ModelKey { name, digest, precision },
            output,
            column,
            // These choose the inputs. The table's settings compare the dataset.
            dataset: _,
            source: _,
            uploaded: _,
            limit: _,
            client_node: _,
            // These decide how the job runs, and how it is recorded.
            sink: _,
            batch_size: _,
            weight: _,
            idempotency_key: _,
            is_migrated: _,
            model_record: _,
        } = spec;
        let PartsSpec {
            model: ModelIdentity { aspects, commit, each_box_commit, also_commits },
            labels,
            embedding_length,
            // These say where the table is, and what this run may do to it.
            root: _,
            run: _,
            is_appending: _,
            is_pruning: _,
            allowed_changes: _,
            landmark: _,
            files_digest: _,
        } = parts;
        let mut options = options_of(output);
        options.extend([
            ("precision", json!(Some(precision).filter(|chosen| **chosen != Precision::Full))),
            ("column", json!(column)),
            ("labels", json!(labels.map(|digest| digest.to_string()))),
        ]);
        // The option changes nothing where the full scale is the default.
        if !default_scale.is_reduced(*precision) && !output.calls_endpoint() {
            options.retain(|(name, _)| *name != "full-decode");
        }
        let defaults = [Value::Null, json!(false), json!([])];
        let options = options.into_iter().filter(|(_, value)| !defaults.contains(value));
        Recipe {
            model: name.to_string(),
            digest: digest.to_string(),
            identity: aspects.clone(),
            commit: commit.clone(),
            each_box_commit: each_box_commit.clone(),
            also_commits: also_commits.clone(),
            extra_columns: output.also.clone(),
            box_field: output.box_field,
            answer: output.answer.clone(),
            options: options.map(|(name, value)| (name.into(), value)).collect(),
            default_scale,
            has_sent_size: output.has_sent_size,
            embedding_length: *embedding_length,
            raw_outputs: (output.kind == OutputKind::Raw).then(|| output.outputs.clone()),
        }
    }

    /// Describes a difference from `wanted` that changes which columns are read or written, if
    /// there is any. The text follows the words "computed with" in an error message.
    pub(crate) fn describe_other_columns(&self, wanted: &Recipe) -> Option<String> {
        if self.answer != wanted.answer {
            return Some(match (self.answer.is_empty(), wanted.answer.is_empty()) {
                (true, _) => "no --endpoint".into(),
                (_, true) => "an --endpoint".into(),
                _ => "a --schema that gives other columns".into(),
            });
        }
        // Only the first difference is reported. "task" comes first, because a change of the task
        // explains why other options differ.
        let mut names =
            vec!["task", "each-box", "also", "metadata", "embeddings", "keep", "column"];
        if self.is_classifier() && wanted.is_classifier() {
            // All classification tasks have the same columns, so "task" is not compared.
            names.remove(0);
        }
        // These options change the schema only by adding or removing the column `top`.
        if self.has_ranking() != wanted.has_ranking() {
            names.extend(["top", "threshold"]);
        }
        // Only the task `raw` has one column for each selected output.
        if wanted.raw_outputs.is_some() {
            names.push("output");
        }
        if let Some(name) =
            names.iter().find(|name| self.options.get(**name) != wanted.options.get(**name))
        {
            return Some(self.describe_option(name));
        }
        if let Some((old, new)) = self.embedding_length.zip(wanted.embedding_length)
            && old != new
        {
            return Some(describe_lengths(old, new));
        }
        if self.box_field != wanted.box_field {
            return Some(match self.box_field {
                Some(field) => format!("a model whose boxes have the field `{}`", field.name()),
                None => "a model whose boxes have no masks, keypoints or corners".into(),
            });
        }
        for (old, new) in self.extra_columns.iter().zip(&wanted.extra_columns) {
            if old != new {
                return Some(format!("a model for --also {} that has other outputs", old.name));
            }
        }
        if self.raw_outputs.is_some() && self.raw_outputs != wanted.raw_outputs {
            return Some("a model whose outputs have other types".into());
        }
        None
    }

    /// Describes a difference from `wanted` that may change the values in the rows, if there is
    /// any. The text follows the words "computed with" in an error message.
    pub(crate) fn describe_other_values(&self, wanted: &Recipe) -> Option<String> {
        let mut aspects = differing_keys(&self.identity, &wanted.identity);
        aspects.retain(|aspect| *aspect != migrations::DECODER_ASPECT);
        if !aspects.is_empty() {
            let model = &self.model;
            let aspects = aspects.join(" and ");
            return Some(format!("another model, `{model}`, which differs in its {aspects}"));
        }
        let names = differing_keys(&self.options, &wanted.options);
        names.first().map(|name| self.describe_option(name))
    }

    fn task(&self) -> Option<OutputKind> {
        self.options.get("task")?.as_str()?.parse().ok()
    }

    fn is_classifier(&self) -> bool {
        self.task().is_some_and(OutputKind::is_classifier)
    }

    /// Returns whether the rows, or the per-box results of `--each-box`, have the column `top`,
    /// which lists the highest-scoring labels.
    fn has_ranking(&self) -> bool {
        let has = |name| self.options.contains_key(name);
        has("top") || self.is_classifier() && has("threshold")
    }

    fn describe_option(&self, name: &str) -> String {
        match self.options.get(name) {
            Some(_) if name == "labels" => "other --labels".into(),
            Some(_) if name == "precision" => "--precision half".into(),
            None if name == "precision" => "--precision full".into(),
            Some(pixels) if name == "tile overlap" => format!("an --overlap of {pixels} pixels"),
            // The model usually decides the task, so the user may never have typed `--task`.
            Some(task) if name == "task" => {
                format!("the model `{}`, for the task {task}", self.model)
            }
            Some(task) if name == "each-box" => format!("--each-box for the task {task}"),
            Some(Value::Bool(_)) => format!("the option --{name}"),
            Some(value) => format!("the option --{name} {value}"),
            None => format!("no option --{name}"),
        }
    }
}

/// Returns the options in `output`, under the names that tables store.
fn options_of(output: &OutputSpec) -> Vec<(&'static str, Value)> {
    let OutputSpec {
        kind,
        top,
        threshold,
        has_embedding,
        is_normalized,
        outputs,
        kept,
        is_full_decode,
        tiling,
        each_box,
        also,
        has_metadata,
        classes,
        // The embeddings of the labels differ between CPUs, so `PartsSpec::labels` stands for them.
        parameters: _,
        // The model decides these fields, so the recipe has them outside the options.
        box_field: _,
        answer: _,
        // The table decides these.
        default_scale: _,
        has_sent_size: _,
        // The model's identity has the whole prompt.
        prompt: _,
    } = output;
    let (tile, overlap) = tiling.map(|Tiling { size, overlap }| (size, overlap)).unzip();
    vec![
        ("task", json!(kind)),
        ("top", json!(top)),
        ("threshold", json!(threshold.map(|threshold| threshold.to_string()))),
        ("classes", json!(classes)),
        ("embeddings", json!(has_embedding)),
        ("normalize", json!(is_normalized)),
        ("full-decode", json!(is_full_decode)),
        ("tile", json!(tile)),
        ("tile overlap", json!(overlap)),
        ("each-box", json!(each_box)),
        ("also", also.iter().map(|column| column.name.as_str()).collect()),
        ("metadata", json!(has_metadata)),
        ("output", outputs.iter().map(|output| output.name.as_str()).collect()),
        ("keep", kept.iter().map(|column| column.name.as_str()).collect()),
    ]
}

pub(crate) fn describe_lengths(old: u32, new: u32) -> String {
    format!("another model, whose embeddings have {old} values instead of {new}")
}

fn differing_keys<'a, V: PartialEq>(
    first: &'a BTreeMap<String, V>,
    second: &'a BTreeMap<String, V>,
) -> Vec<&'a str> {
    let keys = BTreeSet::from_iter(first.keys().chain(second.keys()).map(String::as_str));
    keys.into_iter().filter(|key| first.get(*key) != second.get(*key)).collect()
}
