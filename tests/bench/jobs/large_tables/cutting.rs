//! Cuts a table that a job has written into many tiny parts.
//!
//! 10,000 full parts would take 400 GB. The tiny parts have the job's own rows, in the real format,
//! with one exception: their indexes claim the size of a full part, so that a rerun does not merge
//! them. A tiny part that a job rewrites gets its true size, and may then be merged.

use dlc_model::postprocess;
use dlc_model::postprocess::embedding;
use dlc_rows::{TableWriter, decode_parquet};
use dlc_tables::part::{decode_part, encode_part, read_model_record};
use dlc_tables::{Cause, Encoder, TableLayout};
use dlc_types::job::OutputSpec;
use dlc_types::model::ModelKey;
use dlc_types::outcome::RowBytes;
use dlc_types::part_format::{PART_BYTES, PartFormat, TableFormat};
use dlc_types::parts::{DestinationFile, PartName};
use dlc_types::row::Row;
use dlc_types::{Digest, ModelName};
use rayon::prelude::*;
use test_support::minio::Minio;

use super::rig::{key_of, part_names};

/// Replaces the table's parts with parts of `part_rows` rows, in the order of the column `file`.
pub(super) fn cut_table(store: &Minio, part_rows: usize) {
    let names = part_names(store);
    let Some(DestinationFile::Part(first)) = DestinationFile::parse(&names[0]) else {
        panic!("{} is not the name of a part", names[0]);
    };
    let format = format_of(&store.get(&key_of(&names[0])));
    let mut rows = Vec::new();
    for name in &names {
        rows.extend(decode(store.get(&key_of(name))));
        store.delete(&key_of(name));
    }
    rows.sort_by(|left, right| left.file.cmp(&right.file));
    let ballast = RowBytes(vec![0; PART_BYTES as usize].into());
    rows.par_chunks(part_rows).enumerate().for_each(|(number, rows)| {
        // The index counts the ballast, and the encoder leaves it out of the file.
        let mut indexed = rows.to_vec();
        indexed[0].kept = Some(ballast.clone());
        let part = encode_part(&OwnRows(rows), &format, &indexed).expect("encode the part");
        let name = PartName { sequence: number as u32, ..first };
        store.put(&key_of(&name.to_string()), &part);
    });
}

fn format_of(part: &[u8]) -> PartFormat {
    PartFormat {
        // Only the Parquet metadata has this key, and a writer does not read that metadata.
        model: ModelKey::new(ModelName::new("wide").expect("a valid name"), Digest::of(b"")),
        model_record: read_model_record(part).expect("the part is intact").map(Box::new),
        output: OutputSpec::embedding(),
        table: Some(TableFormat { input_column: None, embedding_length: None }),
    }
}

fn decode(part: Vec<u8>) -> Vec<Row> {
    let rows = decode_part::<Cause>(part, &OutputSpec::embedding(), |output, file| {
        Ok(decode_parquet(&postprocess::schema(output), file)?)
    });
    rows.expect("the part is intact")
}

/// An encoder that writes its own rows, instead of the rows that it is given.
struct OwnRows<'a>(&'a [Row]);

impl Encoder for OwnRows<'_> {
    fn embedding_length(&self, output: &OutputSpec, row: &Row) -> Option<u32> {
        embedding::length(output, &row.outcome)
    }

    fn encode(&self, layout: TableLayout, preamble: &[u8], _: &[Row]) -> Result<Vec<u8>, Cause> {
        let mut schema = postprocess::schema(layout.output);
        embedding::fix_length(&mut schema, layout.embedding_length.expect("equal lengths"));
        let mut table = TableWriter::with_preamble(Vec::new(), schema, layout.model, preamble);
        table.record_model(layout.model_record);
        for row in self.0 {
            table.write_row(row)?;
        }
        Ok(table.finish()?)
    }
}
