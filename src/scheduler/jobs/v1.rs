//! The jobs in a snapshot of release 0.1. [`dlc_protocol::v1`] has the types that the log shares
//! with it, and explains placeholders.

use dlc_protocol::types::ServerId;
use dlc_protocol::v1::PLACEHOLDER_ROOT;
pub(super) use dlc_protocol::v1::{JobSpec, Model, TwelveBitImages, is_placeholder};
use serde::Deserialize;

use super::inputs::{self, Listing};

#[derive(Deserialize)]
pub(super) enum Inputs {
    Stored,
    Listed(Listing),
    Staged { _holder: Option<ServerId> },
}

impl From<Inputs> for inputs::Inputs {
    fn from(old: Inputs) -> Self {
        match old {
            Inputs::Stored => Self::Stored(Default::default()),
            Inputs::Listed(listing) => Self::Listed(listing),
            Inputs::Staged { .. } => Self::below(PLACEHOLDER_ROOT),
        }
    }
}
