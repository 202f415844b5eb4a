//! The files by which a directory or a repository is recognized as a model.

use std::path::Path;

/// The paths at which a repository may have an ONNX file, in order of precedence. The image tower
/// comes first, because `onnx/model.onnx` of a model such as CLIP has both towers and needs a text
/// input.
pub(crate) const HUB_ONNX_FILES: [&str; 3] =
    ["onnx/vision_model.onnx", "onnx/model.onnx", "model.onnx"];
/// Optional configuration files in the root of the repository.
pub(crate) const CONFIG_FILES: [&str; 3] =
    ["config.json", "preprocessor_config.json", "processor_config.json"];
/// The relative paths at which a model's local directory may have a ready ONNX file, in order of
/// precedence.
pub const ONNX_FILES: [&str; 3] = ["model.onnx", "onnx/vision_model.onnx", "onnx/model.onnx"];
/// The path of the ONNX file within a directory that Python's `dlc.Model.save` has written.
pub(crate) const MODULE_FILE: &str = "dlc-export/model.onnx";
/// The names of the weight files of transformers and timm, in order of precedence. An `.index.json`
/// file lists the files of a checkpoint that is split into several.
pub(crate) const WEIGHTS: [&str; 4] = [
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
];
pub(crate) const OPEN_CLIP_CONFIG: &str = "open_clip_config.json";
pub(crate) const OPEN_CLIP_WEIGHTS: [&str; 2] =
    ["open_clip_model.safetensors", "open_clip_pytorch_model.bin"];
pub(crate) const ADAPTER_CONFIG: &str = "adapter_config.json";
pub(crate) const ADAPTER_WEIGHTS: [&str; 2] = ["adapter_model.safetensors", "adapter_model.bin"];

/// Returns whether `name` has the extension `.onnx`, in any case.
pub fn is_onnx_path(name: &str) -> bool {
    let extension = Path::new(name).extension();
    extension.is_some_and(|extension| extension.eq_ignore_ascii_case("onnx"))
}

/// Returns whether `directory` holds a model of any kind, even if it cannot be imported.
pub fn has_model(directory: &Path) -> bool {
    let names = [&WEIGHTS[..], &OPEN_CLIP_WEIGHTS, &ADAPTER_WEIGHTS, &ONNX_FILES, &[MODULE_FILE]];
    names.concat().into_iter().any(|name| directory.join(name).exists())
}
