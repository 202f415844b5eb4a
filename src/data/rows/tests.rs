use std::fs::File;
use std::io::{Seek as _, Write as _};

use dlc_types::Digest;
use dlc_types::model::ModelKey;
use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::row::Row;
use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::{ListAccessor as _, RowAccessor as _};
use serde_json::json;

use super::*;

const FORMATS: [TableFormat; 3] = [TableFormat::Csv, TableFormat::JsonLines, TableFormat::Parquet];

/// Returns a schema with the first `columns` of a classifier's four columns: `label`, `confidence`,
/// `top` (the two best classes) and `embedding`.
pub(crate) fn classifier(columns: usize) -> Schema {
    let rank = [("label", ColumnType::Text), ("confidence", ColumnType::Float)];
    let top = Column::new("top", 2, ColumnType::list(ColumnType::fields(rank)));
    let all = [
        Column::new("label", 0, ColumnType::Text),
        Column::new("confidence", 1, ColumnType::Float),
        Column { ranks: Some(2), ..top },
        Column::new("embedding", 3, ColumnType::list(ColumnType::Float)),
    ];
    Schema::new(all[..columns].into())
}

fn model() -> ModelKey {
    ModelKey::new("net".parse().expect("a model name"), Digest::of(b"net"))
}

fn embedding(values: &[f32]) -> Outcome {
    let embedding = Value::Floats(Floats::new(values));
    Record(vec![Value::Null, Value::Null, Value::Null, embedding]).encode()
}

fn row_of(file: &str, outcome: Outcome) -> Row {
    Row { index: 0, file: file.into(), truth: None, kept: None, outcome, identity: None }
}

fn write(format: TableFormat, schema: Schema, rows: &[(&str, Outcome)]) -> Vec<u8> {
    let layout = TableLayout::new(format, schema).expect("valid");
    let mut table = TableWriter::new(Vec::new(), layout, &model());
    for (file, outcome) in rows {
        table.write_row(&row_of(file, outcome.clone())).expect("written");
    }
    table.finish().expect("written")
}

/// Writes a row with everything, an error row, a bare embedding and a bare label.
fn write_examples(format: TableFormat, schema: Schema) -> Vec<u8> {
    let rank = |label: &str, confidence| vec![Value::Text(label.into()), Value::Float(confidence)];
    let ranks = [rank("=cat", 0.5), rank("dog", 0.25), rank("eel", 0.125)];
    let mut everything = ranks[0].clone();
    everything.push(Value::List(ranks.map(Value::Struct).into()));
    everything.push(Value::Floats(Floats::new(&[0.0, -1.0])));
    let rows = [
        ("a,b", Record(everything).encode()),
        ("e", Outcome::Error("bad".into())),
        ("c", embedding(&[0.0, -1.0])),
        ("d", Record(rank("fox", 1.0)).encode()),
    ];
    write(format, schema, &rows)
}

pub(crate) fn to_file(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().expect("created");
    file.write_all(bytes).and_then(|()| file.rewind()).expect("written");
    file
}

/// Returns each row as the Parquet library reads it.
fn read_parquet(bytes: &[u8]) -> Vec<String> {
    let rows = SerializedFileReader::new(to_file(bytes)).expect("valid").into_iter().map(|row| {
        let cells = row.expect("valid").into_columns().into_iter();
        Vec::from_iter(cells.map(|(_, cell)| cell.to_string())).join(" ")
    });
    rows.collect()
}

fn read_json_lines(bytes: &[u8]) -> Vec<serde_json::Value> {
    let lines = str::from_utf8(bytes).expect("UTF-8").lines();
    lines.map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

#[test]
fn csv_quotes_fields_and_escapes_formulas() {
    let expected = b"file,label,confidence,error,label2,confidence2\n\
        \"a,b\",'=cat,0.500000,,dog,0.250000\ne,,,bad,,\nc,,,,,\nd,fox,1.000000,,,\n";
    assert_eq!(write_examples(TableFormat::Csv, classifier(3)), expected);
    let refused = TableLayout::new(TableFormat::Csv, classifier(4));
    assert_eq!(refused, Err(TableError::NestedInCsv("embedding".into())));
}

#[test]
fn json_lines_have_the_same_keys_in_every_row() {
    let rows = read_json_lines(&write_examples(TableFormat::JsonLines, classifier(4)));
    let top = json!([{"label": "=cat", "confidence": 0.5}, {"label": "dog", "confidence": 0.25}]);
    let labeled = json!({
        "file": "a,b", "label": "=cat", "confidence": 0.5, "error": null, "top": top,
        "embedding": [0.0, -1.0],
    });
    let error = json!({
        "file": "e", "label": null, "confidence": null, "error": "bad", "top": [],
        "embedding": null,
    });
    assert_eq!(rows[..2], [labeled, error]);
    assert!(rows[2]["label"].is_null() && rows[2]["error"].is_null(), "{}", rows[2]);
}

#[test]
fn parquet_has_nulls_lists_and_the_model_in_its_metadata() {
    let schema = classifier(4);
    let bytes = write_examples(TableFormat::Parquet, schema);
    let reader = SerializedFileReader::new(to_file(&bytes)).expect("valid");
    let metadata = reader.metadata().file_metadata().key_value_metadata().expect("present");
    let metadata =
        metadata.iter().map(|pair| (&pair.key[..], pair.value.clone().expect("a value")));
    let digest = model().digest.to_string();
    let expected = [("model", "net"), ("digest", &digest), ("rows", "4"), ("errors", "1")];
    assert_eq!(Vec::from_iter(metadata), expected.map(|(key, value)| (key, value.to_string())));
    let top = r#"[{label: "=cat", confidence: 0.5}, {label: "dog", confidence: 0.25}]"#;
    let expected = [
        &format!(r#""a,b" "=cat" 0.5 null {top} [0E0, -1E0]"#),
        r#""e" null null "bad" [] null"#,
        r#""c" null null null [] [0E0, -1E0]"#,
        r#""d" "fox" 1.0 null [] null"#,
    ];
    assert_eq!(read_parquet(&bytes), expected);
}

#[test]
fn lists_may_be_empty_and_may_nest() {
    let fields = [("box", ColumnType::list(ColumnType::Float)), ("label", ColumnType::Text)];
    let boxes = Column::new("boxes", 0, ColumnType::list(ColumnType::fields(fields)));
    let schema = Schema::new(vec![boxes, Column::new("width", 1, ColumnType::Integer)]);
    let object = |corners: &[f32]| {
        let corners = Value::List(corners.iter().copied().map(Value::Float).collect());
        Value::Struct(vec![corners, Value::Text("cat".into())])
    };
    let row = |objects| Record(vec![Value::List(objects), Value::Integer(640)]).encode();
    let rows = [
        ("a", row(vec![object(&[1.0, 2.0]), object(&[]), object(&[3.0])])),
        ("b", row(Vec::new())),
        ("c", Outcome::Error("bad".into())),
    ];
    let boxes =
        r#"[{box: [1.0, 2.0], label: "cat"}, {box: [], label: "cat"}, {box: [3.0], label: "cat"}]"#;
    let expected =
        [&format!(r#""a" 640 null {boxes}"#), r#""b" 640 null []"#, r#""c" null "bad" null"#];
    assert_eq!(read_parquet(&write(TableFormat::Parquet, schema.clone(), &rows)), expected);
    let objects = read_json_lines(&write(TableFormat::JsonLines, schema, &rows));
    assert_eq!(objects[0]["boxes"][0], json!({"box": [1.0, 2.0], "label": "cat"}));
    assert_eq!(objects[1], json!({"file": "b", "width": 640, "error": null, "boxes": []}));
}

#[test]
fn a_corrupt_row_is_an_error_row_and_a_value_of_another_type_fails_the_table() {
    let corrupt = Outcome::Row(RowBytes([0xff].into()));
    let csv = write(TableFormat::Csv, classifier(2), &[("a", corrupt)]);
    assert!(csv.ends_with(b"a,,,the row is corrupt: compute it again\n"));
    for format in [TableFormat::JsonLines, TableFormat::Parquet] {
        let layout = TableLayout::new(format, classifier(2)).expect("valid");
        let mut table = TableWriter::new(Vec::new(), layout, &model());
        let written = table.write_row(&row_of("a", Record(vec![Value::Integer(1)]).encode()));
        assert!(written.and_then(|()| table.finish()).is_err());
    }
}

#[test]
fn a_large_parquet_table_is_streamed_in_row_groups() {
    const ROWS: usize = 2_500;
    let layout = TableLayout::new(TableFormat::Parquet, classifier(4)).expect("valid");
    let file = to_file(b"");
    let mut table = TableWriter::new(&file, layout, &model());
    let value = |row: usize| row as f32 / ROWS as f32;
    for row in 0..ROWS {
        let outcome = embedding(&[value(row); 2048]);
        table.write_row(&row_of(&row.to_string(), outcome)).expect("written");
    }
    assert!(file.metadata().expect("exists").len() > 0, "the first row group has left memory");
    table.finish().expect("written");
    let reader = SerializedFileReader::new(file).expect("valid");
    assert_eq!(reader.num_row_groups(), 2);
    let mut count = 0;
    for row in reader {
        let row = row.expect("valid");
        assert_eq!(*row.get_string(0).expect("a file"), count.to_string());
        let last = row.get_list(5).and_then(|list| list.get_float(2047)).expect("an embedding");
        assert!((last - value(count)).abs() < 1e-4, "row {count} ends with {last}");
        count += 1;
    }
    assert_eq!(count, ROWS);
}

#[test]
fn only_parquet_names_its_writer() {
    for format in FORMATS {
        let bytes = write_examples(format, classifier(3));
        let reader = TableReader::open(TableFile::in_memory(bytes), format).unwrap();
        let expected = (format == TableFormat::Parquet).then_some(env!("CARGO_PKG_VERSION"));
        assert_eq!(reader.dlc_version(), expected);
    }
}

/// The schema declares vectors of length 3, but the rows have vectors of length 2.
#[test]
fn vectors_of_another_length_are_not_lost() {
    let mut wrong = classifier(4);
    wrong.columns[3].kind = ColumnType::Vector(3);
    let [actual, expected] = [wrong, classifier(4)]
        .map(|schema| decode_parquet(&classifier(4), write_examples(TableFormat::Parquet, schema)));
    assert_eq!(actual.expect("decoded"), expected.expect("decoded"));
}

#[test]
fn decoded_parquet_gives_the_same_table_again() {
    let mut fixed = classifier(4);
    fixed.columns[3].kind = ColumnType::Vector(2);
    for written in [classifier(4), fixed] {
        let rows = decode_parquet(&classifier(4), write_examples(TableFormat::Parquet, written));
        let rows = rows.expect("decoded");
        let layout = TableLayout::new(TableFormat::JsonLines, classifier(4)).expect("valid");
        let mut table = TableWriter::new(Vec::new(), layout, &model());
        rows.iter().for_each(|row| table.write_row(row).expect("written"));
        let again = String::from_utf8(table.finish().expect("written"));
        assert_eq!(again, String::from_utf8(write_examples(TableFormat::JsonLines, classifier(4))));
    }
    let other = decode_parquet(&classifier(2), write_examples(TableFormat::Parquet, classifier(3)));
    assert!(matches!(other, Err(DecodeError::OtherColumns)));
}

#[test]
fn nested_and_empty_lists_are_decoded() {
    let matrix = ColumnType::list(ColumnType::list(ColumnType::Float));
    let integers = ColumnType::list(ColumnType::list(ColumnType::Integer));
    let schema = Schema::new(vec![Column::new("a", 0, matrix), Column::new("b", 1, integers)]);
    let floats = |values: &[f32]| Value::Floats(Floats::new(values));
    let ragged = vec![Value::List(Vec::new()), Value::List(vec![Value::Integer(7); 2])];
    let records = [
        vec![
            Value::List(vec![floats(&[1.0, 2.0]), floats(&[]), floats(&[3.0])]),
            Value::List(ragged),
        ],
        vec![Value::List(Vec::new()), Value::Null],
    ];
    let rows = records.map(|values| ("a", Record(values).encode()));
    let decoded = decode_parquet(&schema, write(TableFormat::Parquet, schema.clone(), &rows));
    let outcomes = decoded.expect("decoded").into_iter().map(|row| row.outcome);
    assert_eq!(Vec::from_iter(outcomes), rows.map(|(_, outcome)| outcome));
}
