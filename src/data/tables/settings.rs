//! What a table remembers of its runs, and which further runs it accepts.

pub(crate) mod recipe;
pub(crate) mod roots;

use dlc_types::parts::{PartsSpec, SettingsTag, TableChange, hash};
use dlc_types::source::selection::{Format, join_glob, split_root};
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::recipe::Recipe;
use self::roots::Roots;
use crate::error::WriteError;
use crate::orders::WriterOrders;

/// The model, options and dataset of a table. They are stored in `_manifest.json` and in the file
/// of the table lease.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    #[serde(flatten)]
    pub(crate) recipe: Recipe,
    /// The models and options that `--allow-change model` has replaced, oldest first. Their rows
    /// may still be in the table.
    pub(crate) earlier_models: Vec<Recipe>,
    /// The [`SettingsTag`] in the names of all parts. It is hexadecimal text, because JSON tools
    /// round large numbers.
    tag: String,
    /// The dataset of the latest run.
    pub(crate) dataset: String,
    /// The format in which the latest dataset was read. It is unknown until a run has completed.
    pub(crate) dataset_format: Option<Format>,
    /// Whether any run has used `--append`, so that no result is replaced or removed.
    pub(crate) append: bool,
    /// Whether `--append` has added the rows of another dataset.
    pub(crate) has_several_datasets: bool,
    /// The directories to which the column `file` is relative. With `--append`, two roots may
    /// contain files with the same names.
    pub(crate) roots: Vec<String>,
    /// The index of the latest run's root in `roots`.
    root_index: usize,
}

impl Settings {
    /// Returns the settings of a new table.
    pub(crate) fn new(orders: &WriterOrders) -> Settings {
        let parts = &orders.parts;
        let recipe = Recipe::new(&orders.spec, parts, orders.spec.output.default_scale);
        let (root, dataset) = normalize(orders);
        let tag = hash(
            &json!([recipe.identity, recipe.options, dataset, parts.is_appending]).to_string(),
        );
        Settings {
            recipe,
            earlier_models: Vec::new(),
            tag: format!("{tag:016x}"),
            dataset,
            dataset_format: None,
            append: parts.is_appending,
            has_several_datasets: false,
            roots: vec![root],
            root_index: 0,
        }
    }

    pub(crate) fn roots(&self) -> Roots {
        Roots::new(&self.roots, self.root_index)
    }

    pub(crate) fn tag(&self) -> SettingsTag {
        // If someone has edited the tag, no part matches it, and the table is refused.
        SettingsTag(u64::from_str_radix(&self.tag, 16).unwrap_or_default())
    }

    /// Returns whether an earlier run had options with which the same weights answer another
    /// question.
    pub(crate) fn had_other_question(&self) -> bool {
        let differs = |earlier: &Recipe| {
            let is_changed = |name| earlier.options.get(name) != self.recipe.options.get(name);
            ["labels", "tile"].into_iter().any(is_changed)
        };
        self.earlier_models.iter().any(differs)
    }

    /// Returns the settings with which a further run continues the table.
    pub(crate) fn continued(mut self, orders: &WriterOrders) -> Result<Settings, WriteError> {
        let WriterOrders { spec, parts, .. } = orders;
        // `--append` is permanent. Otherwise one run without it could replace collected results.
        self.append |= parts.is_appending;
        if self.append && parts.is_pruning {
            return Err(WriteError::PruneAppending);
        }
        let mut recipe = Recipe::new(spec, parts, self.recipe.default_scale);
        recipe.has_sent_size = self.recipe.has_sent_size;
        crate::migrations::adopt_run(&mut self, &recipe, orders);
        self.change_recipe(recipe, parts)?;

        let (root, dataset) = normalize(orders);
        // The entries of a list have absolute addresses, so its own directory does not matter.
        let has_root = !Format::of(&spec.dataset).is_text_list() && spec.uploaded.is_none();
        let earlier = std::mem::replace(&mut self.dataset, dataset.clone());
        let replaces_dataset = parts.allowed_changes.contains(&TableChange::Dataset);
        if earlier != dataset || replaces_dataset {
            self.dataset_format = None;
        }
        if earlier != dataset && !replaces_dataset {
            // With a mistyped path, the images of another directory would replace the results of
            // their namesakes.
            if !self.append {
                return Err(WriteError::OtherDataset(earlier, dataset));
            }
            self.has_several_datasets = true;
        }
        if has_root {
            self.change_root(root, replaces_dataset)?;
        }
        Ok(self)
    }

    /// Makes `root` the current root. An unknown root replaces the table's only root if the dataset
    /// `has_moved`, and is added otherwise.
    fn change_root(&mut self, root: String, has_moved: bool) -> Result<(), WriteError> {
        if has_moved && !self.roots.contains(&root) {
            // With several roots, it is unclear which one has moved. A wrong guess would replace
            // the results of another directory's files that have the same names.
            if self.roots.len() > 1 {
                return Err(WriteError::SeveralRoots);
            }
            // The new path gets the index of the old path, so its files find their earlier rows.
            self.roots.clear();
        }
        if let Some(index) = self.roots.iter().position(|known| *known == root) {
            self.root_index = index;
        } else {
            self.root_index = self.roots.len();
            self.roots.push(root);
        }
        Ok(())
    }

    /// Switches to the model and options of a new run. Fails if they give other columns, or give
    /// other values without `--allow-change model`.
    fn change_recipe(&mut self, mut new: Recipe, parts: &PartsSpec) -> Result<(), WriteError> {
        // No option overrides this, because readers need one schema for all parts.
        if let Some(difference) = self.recipe.describe_other_columns(&new) {
            return Err(WriteError::OtherColumns(difference));
        }
        match self.recipe.describe_other_values(&new) {
            // The model is the same. Keep the recorded Hugging Face commits where the new run has
            // none, as with a local copy of the model.
            None => {
                new.commit = new.commit.or(self.recipe.commit.take());
                new.each_box_commit = new.each_box_commit.or(self.recipe.each_box_commit.take());
                for (column, commit) in std::mem::take(&mut self.recipe.also_commits) {
                    new.also_commits.entry(column).or_insert(commit);
                }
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

/// Returns the directory of the job's dataset, and the canonical name by which datasets are
/// compared.
pub(crate) fn normalize(orders: &WriterOrders) -> (String, String) {
    let spec = &orders.spec;
    match split_root(&spec.dataset).expect("the dataset of a table is read in place") {
        // Standard input is the same dataset in every working directory.
        (_, Some(list)) if spec.uploaded.is_some() && list.starts_with("stdin.") => {
            ("-".into(), "-".into())
        }
        (root, glob) => (root.clone(), join_glob(&root, glob.as_deref())),
    }
}
