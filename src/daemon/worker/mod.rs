//! The inference pipeline of a node: load models, preprocess images, and run tasks.

pub(crate) mod decoder;
pub(crate) mod download_cache;
pub(crate) mod feed;
mod held_images;
pub(crate) mod in_place;
pub(crate) mod infer;
pub(crate) mod inputs;
pub(crate) mod label_sets;
pub(crate) mod load;
pub(crate) mod local_models;
pub(crate) mod prefetch;
pub(crate) mod preprocess;
pub(crate) mod runner_deaths;
pub(crate) mod sources;
