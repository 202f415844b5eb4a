//! Recognizes an existing file as one of our tables, so that nothing else is overwritten.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};

use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use parquet::file::reader::{FileReader as _, SerializedFileReader};
use serde::de::IgnoredAny;

use crate::csv_table::CsvTable;
use crate::parquet_encoder::CREATED_BY;
use crate::schema::Schema;
use crate::writer::TableFormat;

/// The maximum size of a CSV header that dlc writes.
const HEADER_BYTES_MAX: u64 = 64 << 10;
/// The maximum size of a line of JSON Lines that is recognized. A row has at most 4 MiB of values.
const LINE_BYTES_MAX: u64 = 128 << 20;

/// Returns whether `file` is a Parquet file that dlc has written, or a text table with exactly the
/// columns of `schema`, in any order.
///
/// It reads the footer of a Parquet file, and every row of CSV and JSON Lines.
/// A file that is unreadable or malformed is not a table.
pub fn is_table(file: File, format: TableFormat, schema: &Schema) -> bool {
    let expected = match format {
        TableFormat::Csv => sorted(CsvTable::new(schema).header()),
        _ => sorted(schema.fields().map(|field| field.name())),
    };
    recognize(file, format, |names| names == expected)
}

/// Returns whether `file` is a table in `format` that [`is_table`] may accept for some schema.
pub fn may_be_table(file: File, format: TableFormat) -> bool {
    let common = ["file", "error"].map(String::from);
    recognize(file, format, |names| common.iter().all(|name| names.contains(name)))
}

/// Returns whether `file` is a table of dlc. A text format does not name the program that wrote it,
/// so its sorted column names must satisfy `accepts`.
fn recognize(file: File, format: TableFormat, accepts: impl Fn(&[String]) -> bool) -> bool {
    match format {
        TableFormat::Csv => {
            let mut reader = csv::Reader::from_reader(file.take(HEADER_BYTES_MAX));
            let is_known = reader.headers().is_ok_and(|header| accepts(&sorted(header)));
            reader.get_mut().set_limit(u64::MAX);
            // The reader rejects a row with more or fewer fields than the header.
            is_known && reader.byte_records().all(|row| row.is_ok())
        }
        TableFormat::JsonLines => has_keys(file, accepts),
        TableFormat::Parquet => SerializedFileReader::new(file).is_ok_and(|reader| {
            // A program that edits the table writes its own name there.
            let writer = reader.metadata().file_metadata().created_by();
            writer.is_some_and(|writer| writer.starts_with(CREATED_BY))
        }),
    }
}

/// Returns whether each line of `file` is a JSON object whose sorted keys satisfy `accepts`.
fn has_keys(file: File, accepts: impl Fn(&[String]) -> bool) -> bool {
    let mut reader = BufReader::new(file);
    let mut line = Vec::new();
    loop {
        line.clear();
        match reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(_) => return false,
        }
        let row = json::parse::<BTreeMap<String, IgnoredAny>>(&line, JsonKind::Row);
        if !row.is_ok_and(|row| accepts(&sorted(row.keys()))) {
            return false;
        }
    }
}

fn sorted(names: impl IntoIterator<Item = impl Into<String>>) -> Vec<String> {
    let mut names: Vec<String> = names.into_iter().map(Into::into).collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use parquet::file::writer::SerializedFileWriter;
    use parquet::schema::parser::parse_message_type;

    use super::*;
    use crate::tests::{classifier, to_file};

    fn is_ours(content: impl AsRef<[u8]>, format: TableFormat) -> bool {
        is_table(to_file(content.as_ref()), format, &classifier(2))
    }

    #[test]
    fn a_csv_header_must_match_as_a_whole() {
        assert!(is_ours("file,label,confidence,error\r\na,b,1,\r\n", TableFormat::Csv));
        for header in [
            "file,label",
            "file,label,confidence,error,checked",
            "file,label,confidence,error,label",
            "file,label,confidence,error,label2",
            "file,label,confidence,error,model",
            "file,label,confidence,error,top",
            "notes",
        ] {
            assert!(!is_ours(format!("{header}\n"), TableFormat::Csv), "{header}");
        }
    }

    #[test]
    fn every_csv_row_must_fit_the_header() {
        let table = format!("file,label,confidence,error\n{}", "a,b,1,\n".repeat(20_000));
        assert!(is_ours(&table, TableFormat::Csv));
        for addition in ["a,b,1,,checked", "notes"] {
            assert!(!is_ours(format!("{table}{addition}\n"), TableFormat::Csv), "{addition}");
        }
    }

    #[test]
    fn every_json_row_must_have_our_keys() {
        let row = r#"{"file":"a","label":"b","confidence":1,"error":null}"#;
        assert!(is_ours(format!("{row}\n{row}\n"), TableFormat::JsonLines));
        let annotated = row.replace('}', r#","checked":true}"#);
        for other in [r#"{"file":"a","label":"b"}"#, &annotated, "notes"] {
            assert!(!is_ours(format!("{row}\n{other}\n"), TableFormat::JsonLines), "{other}");
        }
    }

    #[test]
    fn a_json_row_may_have_many_values_but_not_many_keys() {
        let may_be_ours = |rest: String| {
            let row = format!(r#"{{"file":"a","error":null{rest}}}"#);
            may_be_table(to_file(row.as_bytes()), TableFormat::JsonLines)
        };
        assert!(may_be_ours(format!(r#","raw":[{}0]"#, "0,".repeat(600_000))));
        assert!(!may_be_ours(r#","a":0"#.repeat(300_000)));
    }

    #[test]
    fn parquet_of_another_program_is_not_ours_even_with_our_columns() {
        let fields = ["file", "label", "confidence", "error"];
        let fields = fields.map(|name| format!("optional binary {name};")).concat();
        let schema = parse_message_type(&format!("message m {{ {fields} }}")).expect("valid");
        let writer = SerializedFileWriter::new(Vec::new(), schema.into(), Default::default());
        let bytes = writer.and_then(SerializedFileWriter::into_inner).expect("written");
        assert!(!is_ours(bytes, TableFormat::Parquet));
        assert!(!is_ours("PAR1 of another program PAR1", TableFormat::Parquet));
    }
}
