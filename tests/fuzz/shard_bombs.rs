//! Lists and shards that would cost a parser without limits far more than their size.

use parquet::basic::Compression;
use parquet::data_type::ByteArrayType;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use tar::{Builder, EntryType, Header};

use crate::shards::compress;

/// The size of an oversized record in MiB, which exceeds the parsers' limit. A longer record would
/// only leave less time for mutations.
const RECORD_MIB: usize = 9;

/// Returns lists with endless fields, an unclosed quote, an endless line, and deep or wide JSON.
pub fn lists() -> Vec<Vec<u8>> {
    let endless =
        |start: &str, filler: &str| (start.to_owned() + &filler.repeat(RECORD_MIB << 20)).into();
    vec![
        endless("file,label,path\n0.png,a,0.png\n1.png", ","),
        endless("file,label,path", ","),
        endless("file,label,path\n0.png,\"", "\n"),
        endless("", "a"),
        ("{\"id\":".to_owned() + &"[".repeat(1 << 20)).into(),
        format!("{{\"path\":\"a.png\",\"id\":[{}0]}}", "{\"a\":0},".repeat(1 << 19)).into(),
    ]
}

/// Returns gzip and zstd files with a gigabyte of zeros, a huge line, and members without content.
pub fn compressed_files() -> Vec<Vec<u8>> {
    let repeated = |content: &[u8], count| compress(content).map(|member| member.repeat(count));
    [
        repeated(&[0; 1 << 20], 1 << 10),
        repeated(&[b'a'; 1 << 20], RECORD_MIB),
        repeated(b"", 1 << 20),
    ]
    .concat()
}

/// Returns tar archives with a huge name, huge extension headers or huge sidecar files, whose bytes
/// are either present or only declared.
pub fn archives() -> Vec<Vec<u8>> {
    const BYTES: usize = 32 << 20;
    let archive = |kind, name, declared: u64, present: usize| {
        let mut builder = Builder::new(Vec::new());
        let mut append = |kind, name, size, content: &[u8]| {
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(size);
            builder.append_data(&mut header, name, content).expect("in memory");
        };
        append(kind, name, declared, &vec![b'a'; present]);
        append(EntryType::Regular, "a.png", 1, b"a");
        builder.into_inner().expect("in memory")
    };
    let members = [
        (EntryType::GNULongName, "name"),
        (EntryType::XHeader, "extensions"),
        (EntryType::Regular, "a.txt"),
        (EntryType::Regular, "a.cls"),
    ];
    let both =
        |(kind, name)| [archive(kind, name, BYTES as u64, BYTES), archive(kind, name, 1 << 40, 0)];
    members.into_iter().flat_map(both).collect()
}

/// Returns a Parquet file of a few kilobytes with an image of 200 MiB.
pub fn parquet_files() -> Vec<Vec<u8>> {
    let write = || {
        let mut image = b"\x89PNG\r\n\x1a\n".to_vec();
        image.resize(200 << 20, 0);
        let schema = parse_message_type("message m { required binary image; }")?;
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(Default::default()))
            .set_statistics_enabled(EnabledStatistics::None)
            .build();
        let mut writer = SerializedFileWriter::new(Vec::new(), schema.into(), properties.into())?;
        let mut group = writer.next_row_group()?;
        let mut column = group.next_column()?.expect("the schema has a column");
        column.typed::<ByteArrayType>().write_batch(&[image.into()], None, None)?;
        column.close()?;
        group.close()?;
        writer.into_inner()
    };
    vec![write().expect("in memory")]
}
