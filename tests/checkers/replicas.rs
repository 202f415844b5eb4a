//! Once all faults are healed, each version returns to min(4, nodes) replicas (P5).

use dlc_types::{FileName, REPLICAS, Version};

/// The replicas of one version.
pub struct ReplicaCount<'a> {
    pub name: &'a FileName,
    pub version: Version,
    /// The number of replicas that the catalog lists.
    pub listed: usize,
    /// The number of listed replicas that are on their disks with the right content.
    pub intact: usize,
}

impl ReplicaCount<'_> {
    /// Checks the counts in a cluster of this many `nodes`.
    ///
    /// # Errors
    /// Fails unless exactly min(4, `nodes`) replicas are listed and intact.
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
