//! The part of a report that needs no ground truth: some results, and the first errors.

use dlc_model::postprocess::{self, classification, maps};
use dlc_protocol::job::OutputSpec;
use dlc_protocol::model::OutputKind;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::results::ResultSummary;
use dlc_protocol::source::address::redact;
use dlc_table::ColumnType;
use dlc_util::terminal::counted;

use super::html::{self, escape, paragraphs};
use crate::job::EndedJob;
use crate::metrics::percent;

const IMAGES_MAX: u64 = 48;
const ERRORS_MAX: usize = 10;
/// Maximum number of labels below an image.
const LABELS_MAX: usize = 5;
/// Maximum length of a value below an image. Longer values, such as embeddings, are truncated.
const VALUE_CHARS_MAX: usize = 48;

/// Renders evenly spaced rows, because the first rows often come from a single directory.
pub(super) fn render<J: EndedJob>(
    job: &mut J,
    summary: &ResultSummary,
) -> Result<String, J::Error> {
    let mut sample = Vec::new();
    let mut errors = Vec::new();
    let mut error_count = 0;
    let mut position = 0;
    job.for_each_row("sampling", |row| {
        position += 1;
        if let Err(error) = row.outcome.row() {
            error_count += 1;
            if errors.len() < ERRORS_MAX {
                errors.push(format!("{}: {error}", redact(&row.file)));
            }
        } else if (sample.len() as u64) < position * IMAGES_MAX / summary.rows.max(position) {
            // The sample has fallen behind an even spread of `IMAGES_MAX` rows over the table.
            sample.push(row);
        }
        Ok(())
    })?;
    let output = &summary.spec.output;
    let entries = sample.iter().map(|row| (row.image(), caption(output, &row.outcome)));
    let draw_map = |index: usize, jpeg| maps::draw(output.kind, &sample[index].outcome, jpeg);
    let mut body = format!(
        "<h2>Sample of the results</h2>\n<p class=\"dim\">{} of {}, evenly spaced.</p>\n{}",
        sample.len(),
        counted(summary.rows, "row"),
        html::cards(job, &Vec::from_iter(entries), draw_map)
    );
    if error_count > 0 {
        body += &format!("<h2>{}</h2>\n", counted(error_count, "error row"));
        body += &paragraphs("warning", &errors);
    }
    Ok(body)
}

fn caption(output: &OutputSpec, outcome: &Outcome) -> String {
    if output.kind == OutputKind::Segmentation {
        return maps::legend(outcome).iter().map(describe_area).collect();
    }
    if !output.kind.is_classifier() {
        return first_values(output, outcome);
    }
    let mut ranking = classification::ranking(outcome).unwrap_or_default();
    if ranking.is_empty() {
        ranking.extend(classification::prediction(outcome).unwrap_or_default());
    }
    let lines = ranking.iter().take(LABELS_MAX).map(|(label, confidence)| {
        format!("<b>{}</b> ({})<br>", escape(label), percent(f64::from(*confidence)))
    });
    lines.collect()
}

fn describe_area(maps::Area { label, fraction, color }: &maps::Area) -> String {
    let swatch = format!("<span style=\"color:{color}\">■</span>");
    format!("{swatch} {} {}<br>", escape(label), percent(f64::from(*fraction)))
}

/// Renders the start of the JSON value of each column, except for PNG and struct columns.
fn first_values(output: &OutputSpec, outcome: &Outcome) -> String {
    let schema = postprocess::schema(output);
    let row = dlc_table::row_json("", outcome, None, &schema).unwrap_or_default();
    let lines = schema
        .columns
        .iter()
        .filter(|column| !matches!(column.kind, ColumnType::Png | ColumnType::Struct(_)))
        .map(|column| {
            let value = row[&column.name].to_string();
            let start = String::from_iter(value.chars().take(VALUE_CHARS_MAX));
            let ellipsis = if start == value { "" } else { "…" };
            format!("<b>{}</b>: {}{ellipsis}<br>", escape(&column.name), escape(&start))
        });
    lines.collect()
}
