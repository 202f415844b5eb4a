//! Tests that list tar archives and text lists, and check the inputs that are found in them.

mod compressed;
mod lists;
mod sidecars;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dlc_rows::{Record, Value};
use dlc_types::source::kept::KeptColumn;
use dlc_types::source::listing::{ByteRange, FileStamp, ListedFile, PAGE_INPUTS_MAX, RelativePath};

use super::*;
use crate::Listing;
use dlc_storage::{Entries, Glob};

/// Returns a fake image of `bytes` bytes, whose content depends on `number`.
pub(super) fn image(number: usize, bytes: usize) -> Vec<u8> {
    let mut image = [b"\x89PNG\r\n\x1a\n", &number.to_le_bytes()[..]].concat();
    image.resize(bytes, number as u8);
    image
}

pub(crate) fn tar_of(members: impl IntoIterator<Item = (impl AsRef<Path>, Vec<u8>)>) -> Vec<u8> {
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

/// A store that counts its reads, and fails the reads from some byte on.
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

    fn is_remote(&self) -> bool {
        true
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

pub(super) fn selection(name: &str, kept: &[&str]) -> Selection {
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

/// Checks that the description of each row of a shard contains the `expected` text.
#[track_caller]
fn assert_rows(name: &str, content: impl Into<Vec<u8>>, kept: &[&str], expected: &[&str]) {
    let rows = Shard::new(name, content, kept).describe();
    let are_alike = rows.iter().zip(expected).all(|(row, part)| row.contains(part));
    assert!(rows.len() == expected.len() && are_alike, "{rows:?}");
}

fn kept(file: &ListedFile) -> Vec<Value> {
    Record::decode_values(file.kept.as_ref().unwrap()).unwrap().0
}

pub(super) fn text(text: &str) -> Value {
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

/// Listing an archive also returns its images. If those images are not held in memory and must be
/// read again, adjacent members are fetched with one request.
#[test]
fn members_that_nobody_holds_share_a_request() {
    let shard = Shard::new("s.tar", web_dataset(50, 1_000), &[]);
    let (locators, images): (Vec<_>, Vec<_>) = shard.pages().remove(0).images.into_iter().unzip();
    shard.meter.requests.store(0, Ordering::Relaxed);
    assert_eq!(shard.source.read(&locators), Vec::from_iter(images.into_iter().map(Ok)));
    assert_eq!(shard.meter.requests.load(Ordering::Relaxed), 1);
}

#[test]
fn only_a_label_without_an_image_is_skipped_in_an_unsorted_archive() {
    let names = ["a.cls", "b.png", "c.cls", "a.png", "b.cls"];
    let content = |name: &str| if name.ends_with("png") { image(0, 99) } else { name.into() };
    let shard = Shard::new("s.tar", tar_of(names.map(|name| (name, content(name)))), &[]);
    let page = shard.pages().remove(0).page;
    let truths = Vec::from_iter(page.files.iter().map(|file| file.truth.as_deref()));
    assert_eq!(truths, [Some("b.cls"), Some("a.cls")]);
    assert_eq!(page.findings.skipped.total(), 1);

    // A kept label without an image gets an error row instead.
    let shard = Shard::new("s.tar", tar_of(names.map(|name| (name, content(name)))), &["cls"]);
    let page = shard.pages().remove(0).page;
    assert_eq!((page.files.len(), page.findings.skipped.total()), (3, 0));
}

#[test]
fn every_member_is_an_input_part_of_a_sample_or_a_skip() {
    let long = format!("{}/a.left.png", "d".repeat(200));
    let names = [&long, "./b.PNG", "b.json", "._b.png", "no extension", "notes.md", "c.wav"];
    let content = |name: &str| if name.ends_with("wav") { vec![0; 99] } else { image(0, 99) };
    let shard = Shard::new("s.tar", tar_of(names.map(|name| (name, content(name)))), &[]);
    assert_eq!(shard.describe(), [&format!("s.tar/{long}"), "s.tar/b.PNG", "s.tar/no extension"]);
    let skipped = shard.pages().remove(0).page.findings.skipped;
    // `files` counts `notes.md` and `c.wav`, and `others` counts the hidden `._b.png`. `b.json`
    // belongs to the sample `b`.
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
        (b"text".repeat(1_000), 0, "not a tar archive"),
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

/// A failed read gives one error row and, unlike damaged content, also a `ShardFailure`. The first
/// byte of the witnesses is read to tell whether the store is still reachable.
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
    assert!(rows[2] == rows[3] && rows[4].contains("not supported"), "{rows:?}");
    assert_eq!(rows[5..], ["https://h/a?b -> https://h/a?b"]);
    assert_eq!(Shard::new("l.csv", "a.png\nb.png", &[]).files().len(), 2, "it has no header");
    let rows = Shard::new("l.csv", "url,note\na.png,\"x\n\"\nb.png,\"y\nc.png,z\n", &[]).describe();
    assert!(rows.len() == 2 && rows[1].contains("line 4 opens a quote"), "{rows:?}");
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

#[test]
fn the_cursors_in_the_log_are_those_of_the_last_release() {
    let layout =
        test_fixtures::layout::Layout::default().with::<super::ShardCursor>("shard cursor");
    layout.assert_unchanged("cursor-layout.txt");
}
