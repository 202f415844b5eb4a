//! Once all faults are healed, each version returns to min(4, nodes) replicas (P5).

use dlc_protocol::types::{FileName, REPLICAS, Version};

/// The replicas of one version.
pub struct ReplicaCount<'a> {
    pub name: &'a FileName,
    pub version: Version,
    /// How many the catalog lists.
    pub listed: usize,
    /// How many of these are on their disks with the right content.
    pub intact: usize,
}

impl ReplicaCount<'_> {
    /// Checks the counts in a cluster of this many `nodes`.
    ///
    /// # Errors
    /// There are too few or too many.
    pub fn check(&self, nodes: usize) -> Result<(), String> {
        let ReplicaCount { name, version: Version(version), listed, intact } = *self;
        let expected = REPLICAS.min(nodes);
        if intact == expected && listed == expected {
            return Ok(());
        }
        Err(format!(
            "{name} version {version} has {intact} intact replicas and the catalog lists {listed}, \
             expected {expected} for both"
        ))
    }
}
