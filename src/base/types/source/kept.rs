//! *Kept columns*: the columns that a job copies from its dataset into its rows (`--keep`).
//!
//! No node sees all shards before the first row is computed. So each page reports the types that it
//! has found, and the log [widens](widen) the job's types. The encoding of a kept value does not
//! depend on the width or the unit of its type, and is converted only when a table is written.
//!
//! A wider type can make an earlier value much larger: a list of nulls is small, until another row
//! shows that its elements are structs with many fields. So a column also records the length of its
//! longest value, and refuses a type or a value that would together be too large for a table's
//! encoder.

mod promotion;
#[cfg(test)]
mod tests;
mod types;

use crate::encoding::stored::converted;
use crate::migrations::ExtentV5;
use serde::{Deserialize, Serialize};

pub use self::promotion::Extent;
pub use self::types::{KeptField, KeptType, Representation, Slots, TimeUnit};

/// An error quotes at most this many characters of a type.
const TYPE_CHARS_MAX: usize = 120;
/// One value that is copied from a dataset has at most this many [`Slots`] (entries in Arrow's
/// arrays), which take about 32 MiB.
pub const SLOTS_MAX: usize = 1 << 21;

/// A kept column. It comes from a column of a table, a partition column, or the members of a tar
/// archive with one extension.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptColumn {
    /// The name of the column in the dataset.
    pub name: String,
    /// The type that holds all values seen so far.
    pub kind: KeptType,
    /// Upper bounds on the column's integers, times and list lengths.
    #[serde(deserialize_with = "converted::<6, ExtentV5, _, _>")]
    pub extent: Extent,
}

/// Why a file's values do not fit the type of a kept column. The message is printed after the
/// file's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TypeConflict {
    /// No type holds the values of the column in two files exactly.
    #[error(
        "its column `{name}` has another type ({found}) than in the other files or in the table of \
         an earlier run ({known}), and no type holds all their values: write them with one type, or \
         begin a new table"
    )]
    Incompatible {
        /// The name of the column.
        name: Box<str>,
        /// The type of the column so far.
        known: Box<str>,
        /// The type of the column in the file that causes the conflict.
        found: Box<str>,
    },
    /// A value of the column with this name would be too large in the type of the column.
    #[error(
        "the column `{0}` is too large to keep: the length of its longest list, times the number of \
         fields that an element can have, exceeds a million. Keep another column, or one field of it"
    )]
    TooLarge(Box<str>),
}

impl KeptColumn {
    /// Creates a column that has no values yet.
    pub fn new(name: &str) -> KeptColumn {
        KeptColumn { name: name.into(), kind: KeptType::Null, extent: Extent::default() }
    }

    /// Returns an upper bound of the [`Slots`] that one value of the column takes.
    pub fn slots_max(&self) -> usize {
        self.kind.slots().with_elements(self.extent.elements_bound())
    }

    /// Returns a column that also holds the values of `found`.
    ///
    /// # Errors
    /// No type represents the values of both columns exactly, or the type or a value would be too
    /// large.
    pub fn widen(&self, found: &KeptColumn) -> Result<KeptColumn, TypeConflict> {
        let extent = self.extent.merge(found.extent);
        let kind = self.kind.promote(&found.kind, extent);
        let describe = |kind: &KeptType| kind.to_string().chars().take(TYPE_CHARS_MAX).collect();
        let name = self.name.clone();
        match kind.filter(|kind| *kind == self.kind || kind.is_within_limits()) {
            Some(kind) if is_too_large(&kind, extent) => Err(TypeConflict::TooLarge(name.into())),
            Some(kind) => Ok(KeptColumn { name, kind, extent }),
            None => Err(TypeConflict::Incompatible {
                name: name.into(),
                known: describe(&self.kind),
                found: describe(&found.kind),
            }),
        }
    }
}

/// Returns whether a value of the type `kind` may need more than `SLOTS_MAX` entries in Arrow's
/// arrays. `extent` bounds the number of list elements in the value.
pub fn is_too_large(kind: &KeptType, extent: Extent) -> bool {
    kind.slots().with_elements(extent.elements_bound()) > SLOTS_MAX
}

/// Widens each of the `known` columns by the column at its position in `found`, if there is one.
///
/// # Errors
/// As for [`KeptColumn::widen`].
pub fn widen(known: &[KeptColumn], found: &[KeptColumn]) -> Result<Vec<KeptColumn>, TypeConflict> {
    let mut widened = Vec::with_capacity(known.len());
    for (position, column) in known.iter().enumerate() {
        match found.get(position) {
            Some(other) => widened.push(column.widen(other)?),
            None => widened.push(column.clone()),
        }
    }
    Ok(widened)
}
