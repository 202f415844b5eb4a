//! Which members have failed, and whether the cluster can survive the next failure.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use dlc_messages::client::{EventTopic, MemberInfo, RecordedEvent, Role};
use dlc_types::{MemberState, NodeId, WallTime};
use serde::Serialize;

/// How long a member that has gone is still shown, unless it is still a Raft voter.
const DEPARTURE_SHOWN: Duration = Duration::from_secs(3_600);

/// How a member has gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Departure {
    Failed,
    Stopped,
    Left,
}

/// A node that is no longer a member.
#[derive(Serialize)]
pub(super) struct DepartedMember {
    name: String,
    state: Departure,
}

/// The members that a cluster has lost, and whether it can lose another member.
pub(super) struct Health {
    pub(super) departed: Vec<DepartedMember>,
    /// Whether a majority of the voters remains if any one node fails now.
    pub(super) survives_failure: bool,
    /// The number of members without `--worker`, which may become Raft voters.
    possible_voters: usize,
}

impl Health {
    /// Assesses the cluster's health. `missing_voters` are the Raft voters that are not live
    /// members. `events` are the node's history, oldest first.
    pub(super) fn new(
        members: &[MemberInfo],
        missing_voters: &[NodeId],
        events: &[RecordedEvent],
    ) -> Health {
        let mut departed = find_departures(events);
        for voter in missing_voters {
            departed.entry(voter.as_str()).or_insert(Departure::Failed);
        }
        let mut voters = missing_voters.len();
        let mut live_voters: usize = 0;
        for member in members {
            departed.remove(member.name.as_str());
            if matches!(member.role, Role::Coordinator | Role::Standby) {
                voters += 1;
                live_voters += usize::from(member.state == MemberState::Alive);
            }
        }
        let departed = departed.into_iter();
        Health {
            departed: departed
                .map(|(name, state)| DepartedMember { name: name.into(), state })
                .collect(),
            survives_failure: 2 * live_voters.saturating_sub(1) > voters,
            possible_voters: members.iter().filter(|member| member.role != Role::Worker).count(),
        }
    }

    /// Returns one line for the failed members, and one line for the stopped members, if there are
    /// any.
    pub(super) fn describe_departures(&self) -> String {
        let mut lines = Vec::new();
        for (state, title) in [(Departure::Failed, "Failed"), (Departure::Stopped, "Stopped")] {
            let members = self.departed.iter().filter(|member| member.state == state);
            let names = Vec::from_iter(members.map(|member| member.name.as_str()));
            if !names.is_empty() {
                lines.push(format!("{title}: {}", names.join(", ")));
            }
        }
        lines.join("\n")
    }

    /// Says what the next failure would do to a cluster that has a coordinator.
    pub(super) fn describe_failover(&self) -> &'static str {
        if self.survives_failure {
            return "The cluster survives the failure of any one node.";
        }
        // Three voters are the fewest that keep a majority after one failure.
        if self.possible_voters >= 3 {
            return "No failover yet: the next failure can stop the cluster, until enough standbys are ready.";
        }
        "No failover: the next failure can stop the cluster. Failover needs three nodes without --worker."
    }
}

/// Returns the latest departure of each node within [`DEPARTURE_SHOWN`].
fn find_departures(events: &[RecordedEvent]) -> BTreeMap<&str, Departure> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let oldest = WallTime(now.saturating_sub(DEPARTURE_SHOWN).as_millis() as u64).format_datetime();
    let mut departures = BTreeMap::new();
    // Each line starts with a timestamp, so text order is chronological order.
    for event in events.iter().filter(|event| event.line >= oldest) {
        let departure = match event.topic {
            EventTopic::Failed => Departure::Failed,
            EventTopic::Stopped => Departure::Stopped,
            EventTopic::Left => Departure::Left,
            EventTopic::Audit
            | EventTopic::Suspicion
            | EventTopic::Membership
            | EventTopic::Repair => continue,
        };
        departures.insert(event.node.as_str(), departure);
    }
    departures
}
