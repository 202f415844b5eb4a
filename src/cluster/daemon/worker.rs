//! Connects [`dlc_predictor`] to the cluster: loads models, reads inputs, and runs tasks.

pub(crate) mod calls;
pub(crate) mod in_place;
pub(crate) mod infer;
pub(crate) mod inputs;
pub(crate) mod label_sets;
pub(crate) mod load;
pub(crate) mod local_models;
pub(crate) mod prefetch;
pub(crate) mod preprocess;
pub(crate) mod sources;
