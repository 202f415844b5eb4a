//! The formats of tables whose log decides which of their Parquet files and rows are current.

use std::path::Path;

/// A table format with a transaction log. Displays with an article, as in "a Delta table".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableKind {
    /// Delta Lake.
    #[error("a Delta table")]
    Delta,
    /// Apache Hudi.
    #[error("a Hudi table")]
    Hudi,
    /// Apache Iceberg.
    #[error("an Iceberg table")]
    Iceberg,
}

impl TableKind {
    pub(crate) const ALL: [TableKind; 3] = [TableKind::Delta, TableKind::Hudi, TableKind::Iceberg];

    /// Returns the subdirectory of a table that has its log.
    pub(crate) fn log_directory(self) -> &'static str {
        match self {
            TableKind::Delta => "_delta_log",
            TableKind::Hudi => ".hoodie",
            TableKind::Iceberg => "metadata",
        }
    }

    /// Returns whether a [`TableKind::log_directory`] that contains `files` is really a transaction
    /// log. Only Iceberg's needs a check, because `metadata` is a common name for a directory.
    pub(crate) fn is_log(self, files: &[String]) -> bool {
        self != TableKind::Iceberg || files.iter().any(|name| is_iceberg_metadata(name))
    }

    /// Returns a Python expression for the current rows of the table at `path`.
    pub(crate) fn reader(self, path: &Path) -> String {
        match self {
            TableKind::Delta => format!("deltalake.DeltaTable({path:?}).to_pyarrow_table()"),
            TableKind::Hudi => {
                format!("pyarrow.Table.from_batches(hudi.HudiTable({path:?}).read())")
            }
            // Only its catalog knows which metadata file is current.
            TableKind::Iceberg => "pyiceberg.catalog.load_catalog()\
                                   .load_table(\"NAMESPACE.TABLE\").scan().to_arrow()"
                .into(),
        }
    }
}

/// Recognizes `v1.metadata.json`, `00001-UUID.metadata.json`, manifests and lists of manifests.
fn is_iceberg_metadata(name: &str) -> bool {
    let is_numbered = name.trim_start_matches('v').starts_with(|first: char| first.is_numeric());
    is_numbered && name.contains(".metadata.json")
        || name.starts_with("snap-") && name.ends_with(".avro")
        || name.ends_with("-m0.avro")
}
