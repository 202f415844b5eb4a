//! JSON Lines: each line is an object, whose keys are the columns. An absent key is a null.
//!
//! The input column has the entries.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use dlc_rows::Value;
use dlc_types::source::kept::KeptColumn;
use dlc_types::source::selection::Selection;

use super::head::Head;
use super::json::{Json, JsonKind};
use super::json_values;
use super::records::{FIELDS_MAX, Record, Records, too_large};
use crate::content::{ContentError, LineError};
use crate::shards::columns::{self, LABEL_COLUMN, Likeness, SEARCHED_BYTES};
use crate::shards::error::ShardError;
use crate::shards::section::{Content, KEPT_BYTES_MAX, SAMPLE_INPUTS_MAX, Sample, truth};

/// An error about a missing column lists at most this many existing keys.
const KEYS_MAX: usize = 30;

/// The keys and values of the JSON object on one line.
struct Object<'a>(Vec<(Cow<'a, str>, Json<'a>)>);

impl<'a> Object<'a> {
    fn parse(record: &'a Record) -> Result<Object<'a>, LineError> {
        // Without a delimiter, the whole line is the record's only field.
        record.check(1)?;
        let json = Json::parse(str::from_utf8(record.field(0)).map_err(|_| LineError::NotUtf8)?)?;
        if json.kind() != JsonKind::Object {
            return Err(LineError::NotJson);
        }
        let members = Vec::from_iter(json.members().take(FIELDS_MAX + 1));
        if members.len() > FIELDS_MAX {
            return Err(too_large());
        }
        Ok(Object(members))
    }

    /// Finds a column by its name, or a field of an object as `COLUMN.FIELD`. Of equal keys, the
    /// last key counts, as in Python.
    fn get(&self, name: &str) -> Option<Json<'a>> {
        let column = |name| self.0.iter().rfind(|(key, _)| key == name).map(|(_, value)| *value);
        let mut path = name.split('.');
        column(name).or_else(|| column(path.next()?).and_then(|outer| path.try_fold(outer, field)))
    }

    fn has_predictions(&self) -> bool {
        columns::has_predictions(&Vec::from_iter(self.0.iter().map(|(key, _)| key)))
    }
}

pub(super) fn field<'a>(object: Json<'a>, name: &str) -> Option<Json<'a>> {
    object.members().filter(|(key, _)| key == name).last().map(|(_, value)| value)
}

/// Iterates over the image addresses in a value. An array has any number, and Hugging Face
/// `datasets` writes each as an object with a `path`.
fn entries(value: Json) -> impl Iterator<Item = Json> {
    let single = (value.kind() != JsonKind::Array).then_some(value);
    value.elements().chain(single).map(|entry| field(entry, "path").unwrap_or(entry))
}

/// Returns the name of the column with the addresses.
fn find_column(records: &mut Records, selection: &Selection) -> Result<String, ShardError> {
    let head = Head::read(records)?;
    // A first line that opens an array, or is a lone `{`, shows ordinary JSON and not JSON Lines.
    if let [b'[', ..] | [b'{'] = head.first.field(0).trim_ascii() {
        return Err(ContentError::JsonDocument.into());
    }
    if let Some(name) = &selection.column {
        return Ok(name.clone());
    }
    let mut texts: BTreeMap<Cow<str>, Vec<Cow<str>>> = BTreeMap::new();
    let objects = [&head.first].into_iter().chain(&head.others).flat_map(Object::parse);
    for (key, value) in objects.flat_map(|object| object.0) {
        if let Some(entry) = entries(value).find(|entry| entry.kind() == JsonKind::String) {
            texts.entry(key).or_default().extend(entry.text());
        }
    }
    // No column has text. If the first line is malformed, report that as the cause.
    if texts.is_empty() {
        Object::parse(&head.first).map_err(|cause| head.first.error(cause))?;
    }
    let mut judged = Vec::from_iter(texts.into_iter().map(|(key, texts)| {
        (key.into_owned(), Likeness::of(texts.iter().map(|text| text.as_bytes())))
    }));
    Ok(judged.swap_remove(columns::choose_addresses(&judged)?).0)
}

/// Checks that each of the `wanted` columns occurs in some line within the first `SEARCHED_BYTES`.
/// The first few lines are not enough, because Spark leaves out keys whose value is null.
pub(super) fn check_columns(
    records: &mut Records,
    mut wanted: Vec<&str>,
) -> Result<(), ShardError> {
    let mut record = Record::default();
    let mut found = BTreeSet::new();
    while let Some(name) = wanted.first() {
        if records.reader.offset >= SEARCHED_BYTES || !records.read(&mut record)? {
            let found = Vec::from_iter(found);
            return Err(ContentError::MissingColumn { name: name.to_string(), found }.into());
        }
        let Ok(object) = Object::parse(&record) else { continue };
        wanted.retain(|name| object.get(name).is_none());
        let keys = object.0.into_iter().take(KEYS_MAX - found.len());
        found.extend(keys.map(|(key, _)| key.into_owned()));
    }
    Ok(())
}

/// The columns that a job reads from a JSON Lines file.
pub(super) struct JsonColumns {
    /// The name of the column with the addresses.
    pub(super) input: String,
    /// The kept columns, with the types inferred from the lines so far.
    pub(super) kept: Vec<KeptColumn>,
}

impl JsonColumns {
    pub(super) fn find(records: &mut Records, selection: &Selection) -> Result<Self, ShardError> {
        let kept = selection.kept.iter().map(|column| KeptColumn::new(&column.name)).collect();
        Ok(JsonColumns { input: find_column(records, selection)?, kept })
    }

    /// Returns the inputs of a line.
    pub(super) fn samples(&mut self, record: &Record, row: u64) -> Result<Vec<Sample>, LineError> {
        let object = Object::parse(record)?;
        let get = |name| object.get(name).unwrap_or(Json::NULL);
        let entries = Vec::from_iter(entries(get(&self.input)).take(SAMPLE_INPUTS_MAX + 1));
        if entries.len() > SAMPLE_INPUTS_MAX {
            return Err(LineError::TooManyEntries(SAMPLE_INPUTS_MAX));
        }
        let label = get(LABEL_COLUMN);
        let truth = match label.kind() {
            JsonKind::Null | JsonKind::Array | JsonKind::Object => None,
            _ if object.has_predictions() => None,
            _ => label.text().ok().and_then(|text| truth(&text)),
        };
        let cells = Vec::from_iter(self.kept.iter().map(|column| get(&column.name)));
        let kept_bytes: usize = cells.iter().map(|cell| cell.source().len()).sum();
        if kept_bytes * entries.len().max(1) > KEPT_BYTES_MAX {
            return Err(LineError::KeptTooLarge(KEPT_BYTES_MAX));
        }
        let kept = self.keep(&cells)?;
        let mut samples = Vec::with_capacity(entries.len());
        for entry in entries {
            let text = if entry.kind() == JsonKind::String { entry.text()? } else { "".into() };
            let content = Content::of_entry(text.as_bytes(), row);
            samples.push(Sample { content, truth: truth.clone(), kept: kept.clone() });
        }
        Ok(samples)
    }

    /// Converts `cells` to values, and widens the types of the kept columns. The types change only
    /// if all `cells` can be converted.
    fn keep(&mut self, cells: &[Json]) -> Result<Vec<Value>, LineError> {
        let converted =
            cells.iter().zip(&self.kept).map(|(cell, column)| json_values::convert(*cell, column));
        let (values, widened) = converted.collect::<Result<(Vec<_>, Vec<_>), _>>()?;
        self.kept = widened;
        Ok(values)
    }
}
