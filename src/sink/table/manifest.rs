//! `_manifest.json`, which tells people and scripts that a table is complete, and what it is.
//!
//! A [writer](crate::Writer) reads only three things from the manifest: whether dlc has written it,
//! the format version of the whole destination, and the table's settings if the lease file is lost.
//! It never uses the manifest's list of parts.

use dlc_protocol::encoding::json::{self, JsonKind};
use dlc_protocol::parts::DestinationFile;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::environment::{Storage, StorageError};
use crate::settings::Settings;
use crate::storage::contents::read_json;
use crate::table::Table;
use crate::table::table_lease::TableLeaseRecord;

const FORMAT: &str = "dlc-parts";
pub(crate) const VERSION: u32 = 4;

/// What a writer reads of a manifest.
#[derive(Deserialize)]
pub(crate) struct Manifest {
    format: String,
    pub(crate) version: u32,
    /// Without this field, `flatten` would buffer the list of parts, which can be long.
    #[serde(default, rename = "parts")]
    _parts: IgnoredAny,
    #[serde(flatten)]
    pub(crate) settings: Option<Settings>,
}

impl Manifest {
    /// Reads the destination's manifest. Returns `None` if the file is not a valid manifest of dlc.
    pub(crate) fn read(storage: &dyn Storage) -> Result<Option<Manifest>, StorageError> {
        let manifest: Option<Manifest> = read_json(storage, DestinationFile::Manifest)?;
        Ok(manifest.filter(|manifest| manifest.format == FORMAT))
    }

    /// Parses a manifest. Returns `None` if `content` is not a valid manifest of dlc.
    pub(crate) fn parse(content: &[u8]) -> Option<Manifest> {
        let manifest: Manifest = json::parse(content, JsonKind::Table).ok()?;
        (manifest.format == FORMAT).then_some(manifest)
    }
}

/// Encodes the manifest of a completed job. `skipped` is the number of entries in the dataset that
/// were not inputs.
pub(crate) fn complete(record: &TableLeaseRecord, table: &Table, skipped: u64) -> Vec<u8> {
    let summary = table.summary(None);
    let run = record.summary.clone().unwrap_or_default();
    let parts = table.parts();
    let parts =
        parts.map(|part| json!({ "name": part.file.name.to_string(), "rows": part.index.rows() }));
    let fields = json!({
        "complete": true,
        "rows": summary.rows,
        "errors": summary.errors,
        "computed": run.computed,
        "unchanged": run.unchanged,
        "stale": run.stale.total(),
        "removed": run.removed,
        // The rows that `--append` has kept although their inputs are not in this job's dataset.
        "vanished": summary.rows.saturating_sub(run.current_rows()),
        "skipped": skipped,
        "parts": Vec::from_iter(parts),
    });
    encode(record, fields)
}

/// Encodes the manifest with `"complete": false` that a run writes before it changes the table. The
/// old manifest is replaced rather than deleted, because deletions are not fenced: a writer that
/// has lost the table lease could delete its successor's manifest. A replacement is fenced, because
/// it renames a temporary file, and the successor deletes all temporary files when it takes over.
pub(crate) fn incomplete(record: &TableLeaseRecord) -> Vec<u8> {
    encode(record, json!({ "complete": false }))
}

fn encode(record: &TableLeaseRecord, mut manifest: Value) -> Vec<u8> {
    let settings = json!(record.settings);
    for (name, value) in settings.as_object().into_iter().flatten() {
        manifest[name] = value.clone();
    }
    manifest["format"] = json!(FORMAT);
    manifest["version"] = json!(VERSION);
    manifest["job"] = json!(record.job);
    format!("{manifest:#}\n").into_bytes()
}
