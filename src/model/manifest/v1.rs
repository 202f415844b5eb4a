//! The manifests of release 0.1 that later releases cannot run.

/// Returns whether `text` describes the built-in `siglip`, which alone had a calibration, or a probe
/// on it. Programs wrote both, so the spelling of these lines is fixed.
pub(super) fn needs_siglip(text: &str) -> bool {
    text.lines().any(|line| matches!(line, "[zero_shot]" | "[support]" | "backbone = \"siglip\""))
}
