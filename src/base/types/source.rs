//! Where the inputs of a job come from: addresses, selections and listings.

pub mod address;
pub(crate) mod format;
pub mod kept;
pub mod listing;
pub mod omissions;
pub mod patterns;
pub(crate) mod redaction;
pub mod scheme;
pub mod selection;
