//! The commands that inspect, change and repair the cluster itself.

pub(crate) mod dashboard;
pub(crate) mod fsck;
pub(crate) mod members;
pub(crate) mod rebuild;
pub(crate) mod status;
