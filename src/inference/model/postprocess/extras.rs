//! The struct columns that `--also` and `--metadata` add to the rows of a job's first model.
//!
//! ```text
//! the first model's values │ nulls │ one struct per extra model │ the metadata
//! ```
//!
//! `--also` runs extra models on the same images, and `--metadata` adds facts about each image
//! file, such as its size.

use std::collections::BTreeSet;

use dlc_image::metadata::FileMetadata;
use dlc_rows::{Column, ColumnType, Record, Value};
use dlc_types::job::{EXTRA_MODELS_MAX, ExtraColumn, OutputSpec};
use dlc_types::outcome::Outcome;

use super::schema;

const METADATA: &str = "metadata";
const NAME_LENGTH_MAX: usize = 64;
/// The lowest position in a row for a value of `--also` or `--metadata`. Readers look for a label,
/// an embedding or a map at the earlier positions, whatever the task is. The last of those,
/// `DEPTH_MAX`, holds the maximum of a depth map.
pub(super) const FIRST_POSITION_MIN: usize = super::maps::DEPTH_MAX + 1;
const NANOSECONDS_PER_SECOND: i128 = 1_000_000_000;

/// Why a table cannot have the columns that `--also` or `--metadata` would add.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ColumnError {
    /// The job has this many extra models.
    #[error("--also was given {0} times, but the limit is {EXTRA_MODELS_MAX}: run a second job")]
    TooMany(usize),
    /// The column name is empty, is too long, or has characters that a table query would misread,
    /// such as a dot.
    #[error(
        "--also cannot name a column {0:?}: use 1 to {NAME_LENGTH_MAX} letters, digits, hyphens or \
         underscores"
    )]
    InvalidName(String),
    /// Another column has this name, apart from its case.
    #[error(
        "the table has another column `{0}`, from a model or from --keep, and case does not count: \
         choose another name in --also {0}=MODEL"
    )]
    Taken(String),
    /// The first model has a raw output of the same name as the column of `--metadata`.
    #[error(
        "the model has an output `{METADATA}`: remove --metadata, or choose outputs with --output"
    )]
    MetadataTaken,
}

/// Checks the `names` of the extra models' columns against each other, and against the columns that
/// are `taken`. Case does not count, because Spark and DuckDB ignore it.
///
/// # Errors
/// There are too many names, or a name is invalid or taken.
pub fn check_names(names: &[&str], taken: &[&str]) -> Result<(), ColumnError> {
    if names.len() > EXTRA_MODELS_MAX {
        return Err(ColumnError::TooMany(names.len()));
    }
    let taken = taken.iter().chain(&["file", "error"]);
    let mut taken = BTreeSet::from_iter(taken.map(|name| name.to_lowercase()));
    for &name in names {
        let is_word = name.chars().all(|letter| letter.is_alphanumeric() || "_-".contains(letter));
        if !is_word || !(1..=NAME_LENGTH_MAX).contains(&name.chars().count()) {
            return Err(ColumnError::InvalidName(name.into()));
        }
        if !taken.insert(name.to_lowercase()) {
            return Err(ColumnError::Taken(name.into()));
        }
    }
    Ok(())
}

/// Checks that no column of `--also` or `--metadata` in `spec` has the name of another column.
///
/// # Errors
/// As for [`check_names`].
pub fn check(spec: &OutputSpec) -> Result<(), ColumnError> {
    let others = schema(&OutputSpec { also: Vec::new(), ..spec.clone() });
    let mut taken = Vec::from_iter(others.columns.iter().map(|column| column.name.as_str()));
    if taken.iter().filter(|name| name.eq_ignore_ascii_case(METADATA)).count() > 1 {
        return Err(ColumnError::MetadataTaken);
    }
    taken.extend(others.kept.iter().map(|column| column.name.as_str()));
    check_names(&Vec::from_iter(spec.also.iter().map(|column| column.name.as_str())), &taken)
}

/// Returns the columns that `--also` and `--metadata` add to the rows that `spec` describes.
pub(super) fn columns(spec: &OutputSpec) -> Vec<Column> {
    let first = first_position(spec);
    let mut columns = Vec::new();
    for ExtraColumn { name, kind, outputs, box_field, .. } in &spec.also {
        let own = OutputSpec {
            kind: *kind,
            outputs: outputs.clone(),
            box_field: *box_field,
            ..OutputSpec::default()
        };
        columns.push(Column::new(name, first + columns.len(), schema(&own).to_struct_type()));
    }
    if spec.has_metadata {
        columns.push(Column::new(METADATA, first + columns.len(), metadata_type()));
    }
    columns
}

/// Returns the position of the first value of `--also` or `--metadata` in a row. It depends on the
/// number of outputs, because the task `raw` has one value per output.
fn first_position(spec: &OutputSpec) -> usize {
    FIRST_POSITION_MIN.max(spec.outputs.len())
}

/// Returns the first model's `row` with the `values` of all columns that `--also` and `--metadata`
/// add in `spec`.
///
/// # Panics
/// If `row` has more values than `spec` allows.
pub fn append(spec: &OutputSpec, Record(mut row): Record, values: Vec<Value>) -> Outcome {
    assert!(row.len() <= first_position(spec), "the extra values would replace other values");
    row.resize(first_position(spec), Value::Null);
    row.extend(values);
    Record(row).encode()
}

fn metadata_type() -> ColumnType {
    let fields = [
        ("width", ColumnType::Integer),
        ("height", ColumnType::Integer),
        ("format", ColumnType::Text),
        ("bytes", ColumnType::Integer),
        ("sha256", ColumnType::Text),
        ("taken_at", ColumnType::Timestamp),
        ("latitude", ColumnType::Double),
        ("longitude", ColumnType::Double),
    ];
    ColumnType::fields(fields.map(|(name, kind)| (name, ColumnType::Optional(kind.into()))))
}

/// Returns the value of the column `metadata`. The width and height are those after the EXIF
/// rotation.
pub fn metadata_value((width, height): (u32, u32), file: FileMetadata) -> Value {
    let taken_at =
        file.capture.taken_at.map(|seconds| i128::from(seconds) * NANOSECONDS_PER_SECOND);
    let (latitude, longitude) = file.capture.position.unzip();
    Value::Struct(vec![
        Value::Integer(width.into()),
        Value::Integer(height.into()),
        Value::Text(file.format.into()),
        Value::Integer(file.bytes as i64),
        Value::Text(file.sha256),
        taken_at.map_or(Value::Null, Value::Nanoseconds),
        latitude.map_or(Value::Null, Value::Double),
        longitude.map_or(Value::Null, Value::Double),
    ])
}
