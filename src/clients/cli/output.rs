//! What commands print and write: tables, summaries, reports and files.

pub(crate) mod accuracy;
mod linked_files;
pub(crate) mod output_file;
pub(crate) mod precision;
pub(crate) mod report;
pub(crate) mod summary;
pub(crate) mod table_output;
pub(crate) mod tables;
