//! Drivers of the membership state machines, for a node and for the introducer.

pub(crate) mod driver;
pub(crate) mod introducer;
pub(crate) mod ping;
