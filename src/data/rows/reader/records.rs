//! Reads some columns of a file in any format, as values that have the form of kept values.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufRead, Read as _};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use arrow_array::RecordBatch;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::source::kept::KeptType;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ParquetRecordBatchReaderBuilder};
use parquet::errors::ParquetError;
use parquet::file::metadata::ParquetMetaDataReader;
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::Value as Json;

use super::ReadError;
use super::file::TableFile;
use crate::arrow::file_schema::FileSchema;
use crate::arrow::values::kept_value;
use crate::formula::FormulaEscape;
use crate::record::Value;
use crate::writer::TableFormat;

/// The maximum size of a row of CSV or JSON Lines. Its values take at most 4 MiB in binary.
pub(super) const ROW_BYTES_MAX: u64 = 128 << 20;
/// About this many bytes of Parquet are decoded at once, and at most this many rows.
const BATCH_BYTES: u64 = 1 << 20;
const BATCH_ROWS_MAX: u64 = 1024;

/// For each row, the values of the selected columns. It must not be used after an error.
type Records = Box<dyn Iterator<Item = Result<Vec<Value>, ReadError>>>;
type Batches = Box<dyn Iterator<Item = Result<RecordBatch, ParquetError>>>;

/// What a file says before its first row.
pub(super) struct Header {
    pub(super) columns: Vec<String>,
    pub(super) metadata: BTreeMap<String, String>,
    /// The type of each column of a Parquet file, if the column can be kept.
    pub(super) types: Vec<Option<KeptType>>,
    encoding: Encoding,
}

enum Encoding {
    Csv,
    JsonLines,
    Parquet(ArrowReaderMetadata),
}

impl Header {
    pub(super) fn read(file: &TableFile, format: TableFormat) -> Result<Header, ReadError> {
        let (columns, encoding) = match format {
            TableFormat::Csv => {
                let mut reader = csv::Reader::from_reader(file.text().take(ROW_BYTES_MAX));
                let names = reader.headers()?.iter().map(|name| FormulaEscape::Text.undo(name));
                (names.map(String::from).collect(), Encoding::Csv)
            }
            TableFormat::JsonLines => {
                let line = read_line(&mut file.text())?.unwrap_or(b"{}".into());
                let keys = json::parse(&line, JsonKind::Row);
                let Keys(keys) = keys.map_err(|cause| ReadError::Json(1, cause))?;
                (keys, Encoding::JsonLines)
            }
            TableFormat::Parquet => return Ok(without_panic(|| Header::of_parquet(file))?),
        };
        Ok(Header { columns, metadata: BTreeMap::new(), types: Vec::new(), encoding })
    }

    fn of_parquet(file: &TableFile) -> Result<Header, ParquetError> {
        let footer = ParquetMetaDataReader::new().parse_and_finish(file)?;
        let entries = footer.file_metadata().key_value_metadata().into_iter().flatten();
        let entries = entries.filter_map(|entry| Some((entry.key.clone(), entry.value.clone()?)));
        let metadata = entries.collect();
        let FileSchema { reading, types } = FileSchema::new(footer)?;
        let columns = reading.schema().fields().iter().map(|field| field.name().clone()).collect();
        Ok(Header { columns, metadata, types, encoding: Encoding::Parquet(reading) })
    }

    fn positions(&self, names: &[&str]) -> Result<Vec<usize>, ReadError> {
        let mut positions = Vec::new();
        for name in names {
            let position = self.columns.iter().position(|column| column == name);
            positions.push(position.ok_or_else(|| ReadError::MissingColumn(name.to_string()))?);
        }
        Ok(positions)
    }

    /// Returns the program that has written a Parquet file.
    pub(super) fn created_by(&self) -> Option<&str> {
        let Encoding::Parquet(reading) = &self.encoding else { return None };
        reading.metadata().file_metadata().created_by()
    }

    /// Returns the number of rows in each row group. Only Parquet has row groups.
    pub(super) fn group_sizes(&self) -> impl Iterator<Item = u64> {
        let groups = match &self.encoding {
            Encoding::Parquet(reading) => reading.metadata().row_groups(),
            Encoding::Csv | Encoding::JsonLines => &[],
        };
        groups.iter().map(|group| group.num_rows().unsigned_abs())
    }

    /// Reads the columns with these `names`, in that order.
    pub(super) fn records(&self, file: &TableFile, names: &[&str]) -> Result<Records, ReadError> {
        let owned = Vec::from_iter(names.iter().map(|name| name.to_string()));
        Ok(match &self.encoding {
            Encoding::Csv => csv_records(file, self.positions(names)?),
            Encoding::JsonLines => self.positions(names).map(|_| json_records(file, owned))?,
            Encoding::Parquet(_) => {
                parquet_records(self.batches(file, names, 0..self.group_sizes().count())?, owned)
            }
        })
    }

    /// Reads the columns with these `names`, in some row `groups` of a Parquet file.
    pub(super) fn batches(
        &self,
        file: &TableFile,
        names: &[&str],
        groups: Range<usize>,
    ) -> Result<Batches, ReadError> {
        let Encoding::Parquet(reading) = &self.encoding else { return Err(ReadError::NotParquet) };
        let mut row_bytes = 1;
        for group in &reading.metadata().row_groups()[groups.clone()] {
            let average = group.total_byte_size().checked_div(group.num_rows()).unwrap_or(0);
            row_bytes = average.unsigned_abs().max(row_bytes);
        }
        let columns = ProjectionMask::roots(reading.parquet_schema(), self.positions(names)?);
        let builder =
            ParquetRecordBatchReaderBuilder::new_with_metadata(file.clone(), reading.clone())
                .with_projection(columns)
                .with_row_groups(groups.collect())
                .with_batch_size((BATCH_BYTES / row_bytes).clamp(1, BATCH_ROWS_MAX) as usize);
        let mut reader = without_panic(|| builder.build())?;
        let mut next_batch = move || without_panic(|| Ok(reader.next().transpose()?));
        Ok(Box::new(std::iter::from_fn(move || next_batch().transpose())))
    }
}

/// Reads CSV. `positions` begins with the position of the column `file`.
fn csv_records(file: &TableFile, positions: Vec<usize>) -> Records {
    let mut reader = csv::Reader::from_reader(file.text().take(0));
    let mut record = csv::StringRecord::new();
    let mut read = move || {
        reader.get_mut().set_limit(ROW_BYTES_MAX);
        let has_record = reader.read_record(&mut record);
        if reader.get_ref().limit() == 0 {
            return Err(ReadError::LongRow);
        }
        let value = |(index, position): (usize, &usize)| match &record[*position] {
            "" => Value::Null,
            name if index == 0 => Value::Text(FormulaEscape::Path.undo(name).into()),
            text => Value::Text(FormulaEscape::Text.undo(text).into()),
        };
        Ok(has_record?.then(|| positions.iter().enumerate().map(value).collect()))
    };
    Box::new(std::iter::from_fn(move || read().transpose()))
}

fn json_records(file: &TableFile, names: Vec<String>) -> Records {
    let mut text = file.text();
    let lines = std::iter::from_fn(move || read_line(&mut text).transpose());
    Box::new((1..).zip(lines).map(move |(number, line)| {
        // The tree of a row can be as large as that of a model's settings.
        let row = json::parse::<BTreeMap<String, Json>>(&line?, JsonKind::Settings);
        let mut row = row.map_err(|cause| ReadError::Json(number, cause))?;
        Ok(names.iter().map(|name| row.remove(name).map_or(Value::Null, from_json)).collect())
    }))
}

/// Returns the next line, or `None` at the end of `text`.
fn read_line(text: &mut impl BufRead) -> Result<Option<Vec<u8>>, ReadError> {
    let mut line = Vec::new();
    match text.take(ROW_BYTES_MAX).read_until(b'\n', &mut line)? as u64 {
        0 => Ok(None),
        ROW_BYTES_MAX => Err(ReadError::LongRow),
        _ => Ok(Some(line)),
    }
}

fn from_json(json: Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Boolean(value),
        Json::Number(number) => number.as_f64().map_or(Value::Null, Value::Double),
        Json::String(text) => Value::Text(text),
        Json::Array(elements) => Value::List(elements.into_iter().map(from_json).collect()),
        Json::Object(fields) => {
            Value::Fields(fields.into_iter().map(|(name, json)| (name, from_json(json))).collect())
        }
    }
}

/// The keys of a JSON object in their order, which a map would lose.
struct Keys(Vec<String>);

impl<'de> Deserialize<'de> for Keys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Keys, D::Error> {
        deserializer.deserialize_map(Keys(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Keys {
    type Value = Keys;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<Keys, A::Error> {
        while let Some((key, IgnoredAny)) = object.next_entry()? {
            self.0.push(key);
        }
        Ok(self)
    }
}

fn parquet_records(batches: Batches, names: Vec<String>) -> Records {
    Box::new(batches.flat_map(move |batch| match batch {
        Ok(batch) => Vec::from_iter((0..batch.num_rows()).map(|row| select(&batch, row, &names))),
        Err(error) => vec![Err(error.into())],
    }))
}

fn select(batch: &RecordBatch, row: usize, names: &[String]) -> Result<Vec<Value>, ReadError> {
    let mut values = Vec::new();
    for name in names {
        let value = batch.column_by_name(name).and_then(|array| kept_value(array, row));
        values.push(value.ok_or_else(|| ReadError::MissingColumn(name.clone()))?);
    }
    Ok(values)
}

/// Runs `decode`, and reports a panic as damage. The decoder asserts some properties of its input.
fn without_panic<T>(decode: impl FnOnce() -> Result<T, ParquetError>) -> Result<T, ParquetError> {
    let damaged = |_| Err(ParquetError::General("its structure is inconsistent".into()));
    catch_unwind(AssertUnwindSafe(decode)).unwrap_or_else(damaged)
}
