//! Archives and lists in gzip and zstd.

use std::io::Write as _;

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
fn a_compressed_archive_takes_one_pass_and_any_node_can_take_over() {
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
fn a_compressed_list_takes_one_pass() {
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
/// starts at a later section (a range of the shard that is read at once).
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
