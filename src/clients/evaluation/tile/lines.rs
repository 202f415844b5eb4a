//! Turns the values of a row into the lines below its thumbnail.

use std::collections::BTreeMap;

use dlc_model::postprocess;
use dlc_rows::{ColumnType, Schema};
use dlc_types::job::OutputSpec;
use dlc_types::outcome::Outcome;
use dlc_types::text::shorten;
use serde_json::Value;

use super::figure::Line;
use crate::metrics::percent;

/// Maximum length of a value below an image. Longer values, such as raw outputs, are truncated.
const VALUE_CHARS_MAX: usize = 48;
/// Maximum length of a field of an answer, which may be the text of a whole page.
pub(super) const ANSWER_CHARS_MAX: usize = 4_000;

/// Returns the start of the JSON value of each column, except for PNG and struct columns.
pub(super) fn first_values(output: &OutputSpec, outcome: &Outcome) -> Vec<Line> {
    let schema = postprocess::schema(output);
    let row = dlc_rows::row_json("", outcome, None, &schema).unwrap_or_default();
    let mut lines = Vec::new();
    for column in &schema.columns {
        if matches!(column.kind, ColumnType::Png | ColumnType::Struct(_)) {
            continue;
        }
        lines.push(Line::new(
            &column.name,
            shorten(&row[&column.name].to_string(), VALUE_CHARS_MAX),
        ));
    }
    lines
}

/// Returns each field of an answer. Texts are shown as they are, and other values as JSON.
pub(super) fn answer_fields(output: &OutputSpec, outcome: &Outcome) -> Vec<Line> {
    let row =
        dlc_rows::row_json("", outcome, None, &postprocess::schema(output)).unwrap_or_default();
    let mut lines = Vec::new();
    for (name, _) in &output.answer {
        let text = row[name].as_str().map_or_else(|| row[name].to_string(), String::from);
        lines.push(Line::new(name, shorten(&text, ANSWER_CHARS_MAX)));
    }
    lines
}

/// Returns a line for each model of `--also`.
pub(super) fn extra_results(output: &OutputSpec, outcome: &Outcome) -> Vec<Line> {
    if output.also.is_empty() || outcome.is_error() {
        return Vec::new();
    }
    let mut columns = postprocess::schema(output).columns;
    columns.retain(|column| output.also.iter().any(|extra| extra.name == column.name));
    let row = dlc_rows::row_json("", outcome, None, &Schema::new(columns)).unwrap_or_default();
    let names = output.also.iter().map(|extra| &extra.name);
    names.map(|name| Line::new(&format!("{name}:"), summarize(&row[name]))).collect()
}

/// Puts the struct of an extra model into a few words.
fn summarize(result: &Value) -> String {
    if let Some(label) = result["label"].as_str() {
        return format!("{label} {}", percent(result["confidence"].as_f64()));
    }
    if let Some(boxes) = result["boxes"].as_array() {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for label in boxes.iter().filter_map(|found| found["label"].as_str()) {
            *counts.entry(label).or_default() += 1;
        }
        let counts =
            Vec::from_iter(counts.iter().map(|(label, count)| format!("{label} ×{count}")));
        return if counts.is_empty() { "no box".into() } else { counts.join(", ") };
    }
    match result["embedding"].as_array() {
        Some(values) => format!("an embedding of {} values", values.len()),
        None => shorten(&result.to_string(), VALUE_CHARS_MAX),
    }
}
