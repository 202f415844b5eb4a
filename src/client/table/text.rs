//! Encodes rows as CSV and as JSON.

use std::borrow::Cow;
use std::path::Path;

use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use super::{Cells, Schema};

pub(super) fn append_csv_header(buffer: &mut Vec<u8>, schema: &Schema) {
    let mut names = Vec::from(["file", "label", "confidence", "error"].map(String::from));
    for rank in 2..=schema.top.unwrap_or(1) {
        names.extend([format!("label{rank}"), format!("confidence{rank}")]);
    }
    names.extend(schema.constants.iter().map(|(name, _)| name.to_string()));
    append_record(buffer, names.iter().map(String::as_bytes));
}

pub(super) fn append_csv_row(buffer: &mut Vec<u8>, schema: &Schema, file: &Path, cells: &Cells) {
    let mut fields: Vec<Cow<str>> = Vec::new();
    for rank in 0..schema.top.unwrap_or(1) {
        fields.extend(match cells.labels.get(rank) {
            Some((label, confidence)) => [escape_label(label), format!("{confidence:.6}").into()],
            None => Default::default(),
        });
        if rank == 0 {
            fields.push(cells.error.unwrap_or_default().into());
        }
    }
    fields.extend(schema.constants.iter().map(|(_, value)| Cow::from(value)));
    let file = file.as_os_str().as_encoded_bytes();
    append_record(buffer, [file].into_iter().chain(fields.iter().map(|it| it.as_bytes())));
}

/// Fields are bytes, because paths need not be UTF-8.
fn append_record<'a>(buffer: &mut Vec<u8>, fields: impl Iterator<Item = &'a [u8]>) {
    // The default capacity is much larger than a row.
    let mut writer = csv::WriterBuilder::new().buffer_capacity(256).from_writer(buffer);
    writer.write_record(fields).expect("writing to a Vec cannot fail");
    writer.flush().expect("writing to a Vec cannot fail");
}

/// Escapes a label against CSV injection: an untrusted model may have labels that a spreadsheet
/// would evaluate as formulas.
fn escape_label(label: &str) -> Cow<'_, str> {
    let text = label.trim_start();
    let is_formula =
        text.starts_with('=') || text.starts_with(['+', '-', '@']) && text.contains(['(', '|']);
    if is_formula { format!("'{label}").into() } else { label.into() }
}

/// Serializes as an object with the columns in their order.
pub(super) struct JsonRow<'a> {
    pub(super) schema: &'a Schema,
    pub(super) file: Option<&'a str>,
    pub(super) cells: Cells<'a>,
}

#[derive(Serialize)]
struct JsonLabel<'a> {
    label: &'a str,
    confidence: f64,
}

impl Serialize for JsonRow<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Cells { labels, error, embedding } = &self.cells;
        let labels = labels.iter().map(|&(label, it)| JsonLabel { label, confidence: it.into() });
        let labels: Vec<JsonLabel> = labels.collect();
        let mut object = serializer.serialize_map(None)?;
        object.serialize_entry("file", &self.file)?;
        object.serialize_entry("label", &labels.first().map(|best| best.label))?;
        object.serialize_entry("confidence", &labels.first().map(|best| best.confidence))?;
        object.serialize_entry("error", error)?;
        if self.schema.top.is_some() {
            object.serialize_entry("top", &labels)?;
        }
        if self.schema.has_embedding {
            object.serialize_entry("embedding", embedding)?;
        }
        for (name, value) in &self.schema.constants {
            object.serialize_entry(name, value)?;
        }
        object.end()
    }
}
