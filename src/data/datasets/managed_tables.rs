//! Refuses the Parquet files of Delta, Hudi and Iceberg tables, which also hold deleted rows.
//!
//! A dataset may name a partition of a table, or a directory of tables. So each directory on the
//! path of a shard is examined, including those above the root.

use std::path::{Path, PathBuf};

use dlc_types::source::listing::RelativePath;
use dlc_types::source::selection::Format;

use crate::error::DatasetError;
use crate::source::Source;
use crate::table_kind::TableKind;
use dlc_storage::{RootError, Store, record_progress};

/// Checks that the shards of a listing are not in a Delta, Hudi or Iceberg table.
#[derive(Default)]
pub(crate) struct TableCheck {
    /// The latest directory that has passed the check. Its ancestors are not examined again.
    cleared: PathBuf,
}

impl TableCheck {
    /// Fails if `shard` belongs to a Delta, Hudi or Iceberg table. The empty path stands for any
    /// shard in the root.
    pub(crate) fn check_shard(
        &mut self,
        source: &Source,
        shard: &RelativePath,
    ) -> Result<(), RootError> {
        // If the client has uploaded the list of inputs to SDFS, it has made this check itself.
        if source.format() != Format::Parquet || source.selection.uploaded.is_some() {
            return Ok(());
        }
        self.check(source.store(), shard.as_path().parent().unwrap_or(Path::new("")))
    }

    /// Fails if this `directory` below the root of `store` is in a Delta, Hudi or Iceberg table.
    pub(crate) fn check(&mut self, store: &dyn Store, directory: &Path) -> Result<(), RootError> {
        let mut directory = store.path().join(directory);
        if !store.is_remote() {
            // A link may lead into a table.
            directory = directory.canonicalize().unwrap_or(directory);
        }
        for path in directory.ancestors().take_while(|path| !self.cleared.starts_with(path)) {
            // Skip remote partitions such as `year=2024`: there may be thousands, at three requests
            // each.
            let is_partition = path.file_name().unwrap_or_default().to_string_lossy().contains('=');
            if is_partition && store.is_remote() && !store.path().starts_with(path) {
                continue;
            }
            for kind in TableKind::ALL {
                record_progress();
                let files = store.peek(&path.join(kind.log_directory()))?;
                if files.is_some_and(|files| kind.is_log(&files)) {
                    return Err(DatasetError::ManagedTable(path.into(), kind).into());
                }
            }
        }
        self.cleared = directory;
        Ok(())
    }
}
