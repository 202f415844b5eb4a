//! Writes result rows as CSV, JSON Lines or Parquet, with bounded memory.
//!
//! | column | value | present |
//! |---|---|---|
//! | `file` | the path | always |
//! | `label`, `confidence` | the best label; null after an error, or without labels | always |
//! | `error` | null unless inference failed | always |
//! | `top` | labels with their confidences; in CSV, `label2,confidence2,…` | [`Columns::top`] |
//! | `embedding` | a unit vector; null after an error | [`Columns::has_embedding`] |
//! | `model`, `digest` | the model's name and digest | [`Columns::has_provenance`] |

mod existing;
mod parquet_encoder;
#[cfg(test)]
mod tests;
mod text;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use dlc_model::postprocess::dequantize_embedding;
use dlc_protocol::results::ResultSummary;
use dlc_protocol::scheduler::{ModelKey, Outcome, OutputKind, RANKING_MAX};
use serde_json::Value;

pub use self::existing::is_table;
use self::parquet_encoder::ParquetEncoder;
use crate::images::files::escape_path;

/// Encoded rows are passed on once they amount to this many bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// Why a table cannot be written as requested.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// The extension of this path names no [`TableFormat`].
    #[error("cannot tell the format of {0}: use a name that ends in .csv, .jsonl or .parquet")]
    UnknownFormat(PathBuf),
    /// CSV was requested for rows with embeddings.
    #[error(
        "CSV cannot hold embeddings: write to a file that ends in .parquet or .jsonl, or use \
         --json for JSON Lines on standard output"
    )]
    EmbeddingsInCsv,
    /// The number of labels per row is out of range.
    #[error("expected an integer from 1 to {RANKING_MAX}")]
    InvalidTop,
}

/// The file format of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableFormat {
    /// RFC 4180, with a header.
    Csv,
    /// One JSON object per line.
    JsonLines,
    /// Apache Parquet. The file's metadata has the keys `model` and `digest`.
    Parquet,
}

impl TableFormat {
    /// Returns the format that the extension of `path` names, in any case.
    ///
    /// # Errors
    /// The extension is not `csv`, `jsonl` or `parquet`.
    pub fn of_path(path: &Path) -> Result<TableFormat, TableError> {
        match path.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
            Some("csv") => Ok(TableFormat::Csv),
            Some("jsonl") => Ok(TableFormat::JsonLines),
            Some("parquet") => Ok(TableFormat::Parquet),
            _ => Err(TableError::UnknownFormat(path.into())),
        }
    }
}

/// The optional columns of a table. The default has none of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Columns {
    /// The maximum number of labels in the column `top`, if there is one.
    pub top: Option<u8>,
    /// Whether there is a column `embedding`.
    pub has_embedding: bool,
    /// Whether there are the columns `model` and `digest`.
    pub has_provenance: bool,
}

impl From<&ResultSummary> for Columns {
    /// Returns the columns that the job was submitted with.
    fn from(summary: &ResultSummary) -> Columns {
        let has_embedding =
            matches!(summary.output_kind, OutputKind::Embedding | OutputKind::LabeledEmbedding);
        Columns { top: summary.top, has_embedding, has_provenance: false }
    }
}

/// Parses a value for [`Columns::top`].
///
/// # Errors
/// It is not an integer from 1 to [`RANKING_MAX`].
pub fn parse_top(text: &str) -> Result<u8, TableError> {
    let top = text.parse().ok().filter(|it| (1..=RANKING_MAX).contains(&usize::from(*it)));
    top.ok_or(TableError::InvalidTop)
}

/// A format with columns that it can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableLayout {
    format: TableFormat,
    columns: Columns,
}

impl TableLayout {
    /// Checks that `format` can hold `columns`.
    ///
    /// # Errors
    /// CSV cannot hold embeddings.
    pub fn new(format: TableFormat, columns: Columns) -> Result<TableLayout, TableError> {
        if format == TableFormat::Csv && columns.has_embedding {
            return Err(TableError::EmbeddingsInCsv);
        }
        Ok(TableLayout { format, columns })
    }
}

/// The columns of one table, with the values that are the same in all rows.
struct Schema {
    top: Option<usize>,
    has_embedding: bool,
    /// The name and the value of each column after `embedding`.
    constants: Vec<(&'static str, String)>,
}

impl Schema {
    fn new(columns: Columns, model: Option<&ModelKey>) -> Schema {
        let constants = model.filter(|_| columns.has_provenance).into_iter().flat_map(provenance);
        Schema {
            top: columns.top.map(|top| top.max(1).into()),
            has_embedding: columns.has_embedding,
            constants: constants.collect(),
        }
    }

    fn cells<'a>(&self, outcome: &'a Outcome) -> Cells<'a> {
        let mut labels = outcome.labels();
        labels.truncate(self.top.unwrap_or(1));
        let embedding = outcome.embedding().filter(|_| self.has_embedding);
        let embedding = embedding.map(|it| dequantize_embedding(it).collect());
        Cells { labels, error: outcome.label().err(), embedding }
    }
}

fn provenance(model: &ModelKey) -> [(&'static str, String); 2] {
    [("model", model.name.to_string()), ("digest", model.digest.to_string())]
}

/// What a table shows of one outcome.
struct Cells<'a> {
    /// With their confidences, best first.
    labels: Vec<(&'a str, f32)>,
    error: Option<&'a str>,
    embedding: Option<Vec<f32>>,
}

enum Encoder {
    Csv,
    JsonLines,
    Parquet(Box<ParquetEncoder>),
}

/// Streams a table to `W`, which needs no buffer of its own. In the text formats, each write to it
/// consists of whole rows.
///
/// The table is complete only after [`TableWriter::finish`].
pub struct TableWriter<W> {
    output: W,
    schema: Schema,
    encoder: Encoder,
    /// Encoded, but not written yet.
    buffer: Vec<u8>,
}

impl<W: Write> TableWriter<W> {
    /// Begins a table of rows that `model` has computed.
    pub fn new(output: W, layout: TableLayout, model: &ModelKey) -> TableWriter<W> {
        let schema = Schema::new(layout.columns, Some(model));
        let encoder = match layout.format {
            TableFormat::Csv => Encoder::Csv,
            TableFormat::JsonLines => Encoder::JsonLines,
            TableFormat::Parquet => Encoder::Parquet(ParquetEncoder::new(&schema, model).into()),
        };
        TableWriter::begin(output, schema, encoder)
    }

    /// Begins a CSV table without optional columns, which is the format of `JOB.csv`.
    pub fn plain_csv(output: W) -> TableWriter<W> {
        TableWriter::begin(output, Schema::new(Columns::default(), None), Encoder::Csv)
    }

    fn begin(output: W, schema: Schema, encoder: Encoder) -> TableWriter<W> {
        let mut buffer = Vec::new();
        if let Encoder::Csv = encoder {
            text::append_csv_header(&mut buffer, &schema);
        }
        TableWriter { output, schema, encoder, buffer }
    }

    /// Appends the row of `file`. A path that is not UTF-8 is escaped, except in CSV.
    ///
    /// # Errors
    /// The output fails.
    pub fn write(&mut self, file: &Path, outcome: &Outcome) -> io::Result<()> {
        let cells = self.schema.cells(outcome);
        match &mut self.encoder {
            Encoder::Csv => text::append_csv_row(&mut self.buffer, &self.schema, file, &cells),
            Encoder::JsonLines => {
                let file = escape_path(file);
                let row = text::JsonRow { schema: &self.schema, file: Some(&file), cells };
                serde_json::to_writer(&mut self.buffer, &row)?;
                self.buffer.push(b'\n');
            }
            Encoder::Parquet(encoder) => {
                encoder.push(&self.schema, &escape_path(file), &cells);
                if encoder.is_full() {
                    self.buffer = encoder.end_row_group().map_err(io::Error::other)?;
                    return self.flush();
                }
            }
        }
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    /// Passes the rows so far to the output, except those of an unfinished Parquet row group.
    ///
    /// # Errors
    /// The output fails.
    pub fn flush(&mut self) -> io::Result<()> {
        self.output.write_all(&self.buffer)?;
        self.buffer.clear();
        self.output.flush()
    }

    /// Completes the table, and returns the output.
    ///
    /// # Errors
    /// The output fails.
    pub fn finish(mut self) -> io::Result<W> {
        if let Encoder::Parquet(encoder) = &mut self.encoder {
            self.buffer = encoder.finish().map_err(io::Error::other)?;
        }
        self.flush()?;
        Ok(self.output)
    }
}

/// Returns one row as the object that JSON Lines has for it.
pub fn row_json(
    file: Option<&str>,
    outcome: &Outcome,
    columns: Columns,
    model: Option<&ModelKey>,
) -> Value {
    let schema = Schema::new(columns, model);
    let row = text::JsonRow { schema: &schema, file, cells: schema.cells(outcome) };
    serde_json::to_value(row).expect("all keys are strings")
}
