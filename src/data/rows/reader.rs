//! Reads the rows of a table again, in any [`TableFormat`], with memory for one batch of rows.
//!
//! Unlike [`decode_parquet`](crate::decode_parquet), this accepts a table that another program has
//! filtered or converted: it finds the columns by their names, and converts their types. The
//! decoder of Parquet trusts the sizes in a file, so a node must not use this module.

mod conversion;
mod embeddings;
mod file;
mod records;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use dlc_types::outcome::Outcome;
use dlc_types::row::Row;
use dlc_types::source::kept::KeptType;
use parquet::errors::ParquetError;

use self::conversion::convert_cell;
pub use self::embeddings::EmbeddingRow;
pub use self::file::TableFile;
use self::records::Header;
use crate::record::{Record, Value};
use crate::schema::{Field, Schema};
use crate::writer::TableFormat;

/// Why a file cannot be read as a table. Each message can follow the file's name and a colon.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file's bytes cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is not valid CSV.
    #[error(transparent)]
    Csv(#[from] csv::Error),
    /// The line with this number, from 1, is not a JSON object.
    #[error("its line {0} is not a row: {1}")]
    Json(u64, serde_json::Error),
    /// The file is not valid Parquet.
    #[error(transparent)]
    Parquet(#[from] ParquetError),
    /// Embeddings were asked of CSV or JSON Lines.
    #[error("it is not a Parquet file")]
    NotParquet,
    /// A row exceeds the limit on memory.
    #[error("a row is longer than {} MiB", records::ROW_BYTES_MAX >> 20)]
    LongRow,
    /// The file lacks this column.
    #[error("it has no column `{0}`, so it is not a table that `infer` has written")]
    MissingColumn(String),
    /// A value is missing, or has the wrong type.
    #[error("its row {row} has no valid `{column}`: restore the table, or compute it again")]
    InvalidValue {
        /// The number of the row, from 1.
        row: u64,
        /// The name of the column.
        column: String,
    },
}

/// An open table.
pub struct TableReader {
    file: TableFile,
    header: Header,
}

impl TableReader {
    /// Reads the names of the columns, and the metadata.
    ///
    /// # Errors
    /// The file is unreadable, or does not have this `format`.
    pub fn open(file: TableFile, format: TableFormat) -> Result<TableReader, ReadError> {
        Ok(TableReader { header: Header::read(&file, format)?, file })
    }

    /// Returns the names of the columns, in order. An empty file of JSON Lines has none.
    pub fn columns(&self) -> &[String] {
        &self.header.columns
    }

    /// Returns the metadata of a Parquet file. The text formats have none.
    pub fn metadata(&self) -> &BTreeMap<String, String> {
        &self.header.metadata
    }

    /// Returns the names of the fields of the first struct in `column`, a column of lists. Returns
    /// `None` if all lists are empty. JSON Lines has no schema that would tell those names.
    ///
    /// # Errors
    /// The file is damaged, or lacks the column.
    pub fn element_fields(&self, column: &str) -> Result<Option<Vec<String>>, ReadError> {
        for record in self.header.records(&self.file, &[column])? {
            if let Some(Value::Fields(fields)) = record?[0].elements().first() {
                return Ok(Some(fields.iter().map(|(name, _)| name.clone()).collect()));
            }
        }
        Ok(None)
    }

    /// Iterates over the rows, with the results in `schema`. Other columns are ignored. A row's
    /// `index`, `truth`, `kept` and `identity` are 0 or `None`.
    ///
    /// # Errors
    /// The file is damaged, lacks a column, or has a value that does not fit its column.
    pub fn rows<'a>(
        &self,
        schema: &'a Schema,
    ) -> Result<impl Iterator<Item = Result<Row, ReadError>> + use<'a>, ReadError> {
        let mut names = vec![Field::File.name(), Field::Error.name()];
        names.extend(schema.columns.iter().map(|column| column.name.as_str()));
        let records = self.header.records(&self.file, &names)?;
        Ok((1..).zip(records).map(|(row, record)| {
            let invalid = |column: &str| ReadError::InvalidValue { row, column: column.into() };
            to_row(schema, &record?).map_err(invalid)
        }))
    }

    /// Returns whether the table has the columns of an embedding model.
    pub fn has_embeddings(&self) -> bool {
        embeddings::COLUMNS.iter().all(|name| self.columns().iter().any(|column| column == name))
    }

    /// Returns the version of dlc that has written this Parquet file. Returns `None` if another
    /// program has written or edited it.
    pub fn dlc_version(&self) -> Option<&str> {
        Some(self.header.created_by()?.strip_prefix(crate::parquet_encoder::CREATED_BY)?.trim())
    }

    /// Returns whether a Parquet file has more rows than dlc has written into it. A concatenation
    /// keeps only the metadata of its first table.
    pub fn is_concatenated(&self) -> bool {
        let written = self.metadata().get("rows").and_then(|rows| rows.parse::<u64>().ok());
        written.is_some_and(|written| self.header.group_sizes().sum::<u64>() > written)
    }

    /// Returns the number of row groups. The text formats have none.
    pub fn row_groups(&self) -> usize {
        self.header.group_sizes().count()
    }

    /// Returns the type of the column `name` of a Parquet file, if it has such a column and
    /// `--keep` can copy it.
    pub fn kept_type(&self, name: &str) -> Option<&KeptType> {
        let position = self.columns().iter().position(|column| column == name)?;
        self.header.types.get(position)?.as_ref()
    }

    /// Iterates over the rows of some row `groups`, in batches of about 1 MB. Each row also gets
    /// its values of the columns `kept`.
    ///
    /// # Errors
    /// The file is damaged, is not Parquet, lacks a column, or has a result without a finite
    /// embedding.
    pub fn embeddings(
        &self,
        groups: Range<usize>,
        kept: &[String],
    ) -> Result<impl Iterator<Item = Result<Vec<EmbeddingRow>, ReadError>> + use<>, ReadError> {
        let mut rows_before =
            self.header.group_sizes().take(groups.start).fold(0, u64::saturating_add);
        let mut names = Vec::from(embeddings::COLUMNS);
        names.extend(kept.iter().map(String::as_str));
        let batches = self.header.batches(&self.file, &names, groups)?;
        let kept = kept.to_vec();
        Ok(batches.map(move |batch| {
            let rows = embeddings::to_rows(&batch?, &kept, rows_before)?;
            rows_before = rows_before.saturating_add(rows.len() as u64);
            Ok(rows)
        }))
    }
}

/// Converts the values of `file`, `error` and the columns of `schema`. Returns the name of the
/// column whose value is invalid, if any.
fn to_row<'a>(schema: &'a Schema, record: &[Value]) -> Result<Row, &'a str> {
    let [file, error, results @ ..] = record else { unreachable!("`rows` has selected these") };
    let outcome = match read_error(error).ok_or(Field::Error.name())? {
        Some(message) => Outcome::Error(message),
        None => {
            let mut values = Vec::new();
            for (column, value) in schema.columns.iter().zip(results) {
                values.resize(values.len().max(column.position + 1), Value::Null);
                values[column.position] = convert_cell(column, value).ok_or(&*column.name)?;
            }
            Record(values).encode()
        }
    };
    let file = read_file(file).ok_or(Field::File.name())?;
    Ok(Row { index: 0, file, truth: None, kept: None, outcome, identity: None })
}

/// Reads a value of the column `file`. Returns `None` if it is invalid.
fn read_file(value: &Value) -> Option<String> {
    // The error row of a list's null entry has an empty name, which CSV cannot tell from a null.
    if *value == Value::Null { Some(String::new()) } else { value.to_text() }
}

/// Reads a value of the column `error`, which a result lacks. Returns `None` if it is invalid.
fn read_error(value: &Value) -> Option<Option<String>> {
    if *value == Value::Null {
        return Some(None);
    }
    // An error always has a message, so an empty text is a null that another program has filled.
    value.to_text().map(|message| Some(message).filter(|message| !message.is_empty()))
}
