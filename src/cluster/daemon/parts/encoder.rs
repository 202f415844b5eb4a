//! Encodes rows as a part.

use std::sync::Arc;

use dlc_model::postprocess;
use dlc_model::postprocess::embedding;
use dlc_rows::TableWriter;
use dlc_tables::{Cause, Encoder, TableLayout};
use dlc_types::job::OutputSpec;
use dlc_types::row::Row;

use super::cancellation::Cancellation;

#[derive(Default)]
pub(super) struct PartEncoder {
    pub(super) cancellation: Cancellation,
    /// The model's class names, to be recorded in the parts of a table written with `--out DIR/`.
    pub(super) labels: Option<Arc<[String]>>,
}

impl Encoder for PartEncoder {
    fn embedding_length(&self, output: &OutputSpec, row: &Row) -> Option<u32> {
        embedding::length(output, &row.outcome)
    }

    fn encode(&self, layout: TableLayout, preamble: &[u8], rows: &[Row]) -> Result<Vec<u8>, Cause> {
        let mut schema = postprocess::schema(layout.output);
        if let Some(length) = layout.embedding_length {
            embedding::fix_length(&mut schema, length);
        }
        // Embeddings keep their size, and a file that grows would be copied again and again.
        let file = Vec::with_capacity(preamble.len() + rows.iter().map(Row::bytes).sum::<usize>());
        let mut table = TableWriter::with_preamble(file, schema, layout.model, preamble);
        if let Some(labels) = &self.labels {
            table.record_labels(labels);
        }
        table.record_prompt(layout.output);
        table.record_model(layout.model_record);
        let mut meter = self.cancellation.meter();
        for row in rows {
            meter.check()?;
            table.write_row(row)?;
        }
        Ok(table.finish()?)
    }
}
