//! What a reader needs of a table's `_manifest.json`.

use std::collections::BTreeSet;

use dlc_tables::{MANIFEST_FORMAT, MANIFEST_VERSION};
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::parts::{DestinationFile, VanishedWarning};
use dlc_types::source::listing::RelativePath;
use serde::Deserialize;

use dlc_storage::{FileError, SourceError, Store};

/// The maximum size of a manifest, in bytes.
pub(crate) const BYTES_MAX: u64 = 64 << 20;

/// Why the manifest of a table cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManifestError {
    #[error("_manifest.json: {0}")]
    Unreadable(SourceError),
    #[error("_manifest.json is malformed ({0}): restore it, or delete it and run `infer` again")]
    Malformed(#[from] serde_json::Error),
    #[error(
        "its manifest has version {0}, but this program reads version {MANIFEST_VERSION}: use \
         release 0.{0} of dlc, or a newer one"
    )]
    UnknownVersion(u32),
}

#[derive(Deserialize)]
struct Header {
    #[serde(default)]
    format: String,
    #[serde(default)]
    version: u32,
}

#[derive(Deserialize)]
pub(super) struct Manifest {
    pub(super) complete: bool,
    pub(super) rows: Option<u64>,
    /// The number of results whose inputs have vanished.
    #[serde(default)]
    vanished: u64,
    #[serde(default)]
    pub(super) append: bool,
    #[serde(default)]
    pub(super) options: Options,
    #[serde(default)]
    pub(super) earlier_models: Vec<EarlierModel>,
    pub(super) dataset: Option<String>,
    #[serde(default)]
    pub(super) has_several_datasets: bool,
    parts: Option<Vec<ListedPart>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    pub(super) threshold: Option<String>,
    pub(super) classes: Vec<String>,
    pub(super) output: Vec<String>,
    pub(super) column: Option<String>,
    pub(super) embeddings: bool,
    pub(super) keep: Vec<String>,
    pub(super) labels: serde_json::Value,
    pub(super) tile: serde_json::Value,
}

#[derive(Deserialize)]
pub(super) struct EarlierModel {
    #[serde(default)]
    pub(super) options: Options,
}

#[derive(Deserialize)]
struct ListedPart {
    name: String,
}

impl Manifest {
    /// Reads the manifest of the directory `store`, if it has one.
    pub(super) fn read(store: &dyn Store) -> Result<Option<Manifest>, ManifestError> {
        let path = RelativePath(DestinationFile::Manifest.to_string().as_bytes().into());
        let content = match store.read_whole(&path, BYTES_MAX) {
            Ok(content) => content,
            Err(SourceError::File(FileError::Missing | FileError::ObjectMissing)) => {
                return Ok(None);
            }
            Err(cause) => return Err(ManifestError::Unreadable(cause)),
        };
        // The version comes first, because a later release may have other fields.
        let Header { format, version } = json::parse(&content, JsonKind::Table)?;
        if format == MANIFEST_FORMAT && version > MANIFEST_VERSION {
            return Err(ManifestError::UnknownVersion(version));
        }
        Ok(Some(json::parse(&content, JsonKind::Table)?))
    }

    pub(super) fn vanished_warning(&self) -> Option<VanishedWarning> {
        VanishedWarning::new(self.vanished).filter(|_| !self.append)
    }

    /// Returns the names of the table's parts, or `None` unless the table is complete.
    pub(super) fn part_names(&self) -> Option<BTreeSet<String>> {
        let parts = self.parts.as_ref().filter(|_| self.complete)?;
        Some(parts.iter().map(|part| part.name.clone()).collect())
    }
}
