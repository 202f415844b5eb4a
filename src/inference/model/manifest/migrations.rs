//! The manifests of release 0.1.

use dlc_types::Digest;
use dlc_types::model::ModelIdentity;

use super::{Manifest, ManifestError};

/// Fails if `text` describes the built-in `siglip`, which alone had a calibration, or a probe on
/// it. Programs have written both, so the spelling of these lines is fixed.
pub(super) fn check_backbone(text: &str, path: &str) -> Result<(), ManifestError> {
    let needs_siglip = |line| matches!(line, "[zero_shot]" | "[support]" | "backbone = \"siglip\"");
    if text.lines().any(needs_siglip) {
        return Err(ManifestError::BackboneGone { path: path.into() });
    }
    Ok(())
}

impl Manifest {
    /// Returns the digest that this manifest had before manifests recorded their source.
    pub fn digest_without_source(&self) -> Digest {
        Digest::of(&Manifest { source: ModelIdentity::default(), ..self.clone() }.to_bytes())
    }
}
