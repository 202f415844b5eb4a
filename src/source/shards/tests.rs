//! The formats of shards, from their bytes to pages.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ::parquet::basic::Compression;
use ::parquet::data_type::{ByteArrayType, Int64Type};
use ::parquet::file::metadata::KeyValue;
use ::parquet::file::properties::WriterProperties;
use ::parquet::file::writer::SerializedFileWriter;
use ::parquet::schema::parser::parse_message_type;
use base64::Engine as _;
use dlc_protocol::listing::{ByteRange, FileStamp, ListedFile, PAGE_INPUTS_MAX, RelativePath};
use dlc_protocol::selection::{KeptColumn, KeptType};
use dlc_table::{Record, Value};

use super::parquet::{Answer, Query, Task, decode};
use super::*;
use crate::content::ContentError;
use crate::store::{Entries, RootId};
use crate::{Glob, Listing};

/// Returns what passes for an image of `bytes`, and differs by its `number`.
fn image(number: usize, bytes: usize) -> Vec<u8> {
    let mut image = [b"\x89PNG\r\n\x1a\n", &number.to_le_bytes()[..]].concat();
    image.resize(bytes, number as u8);
    image
}

fn tar_of(members: impl IntoIterator<Item = (impl AsRef<Path>, Vec<u8>)>) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, content) in members {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, name, &content[..]).unwrap();
    }
    builder.into_inner().unwrap()
}

/// Returns an archive of samples with an image, a class and a caption.
fn web_dataset(samples: usize, image_bytes: usize) -> Vec<u8> {
    tar_of((0..samples).flat_map(|number| {
        [
            (format!("{number}.cls"), format!("{}\n", number % 10).into_bytes()),
            (format!("{number}.png"), image(number, image_bytes)),
            (format!("{number}.txt"), format!("caption {number}").into_bytes()),
        ]
    }))
}

/// Counts the reads of a store, and fails those from some byte on.
struct Metered {
    store: Arc<dyn Store>,
    requests: AtomicU64,
    bytes: AtomicU64,
    readable_bytes: AtomicU64,
}

impl Store for Metered {
    fn path(&self) -> &Path {
        self.store.path()
    }

    fn id(&self) -> Option<RootId> {
        None
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), RootError> {
        Ok(())
    }

    fn list(
        self: Arc<Self>,
        after: Option<&RelativePath>,
        glob: Option<Glob>,
    ) -> Result<Entries, RootError> {
        self.store.clone().list(after, glob)
    }

    fn stamp(&self, file: &RelativePath) -> Result<FileStamp, SourceError> {
        self.store.stamp(file)
    }

    fn read(&self, part: &FilePart) -> Result<Vec<u8>, SourceError> {
        let ByteRange { offset, length } = part.span();
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(length, Ordering::Relaxed);
        if offset + length > self.readable_bytes.load(Ordering::Relaxed) {
            return Err(FileError::ObjectMissing.into());
        }
        self.store.read(part)
    }
}

/// A dataset of one shard in `/data`.
struct Shard {
    source: Source,
    meter: Arc<Metered>,
}

fn selection(name: &str, kept: &[&str]) -> Selection {
    let kept = kept.iter().map(|name| KeptColumn::new(name)).collect();
    Selection { glob: Some(name.into()), kept, ..Selection::default() }
}

impl Shard {
    fn new(name: &str, content: impl Into<Vec<u8>>, kept: &[&str]) -> Shard {
        let source =
            Source::in_memory("/data", selection(name, kept).into(), content.into().into());
        let meter = Arc::new(Metered {
            store: source.store.clone(),
            requests: 0.into(),
            bytes: 0.into(),
            readable_bytes: u64::MAX.into(),
        });
        Shard { source: Source { store: meter.clone(), ..source }, meter }
    }

    fn root_page(&self) -> Result<ListedPage, RootError> {
        Listing::new(self.source.clone(), Cursor::default())?.next_page()
    }

    fn pages(&self) -> Vec<ShardPage> {
        let mut root = self.root_page().unwrap().findings;
        let source =
            Source { selection: root.survey.unwrap().selection.into(), ..self.source.clone() };
        let list = |cursor: &Cursor| list_shard(&source, cursor, &[]).unwrap();
        let first = list(&root.shards.remove(0));
        let pages = std::iter::successors(Some(first), |listed| {
            listed.page.findings.next.as_ref().map(list)
        });
        pages.inspect(|listed| assert!(listed.page.files.len() <= PAGE_INPUTS_MAX)).collect()
    }

    fn files(&self) -> Vec<ListedFile> {
        self.pages().into_iter().flat_map(|listed| listed.page.files).collect()
    }

    /// Returns each key, followed by its address or its error.
    fn describe(&self) -> Vec<String> {
        let describe = |ListedFile { key, locator, .. }| match locator {
            Ok(Locator::Address(address)) => format!("{key} -> {address}"),
            Ok(_) => key,
            Err(error) => format!("{key}: {error}"),
        };
        self.files().into_iter().map(describe).collect()
    }

    fn refusal(&self) -> String {
        self.root_page().unwrap_err().to_string()
    }
}

fn kept(file: &ListedFile) -> Vec<Value> {
    Record::decode_values(file.kept.as_ref().unwrap()).unwrap().0
}

fn text(text: &str) -> Value {
    Value::Text(text.into())
}

#[test]
fn an_archive_is_read_once_in_few_requests() {
    for (samples, image_bytes) in [(20_000, 100), (800, 100_000), (20, 5_000_000)] {
        let archive = web_dataset(samples, image_bytes);
        let size = archive.len() as u64;
        let shard = Shard::new("s.tar", archive, &["txt"]);
        let pages = shard.pages();
        assert!(pages.len() > 2);
        let inputs = pages.iter().flat_map(|listed| listed.page.files.iter().zip(&listed.images));
        assert_eq!(inputs.clone().count(), samples);
        for (number, (file, (locator, held))) in inputs.enumerate() {
            assert_eq!(file.key, format!("s.tar/{number}.png"));
            assert_eq!(file.truth, Some((number % 10).to_string()));
            assert_eq!(kept(file), [text(&format!("caption {number}"))]);
            assert!(file.locator.as_ref() == Ok(locator) && *held == image(number, image_bytes));
        }
        assert!(shard.meter.bytes.load(Ordering::Relaxed) < size * 11 / 10, "{samples}");
        assert!(shard.meter.requests.load(Ordering::Relaxed) < 30, "{samples}");
    }
}

#[test]
fn members_that_nobody_holds_share_a_request() {
    let shard = Shard::new("s.tar", web_dataset(50, 1_000), &[]);
    let (locators, images): (Vec<_>, Vec<_>) = shard.pages().remove(0).images.into_iter().unzip();
    shard.meter.requests.store(0, Ordering::Relaxed);
    assert_eq!(shard.source.read(&locators), Vec::from_iter(images.into_iter().map(Ok)));
    assert_eq!(shard.meter.requests.load(Ordering::Relaxed), 1);
}

#[test]
fn every_member_is_an_input_part_of_a_sample_or_a_skip() {
    let long = format!("{}/a.left.png", "d".repeat(200));
    let names = [&long, "./b.PNG", "b.json", "._b.png", "no extension", "notes.md", "c.wav"];
    let content = |name: &str| if name.ends_with("wav") { vec![0; 99] } else { image(0, 99) };
    let shard = Shard::new("s.tar", tar_of(names.map(|name| (name, content(name)))), &[]);
    assert_eq!(shard.describe(), [&format!("s.tar/{long}"), "s.tar/b.PNG", "s.tar/no extension"]);
    let skipped = shard.pages().remove(0).page.findings.skipped;
    assert_eq!((skipped.files.total(), skipped.others.total()), (2, 1));
}

#[test]
fn a_damaged_archive_gives_its_first_members_and_an_error_row() {
    let whole = tar_of((0..4).map(|number| (format!("{number}.png"), image(number, 1_024))));
    let member = 512 + 1_024;
    let wiped = |range: std::ops::Range<usize>, byte| {
        let mut archive = whole.clone();
        archive[range].fill(byte);
        archive
    };
    for (archive, readable, cause) in [
        (whole[..2 * member + 700].to_vec(), 2, "truncated"),
        (whole[..2 * member + 100].to_vec(), 2, "truncated"),
        (whole[..2 * member].to_vec(), 2, "truncated"),
        ([&whole[..2 * member], &vec![0; 2 << 20]].concat(), 2, "truncated"),
        (wiped(member..member + 8, b'x'), 1, "damaged at byte 1536"),
        (b"\x1f\x8b".repeat(1_000), 0, "not a tar archive"),
        (Vec::new(), 0, "truncated"),
    ] {
        let rows = Shard::new("s.tar", archive, &[]).describe();
        assert_eq!(rows.len(), readable + 1, "{rows:?}");
        assert!(
            rows[readable].starts_with("s.tar: ") && rows[readable].contains(cause),
            "{rows:?}"
        );
    }
    let rows = Shard::new("s.tar", wiped(member..2 * member, 0), &[]).describe();
    assert!(rows[1].contains("zeros instead of members from byte 1536 to 3072"), "{rows:?}");
    assert_eq!(rows[2..], ["s.tar/2.png", "s.tar/3.png"]);
}

#[test]
fn a_failed_read_is_not_taken_for_damage() {
    let shard = Shard::new("s.tar", web_dataset(10, 100_000), &[]);
    let mut root = shard.root_page().unwrap().findings;
    let witnesses = root.survey.unwrap().witnesses;
    let cursor = root.shards.remove(0);
    for (readable_bytes, has_reached_store) in [(500_000, true), (0, false)] {
        shard.meter.readable_bytes.store(readable_bytes, Ordering::Relaxed);
        let page = list_shard(&shard.source, &cursor, &witnesses).unwrap().page;
        assert_eq!((page.failure, page.files.len()), (Some(ShardFailure { has_reached_store }), 1));
    }
}

#[test]
fn options_that_the_first_shard_does_not_fit_are_refused() {
    let refusal = Shard::new("s.tar", web_dataset(3, 100), &["text"]).refusal();
    assert!(refusal.contains("no `text` member") && refusal.contains("`cls`, `txt`"), "{refusal}");
    assert!(Shard::new("l.txt", "a.png", &["id"]).refusal().contains("no columns"));
    assert!(Shard::new("l.csv", "url\na.png", &["id"]).refusal().contains("no column `id`"));
    assert!(Shard::new("l.csv", "a,b\nx.png,y.png", &[]).refusal().contains("--column"));
    assert!(Shard::new("l.csv", "x.png,cat\ny.png,dog", &[]).refusal().contains("no header"));
}

#[test]
fn a_list_has_a_row_for_each_entry_as_it_is_written() {
    let list = "\u{feff}a, \"b\".png\r\n\n  \n../b.png\na.png\na.png\ngs://b/a.png\nhttps://h/a?b";
    let rows = Shard::new("l.txt", list, &[]).describe();
    assert_eq!(rows[..2], ["a, \"b\".png -> /data/a, \"b\".png", "../b.png -> /b.png"]);
    assert!(rows[2] == rows[3] && rows[4].contains("unknown scheme"), "{rows:?}");
    assert_eq!(rows[5..], ["https://h/a?b -> https://h/a?b"]);
    assert_eq!(Shard::new("l.csv", "a.png\nb.png", &[]).files().len(), 2, "it has no header");
    let rows = Shard::new("l.csv", "url,note\na.png,\"x\n\"\nb.png,\"y\nc.png,z\n", &[]).describe();
    assert!(rows.len() == 2 && rows[1].contains("record 2 opens a quote"), "{rows:?}");
}

#[test]
fn a_long_csv_list_keeps_its_columns_across_pages() {
    let row = |number| format!("{number},\"a\r\nb\",s3://b/{number}.jpg,cat\r\n");
    let list = format!("id,note,url,label\r\n{}0,,,\r\n", String::from_iter((0..25_000).map(row)));
    let mut files = Shard::new("l.csv", list, &["id"]).files();
    assert_eq!(files.pop().unwrap().key, "l.csv#25000");
    assert_eq!(files.len(), 25_000);
    for (number, file) in files.iter().enumerate() {
        assert_eq!(
            (&file.key, file.truth.as_deref()),
            (&format!("s3://b/{number}.jpg"), Some("cat"))
        );
        assert_eq!(kept(file), [text(&number.to_string())]);
    }
}

/// Writes `rows` in groups. The schema has some required columns of bytes, and then one of integers,
/// whose values are the numbers of the rows.
fn parquet_of(schema: &str, rows: &[Vec<Vec<u8>>], group_rows: usize) -> Vec<u8> {
    let schema = parse_message_type(&format!("message m {{ {schema} }}")).unwrap();
    let names = r#"{"info": {"features": {"label": {"names": ["zero", "one"]}}}}"#.to_string();
    let properties = WriterProperties::builder()
        .set_compression(Compression::ZSTD(Default::default()))
        .set_key_value_metadata(Some(vec![KeyValue::new("huggingface".into(), names)]));
    let mut writer =
        SerializedFileWriter::new(Vec::new(), schema.into(), properties.build().into()).unwrap();
    for (index, rows) in rows.chunks(group_rows).enumerate() {
        let mut group = writer.next_row_group().unwrap();
        for field in 0..rows[0].len() {
            let values = Vec::from_iter(rows.iter().map(|row| row[field].clone().into()));
            let mut column = group.next_column().unwrap().unwrap();
            column.typed::<ByteArrayType>().write_batch(&values, None, None).unwrap();
            column.close().unwrap();
        }
        let numbers =
            Vec::from_iter((index * group_rows..).take(rows.len()).map(|number| number as i64));
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<Int64Type>().write_batch(&numbers, None, None).unwrap();
        column.close().unwrap();
        group.close().unwrap();
    }
    writer.into_inner().unwrap()
}

const HUB_SCHEMA: &str = "required group image { required binary bytes; required binary path (STRING); } \
                          required int64 label;";

fn hub_file(rows: usize, group_rows: usize) -> Vec<u8> {
    let rows = Vec::from_iter((0..rows).map(|row| vec![image(row, 200), b"a.png".to_vec()]));
    parquet_of(HUB_SCHEMA, &rows, group_rows)
}

/// Decodes in this process. Also returns the number of requests.
fn ask(file: &[u8], selection: &Selection, task: Task) -> (Answer, u64) {
    let query =
        Query { file_bytes: file.len() as u64, path_bytes: 9, selection: selection.clone(), task };
    let requests = Arc::new(AtomicU64::new(0));
    let counter = requests.clone();
    let file = file.to_vec();
    let answer = decode::answer(&query, move |ByteRange { offset, length }| {
        counter.fetch_add(1, Ordering::Relaxed);
        file[offset as usize..][..length as usize].to_vec()
    });
    (answer, requests.load(Ordering::Relaxed))
}

fn parquet_pieces(file: &[u8], selection: &Selection) -> Vec<Piece> {
    let selection = ask(file, selection, Task::Resolve).0.unwrap().0;
    let read = |start| ask(file, &selection, Task::Piece(start)).0.unwrap().1;
    std::iter::successors(Some(read(Position::START)), |piece| piece.next.map(read)).collect()
}

#[test]
fn parquet_rows_come_once_whatever_the_size_of_their_groups() {
    for group_rows in [100, 25_000] {
        let file = hub_file(25_000, group_rows);
        let pieces = parquet_pieces(&file, &selection("s.parquet", &["label", "image.path"]));
        assert!(
            pieces.len() > 2 && pieces.iter().all(|piece| piece.samples.len() < PAGE_INPUTS_MAX)
        );
        let samples = Vec::from_iter(pieces.iter().flat_map(|piece| &piece.samples));
        assert_eq!(samples.len(), 25_000);
        for (row, sample) in samples.into_iter().enumerate() {
            assert_eq!(sample.content, Content::Row { row: row as u64, image: image(row, 200) });
            assert_eq!(sample.truth.as_deref(), ["zero", "one"].get(row).copied());
            assert_eq!(sample.kept, [Value::Integer(row as i64), text("a.png")]);
        }
        let some = ask(&file, &Selection::default(), Task::Rows(12_098..=12_101)).0.unwrap().1;
        assert_eq!(some.samples.len(), 4);
        assert_eq!(
            some.samples[3].content,
            Content::Row { row: 12_101, image: image(12_101, 200) }
        );
    }
    let (_, requests) =
        ask(&hub_file(5_000, 100), &Selection::default(), Task::Piece(Position::START));
    assert!(requests <= 3, "{requests}");
}

#[test]
fn images_are_preferred_to_addresses_and_those_to_other_text() {
    let schema = "required binary a (STRING); required binary b (STRING); required int64 id;";
    let base64 = base64::engine::general_purpose::STANDARD.encode(image(7, 100));
    let first = |a: &str, b: &str| {
        let file = parquet_of(schema, &[vec![a.into(), b.into()]], 1);
        let answer = ask(&file, &selection("s.parquet", &["id"]), Task::Resolve).0;
        assert_eq!(answer?.0.kept[0].kind, KeptType::Integer);
        Ok(parquet_pieces(&file, &Selection::default()).remove(0).samples.remove(0).content)
    };
    assert_eq!(first("http://h/a", &base64), Ok(Content::Row { row: 0, image: image(7, 100) }));
    assert_eq!(first("a caption", "a.jpg"), Ok(Content::Address("a.jpg".into())));
    let choice = ContentError::AmbiguousColumn(vec!["a".into(), "b".into()]);
    assert_eq!(first("http://h/a", "a.jpg"), Err(choice));
}

#[test]
fn a_damaged_row_group_costs_only_its_own_rows() {
    let mut file = hub_file(300, 100);
    file[4..40].fill(0xff);
    let pieces = parquet_pieces(&file, &Selection::default());
    assert!(pieces[0].damage.as_ref().unwrap().starts_with("rows 0 to 99: "));
    assert_eq!(pieces.iter().map(|piece| piece.samples.len()).sum::<usize>(), 200);
    let truncated = ask(&file[..file.len() - 9], &Selection::default(), Task::Resolve).0;
    assert!(matches!(truncated, Err(ContentError::DamagedParquet(_))));
}

#[test]
fn the_cursors_in_the_log_are_those_of_the_last_release() {
    let layout =
        test_fixtures::layout::Layout::default().with::<super::ShardCursor>("shard cursor");
    layout.assert_unchanged("cursor-layout.txt");
}
