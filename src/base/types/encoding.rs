//! How values become bytes: in messages, on disk, and as JSON.

pub mod binary;
pub mod bytes;
pub mod json;
pub mod stored;
