//! Recognizes an existing file as one of our tables, so that nothing else is overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};

use parquet::file::reader::{FileReader as _, SerializedFileReader};
use serde::de::IgnoredAny;

use super::TableFormat;

/// Every table has these columns.
const REQUIRED_COLUMNS: [&str; 4] = ["file", "label", "confidence", "error"];
/// No CSV header of ours is longer.
const HEADER_BYTES_MAX: u64 = 64 << 10;

/// Returns whether `file` is a table in `format` with exactly the columns of one of ours.
///
/// It reads the header of a CSV file, the schema of a Parquet file, and the keys of every row of
/// JSON Lines. A file that is unreadable or malformed is not a table.
pub fn is_table(file: File, format: TableFormat) -> bool {
    match format {
        TableFormat::Csv => {
            let mut reader = csv::Reader::from_reader(file.take(HEADER_BYTES_MAX));
            reader.headers().is_ok_and(|header| are_our_columns(header, format))
        }
        TableFormat::JsonLines => BufReader::new(file).lines().all(|line| {
            let row: Option<BTreeMap<String, IgnoredAny>> =
                line.ok().and_then(|line| serde_json::from_str(&line).ok());
            row.is_some_and(|row| are_our_columns(row.keys().map(String::as_str), format))
        }),
        TableFormat::Parquet => SerializedFileReader::new(file).is_ok_and(|reader| {
            let fields = reader.metadata().file_metadata().schema().get_fields();
            are_our_columns(fields.iter().map(|field| field.name()), format)
        }),
    }
}

/// Returns whether `names` are the required columns and whole groups of optional ones.
fn are_our_columns<'a>(names: impl IntoIterator<Item = &'a str>, format: TableFormat) -> bool {
    let mut rest = BTreeSet::new();
    if !names.into_iter().all(|name| rest.insert(name)) {
        return false;
    }
    let mut take = |group: &[&str]| {
        group.iter().all(|name| rest.contains(name)) && group.iter().all(|name| rest.remove(*name))
    };
    if !take(&REQUIRED_COLUMNS) {
        return false;
    }
    take(&["model", "digest"]);
    if format == TableFormat::Csv {
        let mut rank = 2;
        while take(&[&format!("label{rank}"), &format!("confidence{rank}")]) {
            rank += 1;
        }
    } else {
        take(&["top"]);
        take(&["embedding"]);
    }
    rest.is_empty()
}

#[cfg(test)]
mod tests {
    use std::io::{Seek as _, Write as _};

    use parquet::file::writer::SerializedFileWriter;
    use parquet::schema::parser::parse_message_type;

    use super::*;

    fn is_ours(content: impl AsRef<[u8]>, format: TableFormat) -> bool {
        let mut file = tempfile::tempfile().expect("created");
        file.write_all(content.as_ref()).and_then(|()| file.rewind()).expect("written");
        is_table(file, format)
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
    fn every_json_row_must_have_our_keys() {
        let row = r#"{"file":"a","label":"b","confidence":1,"error":null}"#;
        assert!(is_ours(format!("{row}\n{row}\n"), TableFormat::JsonLines));
        let annotated = row.replace('}', r#","checked":true}"#);
        for other in [r#"{"file":"a","label":"b"}"#, &annotated, "notes"] {
            assert!(!is_ours(format!("{row}\n{other}\n"), TableFormat::JsonLines), "{other}");
        }
    }

    #[test]
    fn a_parquet_schema_must_have_our_columns() {
        let with_columns = |names: &[&str]| {
            let fields =
                String::from_iter(names.iter().map(|name| format!("optional binary {name};")));
            let schema = parse_message_type(&format!("message m {{ {fields} }}")).expect("valid");
            let writer = SerializedFileWriter::new(Vec::new(), schema.into(), Default::default());
            writer.and_then(SerializedFileWriter::into_inner).expect("written")
        };
        assert!(is_ours(with_columns(&REQUIRED_COLUMNS), TableFormat::Parquet));
        assert!(!is_ours(with_columns(&["file", "label"]), TableFormat::Parquet));
        assert!(!is_ours("PAR1 of another program PAR1", TableFormat::Parquet));
    }
}
