//! What a table remembers of its runs, and which further runs it accepts.

use dlc_protocol::job::{JobSpec, SourceSpec};
use dlc_protocol::parts::{PartsSpec, SettingsTag, TableChange, hash};
use dlc_protocol::selection::{Format, join_glob, split_root};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::WriteError;
use crate::recipe::Recipe;

/// The settings of a table, as its lease and its manifest show them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    #[serde(flatten)]
    pub(crate) recipe: Recipe,
    /// What `--allow-change model` has replaced, oldest first. Their rows may still be in the table.
    pub(crate) earlier_models: Vec<Recipe>,
    /// In hexadecimal, because JSON tools round large numbers.
    tag: String,
    /// The dataset of the latest run.
    dataset: String,
    pub(crate) append: bool,
    /// Whether `--append` has added the rows of another dataset.
    pub(crate) has_several_datasets: bool,
    /// What the column `file` is relative to. With `--append`, two roots may have the same names.
    roots: Vec<String>,
    /// The index of the latest run's root among them.
    pub(crate) root_index: usize,
}

impl Settings {
    /// Returns the settings of a new table.
    pub(crate) fn new(spec: &JobSpec, parts: &PartsSpec) -> Settings {
        let recipe = Recipe::new(spec, parts);
        let (root, dataset) = normalize(spec);
        let tag = hash(
            &json!([recipe.identity, recipe.options, dataset, parts.is_appending]).to_string(),
        );
        Settings {
            recipe,
            earlier_models: Vec::new(),
            tag: format!("{tag:016x}"),
            dataset,
            append: parts.is_appending,
            has_several_datasets: false,
            roots: vec![root],
            root_index: 0,
        }
    }

    pub(crate) fn tag(&self) -> SettingsTag {
        // If someone has edited the tag, no part matches it, and the table is refused.
        SettingsTag(u64::from_str_radix(&self.tag, 16).unwrap_or_default())
    }

    /// Returns the settings with which a further run continues the table.
    pub(crate) fn continued(
        mut self,
        spec: &JobSpec,
        parts: &PartsSpec,
    ) -> Result<Settings, WriteError> {
        // The option sticks. Otherwise one run without it would remove all that it has collected.
        self.append |= parts.is_appending;
        self.change_recipe(Recipe::new(spec, parts), parts)?;

        let (root, dataset) = normalize(spec);
        // The entries of a list have absolute addresses, so its own directory does not matter.
        let has_root = !Format::of(&spec.dataset).is_text_list() && spec.uploaded.is_none();
        let earlier = std::mem::replace(&mut self.dataset, dataset.clone());
        let replaces_dataset = parts.allowed_changes.contains(&TableChange::Dataset);
        if earlier != dataset && !replaces_dataset {
            // A table follows its dataset, so a mistyped path would remove all of its rows.
            if !self.append {
                return Err(WriteError::OtherDataset(earlier, dataset));
            }
            // An input is known by its path below its root, so a second root would add it again.
            if has_root && let Some(known) = self.find_overlap(&earlier, &root, &dataset) {
                return Err(WriteError::Overlapping(known.clone(), dataset));
            }
            self.has_several_datasets = true;
        }
        if has_root {
            self.change_root(root, replaces_dataset)?;
        }
        Ok(self)
    }

    /// Returns a root of the table that lies in the new `dataset`, or in which the new `root` lies.
    /// The outer directory counts only if it is read whole, because a glob may avoid the inner one.
    fn find_overlap(&self, earlier: &str, root: &str, dataset: &str) -> Option<&String> {
        let is_below = |inner: &str, outer: &str| inner.starts_with(&format!("{outer}/"));
        let overlaps = |known: &&String| {
            is_below(known, dataset) || *known == earlier && is_below(root, earlier)
        };
        self.roots.iter().find(overlaps)
    }

    fn change_root(&mut self, root: String, has_moved: bool) -> Result<(), WriteError> {
        if has_moved && !self.roots.contains(&root) {
            // A wrong guess would replace the results of another directory with the same names.
            if self.roots.len() > 1 {
                return Err(WriteError::SeveralRoots);
            }
            // The new path gets the index of the old path, so its files find their earlier rows.
            self.roots.clear();
        }
        self.root_index = self.roots.iter().take_while(|known| **known != root).count();
        if self.root_index == self.roots.len() {
            self.roots.push(root);
        }
        Ok(())
    }

    fn change_recipe(&mut self, mut new: Recipe, parts: &PartsSpec) -> Result<(), WriteError> {
        // No option overrides this, because readers need one schema for all parts.
        if let Some(difference) = self.recipe.describe_other_columns(&new) {
            return Err(WriteError::OtherColumns(difference));
        }
        match self.recipe.describe_other_values(&new) {
            // A local copy of a hub model does not know its commit.
            None => {
                new.commit = new.commit.or(self.recipe.commit.take());
                new.each_box_commit = new.each_box_commit.or(self.recipe.each_box_commit.take());
            }
            Some(_) if parts.allowed_changes.contains(&TableChange::Model) => {
                self.earlier_models.push(self.recipe.clone());
            }
            Some(difference) => return Err(WriteError::OtherModel(difference)),
        }
        self.recipe = new;
        Ok(())
    }
}

/// Returns the root of the job's dataset, and the dataset in the one spelling that is compared.
fn normalize(spec: &JobSpec) -> (String, String) {
    let located = if spec.source == SourceSpec::Share { split_root(&spec.dataset) } else { None };
    match located {
        // Standard input is the same dataset in every working directory.
        Some((_, Some(name))) if spec.uploaded.is_some() && name.starts_with("stdin.") => {
            ("-".into(), "-".into())
        }
        Some((root, glob)) => (root.clone(), join_glob(&root, glob.as_deref())),
        None => {
            let name = spec.dataset.trim_end_matches('/');
            (name.into(), name.into())
        }
    }
}
