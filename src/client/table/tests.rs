use std::ffi::OsStr;
use std::fs::File;
use std::io::Seek as _;
use std::os::unix::ffi::OsStrExt as _;

use dlc_model::postprocess::quantize_embedding;
use dlc_protocol::types::Digest;
use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::{ListAccessor as _, RowAccessor as _};
use serde_json::json;

use super::*;

const ALL_COLUMNS: Columns = Columns { top: Some(2), has_embedding: true, has_provenance: true };

fn model() -> ModelKey {
    ModelKey { name: "net".parse().expect("a model name"), digest: Digest::of(b"net") }
}

/// Writes a row with everything, an error row, a bare embedding and a bare label.
fn write_examples(format: TableFormat, columns: Columns) -> Vec<u8> {
    let labels = vec![("=cat".into(), 0.5), ("dog".into(), 0.25), ("eel".into(), 0.125)];
    let embedding = quantize_embedding(&[0.0, -1.0]);
    let layout = TableLayout::new(format, columns).expect("valid");
    let mut table = TableWriter::new(Vec::new(), layout, &model());
    for (file, outcome) in [
        (&b"a,b"[..], Outcome::LabeledEmbedding { labels, embedding: embedding.clone() }),
        (b"\xe9", Outcome::Error("bad".into())),
        (b"c", Outcome::Embedding(embedding)),
        (b"d", Outcome::Label { label: "fox".into(), confidence: 1.0 }),
    ] {
        table.write(OsStr::from_bytes(file).as_ref(), &outcome).expect("written");
    }
    table.finish().expect("written")
}

fn to_file(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().expect("created");
    file.write_all(bytes).and_then(|()| file.rewind()).expect("written");
    file
}

#[test]
fn csv_quotes_fields_escapes_formulas_and_keeps_the_bytes_of_paths() {
    let columns = Columns { top: Some(2), ..Columns::default() };
    let expected = b"file,label,confidence,error,label2,confidence2\n\
        \"a,b\",'=cat,0.500000,,dog,0.250000\n\xe9,,,bad,,\nc,,,,,\nd,fox,1.000000,,,\n";
    assert_eq!(write_examples(TableFormat::Csv, columns), expected);
    assert_eq!(TableLayout::new(TableFormat::Csv, ALL_COLUMNS), Err(TableError::EmbeddingsInCsv));
}

#[test]
fn json_lines_have_the_same_keys_in_every_row() {
    let columns = Columns { has_provenance: false, ..ALL_COLUMNS };
    let text = String::from_utf8(write_examples(TableFormat::JsonLines, columns)).expect("UTF-8");
    let rows = text.lines().map(|line| serde_json::from_str(line).expect("JSON"));
    let rows: Vec<Value> = rows.collect();
    let top = json!([{"label": "=cat", "confidence": 0.5}, {"label": "dog", "confidence": 0.25}]);
    let labeled = json!({
        "file": "a,b", "label": "=cat", "confidence": 0.5, "error": null, "top": top,
        "embedding": [0.0, -1.0],
    });
    let error = json!({
        "file": "\\xe9", "label": null, "confidence": null, "error": "bad", "top": [],
        "embedding": null,
    });
    assert_eq!(rows[..2], [labeled, error]);
    assert!(rows[2]["label"].is_null() && rows[2]["error"].is_null(), "{}", rows[2]);
}

#[test]
fn parquet_has_nulls_lists_and_the_model_in_its_metadata() {
    let file = to_file(&write_examples(TableFormat::Parquet, ALL_COLUMNS));
    let reader = SerializedFileReader::new(file).expect("valid");
    let metadata = reader.metadata().file_metadata().key_value_metadata().expect("present");
    let metadata = metadata.iter().map(|it| (&it.key[..], it.value.clone().expect("a value")));
    assert_eq!(Vec::from_iter(metadata), provenance(&model()));
    let rows = reader.into_iter().map(|row| {
        let cells = row.expect("valid").into_columns().into_iter().take(7);
        Vec::from_iter(cells.map(|(_, cell)| cell.to_string())).join(" ")
    });
    let top = r#"[{label: "=cat", confidence: 0.5}, {label: "dog", confidence: 0.25}]"#;
    let expected = [
        &format!(r#""a,b" "=cat" 0.5 null {top} [0E0, -1E0] "net""#),
        r#""\xe9" null null "bad" [] null "net""#,
        r#""c" null null null [] [0E0, -1E0] "net""#,
        r#""d" "fox" 1.0 null [{label: "fox", confidence: 1.0}] null "net""#,
    ];
    assert_eq!(Vec::from_iter(rows), expected);
}

#[test]
fn a_large_parquet_table_is_streamed_in_row_groups() {
    const ROWS: usize = 2_500;
    let layout = TableLayout::new(TableFormat::Parquet, ALL_COLUMNS).expect("valid");
    let file = to_file(b"");
    let mut table = TableWriter::new(&file, layout, &model());
    let value = |row: usize| row as f32 / ROWS as f32;
    for row in 0..ROWS {
        let outcome = Outcome::Embedding(quantize_embedding(&[value(row); 2048]));
        table.write(row.to_string().as_ref(), &outcome).expect("written");
    }
    assert!(file.metadata().expect("exists").len() > 0, "the first row group has left memory");
    table.finish().expect("written");
    let reader = SerializedFileReader::new(file).expect("valid");
    assert_eq!(reader.num_row_groups(), 2);
    let mut count = 0;
    for row in reader {
        let row = row.expect("valid");
        assert_eq!(*row.get_string(0).expect("a file"), count.to_string());
        let last = row.get_list(5).and_then(|it| it.get_float(2047)).expect("an embedding");
        assert!((last - value(count)).abs() < 1e-4, "row {count} ends with {last}");
        count += 1;
    }
    assert_eq!(count, ROWS);
}

#[test]
fn all_our_tables_are_recognized() {
    for format in [TableFormat::Csv, TableFormat::JsonLines, TableFormat::Parquet] {
        let all = Columns { has_embedding: format != TableFormat::Csv, ..ALL_COLUMNS };
        for columns in [Columns::default(), all] {
            let file = to_file(&write_examples(format, columns));
            assert!(is_table(file, format), "{format:?}, {columns:?}");
        }
    }
}
