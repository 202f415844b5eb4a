//! `_manifest.json`, which tells people and scripts that a table is complete, and what it is.
//!
//! A [writer](crate::Writer) reads from the manifest whether dlc has written it, the format version
//! of the whole destination, the table's settings if the lease file is lost, and which parts are
//! missing.

use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::parts::{DestinationFile, MissingParts, PartFile, RunSummary};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::environment::{Storage, StorageError};
use crate::settings::Settings;
use crate::storage::contents::read_json;
use crate::table::Table;
use crate::table::table_lease::TableLeaseRecord;

/// The value of `format`, which distinguishes dlc's manifests from other programs' manifests.
pub const FORMAT: &str = "dlc-parts";
/// The version of the manifests that this release writes.
pub const VERSION: u32 = 6;

/// What a writer reads of a manifest.
#[derive(Deserialize)]
pub(crate) struct Manifest {
    format: String,
    pub(crate) version: u32,
    /// Without this field, `flatten` would buffer the list of parts, which can be long.
    #[serde(default, rename = "parts")]
    _parts: IgnoredAny,
    #[serde(flatten, deserialize_with = "crate::migrations::optional_settings")]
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

#[derive(Deserialize)]
struct PartList {
    parts: Vec<ListedPart>,
}

#[derive(Deserialize)]
struct ListedPart {
    name: String,
}

/// Compares the manifest with the sorted parts that are `present`. Returns `None` if the
/// manifest lists no parts, because it is not complete.
pub(crate) fn find_missing_parts(
    storage: &dyn Storage,
    present: &[PartFile],
) -> Result<Option<MissingParts>, StorageError> {
    let Some(PartList { parts }) = read_json(storage, DestinationFile::Manifest)? else {
        return Ok(None);
    };
    let mut missing = MissingParts::default();
    for ListedPart { name } in parts {
        let Some(DestinationFile::Part(part)) = DestinationFile::parse(&name) else { continue };
        // A higher version takes the place of the part, as in a mirror with an old manifest.
        let next = present.get(present.partition_point(|file| file.name < part));
        if next.is_some_and(|file| file.name.original() == part.original()) {
            continue;
        }
        missing.count += 1;
        if missing.names.len() < RunSummary::NAMES_MAX {
            missing.names.push(name);
        }
    }
    Ok(Some(missing))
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
        "vanished": run.vanished,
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
