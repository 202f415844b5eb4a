//! Why members joined and were removed. The command `why NAME` prints it.
//!
//! Decides: what is recorded of each change, and its wording. Leaves to others: the changes
//! themselves (`suspicion`, `detector`).

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use dlc_protocol::types::{Incarnation, NodeId, WallTime};

/// Why a probe failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Miss {
    /// The target answered none of the pings.
    Silent {
        /// Time since the first unanswered ping.
        span: Duration,
        pings: u32,
    },
    /// The target's host refused two connections, or another process answered there.
    Refused,
}

/// Why a member was removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemovalReason {
    /// These members all got no answer from it.
    Agreement(Vec<NodeId>),
    /// It did not refute the suspicion in time.
    Expired,
    /// Another member reported the removal.
    Reported,
}

impl RemovalReason {
    fn text(&self, by: &NodeId) -> String {
        match self {
            RemovalReason::Agreement(accusers) => {
                let names: Vec<&str> = accusers.iter().map(NodeId::as_str).collect();
                format!("{} got no answer", names.join(" and "))
            }
            RemovalReason::Expired => "it did not refute the suspicion in time".into(),
            RemovalReason::Reported => format!("{by} reported the failure"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    Joined,
    /// It took over the name of the process at this address.
    TookOver(SocketAddr),
    /// This node's probe of it failed.
    Missed(Miss),
    /// `by` accuses it.
    Suspected,
    /// It refuted a suspicion with a higher incarnation.
    Refuted,
    /// It was removed and returned with a higher incarnation.
    Returned,
    Removed(RemovalReason),
    Left,
    /// Its machine has this new address.
    Moved(SocketAddr),
    /// This process was paused for this long, and dropped its evidence against others.
    Paused(Duration),
    /// A newer process took over its name.
    Evicted,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// By the clock of the node that recorded it.
    pub at: WallTime,
    pub member: NodeId,
    pub incarnation: Incarnation,
    /// The member that caused or reported it.
    pub by: NodeId,
    pub kind: EventKind,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Event { member, by, .. } = self;
        let what = match &self.kind {
            EventKind::Joined => format!("{member} joined"),
            EventKind::TookOver(old) => {
                format!("{member} joined and took over the name from the process at {old}")
            }
            EventKind::Missed(Miss::Silent { span, pings }) => {
                let millis = span.as_millis();
                format!("{by} got no answer from {member}: {pings} pings in {millis} ms")
            }
            EventKind::Missed(Miss::Refused) => {
                format!("{by} could not reach {member}: connection refused twice")
            }
            EventKind::Suspected => format!("{by} suspects {member}"),
            EventKind::Refuted => format!("{member} refuted the suspicion"),
            EventKind::Returned => format!("{member} was removed and came back"),
            EventKind::Removed(reason) => format!("{member} was removed: {}", reason.text(by)),
            EventKind::Left => format!("{member} left"),
            EventKind::Moved(addr) => format!("{member} has the new address {addr}"),
            EventKind::Paused(span) => format!("{member} was paused for {} ms", span.as_millis()),
            EventKind::Evicted => format!("{member} ended: a newer process took over its name"),
        };
        write!(f, "{what} (incarnation {})", self.incarnation.0)
    }
}
