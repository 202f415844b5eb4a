//! The files by which a directory or a repository is recognized as a model.

use std::path::Path;

/// Where a repository has its ONNX export, if any.
pub(crate) const MODEL_FILE: &str = "onnx/model.onnx";
/// Optional configuration files in the root of the repository.
pub(crate) const CONFIG_FILES: [&str; 3] =
    ["config.json", "preprocessor_config.json", "processor_config.json"];
/// Where a directory may have an ONNX file of its own.
pub const ONNX_FILES: [&str; 2] = ["model.onnx", MODEL_FILE];
/// Where `dlc.Model.from_torch` leaves its export, among the exporter's other files.
pub(crate) const MODULE_FILE: &str = "unverified/model.onnx";
pub(crate) const WEIGHTS: &str = "model.safetensors";
/// Lists the shards, if the weights are in several files.
pub(crate) const WEIGHTS_INDEX: &str = "model.safetensors.index.json";
pub(crate) const PICKLES: [&str; 2] = ["pytorch_model.bin", "pytorch_model.bin.index.json"];
pub(crate) const ADAPTER_FILES: [&str; 2] = ["adapter_config.json", "adapter_model.safetensors"];

/// Returns whether `directory` holds a model of any kind, even one that cannot be imported.
pub fn has_model(directory: &Path) -> bool {
    let names = [[WEIGHTS, WEIGHTS_INDEX], PICKLES, ADAPTER_FILES, ONNX_FILES];
    names.into_iter().flatten().chain([MODULE_FILE]).any(|name| directory.join(name).exists())
}
