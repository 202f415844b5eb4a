//! Archives and lists in gzip and zstd.

use std::io::Write as _;

use dlc_types::Digest;
use dlc_types::parts::{IdentityKind, SettingsTag};
use dlc_types::source::selection::Run;

use super::*;

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

fn zstd(content: &[u8]) -> Vec<u8> {
    zstd::encode_all(content, 1).unwrap()
}

#[test]
fn a_compressed_archive_is_read_once_and_any_node_can_take_over() {
    let archive = gzip(&web_dataset(9_000, 100));
    let size = archive.len() as u64;
    let shard = Shard::new("s.tar.gz", archive, &["txt"]);
    let pages = shard.pages();
    assert!(pages.len() > 3 && shard.meter.bytes.swap(0, Ordering::Relaxed) < size * 11 / 10);

    // Another node has no cached decompressor, so it must decompress the archive from the start.
    let other_node = || shard.source.clone().resuming(&Decompressors::default());
    let reader = other_node();
    let inputs = pages.iter().flat_map(|listed| &listed.page.files);
    let locators = Vec::from_iter(inputs.map(|file| file.locator.clone().unwrap()));
    let images = locators.chunks(64).flat_map(|task| reader.read(task));
    assert!(images.eq((0..9_000).map(|number| Ok(image(number, 100)))));
    assert!(shard.meter.bytes.load(Ordering::Relaxed) < size * 11 / 10);
    assert_eq!(reader.read(&locators[7..8]), [Ok(image(7, 100))]);

    let cursor = pages[1].page.findings.next.as_ref().unwrap();
    let lister = other_node();
    // Simulate an outage: reads beyond the offset `readable_bytes` fail.
    shard.meter.readable_bytes.store(size / 4, Ordering::Relaxed);
    assert!(list_shard(&lister, cursor, &[]).unwrap().page.failure.is_some());
    shard.meter.readable_bytes.store(size, Ordering::Relaxed);
    assert!(list_shard(&lister, cursor, &[]).unwrap().page.files == pages[2].page.files);

    // `reader` has just decompressed this image, but must not serve it from a buffer while the
    // store is down.
    shard.meter.readable_bytes.store(0, Ordering::Relaxed);
    assert!(reader.read(&locators[7..8])[0].is_err(), "memory must not hide an outage");
}

#[test]
fn a_compressed_list_is_read_once() {
    let rows = String::from_iter((0..30_000).map(|number| format!("{number}.png,{number:500}\n")));
    let list = gzip(format!("path,note\n{rows}").as_bytes());
    let size = list.len() as u64;
    let shard = Shard::new("l.csv.gz", list, &[]);
    let keys = shard.files().into_iter().map(|file| file.key);
    assert!(keys.eq((0..30_000).map(|number| format!("{number}.png"))));
    assert!(shard.meter.bytes.load(Ordering::Relaxed) < size * 12 / 10);
}

#[test]
fn all_members_and_frames_are_read() {
    for list in [
        [gzip(b"/a.png\n/b."), gzip(b""), vec![0; 9], gzip(b"png\n"), vec![0; 999]].concat(),
        [zstd(b"/a.png\n/b."), zstd(b"png\n")].concat(),
        b"/a.png\n/b.png\n".into(),
    ] {
        assert_rows("l.txt.gz", list, &[], &["/a.png ->", "/b.png ->"]);
    }
}

#[test]
fn damage_and_bombs_give_an_error_row_after_the_readable_inputs() {
    let list = gzip(b"a.png\nb.png\n");
    assert_rows("l.txt.gz", &list[..list.len() - 11], &[], &["a.png ->", "truncated"]);
    let list = [zstd(b"a.png\n"), zstd(b"b.png\n")].concat();
    assert_rows("l.txt.zst", &list[..list.len() - 3], &[], &["a.png ->", "truncated"]);
    let endless = [gzip(b"a.png\n"), vec![0; 2 << 20]].concat();
    assert_rows("l.txt.gz", endless, &[], &["a.png ->", "has no content"]);

    let mut archive = gzip(&web_dataset(1, 100));
    let checksum = archive.len() - 8;
    archive[checksum] ^= 1;
    assert_rows("s.tgz", archive, &[], &["0.png", "cannot be decompressed"]);

    let mut header = tar::Header::new_gnu();
    header.set_path("a.png").unwrap();
    header.set_size(1 << 30);
    header.set_cksum();
    let bomb = [zstd(header.as_bytes()), zstd(&vec![0; 1 << 20]).repeat(1_025)].concat();
    assert_rows("s.tar.zst", bomb, &[], &["exceeds 64 MiB", "expands to more than"]);
    assert!(Shard::new("s.tar.br", "x", &[]).refusal().contains("gzip or zstd"));
    assert_rows("l.txt.gz", "", &[], &["truncated"]);
}

/// The compression is detected from the content, whatever the file's extension, even by a node that
/// starts at a later section.
#[test]
fn the_content_decides_about_the_compression_in_every_section() {
    let archive = web_dataset(6, 1 << 20);
    for content in [gzip(&archive), zstd(&archive), archive] {
        for name in ["s.tar", "s.tar.gz", "s.tar.xz"] {
            let shard = Shard::new(name, content.clone(), &[]);
            let other_node = || shard.source.clone().resuming(&Decompressors::default());
            let pages = shard.pages();
            let cursor = pages[0].page.findings.next.as_ref().unwrap();
            let files = list_shard(&other_node(), cursor, &[]).unwrap().page.files;
            assert!(files == pages[1].page.files, "{name}");
            let last = files.last().unwrap().locator.clone().unwrap();
            assert!(other_node().read(&[last]) == [Ok(image(5, 1 << 20))], "{name}");
        }
    }
    assert_rows("l.txt", gzip(b"a.png\n"), &[], &["a.png ->"]);
    assert_rows("l.csv", zstd(b"path\na.png\n"), &[], &["a.png ->"]);
    assert_rows("l.txt", "BZh9.png\n", &[], &["BZh9.png ->"]);
}

#[test]
fn a_compression_that_cannot_be_read_is_named() {
    for name in ["s.tar", "s.tar.gz", "l.csv", "l.jsonl.bz2"] {
        assert_rows(name, b"\xfd7zXZ\0\0\x04", &[], &["compressed with xz"]);
        assert_rows(name, b"BZh91AY&SY", &[], &["compressed with bzip2"]);
    }
}

#[test]
fn a_cursor_knows_how_much_of_the_stored_file_lies_before_it() {
    const INPUTS: usize = 30_000;
    let archive = tar_of((0..INPUTS).map(|number| (format!("{number}.png"), image(number, 99))));
    // Hashes compress alike throughout the list, unlike consecutive numbers.
    let hashes = (0..INPUTS).map(|number| Digest::of(&number.to_le_bytes()));
    let list = String::from_iter(hashes.map(|hash| format!("{hash}.png\n")));
    let list = list.into_bytes();
    for (name, content) in [("s.tar", archive), ("l.txt", list)] {
        for stored in [gzip(&content), zstd(&content), content] {
            let shard = Shard::new(name, stored, &[]);
            let cursor = shard.root_page().unwrap().findings.shards.remove(0);
            let page = list_shard(&shard.source, &cursor, &[]).unwrap().page;
            let read_bytes = page.findings.next.unwrap().read_bytes as usize;
            let estimate = page.files.len() * cursor.shard_bytes as usize / read_bytes;
            assert!(estimate.abs_diff(INPUTS) < INPUTS / 4, "{name}: {estimate}");
        }
    }
}

fn zstd_with_checksum(content: &[u8]) -> Vec<u8> {
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    encoder.include_checksum(true).unwrap();
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

/// Returns `file` with a flipped bit in the byte that is `distance` bytes before its end.
fn flipped(mut file: Vec<u8>, distance: usize) -> Vec<u8> {
    let index = file.len() - distance;
    file[index] ^= 1;
    file
}

impl Shard {
    /// Lists the first section in a rerun, and returns its page with the number of bytes read.
    fn begin_rerun(&self, needs_verification: bool) -> (ListedPage, u64) {
        let first = self.root_page().unwrap().findings.shards.remove(0);
        let run = Some(Run {
            tag: SettingsTag(0),
            is_repeated: true,
            earlier_format: None,
            is_pruning: false,
        });
        let selection = Selection { run, ..Selection::clone(&self.source.selection) };
        let source = self.source.selecting(&selection).resuming(&Decompressors::default());
        self.meter.bytes.store(0, Ordering::Relaxed);
        let listed = list_shard(&source, &Cursor { needs_verification, ..first }, &[]).unwrap();
        (listed.page, self.meter.bytes.load(Ordering::Relaxed))
    }
}

#[track_caller]
fn assert_wholly_unread(page: &ListedPage) {
    let kinds = Vec::from_iter(page.files.iter().map(|file| file.identity.unwrap().kind));
    assert_eq!(kinds, [IdentityKind::Unread]);
    assert!(page.findings.next.is_none() && page.findings.is_unreadable && page.failure.is_none());
}

#[test]
fn a_changed_archive_with_a_wrong_checksum_gives_no_input() {
    // The first archive has one section, and the second archive has several.
    for archive in [web_dataset(2, 100), web_dataset(6, 1 << 20)] {
        let (start, end) = archive.split_at(archive.len() - 2_000);
        for damaged in [
            flipped(gzip(&archive), 8),
            flipped(gzip(&archive), 1),
            [flipped(gzip(start), 8), gzip(end)].concat(),
            [gzip(start), flipped(gzip(end), 8)].concat(),
            flipped(zstd_with_checksum(&archive), 1),
            [zstd_with_checksum(start), flipped(zstd_with_checksum(end), 1)].concat(),
        ] {
            assert_wholly_unread(&Shard::new("s.tar", damaged, &[]).begin_rerun(true).0);
        }
    }
}

#[test]
fn a_rerun_verifies_every_compressed_list() {
    let list = String::from_iter((0..30_000).map(|number| format!("{number}.png\n")));
    let shard = Shard::new("l.txt.gz", flipped(gzip(list.as_bytes()), 8), &[]);
    assert_wholly_unread(&shard.begin_rerun(false).0);
}

#[test]
fn only_a_changed_compressed_archive_is_read_ahead_and_it_may_be_truncated() {
    let archive = web_dataset(30, 1 << 20);
    let whole = gzip(&archive);
    let truncated = whole[..whole.len() - 5_000].to_vec();
    for (content, is_compressed) in [(whole, true), (truncated, true), (archive, false)] {
        let size = content.len() as u64;
        let shard = Shard::new("s.tar", content, &[]);
        let (unverified, bytes) = shard.begin_rerun(false);
        assert!(bytes < size / 2);
        let (verified, verified_bytes) = shard.begin_rerun(true);
        assert!(verified == unverified);
        assert_eq!(verified_bytes, if is_compressed { size } else { bytes });
    }
}

#[test]
fn an_outage_during_the_verification_is_retried() {
    let shard = Shard::new("s.tar.gz", gzip(&web_dataset(30, 1 << 20)), &[]);
    shard.meter.readable_bytes.store(20 << 20, Ordering::Relaxed);
    assert!(shard.begin_rerun(true).0.failure.is_some());
}
