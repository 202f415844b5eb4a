//! `_manifest.json`, which tells people and scripts that a table is complete, and what it is.
//!
//! A writer reads only whether it is ours and complete, and its version, which covers the whole
//! destination: the leases, and the names and indexes of the parts. In particular it never follows its names.

use dlc_protocol::parts::DestinationFile;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::contents::read_json;
use crate::environment::{Storage, StorageError};
use crate::orders::{RunCounts, WriterOrders};
use crate::settings::Settings;
use crate::table::Table;

const FORMAT: &str = "dlc-parts";
pub(crate) const VERSION: u32 = 1;

/// What a writer reads of a manifest.
#[derive(Deserialize)]
pub(crate) struct Manifest {
    format: String,
    pub(crate) version: u32,
    pub(crate) complete: bool,
}

impl Manifest {
    /// Returns `None` if the file is not ours.
    pub(crate) fn read(storage: &dyn Storage) -> Result<Option<Manifest>, StorageError> {
        let manifest: Option<Manifest> = read_json(storage, DestinationFile::Manifest)?;
        Ok(manifest.filter(|manifest| manifest.format == FORMAT))
    }

    /// Returns `None` if `content` is not ours.
    pub(crate) fn parse(content: &[u8]) -> Option<Manifest> {
        serde_json::from_slice(content).ok().filter(|manifest: &Manifest| manifest.format == FORMAT)
    }
}

/// Encodes the manifest of a completed run.
pub(crate) fn complete(orders: &WriterOrders, table: &Table, counts: RunCounts) -> Vec<u8> {
    let summary = table.summary();
    let parts = table.parts.iter();
    let parts =
        parts.map(|part| json!({ "name": part.file.name.to_string(), "rows": part.rows() }));
    let fields = json!({
        "complete": true,
        "rows": summary.rows,
        "errors": summary.errors,
        "computed": counts.computed,
        "unchanged": counts.unchanged,
        "vanished": summary.rows.saturating_sub(counts.computed + counts.unchanged),
        "skipped": counts.skipped,
        "parts": Vec::from_iter(parts),
    });
    encode(orders, fields)
}

/// Encodes what replaces a complete manifest before a run changes the table. A deposed writer could
/// still delete a manifest, but cannot replace one.
pub(crate) fn incomplete(orders: &WriterOrders) -> Vec<u8> {
    encode(orders, json!({ "complete": false }))
}

fn encode(orders: &WriterOrders, mut manifest: Value) -> Vec<u8> {
    let settings = json!(Settings::new(&orders.spec, &orders.parts));
    for (name, value) in settings.as_object().into_iter().flatten() {
        manifest[name] = value.clone();
    }
    manifest["format"] = json!(FORMAT);
    manifest["version"] = json!(VERSION);
    manifest["dataset"] = json!(orders.spec.dataset);
    manifest["job"] = json!(orders.job);
    format!("{manifest:#}\n").into_bytes()
}
