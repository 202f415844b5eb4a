//! Where the inputs of a job come from: addresses, datasets, selections and listings.

pub mod address;
pub mod datasets;
pub(crate) mod format;
pub mod kept;
pub mod listing;
pub mod omissions;
pub mod patterns;
pub(crate) mod redaction;
pub mod scheme;
pub mod selection;
