//! Finds the model of a table whose parts do not record it, as those of the releases 0.1 to 0.3.

use std::collections::BTreeMap;

use dlc_storage::Store;
use dlc_tables::DECODER_ASPECT;
use dlc_types::encoding::json::{self, JsonKind};
use dlc_types::model::{HubCommit, ModelIdentity, ModelRecord, RecordKind};
use dlc_types::parts::DestinationFile;
use dlc_types::source::listing::RelativePath;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::saved_table::MANIFEST_BYTES_MAX;

/// A manifest of release 0.1 has these fields only once a later release has continued its table.
#[derive(Deserialize)]
struct Settings {
    model: String,
    identity: BTreeMap<String, String>,
    commit: Option<HubCommit>,
    earlier_models: Vec<IgnoredAny>,
}

/// Returns the model that the manifest in `store` names for all rows, if it does. May block.
pub(crate) fn model_of_manifest(store: &dyn Store) -> Option<ModelRecord> {
    let path = RelativePath(DestinationFile::Manifest.to_string().as_bytes().into());
    let content = store.read_whole(&path, MANIFEST_BYTES_MAX).ok()?;
    let Settings { model, identity: mut aspects, commit, earlier_models } =
        json::parse(&content, JsonKind::Table).ok()?;
    if !earlier_models.is_empty() {
        return None;
    }
    aspects.remove(DECODER_ASPECT);
    let identity = ModelIdentity { aspects, ..ModelIdentity::default() }.digest_of_first();
    let (kind, name, revision) = match commit {
        Some(HubCommit { repository, commit }) => (RecordKind::Hub, repository, commit),
        None => (RecordKind::Other, model, identity.clone()),
    };
    Some(ModelRecord { kind, name, revision, identity })
}
