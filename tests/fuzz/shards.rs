//! The fuzz targets for shards and lists.

use dlc_datasets::{Listing, Source, check_parquet, list_shard};
use dlc_types::source::kept::KeptColumn;
use dlc_types::source::listing::{Cursor, PAGE_INPUTS_MAX};
use dlc_types::source::selection::Selection;
use parquet::data_type::ByteArrayType;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;

const PNG: &[u8] = b"\x89PNG\r\n\x1a\n";

/// Lists a file to its end, and checks that each image is where its locator says.
fn list_all(name: &str, kept: &[&str], bytes: &[u8]) {
    let kept = kept.iter().map(|name| KeptColumn::new(name)).collect();
    let selection = Selection { glob: Some(name.into()), kept, ..Selection::default() };
    let source = Source::in_memory("/data", selection.into(), bytes.to_vec().into());
    let root =
        Listing::new(source.clone(), Cursor::default()).and_then(|mut listing| listing.next_page());
    let mut cursor = root.ok().and_then(|mut page| page.findings.shards.pop());
    while let Some(start) = cursor {
        let listed = list_shard(&source, &start, &[]).expect("memory does not fail");
        assert!(listed.page.failure.is_none() && listed.page.files.len() <= PAGE_INPUTS_MAX);
        let (locators, images): (Vec<_>, Vec<_>) = listed.images.into_iter().unzip();
        assert!(source.read(&locators).into_iter().eq(images.into_iter().map(Ok)));
        cursor = listed.page.findings.next;
        assert_ne!(cursor, Some(start));
    }
}

pub fn archive(bytes: &[u8]) {
    // Few mutations would survive the checksum of a header.
    let mut repaired = bytes.to_vec();
    for block in repaired.chunks_exact_mut(512).filter(|block| block[257..].starts_with(b"ustar")) {
        let mut header = tar::Header::from_byte_slice(block).clone();
        header.set_cksum();
        block.copy_from_slice(header.as_bytes());
    }
    list_all("s.tar", &[], bytes);
    list_all("s.tar", &["txt"], &repaired);
}

pub fn archive_seeds() -> Vec<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    builder.append_pax_extensions([("size", &b"8"[..])]).expect("in memory");
    for name in ["a.png", "a.txt", "a.cls", &"b".repeat(120)] {
        let mut header = tar::Header::new_gnu();
        header.set_size(PNG.len() as u64);
        builder.append_data(&mut header, name, PNG).expect("in memory");
    }
    vec![builder.into_inner().expect("in memory")]
}

pub fn list(bytes: &[u8]) {
    list_all("l.txt", &[], bytes);
    list_all("l.csv", &[], bytes);
    list_all("l.tsv", &["id"], bytes);
    list_all("l.jsonl", &["id"], bytes);
}

pub fn list_seeds() -> Vec<Vec<u8>> {
    vec![
        b"id,url,label\n1,../a.png,cat\n2,\"s3://b/a.jpg\",dog\n3,https://h/a,\n".into(),
        "\u{feff}id\tpath\r\n\"1\"\"\r\n\"\ta.png\r\n".into(),
        br#"{"id": {"a": [1, 2.5e3, null, NaN], "b": "\u00e9"}, "url": "a.png", "label": true}
            {"id": {"c": 18446744073709551615}, "url": [{"path": "b.png"}]}"#
            .into(),
    ]
}

pub fn compressed(bytes: &[u8]) {
    list_all("s.tar.gz", &[], bytes);
    list_all("l.csv.zst", &[], bytes);
}

pub fn compressed_seeds() -> Vec<Vec<u8>> {
    archive_seeds().iter().chain(&list_seeds()).flat_map(|seed| compress(seed)).collect()
}

/// Returns `content` in gzip and in zstd.
pub fn compress(content: &[u8]) -> [Vec<u8>; 2] {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut gzip, content).expect("in memory");
    [gzip.finish(), zstd::encode_all(content, 1)].map(|file| file.expect("in memory"))
}

pub fn parquet(bytes: &[u8]) {
    let _ = check_parquet(bytes.into());
}

pub fn parquet_seeds() -> Vec<Vec<u8>> {
    let write = |field: &str| {
        let schema = parse_message_type(&format!("message m {{ {field} }}"))?;
        let mut writer = SerializedFileWriter::new(Vec::new(), schema.into(), Default::default())?;
        let mut group = writer.next_row_group()?;
        while let Some(mut column) = group.next_column()? {
            column.typed::<ByteArrayType>().write_batch(&[PNG.into()], Some(&[1, 0]), None)?;
            column.close()?;
        }
        group.close()?;
        writer.into_inner()
    };
    let fields = [
        "optional binary jpg; optional binary label (STRING);",
        "required group image { optional binary bytes; optional binary path (STRING); }",
    ];
    fields.map(|field| write(field).expect("in memory")).into()
}
