//! How values become bytes: on the wire, on disk, and as JSON.

pub(crate) mod bytes;
pub(crate) mod frame;
pub mod json;
pub mod stored;
