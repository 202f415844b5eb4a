//! The CSV format of result files (`JOB.csv`), which the nodes write and the clients print.

use crate::results::Row;

/// The header line of a result file.
pub const HEADER: &str = "file,label,confidence,error\n";

/// Formats `row` as a line of a result file, with RFC 4180 quoting and a line break.
pub fn format_row(row: &Row) -> String {
    let (label, confidence, error) = match row.outcome.label() {
        Ok((label, confidence)) => (escape_csv_label(label), format!("{confidence:.6}"), ""),
        Err(error) => (String::new(), String::new(), error),
    };
    let line = csv_line([row.file.as_str(), &label, &confidence, error]);
    String::from_utf8(line).expect("all fields are UTF-8")
}

/// Escapes a label against CSV injection: an untrusted model may have labels that a spreadsheet
/// would evaluate as formulas.
pub fn escape_csv_label(label: &str) -> String {
    let text = label.trim_start();
    let is_formula =
        text.starts_with('=') || text.starts_with(['+', '-', '@']) && text.contains(['(', '|']);
    format!("{}{label}", if is_formula { "'" } else { "" })
}

/// Formats a CSV line with its line break. Fields are bytes, because paths need not be UTF-8.
pub fn csv_line<T: AsRef<[u8]>>(fields: impl IntoIterator<Item = T>) -> Vec<u8> {
    let mut builder = csv::WriterBuilder::new();
    // The default buffer is much larger than a row.
    let mut writer = builder.buffer_capacity(256).from_writer(Vec::new());
    let written = writer.write_record(fields);
    written.expect("writing to a Vec cannot fail");
    writer.into_inner().expect("writing to a Vec cannot fail")
}
