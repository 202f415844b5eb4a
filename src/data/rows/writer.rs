//! Writes rows as CSV, JSON Lines or Parquet, with bounded memory.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use dlc_types::job::OutputSpec;
use dlc_types::model::{ModelKey, ModelRecord};
use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::row::Row;

use crate::cells::Cells;
use crate::csv_table::{self, CsvTable};
use crate::footer::MODEL_KEY;
use crate::json::JsonRow;
use crate::parquet_encoder::ParquetEncoder;
use crate::schema::Schema;

/// Encoded rows are passed on once they amount to this many bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// Why a table cannot be written as requested.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// The extension of this path names no [`TableFormat`].
    #[error(
        "cannot tell the format of {0}: use a name that ends in .csv, .jsonl or .parquet. For a \
         directory of Parquet files, `infer` takes `--out {0}/`"
    )]
    UnknownFormat(PathBuf),
    /// CSV was requested for a table with this column of lists or images.
    #[error(
        "CSV cannot hold embeddings, masks or other lists (column `{0}`): write to a file that ends \
         in .parquet or .jsonl, or print JSON Lines with `--out - --json`"
    )]
    NestedInCsv(String),
}

/// The file format of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableFormat {
    /// RFC 4180, with a header.
    Csv,
    /// One JSON object per line.
    JsonLines,
    /// Apache Parquet. The file's metadata has the keys `model`, `digest`, `rows` and `errors`.
    Parquet,
}

impl TableFormat {
    /// Returns the format that the extension of `path` names, ignoring case.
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

/// A format with a schema that it can hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableLayout {
    format: TableFormat,
    schema: Schema,
}

impl TableLayout {
    /// Checks that `format` can hold `schema`.
    ///
    /// # Errors
    /// CSV holds no embeddings and no images, and of the other lists only rankings and boxes.
    pub fn new(format: TableFormat, schema: Schema) -> Result<TableLayout, TableError> {
        if format == TableFormat::Csv
            && let Some(name) = CsvTable::new(&schema).find_unfit_column()
        {
            return Err(TableError::NestedInCsv(name.into()));
        }
        Ok(TableLayout { format, schema })
    }

    /// Returns the format.
    pub fn format(&self) -> TableFormat {
        self.format
    }

    /// Returns the layout of a preview: the scalar columns of `schema`, as CSV.
    pub fn plain_csv(schema: Schema) -> TableLayout {
        TableLayout { format: TableFormat::Csv, schema: schema.scalars() }
    }
}

enum Encoder {
    Csv(CsvTable),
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
    /// The bytes that are encoded, but not written to `output` yet.
    buffer: Vec<u8>,
    rows: u64,
    errors: u64,
}

impl<W: Write> TableWriter<W> {
    /// Begins a table of rows that `model` has computed.
    pub fn new(output: W, layout: TableLayout, model: &ModelKey) -> TableWriter<W> {
        let TableLayout { format, schema } = layout;
        let mut buffer = Vec::new();
        let encoder = match format {
            TableFormat::Csv => {
                let table = CsvTable::new(&schema);
                csv_table::append_line(&mut buffer, table.header());
                Encoder::Csv(table)
            }
            TableFormat::JsonLines => Encoder::JsonLines,
            TableFormat::Parquet => Encoder::Parquet(ParquetEncoder::new(&schema, model).into()),
        };
        TableWriter { output, schema, encoder, buffer, rows: 0, errors: 0 }
    }

    /// Begins a Parquet table whose four magic bytes are followed by `preamble`, which Parquet
    /// readers skip.
    pub fn with_preamble(
        output: W,
        schema: Schema,
        model: &ModelKey,
        preamble: &[u8],
    ) -> TableWriter<W> {
        let layout = TableLayout { format: TableFormat::Parquet, schema };
        let mut writer = TableWriter::new(output, layout, model);
        if let Encoder::Parquet(encoder) = &mut writer.encoder {
            encoder.preamble = preamble.into();
        }
        writer
    }

    /// Appends a row, with its kept values.
    ///
    /// # Errors
    /// The output fails, or a row does not have the table's schema. With Parquet, a later call may
    /// report the mismatch.
    pub fn write_row(&mut self, Row { file, outcome, kept, .. }: &Row) -> io::Result<()> {
        let cells = Cells::new(file, outcome, kept.as_ref());
        self.rows += 1;
        self.errors += u64::from(outcome.is_error());
        match &mut self.encoder {
            Encoder::Csv(table) => table.append_row(&mut self.buffer, &self.schema, &cells),
            Encoder::JsonLines => {
                serde_json::to_writer(&mut self.buffer, &JsonRow(&self.schema, &cells))?;
                self.buffer.push(b'\n');
            }
            Encoder::Parquet(encoder) => {
                encoder.push(&self.schema, &cells).map_err(io::Error::other)?;
                if encoder.is_full() {
                    self.buffer = encoder.end_row_group().map_err(io::Error::other)?;
                    return self.flush();
                }
            }
        }
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    /// Passes the rows so far to the output, except those of an unfinished Parquet row group.
    fn flush(&mut self) -> io::Result<()> {
        self.output.write_all(&self.buffer)?;
        self.buffer.clear();
        self.output.flush()
    }

    /// Returns the number of rows so far, including error rows.
    pub fn row_count(&self) -> u64 {
        self.rows
    }

    /// Records in the metadata of a Parquet file how many entries of the dataset were `skipped`,
    /// and whether all others have a row. The text formats have no place for that.
    pub fn describe_coverage(&mut self, skipped: u64, is_complete: bool) {
        if let Encoder::Parquet(encoder) = &mut self.encoder {
            encoder.annotate("skipped", skipped);
            encoder.annotate("complete", is_complete);
        }
    }

    /// Records in the metadata of a Parquet file what the manifest of the rows' table knows: the
    /// number of results of `vanished` inputs, and whether the rows are of several models (`mixed`).
    pub fn record_flaws(&mut self, vanished: u64, is_mixed: bool) {
        let Encoder::Parquet(encoder) = &mut self.encoder else { return };
        if vanished > 0 {
            encoder.annotate("vanished", vanished);
        }
        if is_mixed {
            encoder.annotate("mixed", true);
        }
    }

    /// Records in the metadata of a Parquet file whether some of the rows' files may be `links`.
    pub fn record_links(&mut self, has_links: bool) {
        if let Encoder::Parquet(encoder) = &mut self.encoder {
            encoder.annotate("links", has_links);
        }
    }

    /// Records the classes of the model, in the model's order, as the JSON list `dlc.labels` in the
    /// metadata of a Parquet file. The text formats have no place for that list.
    pub fn record_labels(&mut self, labels: &[String]) {
        if let Encoder::Parquet(encoder) = &mut self.encoder {
            encoder.annotate("dlc.labels", serde_json::Value::from(labels));
        }
    }

    /// Records in the metadata of a Parquet file the options that its columns do not show, if the
    /// job has them: `threshold`, the JSON list `classes`, and the name of the selected `output`.
    /// `kept_embedding` says that the column `embedding` is the dataset's, and not the model's.
    pub fn record_options(&mut self, output: &OutputSpec) {
        self.record_prompt(output);
        let Encoder::Parquet(encoder) = &mut self.encoder else { return };
        if let Some(threshold) = output.threshold {
            encoder.annotate("threshold", threshold);
        }
        if !output.classes.is_empty() {
            encoder.annotate("classes", serde_json::Value::from(output.classes.clone()));
        }
        if self.schema.kept.iter().any(|column| column.name == "embedding") {
            encoder.annotate("kept_embedding", true);
        }
        if let [selected] = &output.outputs[..] {
            encoder.annotate("output", &selected.name);
        }
    }

    /// Records the start of the job's `prompt`, if it has one, in the metadata of a Parquet file.
    pub fn record_prompt(&mut self, output: &OutputSpec) {
        if let Encoder::Parquet(encoder) = &mut self.encoder
            && let Some(prompt) = &output.prompt
        {
            encoder.annotate("prompt", prompt);
        }
    }

    /// Records the model that has computed all rows, if it is known, as the JSON object `dlc.model`
    /// in the metadata of a Parquet file. The text formats have no place for that object.
    pub fn record_model(&mut self, model: Option<&ModelRecord>) {
        if let Encoder::Parquet(encoder) = &mut self.encoder
            && let Some(model) = model
        {
            encoder.annotate(MODEL_KEY, serde_json::json!(model));
        }
    }

    /// Completes the table, and returns the output.
    ///
    /// # Errors
    /// As for [`TableWriter::write_row`].
    pub fn finish(mut self) -> io::Result<W> {
        if let Encoder::Parquet(encoder) = &mut self.encoder {
            encoder.annotate("rows", self.rows);
            encoder.annotate("errors", self.errors);
            self.buffer = encoder.finish(&self.schema).map_err(io::Error::other)?;
        }
        self.flush()?;
        Ok(self.output)
    }
}

/// Returns one row as the object that JSON Lines has for it.
///
/// # Errors
/// The row does not have this schema.
pub fn row_json(
    file: &str,
    outcome: &Outcome,
    kept: Option<&RowBytes>,
    schema: &Schema,
) -> io::Result<serde_json::Value> {
    let cells = Cells::new(file, outcome, kept);
    Ok(serde_json::to_value(JsonRow(schema, &cells))?)
}
