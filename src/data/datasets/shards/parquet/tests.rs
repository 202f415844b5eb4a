use std::sync::Arc;

use base64::Engine as _;
use dlc_rows::Value;
use dlc_types::source::kept::KeptType;
use dlc_types::source::listing::PAGE_INPUTS_MAX;
use parking_lot::Mutex;
use parquet::basic::Compression;
use parquet::data_type::{ByteArrayType, Int64Type};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;

use super::decode::Decoder;
use super::*;
use crate::shards::section::Content;
use crate::shards::tests::{image, selection, text};

/// Returns a Parquet file with `group_rows` of the `rows` in each row group. `schema` must have a
/// required binary column for each value of a row, and then an integer column for the row number.
fn parquet_of(schema: &str, rows: &[Vec<Vec<u8>>], group_rows: usize) -> Vec<u8> {
    let names = r#"{"info": {"features": {"label": {"names": ["zero", "one"]}}}}"#.to_string();
    let properties = WriterProperties::builder()
        .set_compression(Compression::ZSTD(Default::default()))
        .set_key_value_metadata(Some(vec![KeyValue::new("huggingface".into(), names)]));
    write(schema, rows, group_rows, properties.build())
}

fn write(
    schema: &str,
    rows: &[Vec<Vec<u8>>],
    group_rows: usize,
    properties: WriterProperties,
) -> Vec<u8> {
    let schema = parse_message_type(&format!("message m {{ {schema} }}")).unwrap();
    let mut writer =
        SerializedFileWriter::new(Vec::new(), schema.into(), properties.into()).unwrap();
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

/// The length of each byte range that a decoder has requested from its file.
type Requests = Arc<Mutex<Vec<u64>>>;

/// Opens a decoder in this process.
fn open(file: &[u8], selection: &Selection, requests: &Requests) -> Result<Decoder, ContentError> {
    let selection = selection.clone();
    let query =
        Query { file_bytes: file.len() as u64, path_bytes: 9, selection, task: Task::Resolve };
    let requests = requests.clone();
    let file = file.to_vec();
    Decoder::open(&query, move |ByteRange { offset, length }| {
        requests.lock().push(length);
        file[offset as usize..][..length as usize].to_vec()
    })
}

/// Runs `task` in a new decoder. Returns the answer, and the number of byte ranges requested.
fn ask(file: &[u8], selection: &Selection, task: Task) -> (Answer, usize) {
    let requests = Requests::default();
    let answer = open(file, selection, &requests).and_then(|mut decoder| decoder.answer(&task));
    (answer, requests.lock().len())
}

fn parquet_sections(file: &[u8], selection: &Selection) -> Vec<Section> {
    let read = |start| ask(file, selection, Task::Section(start)).0.unwrap().1;
    std::iter::successors(Some(read(Position::START)), |section| section.next.map(read)).collect()
}

#[test]
fn parquet_rows_come_once_whatever_the_size_of_their_groups() {
    for group_rows in [100, 25_000] {
        let file = hub_file(25_000, group_rows);
        let sections = parquet_sections(&file, &selection("s.parquet", &["label", "image.path"]));
        assert!(
            sections.len() > 2
                && sections.iter().all(|section| section.samples.len() < PAGE_INPUTS_MAX)
        );
        let first_rows = sections[0].samples.len() as u64;
        assert_eq!(sections[0].read_bytes, file.len() as u64 * first_rows / 25_000);
        let samples = Vec::from_iter(sections.iter().flat_map(|section| &section.samples));
        assert_eq!(samples.len(), 25_000);
        for (row, sample) in samples.into_iter().enumerate() {
            assert_eq!(
                sample.content,
                Content::Row { row: row as u64, element: None, image: image(row, 200) }
            );
            assert_eq!(sample.truth.as_deref(), ["zero", "one"].get(row).copied());
            assert_eq!(sample.kept, [Value::Integer(row as i64), text("a.png")]);
        }
        let some = ask(&file, &Selection::default(), Task::Rows(12_098..=12_101)).0.unwrap().1;
        assert_eq!(some.samples.len(), 4);
        assert_eq!(
            some.samples[3].content,
            Content::Row { row: 12_101, element: None, image: image(12_101, 200) }
        );
    }
    let (_, requests) =
        ask(&hub_file(5_000, 100), &Selection::default(), Task::Section(Position::START));
    assert!(requests <= 3, "{requests}");
}

#[test]
fn images_are_preferred_to_addresses_and_those_to_other_text() {
    let schema = "required binary a (STRING); required binary image (STRING); required int64 id;";
    let base64 = base64::engine::general_purpose::STANDARD.encode(image(7, 100));
    let first = |a: &str, b: &str| {
        let file = parquet_of(schema, &[vec![a.into(), b.into()]], 1);
        let answer = ask(&file, &selection("s.parquet", &["id"]), Task::Resolve).0;
        assert_eq!(answer?.1.kept_types, [Some(KeptType::Integer)]);
        Ok(parquet_sections(&file, &Selection::default()).remove(0).samples.remove(0).content)
    };
    assert_eq!(
        first("http://h/a", &base64),
        Ok(Content::Row { row: 0, element: None, image: image(7, 100) })
    );
    assert_eq!(first("a caption", "a.jpg"), Ok(Content::Address("a.jpg".into())));
    let choice = ContentError::AmbiguousColumn(vec!["a".into(), "image".into()]);
    assert_eq!(first("http://h/a", "a.jpg"), Err(choice));
}

#[test]
fn a_damaged_row_group_costs_only_its_own_rows() {
    let mut file = hub_file(300, 100);
    file[4..40].fill(0xff);
    let sections = parquet_sections(&file, &Selection::default());
    assert!(sections[0].damage.as_ref().unwrap().starts_with("rows 0 to 99: "));
    assert_eq!(sections.iter().map(|section| section.samples.len()).sum::<usize>(), 200);
    let truncated = ask(&file[..file.len() - 9], &Selection::default(), Task::Resolve).0;
    assert!(matches!(truncated, Err(ContentError::DamagedParquet(_))));
}

#[test]
fn nodes_that_take_turns_in_a_large_row_group_read_it_about_once() {
    let rows = Vec::from_iter((0..60_000).map(|row| vec![image(row, 100), b"a.png".to_vec()]));
    let properties = WriterProperties::builder()
        .set_dictionary_enabled(false)
        .set_write_batch_size(200)
        .set_data_page_row_count_limit(200)
        .set_statistics_enabled(parquet::file::properties::EnabledStatistics::None);
    for (nodes, lacks_index) in [(1, true), (3, true), (3, false)] {
        let properties = properties.clone().set_offset_index_disabled(lacks_index);
        let file = write(HUB_SCHEMA, &rows, rows.len(), properties.build());
        let requests = Requests::default();
        let open = |_| open(&file, &Selection::default(), &requests).unwrap();
        let mut decoders = Vec::from_iter((0..nodes).map(open));
        let mut next = Some(Position::START);
        let mut row = 0;
        while let Some(start) = next {
            decoders.rotate_left(1);
            let (_, section) = decoders[0].answer(&Task::Section(start)).unwrap();
            for sample in section.samples {
                let image = image(row as usize, 100);
                assert_eq!(sample.content, Content::Row { row, element: None, image });
                row += 1;
            }
            next = section.next;
        }
        assert_eq!(row, 60_000);
        let requests = requests.lock();
        let requests_max = if nodes > 1 && lacks_index { 600 } else { 40 };
        assert!(requests.len() <= requests_max, "{} for {nodes}", requests.len());
        assert!(requests.iter().sum::<u64>() <= nodes * (file.len() as u64 + (100 << 10)));
    }
}

#[test]
fn an_oversized_image_costs_only_its_row() {
    let rows = [65 << 20, 100].map(|bytes| vec![image(0, bytes), b"a.png".to_vec()]);
    let section =
        parquet_sections(&parquet_of(HUB_SCHEMA, &rows, 2), &Selection::default()).remove(0);
    assert!(matches!(section.samples[0].content, Content::Invalid { .. }));
    assert_eq!(section.image_bytes, 100);
}
