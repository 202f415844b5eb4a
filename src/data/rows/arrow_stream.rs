//! Encodes a batch of rows in Arrow's IPC streaming format, without the column `file`: the reader
//! has sent the images, and matches the rows by position.

use arrow_array::{RecordBatch, make_array};
use arrow_ipc::writer::StreamWriter;
use arrow_schema::{ArrowError, Schema as ArrowSchema};
use dlc_types::outcome::Outcome;

use crate::arrow::arrays;
use crate::arrow::fields::Typing;
use crate::cells::Cells;
use crate::schema::Schema;

/// Encodes `outcomes` as a complete Arrow IPC stream with one record batch. It has the columns of a
/// job's Parquet output, except for `file`. An embedding whose length differs from that in `schema`
/// becomes an error row. `schema` must have no kept columns.
///
/// # Errors
/// A row does not have this schema.
pub fn arrow_stream(schema: &Schema, outcomes: &[Outcome]) -> Result<Vec<u8>, ArrowError> {
    let uneven = Outcome::Error(
        "the embedding has another length than that of other images: use the task raw".into(),
    );
    let mut rows = Vec::with_capacity(outcomes.len());
    for outcome in outcomes {
        let cells = Cells::new("", outcome, None);
        if cells.has_vector_lengths(schema) {
            rows.push(cells);
        } else {
            rows.push(Cells::new("", &uneven, None));
        }
    }
    let fields = Typing::Declared.fields(schema);
    // The first field is `file`.
    let columns = schema.fields().zip(&fields).skip(1).map(|(field, declared)| {
        let values = Vec::from_iter(rows.iter().map(|cells| cells.arrow_value(field)));
        arrays::build(declared.data_type(), &Vec::from_iter(&values)).map(make_array)
    });
    let columns = columns.collect::<Result<_, _>>()?;
    let batch = RecordBatch::try_new(ArrowSchema::new(&fields[1..]).into(), columns)?;
    let mut writer = StreamWriter::try_new(Vec::new(), &batch.schema())?;
    writer.write(&batch)?;
    writer.into_inner()
}
