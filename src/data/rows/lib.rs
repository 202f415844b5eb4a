//! Result rows and their tables, for clients and nodes alike.
//!
//! A postprocessor declares a [`Schema`], and encodes a [`Record`] for each image. The cluster
//! carries those bytes without looking at them. A [`TableWriter`] renders them as CSV, JSON Lines
//! or Parquet, with these columns:
//!
//! | column | value |
//! |---|---|
//! | `file` | the name of the input |
//! | the schema's scalar columns | null after an error |
//! | `error` | null unless inference failed |
//! | the schema's lists and records | null after an error; a list of top-k classes is empty |
//! | the columns of `--keep` | from the dataset, also after an error |

mod arrow;
mod arrow_stream;
mod cells;
mod csv_table;
mod footer;
mod formula;
mod json;
mod kept_json;
mod parquet_decoder;
mod parquet_encoder;
mod reader;
mod record;
mod schema;
#[cfg(test)]
mod tests;
mod writer;

pub use self::arrow::file_schema::FileSchema;
pub use self::arrow::values::kept_value;
pub use self::arrow_stream::arrow_stream;
pub use self::footer::Footer;
pub use self::formula::FormulaEscape;
pub use self::parquet_decoder::{DecodeError, decode_parquet};
pub use self::reader::{EmbeddingRow, ReadError, TableFile, TableReader};
pub use self::record::{Floats, Record, Value};
pub use self::schema::{Column, ColumnType, Schema};
pub use self::writer::{TableError, TableFormat, TableLayout, TableWriter, row_json};
