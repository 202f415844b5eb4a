//! Each input of a job has exactly one row, and that row is correct (P7).

use std::collections::BTreeSet;

use dlc_types::row::Row;

/// Checks that a job has exactly one correct row per input. `inputs` is the number of inputs, or
/// `None` if the job was cancelled and so may lack rows.
///
/// # Errors
/// A row is repeated, missing or not correct.
pub fn check(
    rows: &[Row],
    inputs: Option<u64>,
    is_correct: impl Fn(&Row) -> bool,
) -> Result<(), String> {
    let mut indexes = BTreeSet::new();
    let mut files = BTreeSet::new();
    if let Some(row) =
        rows.iter().find(|row| !indexes.insert(row.index) || !files.insert(&row.file))
    {
        return Err(format!("repeats the row of {}", row.file));
    }
    if let Some(inputs) = inputs.filter(|inputs| *inputs != rows.len() as u64) {
        return Err(format!("has {} rows for {inputs} inputs", rows.len()));
    }
    match rows.iter().find(|row| !is_correct(row)) {
        Some(row) => Err(format!("has the wrong row {row:?}")),
        None => Ok(()),
    }
}
