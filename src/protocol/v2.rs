//! The stored types of release 0.2 that have changed since. See [`from_v2`](crate::stored::from_v2).

use serde::Deserialize;

use crate::model::ModelIdentity;
use crate::types::Digest;

/// [`PartsSpec::model`](crate::parts::PartsSpec::model), and the digest by which a table of release
/// 0.1 knew that model.
#[derive(Deserialize)]
pub(crate) struct TableModel {
    identity: ModelIdentity,
    _digest: Option<Digest>,
}

impl From<TableModel> for ModelIdentity {
    fn from(model: TableModel) -> ModelIdentity {
        model.identity
    }
}
