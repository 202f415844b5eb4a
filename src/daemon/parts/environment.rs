//! What a writer gets from its node: the destination, SDFS, and Parquet.

use dlc_model::postprocess::{self, embedding};
use dlc_protocol::job::OutputSpec;
use dlc_protocol::results::Row;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::stored::Stored as _;
use dlc_sink::{Cause, Environment, Storage, TableLayout};
use dlc_source::Writable;
use dlc_table::TableWriter;

use super::cancellation::Cancellation;
use super::decoder;
use crate::storage::reader::ReplicaReader;

/// No segment is larger, in bytes.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

pub(super) struct NodeEnvironment {
    pub(super) writable: Writable,
    /// The path or address of the destination.
    pub(super) root: String,
    pub(super) storage: Box<dyn Storage + Send>,
    pub(super) reader: ReplicaReader,
    pub(super) cancellation: Cancellation,
}

impl Environment for NodeEnvironment {
    fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    fn read_outer_manifests(&self) -> Vec<(String, Vec<u8>)> {
        self.writable.read_outer_manifests(&self.root)
    }

    fn read_segment(&mut self, segment: &LocatedBlob) -> Option<Vec<Row>> {
        let read = |reader: &mut ReplicaReader| -> Result<Vec<Row>, Cause> {
            Ok(Vec::from_stored(&reader.read(segment, SEGMENT_BYTES_MAX)?)?)
        };
        let name = &segment.blob.name;
        read(&mut self.reader).inspect_err(|error| log::debug!("cannot read {name}: {error}")).ok()
    }

    fn embedding_length(&self, output: &OutputSpec, row: &Row) -> Option<u32> {
        embedding::length(output, &row.outcome)
    }

    fn encode(&self, layout: TableLayout, preamble: &[u8], rows: &[Row]) -> Result<Vec<u8>, Cause> {
        let mut schema = postprocess::schema(layout.output);
        if let Some(length) = layout.embedding_length {
            embedding::fix_length(&mut schema, length);
        }
        let mut table = TableWriter::with_preamble(Vec::new(), schema, layout.model, preamble);
        for row in rows {
            self.cancellation.check()?;
            table.write_row(row)?;
        }
        Ok(table.finish()?)
    }

    fn decode(&mut self, output: &OutputSpec, file: &[u8]) -> Result<Vec<Row>, Cause> {
        Ok(decoder::decode(output, file)?)
    }
}
