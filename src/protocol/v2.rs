//! What this release must know to read the log entries and the results of release 0.2.
//!
//! In release 0.2, the coordinator buffered large rows, and stored the rows of every job in SDFS
//! files called *segments*. Its log entries keep their effect, and the segments of its finished
//! jobs stay readable. Its unfinished jobs fail. See also [`from_v2`](crate::stored::from_v2).

use serde::Deserialize;

use crate::model::ModelIdentity;
use crate::stored::{FormatError, Stored};
use crate::types::Digest;

/// Why an unfinished job of release 0.2 fails.
pub const UNFINISHED_JOB: &str = "release 0.2 has begun it, and this release cannot continue it: \
    submit it again. With the same `--out DIR/`, the rows in the table are not computed again";

/// A marker for a stored job of release 0.2. Decoding the marker consumes no input, and sets
/// [`JobSpec::is_from_v2`](crate::job::JobSpec::is_from_v2).
#[derive(Deserialize)]
pub(crate) struct OldJob;

impl From<OldJob> for bool {
    fn from(_: OldJob) -> bool {
        true
    }
}

/// Converts the three numbers in the name of a *segment*, a file of rows of release 0.2, to the
/// fields `[first, last, rows]` of a `RowSpan`. `first` is the input index of the first row. `page`
/// is the start of a block of 10,000 input indexes that contains all rows of the segment. The name
/// lacks the index of the last row, so `last` is the block's last index, which is an upper bound.
pub(crate) fn segment_span([page, first, rows]: [u32; 3]) -> [u32; 3] {
    [first, page.saturating_add(9_999), rows]
}

/// Decodes `file` as a *segment*, a file of rows of release 0.2. Returns `None` if it is Parquet.
pub fn decode_segment<Rows: Stored>(file: &[u8]) -> Option<Result<Rows, FormatError>> {
    if file.starts_with(b"PAR1") { None } else { Some(Rows::from_stored(file)) }
}

/// The stored form of [`PartsSpec::model`](crate::parts::PartsSpec::model) in release 0.2, which
/// also had the digest that identified the model in the output tables of release 0.1.
#[derive(Deserialize)]
pub(crate) struct TableModel {
    identity: ModelIdentity,
    _digest: Option<Digest>,
}

impl From<TableModel> for ModelIdentity {
    fn from(model: TableModel) -> ModelIdentity {
        model.identity
    }
}
