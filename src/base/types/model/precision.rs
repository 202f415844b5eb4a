//! The precision that a user allows, and the arithmetic that a node then chooses.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::NodeId;
use crate::encoding::stored::since;

/// The number of nodes whose arithmetic a job records.
const NODES_MAX: usize = 1_024;
/// The number of nodes of each arithmetic whose reasons a job keeps. Each node logs its own.
const EXPLAINED_NODES_MAX: usize = 4;

/// The value of `--precision`. It belongs to a table's identity, whereas the arithmetic that each
/// node chooses does not.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Precision {
    /// The model runs as it is.
    #[default]
    Full,
    /// A node may use 16 bits if that is faster, and if the rows agree.
    Half,
}

impl FromStr for Precision {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Precision, &'static str> {
        match name {
            "full" => Ok(Precision::Full),
            "half" => Ok(Precision::Half),
            _ => Err("use full or half"),
        }
    }
}

/// At which scale a large JPEG is decoded without `--full-decode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DefaultScale {
    /// The full scale, unless the job has `--precision half`.
    #[default]
    ByPrecision,
    /// The scale that the model needs. A job or a table that has begun that way continues so.
    Reduced,
}

impl DefaultScale {
    /// Returns whether a job with this `precision` decodes at a reduced scale.
    pub fn is_reduced(self, precision: Precision) -> bool {
        self == DefaultScale::Reduced || precision == Precision::Half
    }
}

/// The type of the numbers with which a runner computes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Arithmetic {
    /// IEEE single precision, with 24 significant bits.
    #[default]
    Float32,
    /// The range of float32, with 8 significant bits.
    Bfloat16,
    /// IEEE half precision, with 11 significant bits and values up to 65,504. Only GPUs use it.
    Float16,
}

impl fmt::Display for Arithmetic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Arithmetic::Float32 => "float32",
            Arithmetic::Bfloat16 => "bfloat16",
            Arithmetic::Float16 => "float16",
        })
    }
}

/// The arithmetic that one node has chosen for one job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArithmeticChoice {
    /// The arithmetic of the node's next rows. It has 16 bits if any model of the job uses them.
    pub arithmetic: Arithmetic,
    /// One line for each model that uses 16 bits, or that cannot use its best execution.
    pub reasons: Vec<String>,
    /// Whether [`Precision::Half`] would probably make the job faster on this node.
    pub could_gain_from_half: bool,
    /// The name of the GPUs that run the job's first model, if it runs on any.
    #[serde(deserialize_with = "since::<6, _, _>")]
    pub gpu: Option<String>,
}

/// The latest [`ArithmeticChoice`] of each node that has worked on a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArithmeticChoices(BTreeMap<NodeId, ArithmeticChoice>);

impl ArithmeticChoices {
    /// Returns the arithmetic of `node`, which is float32 until the node reports another.
    pub fn of(&self, node: &NodeId) -> Arithmetic {
        self.0.get(node).map_or(Arithmetic::Float32, |choice| choice.arithmetic)
    }

    /// Returns the name of the GPUs with which `node` computes, if it uses any.
    pub fn gpu_of(&self, node: &NodeId) -> Option<&str> {
        self.0.get(node)?.gpu.as_deref()
    }

    /// Iterates over the nodes that have reported anything but the default choice.
    pub fn iter(&self) -> impl Iterator<Item = (&NodeId, &ArithmeticChoice)> {
        self.0.iter()
    }

    /// Returns what must be recorded about the `choice` of `node`, or `None` if nothing has
    /// changed. A node repeats its choice with each task, but the log needs it only once.
    pub fn unrecorded(&self, node: &NodeId, choice: &ArithmeticChoice) -> Option<ArithmeticChoice> {
        let known = self.0.get(node);
        let is_known = |choice: &ArithmeticChoice| match known {
            Some(known) => known == choice,
            None => *choice == ArithmeticChoice::default() || self.0.len() >= NODES_MAX,
        };
        if is_known(choice) {
            return None;
        }
        let explained = self.0.iter().filter(|(name, other)| {
            *name != node && other.arithmetic == choice.arithmetic && !other.reasons.is_empty()
        });
        let mut choice = choice.clone();
        if explained.count() >= EXPLAINED_NODES_MAX {
            choice.reasons.clear();
        }
        if is_known(&choice) { None } else { Some(choice) }
    }

    /// Records the `choice` of `node`.
    pub fn record(&mut self, node: &NodeId, choice: &ArithmeticChoice) {
        if let Some(choice) = self.unrecorded(node, choice) {
            self.0.insert(node.clone(), choice);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_choice_is_logged_once_and_few_reasons_are_kept() {
        let node = |number: usize| NodeId::new(&format!("node-{number}")).unwrap();
        let choice = |arithmetic| ArithmeticChoice {
            arithmetic,
            reasons: vec!["a reason".into()],
            ..ArithmeticChoice::default()
        };
        let mut choices = ArithmeticChoices::default();
        assert_eq!(choices.unrecorded(&node(0), &ArithmeticChoice::default()), None);
        for number in 0..20 {
            choices.record(&node(number), &choice(Arithmetic::Bfloat16));
            assert_eq!(choices.unrecorded(&node(number), &choice(Arithmetic::Bfloat16)), None);
            assert_eq!(choices.of(&node(number)), Arithmetic::Bfloat16);
        }
        // The reason of the only node that falls back matters most.
        choices.record(&node(19), &choice(Arithmetic::Float32));
        let explained = choices.iter().filter(|(_, choice)| !choice.reasons.is_empty());
        let explained = Vec::from_iter(explained.map(|(name, _)| name.clone()));
        assert_eq!(explained, [0, 1, 19, 2, 3].map(node));
    }
}
