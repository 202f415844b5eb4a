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
        // `.` and `..` are excluded because node names are also used as directory names.
        let is_dot_name = matches!(&*name, "." | "..");
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        if name.is_empty()
            || is_dot_name
            || name.len() > Self::LENGTH_MAX
            || !name.chars().all(is_allowed)
        {
            return Err(NameError::Node(name.to_string()));
        }
        Ok(NodeId(name))
    }
}

impl NodeId {
    /// Maximum length of a name, in bytes.
    pub const LENGTH_MAX: usize = 63;

    /// Validates `name`.
    ///
    /// # Errors
    /// `name` is empty, too long, `.` or `..`, or contains a character that is not allowed.
    pub fn new(name: &str) -> Result<NodeId, NameError> {
        Arc::<str>::from(name).try_into()
    }

    /// Returns the name as a string slice.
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

/// Identifies a data directory. Generated at random when the directory is created, so a node that
/// returns with an empty disk has a new [`ServerId`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StorageId(pub u128);

impl fmt::Debug for StorageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", (self.0 >> 96) as u32)
    }
}

/// Identifies a cluster. Generated at random by the first node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", (self.0 >> 96) as u32)
    }
}

/// Orders the membership updates about one node name; the higher number wins (SWIM, section 4.2).
///
/// A node increments it at each start, when it refutes a suspicion, and when its health changes.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation(pub u64);

/// Identifies a node together with one data directory.
///
/// Voters, learners and replica holders are tracked by this id rather than by name, because a node
/// that has lost its disk no longer has the state that the cluster relies on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServerId {
    /// The node's name.
    pub node: NodeId,
    /// The node's data directory.
    pub storage: StorageId,
}

impl fmt::Debug for ServerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}", self.node, self.storage)
    }
}

/// A Raft term: a period with at most one leader (Raft, section 5.1).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Term(pub u64);

impl Term {
    /// The minimum number of terms that `rebuild`, the recovery from a lost quorum, skips. It skips
    /// up to twice as many at random, so that two sides of a partition that are both rebuilt do not
    /// end up in the same term.
    pub const REBUILD_SKIP: u64 = 1 << 32;

    /// Returns whether a recovery from a lost quorum (`rebuild`) lies between the `earlier` term
    /// and this term.
    pub fn follows_rebuild_since(self, earlier: Term) -> bool {
        // Half of the skip leaves a margin, and is still far more than elections could add.
        self.0.saturating_sub(earlier.0) >= Term::REBUILD_SKIP / 2
    }
}

/// A position in the replicated log. The first entry has index 1.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Index(pub u64);

/// Identifies a job. Jobs are numbered from 0.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct JobId(pub u64);

impl FromStr for JobId {
    type Err = NameError;

    fn from_str(text: &str) -> Result<JobId, NameError> {
        let number = text.parse().map_err(|_| NameError::Job(text.into()))?;
        Ok(JobId(number))
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The idempotency key of a client request: a retry with the same id is not executed again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The id of the client, generated at random when the client starts.
    pub client: u128,
    /// The sequence number of the request within that client.
    pub sequence: u64,
}
