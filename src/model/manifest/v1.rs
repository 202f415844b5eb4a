//! The manifests of release 0.1 that later releases cannot run.

/// Returns whether the manifest `text` describes the built-in `siglip` of release 0.1, or a linear
/// probe on it. Only that model had the calibration tables `[zero_shot]` and `[support]`. Such
/// manifests were generated, so comparing whole lines is enough.
pub(super) fn needs_siglip(text: &str) -> bool {
    text.lines().any(|line| matches!(line, "[zero_shot]" | "[support]" | "backbone = \"siglip\""))
}
