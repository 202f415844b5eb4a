//! Membership events: the audit trail that the `why NAME` command prints.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use dlc_messages::client::EventTopic;
use dlc_types::{Incarnation, NodeId, WallTime};

/// Why a probe failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeFailure {
    /// The target acked none of the pings.
    Silent {
        /// Time since the first unacknowledged ping.
        duration: Duration,
        /// Number of pings sent.
        pings: u32,
    },
    /// The target's host refused two connections, or a different process responded.
    Refused,
}

/// Why a member was removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemovalReason {
    /// These members all declared the removed member suspect.
    Agreement(Vec<NodeId>),
    /// The member did not refute the suspicion in time.
    Expired,
    /// Another member reported the removal.
    Reported,
}

impl RemovalReason {
    fn describe(&self, by: &NodeId) -> String {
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

/// What happened to the member that an [`Event`] is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The member joined the cluster.
    Joined,
    /// The member joined and took over the name of the process at this address.
    TookOver(SocketAddr),
    /// This node's probe of the member failed.
    ProbeFailed(ProbeFailure),
    /// The member was declared suspect by [`Event::by`].
    Suspected,
    /// The member refuted a suspicion with a higher incarnation.
    Refuted,
    /// The member returned with a higher incarnation after being removed.
    Returned,
    /// The member was removed as failed.
    Removed(RemovalReason),
    /// The member left the cluster gracefully.
    Left,
    /// The member's process was stopped on request, and may return.
    Stopped,
    /// The member moved to this address.
    Moved(SocketAddr),
    /// This process was paused for this long, and did not count the acks that it missed meanwhile
    /// as failures.
    Paused(Duration),
    /// A newer process took over the member's name.
    Evicted,
}

/// A membership change or observation, as recorded by one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Wall-clock time on the node that recorded the event.
    pub at: WallTime,
    /// The member that the event is about.
    pub member: NodeId,
    /// The incarnation of the member that the event is about.
    pub(crate) incarnation: Incarnation,
    /// The member that caused or reported the event.
    pub(crate) by: NodeId,
    /// What happened.
    pub(crate) kind: EventKind,
}

impl Event {
    /// Returns the topic under which the node's history records the event.
    pub fn topic(&self) -> EventTopic {
        match self.kind {
            EventKind::ProbeFailed(_) | EventKind::Suspected | EventKind::Returned => {
                EventTopic::Suspicion
            }
            EventKind::Removed(_) => EventTopic::Failed,
            EventKind::Stopped => EventTopic::Stopped,
            EventKind::Left => EventTopic::Left,
            _ => EventTopic::Membership,
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Event { member, by, .. } = self;
        let description = match &self.kind {
            EventKind::Joined => format!("{member} joined"),
            EventKind::TookOver(old) => {
                format!("{member} joined and took over the name from the process at {old}")
            }
            EventKind::ProbeFailed(ProbeFailure::Silent { duration, pings }) => {
                let millis = duration.as_millis();
                format!("{by} got no answer from {member}: {pings} pings in {millis} ms")
            }
            EventKind::ProbeFailed(ProbeFailure::Refused) => {
                format!("{by} could not reach {member}: connection refused twice")
            }
            EventKind::Suspected => format!("{by} suspects {member}"),
            EventKind::Refuted => format!("{member} refuted the suspicion"),
            EventKind::Returned => format!("{member} was removed and came back"),
            EventKind::Removed(reason) => format!("{member} was removed: {}", reason.describe(by)),
            EventKind::Left => format!("{member} left"),
            EventKind::Stopped => format!("{member} was stopped"),
            EventKind::Moved(addr) => format!("{member} has the new address {addr}"),
            EventKind::Paused(duration) => {
                format!("{member} was paused for {} ms", duration.as_millis())
            }
            EventKind::Evicted => format!("{member} ended: a newer process took over its name"),
        };
        write!(f, "{description} (incarnation {})", self.incarnation.0)
    }
}
