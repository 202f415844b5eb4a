//! Identifiers of nodes, disks, clusters, log positions, jobs and requests.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::NameError;

/// A node's name: 1 to 63 of the characters `A-Z a-z 0-9 . _ -`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Arc<str>")]
pub struct NodeId(Arc<str>);

impl TryFrom<Arc<str>> for NodeId {
    type Error = NameError;

    fn try_from(name: Arc<str>) -> Result<NodeId, NameError> {
        // `.` and `..` are excluded because names are also used as folder names.
        let folder = matches!(&*name, "." | "..");
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        if name.is_empty() || folder || name.len() > Self::LENGTH_MAX || !name.chars().all(allowed)
        {
            return Err(NameError::Node(name.to_string()));
        }
        Ok(NodeId(name))
    }
}

impl NodeId {
    pub const LENGTH_MAX: usize = 63;

    pub fn new(name: &str) -> Result<NodeId, NameError> {
        Arc::<str>::from(name).try_into()
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Identifies a data directory. It is drawn at random when the directory is created, so a node
/// that returns with an empty disk is a new server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StorageId(pub u128);

impl fmt::Debug for StorageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", (self.0 >> 96) as u32)
    }
}

/// Identifies a cluster. The first node draws it at random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", (self.0 >> 96) as u32)
    }
}

/// Orders the successive processes that use one node name. A node raises it at each start and
/// whenever it refutes a suspicion or its condition changes; the higher one wins (SWIM, section 4.2).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation(pub u64);

/// A node name together with one data directory. Voters, learners and replica holders are
/// servers: a node that lost its disk no longer has what they are counted on to hold.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Server {
    pub node: NodeId,
    pub storage: StorageId,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}", self.node, self.storage)
    }
}

/// A period with at most one leader (Raft, section 5.1).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Term(pub u64);

/// Position in the replicated log. The first entry has 1.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Index(pub u64);

/// Jobs are numbered from 0.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct JobId(pub u64);

impl FromStr for JobId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<JobId, &'static str> {
        let number = text.parse().map_err(|_| "use a number from `job_info`")?;
        Ok(JobId(number))
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies one command of one client, so that a retry does not run it twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// Drawn at random when the client starts.
    pub client: u128,
    /// Counts this client's commands.
    pub sequence: u64,
}
