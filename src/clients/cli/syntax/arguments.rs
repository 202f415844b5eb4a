//! The value parsers of the options that `infer` passes on to a private node.

use std::str::FromStr;

use dlc_model::backend::Device;

/// Validates the name of a device, and returns it unchanged for a node's command line.
pub(crate) fn device(word: &str) -> Result<String, <Device as FromStr>::Err> {
    word.parse::<Device>().map(|_| word.into())
}

/// Validates the URL of `infer --share`, and returns it unchanged for a node's command line.
pub(crate) fn url_prefix(word: &str) -> Result<String, &'static str> {
    if dlc_types::source::address::is_url(word) {
        return Ok(word.into());
    }
    Err("expected http://HOST/PREFIX or https://HOST/PREFIX. Files and buckets need no --share")
}
