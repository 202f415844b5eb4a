//! One row of a job's output, and the image that it was computed from.

use serde::{Deserialize, Serialize};

use crate::encoding::stored::{Stored, StoredFormat, converted};
use crate::migrations::OutcomeV4;
use crate::outcome::{Outcome, RowBytes};
use crate::parts::{Identity, SAME_IMAGE, hash};
use crate::source::omissions::Tally;

/// A result row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// The index of the input in its job.
    pub index: u32,
    /// The input's path, relative to the root.
    pub file: String,
    /// The input's ground-truth label when the job began, if it had a label.
    pub truth: Option<String>,
    /// The encoded values of the kept columns ([`OutputSpec::kept`](crate::job::OutputSpec::kept)),
    /// if there are any.
    pub kept: Option<RowBytes>,
    /// The encoded values, or the error.
    #[serde(deserialize_with = "converted::<5, OutcomeV4, _, _>")]
    pub outcome: Outcome,
    /// The identity by which later runs recognize the input, if the job has `--out DIR/`.
    pub identity: Option<Identity>,
}

impl Row {
    /// Returns whether the row only tells the writer of a skipped path, and is thus no error.
    fn is_skipped_path(&self) -> bool {
        self.identity.is_some_and(|identity| identity.kind.is_skipped())
    }

    /// Returns whether the row is an *update*: it has no result, and only tells the writer the
    /// current identity, name, true label and kept values of an earlier result.
    pub fn is_update(&self) -> bool {
        matches!(&self.outcome, Outcome::Unread(reason) if reason == SAME_IMAGE)
    }

    /// Returns whether the row only tells the writer something, and so never appears in a table.
    pub fn is_note(&self) -> bool {
        self.is_skipped_path() || self.is_update()
    }

    /// Returns the true label, unless it is missing or blank.
    pub fn true_label(&self) -> Option<&str> {
        self.truth.as_deref().filter(|truth| !truth.trim().is_empty())
    }

    /// Returns the size of the row's name, true label and values, in bytes.
    pub fn bytes(&self) -> usize {
        let kept = self.kept.as_ref().map_or(0, |values| values.0.len());
        let truth = self.truth.as_ref().map_or(0, String::len);
        self.file.len() + truth + kept + self.outcome.bytes()
    }

    /// Returns the image that the row was computed from.
    pub fn image(&self) -> RowImage {
        match self.identity {
            None => RowImage::of_dataset(&self.file),
            Some(identity) => RowImage::of_table(&self.file, identity),
        }
    }
}

/// The input image of a row, which a report or a gallery may show.
///
/// A table may come from a stranger, whose rows can name any of the user's images. A stranger does
/// not know the version of a private file, so a reader must check [`RowImage::has_version`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowImage {
    /// The row's [`Row::file`].
    pub file: String,
    /// The hash of the version that a table has recorded, or `None` if the row is in no table.
    version: Option<u64>,
}

impl RowImage {
    /// Names an image that the job itself has found in its dataset, so that any version is right.
    pub fn of_dataset(file: &str) -> RowImage {
        RowImage { file: file.into(), version: None }
    }

    /// Names the image whose `identity` a table has recorded.
    pub fn of_table(file: &str, identity: Identity) -> RowImage {
        let version = if identity.kind.is_member() { identity.revision } else { identity.content };
        RowImage { file: file.into(), version: Some(version) }
    }

    /// Returns whether a table has recorded the image's version.
    pub fn is_versioned(&self) -> bool {
        self.version.is_some()
    }

    /// Returns whether the row was computed from the file or the shard with this `version`, which
    /// is a stamp, or the digest of a file in SDFS.
    pub fn has_version(&self, version: &impl Serialize) -> bool {
        self.version.is_none_or(|recorded| recorded == hash(version))
    }
}

impl Stored for Vec<Row> {
    const FORMAT: StoredFormat = StoredFormat { name: "list of rows", tag: *b"row" };
}

/// Counts the error rows among `rows` by their causes.
pub fn count_errors(rows: &[Row]) -> Tally {
    let mut errors = Tally::default();
    for row in rows.iter().filter(|row| !row.is_note()) {
        if let Err(cause) = row.outcome.row() {
            errors.add(cause, &row.file);
        }
    }
    errors
}
