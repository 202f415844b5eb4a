//! Reads a model of timm that transformers has saved, as if timm had saved it.
//!
//! transformers wraps the same module, and adds only settings that timm does not read.

use dlc_weights::Tensors;
use serde_json::Value;

const MODEL_TYPE: &str = "timm_wrapper";
/// The settings of the wrapper. None of them changes a classifier's outputs.
const OWN_SETTINGS: [&str; 4] = ["model_type", "architectures", "do_pooling", "initializer_range"];
/// Begins the names of all tensors, unless the wrapper was loaded from timm's own files.
const TENSOR_PREFIX: &str = "timm_model.";

/// Removes the settings of the wrapper from `config`, if it has any.
pub(super) fn unwrap_config(mut config: Value) -> Value {
    if config["model_type"] == MODEL_TYPE
        && let Some(settings) = config.as_object_mut()
    {
        settings.retain(|name, value| !OWN_SETTINGS.contains(&name.as_str()) && !value.is_null());
    }
    config
}

/// Removes the wrapper's prefix from the names of `tensors`, if all of them have it.
pub(super) fn unwrap_tensors(tensors: Tensors) -> Tensors {
    if !tensors.keys().all(|name| name.starts_with(TENSOR_PREFIX)) {
        return tensors;
    }
    tensors.into_iter().map(|(name, tensor)| (name[TENSOR_PREFIX.len()..].into(), tensor)).collect()
}
