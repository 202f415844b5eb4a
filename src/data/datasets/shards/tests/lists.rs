//! The dialects of text lists, and what is malformed in them.

use dlc_types::parts::{IdentityKind, SettingsTag};
use dlc_types::source::selection::Run;

use super::*;

#[test]
fn each_dialect_gives_the_same_values() {
    for (name, list) in [
        ("l.csv", "\u{feff}\"note\",path\r\n\"8\"\", a;b\",a.png\r\n\r\n,b.png"),
        ("l.csv", "\rpath, note\ra.png,\"8\"\", a;b\"\rb.png,\"\"\r"),
        ("l.csv", "\"path\";\"note\"\na.png;\"8\"\", a;b\"\nb.png;\n"),
        ("l.csv", "x|x|path|note\n||a.png|8\", a;b\n||b.png|\n"),
        ("l.tsv", "path\tnote\na.png\t8\", a;b\nb.png\t\n"),
        (
            "l.json",
            "{\"p\":\"a.png\",\"note\":\"8\\\", a;b\"}\n\n{\"note\":\"\",\"p\":\"\\u0062.png\"}",
        ),
    ] {
        let files = Shard::new(name, list, &["note"]).files();
        let rows = Vec::from_iter(files.iter().map(|file| (&*file.key, kept(file).remove(0))));
        assert_eq!(rows, [("a.png", text("8\", a;b")), ("b.png", text(""))], "{list}");
    }
}

#[test]
fn a_malformed_record_is_named_by_its_line() {
    let ragged = b"path,note\na.png,\"x\r\ny\"\n\nb.png\nc.png,1,2\nd.png,\xe9\ne.png,\n";
    let rows = ["a.png ->", "line 5 has another", "line 6 has", "line 7 is not valid", "e.png ->"];
    assert_rows("l.csv", ragged, &["note"], &rows);
    assert_rows("l.csv", "id;path\n1\n2\n3;a.png", &[], &["line 2 has", "line 3 has", "a.png ->"]);
    let spark = "path,note\na.png,x\nb.png,\"8\\\"\"\nc.png,y\nd.png,\"red, large\"\n";
    assert_rows("l.csv", spark, &[], &["a.png ->", "line 3 has a misplaced quote"]);
    let json = "{\"p\":\"a.png\"}\n{\"p\":\"b.png\",}\n7\n{}{}\n{}\n{\"p\":[\"c.png\",{\"path\":\"d.png\"}]}";
    let rows = ["a.png ->", "line 2 is not", "line 3", "line 4", "empty", "c.png ->", "d.png ->"];
    assert_rows("l.jsonl", json, &[], &rows);

    let long = format!("path,note\r\n{}x", "a.png,\"\n\"\r\n".repeat(15_000));
    assert!(Shard::new("l.csv", long, &[]).describe()[15_000].contains("line 30002 has"));
}

#[test]
fn a_list_that_ends_within_a_record_keeps_the_earlier_results() {
    let mut shard = Shard::new("l.csv", "path,id\na.png,1\n,2\nb.p", &[]);
    let run = Some(Run {
        tag: SettingsTag(0),
        is_repeated: true,
        earlier_format: None,
        is_pruning: false,
    });
    shard.source.selection = Selection { run, ..selection("l.csv", &[]) }.into();
    let kinds = Vec::from_iter(shard.files().iter().map(|file| file.identity.unwrap().kind));
    // The truncated record is `Unread`, which makes the table keep the rows of earlier runs.
    assert_eq!(kinds, [IdentityKind::Entry, IdentityKind::Invalid, IdentityKind::Unread]);
}

#[test]
fn zeros_in_place_of_records_are_damage() {
    let start = "path,id\na.png,1\0\nb.png,2";
    let rows = ["a.png ->", "line 3 has zero bytes"];
    assert_rows("l.csv", format!("{start}{}", "\0".repeat(8)), &[], &rows);
    assert_rows("l.csv", format!("{start}{}9\n", "\0".repeat(512)), &[], &rows);
}

#[test]
fn no_entry_is_taken_for_a_header_or_dropped_unnoticed() {
    assert_rows("l.csv", "scans/1\nscans/2", &[], &["scans/1 ->", "scans/2 ->"]);
    assert_rows("l.csv", "file_name\n0001\n\"\"", &[], &["0001 ->", "empty"]);
    assert_rows("l.csv", "id,path\n", &[], &[]);
    assert_rows(
        "l.csv",
        "sku,Bild\n1,no image\n2,a.png\n3,b.png",
        &[],
        &["no image ->", "a.png ->", "b.png ->"],
    );
    assert_rows("l.csv", b"path,label\na.png,K\xe4fer", &[], &["not valid UTF-8"]);
    assert_rows("l.txt", "a.png\0b.png\0", &[], &["NUL"]);
    assert_rows("l.txt", b"\xff\xfea\0\n\0", &[], &["a ->"]);
    assert_rows("l.txt", b"a\0b\0\n\0", &[], &["unusual encoding"]);
    for (name, list, refusal) in [
        ("l.csv", "0001\n0002", "a header or an entry"),
        ("l.tsv", "a cat\thttps://h/1\n", "no header"),
        ("l.csv", "path,path\nx,a.png", "several columns named `path`"),
        ("l.json", "[{\"path\": \"a.png\"}]", "not JSON Lines"),
        ("l.jsonl", "{\"a\": \"a.png\"}\n{\"b\": \"b.png\"}", "`a`, `b`: choose"),
    ] {
        assert!(Shard::new(name, list, &[]).refusal().contains(refusal), "{list}");
    }
}

#[test]
fn a_record_beyond_the_limits_costs_one_error_row() {
    for excess in [",".repeat(1 << 17), "x".repeat(9 << 20)] {
        let list = format!("path,note\na.png,\nb.png,{excess}\nc.png,\n");
        assert_rows("l.csv", list, &[], &["a.png ->", "line 3 exceeds", "c.png ->"]);
    }
    let deep = format!("{{\"p\":{}\n{{\"p\":\"a.png\"}}", "[".repeat(100_000));
    assert_rows("l.jsonl", deep, &[], &["line 1 is nested", "a.png ->"]);
    let garbage = format!("path,note\na.png,\n{}", "x\n".repeat(50_000));
    // The inputs are `a.png`, 1,000 malformed records (`MALFORMED_RECORDS_MAX`), and the error with
    // which the next malformed record ends the list.
    assert_eq!(Shard::new("l.csv", garbage, &[]).files().len(), 1_002);
}

#[test]
#[ignore = "too slow for plain `cargo test`"]
fn an_endless_line_ends_its_list() {
    assert_rows("l.txt", vec![b'x'; 65 << 20], &[], &["without a complete record"]);
}

#[test]
fn images_beside_addresses_are_chosen_only_by_their_name() {
    use columns::Likeness::{Addresses, Images};
    let choose = |name: &str| columns::choose(&[("url".into(), Addresses), (name.into(), Images)]);
    assert_eq!([choose("jpg"), choose("Image_Bytes")], [Ok(1), Ok(1)]);
    assert!(choose("mask_image").unwrap_err().to_string().contains("`url`, `mask_image`"));
}

#[test]
fn json_values_keep_their_types_and_all_their_digits() {
    let list = r#"{"p": "a.png", "x": 1}
        {"p": "b.png", "x": 0.21291890726713458, "m": {"z": [null, 2], "a": true}}
        {"p": "c.png", "x": -Infinity, "m": {"hash": 18446744073709551615}}
        {"p": []}
        {"p": "d.png", "x": "text"}
        {"p": "e.png", "x": 9007199254740993}"#;
    let page = Shard::new("l.jsonl", list, &["x", "m", "m.a"]).pages().remove(0).page;
    let types = Vec::from_iter(page.findings.kept.iter().map(|column| column.kind.to_string()));
    assert_eq!(types, ["float64", "struct<z: list<int64>, a: bool, hash: decimal[38, 0]>", "bool"]);
    assert_eq!(kept(&page.files[0]), [Value::Integer(1)], "final nulls are not encoded");
    assert_eq!(kept(&page.files[1])[0], Value::Double(0.212_918_907_267_134_58));
    assert_eq!(kept(&page.files[2])[0], Value::Double(f64::NEG_INFINITY));
    assert_eq!(page.findings.skipped.total(), 1);
    assert_rows("l.jsonl", list, &["x"], &["a.png", "b.png", "c.png", "line 5 has", "line 6 has"]);
    assert!(Shard::new("l.jsonl", list, &["y"]).refusal().contains("no column `y`"));
}
