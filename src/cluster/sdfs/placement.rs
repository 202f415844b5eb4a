//! Replica placement by consistent hashing, as in Cassandra.
//!
//! Members are considered in ring order, starting at the hash of the file name. Replicas are spread
//! over distinct machines as long as there are enough; members with the same IP address count as
//! one machine.
//!
//! The ring only selects targets for new replicas. The catalog records where replicas actually are.

use std::collections::BTreeSet;
use std::net::IpAddr;

use dlc_types::{DiskState, Member, MemberState, ServerId, View, ring_position};

/// The members that are candidates for new replicas.
pub struct Candidates<'a> {
    /// The live members.
    pub(crate) view: &'a View,
    /// Members that the coordinator cannot reach.
    pub(crate) unreachable: &'a BTreeSet<ServerId>,
}

impl<'a> Candidates<'a> {
    /// Combines a membership view with the coordinator's set of unreachable members.
    pub fn new(view: &'a View, unreachable: &'a BTreeSet<ServerId>) -> Candidates<'a> {
        Candidates { view, unreachable }
    }

    /// Returns half the number of storage nodes, rounded up. A write is refused unless that many
    /// accept replicas, so that a file never depends on the last healthy disk.
    pub(crate) fn write_quorum(&self) -> usize {
        self.view.storage_nodes().count().div_ceil(2)
    }

    /// Returns whether `server` is a live, reachable storage node whose disk accepts replicas.
    pub(crate) fn accepts_replicas(&self, server: &ServerId) -> bool {
        let member = self.view.live_member(server).filter(|member| !member.is_worker);
        let disk = member.map(|member| member.health.disk);
        matches!(disk, Some(DiskState::Ok | DiskState::Failing))
            && !self.unreachable.contains(server)
    }

    /// Returns whether new replicas should avoid `server`, because its link is slow or its disk is
    /// failing. See [`View::should_avoid`].
    pub(crate) fn is_avoided(&self, server: &ServerId) -> bool {
        self.view.live_member(server).is_some_and(|member| self.view.should_avoid(member))
    }

    /// Iterates over the members that accept replicas.
    pub fn accepting(&self) -> impl Iterator<Item = ServerId> {
        let members = self.view.storage_nodes().map(Member::server_id);
        members.filter(|server| self.accepts_replicas(server))
    }
}

/// How readily a server is selected for a new replica. The smaller variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Preference {
    /// The server is a regular candidate.
    Normal,
    /// The server is selected only if no other server is left.
    LastResort,
}

/// The members that store replicas, in the order of the consistent-hashing ring. Build it once and
/// reuse it for many names.
#[derive(Clone, Debug)]
pub struct Ring<'a> {
    view: &'a View,
    /// The storage nodes, each with its position on the ring, sorted by position.
    members: Vec<(u64, &'a Member)>,
    /// Members that the caller wants selected last. Suspected, leaving and degraded members are
    /// selected last even if they are not in this set.
    deprioritized: &'a BTreeSet<ServerId>,
    /// The machines of the members that are not deprioritized.
    pub(crate) machines: BTreeSet<IpAddr>,
}

impl<'a> Ring<'a> {
    /// Builds the ring of `view`. The members in `deprioritized` are selected last.
    pub fn new(view: &'a View, deprioritized: &'a BTreeSet<ServerId>) -> Ring<'a> {
        let with_position = |member: &'a Member| (ring_position(member.node.as_str()), member);
        let mut members: Vec<_> = view.storage_nodes().map(with_position).collect();
        members.sort_by_key(|entry| entry.0);
        let mut ring = Ring { view, members, deprioritized, machines: BTreeSet::new() };
        let preferred = view.storage_nodes().filter(|member| !ring.is_deprioritized(member));
        ring.machines = preferred.map(Member::machine).collect();
        ring
    }

    /// Walks once around the ring, starting at the position of `name`.
    pub(crate) fn walk_from<'b>(
        &'b self,
        name: &str,
    ) -> impl Iterator<Item = &'a Member> + use<'a, 'b> {
        let position = ring_position(name);
        let start = self.members.partition_point(|entry| entry.0 < position);
        let (before, after) = self.members.split_at(start);
        after.iter().chain(before).map(|entry| entry.1)
    }

    /// Selects up to `count` members for new replicas of `name`.
    ///
    /// `preference` returns `None` to exclude a server. Members that are suspected to have failed,
    /// are leaving, or have a slow link or a bad disk are selected only if no other of the same
    /// preference is left. Among equals, the machine with the fewest replicas wins, counting those
    /// on `holders`, and then ring order.
    pub(crate) fn select_targets<'b>(
        &self,
        name: &str,
        holders: impl IntoIterator<Item = &'b ServerId>,
        preference: impl Fn(&ServerId) -> Option<Preference>,
        count: usize,
    ) -> Vec<&'a Member> {
        let mut used = self.machines_of(holders);
        let allowed = self
            .walk_from(name)
            .filter_map(|member| Some((preference(&member.server_id())?, member)));
        let mut remaining: Vec<(Preference, &Member)> = allowed.collect();
        let mut selected = Vec::new();
        while selected.len() < count {
            let best = (0..remaining.len()).min_by_key(|index| {
                let (preference, member) = remaining[*index];
                let replicas_on_machine =
                    used.iter().filter(|machine| **machine == member.machine()).count();
                (preference, self.is_deprioritized(member), replicas_on_machine)
            });
            let Some(best) = best else { break };
            let (_, member) = remaining.remove(best);
            used.push(member.machine());
            selected.push(member);
        }
        selected
    }

    /// Returns the machine of each of `servers` that is a live member.
    pub(crate) fn machines_of<'b>(
        &self,
        servers: impl IntoIterator<Item = &'b ServerId>,
    ) -> Vec<IpAddr> {
        let members = servers.into_iter().filter_map(|server| self.view.live_member(server));
        members.map(Member::machine).collect()
    }

    pub(crate) fn is_deprioritized(&self, member: &Member) -> bool {
        member.state == MemberState::Suspect
            || !member.retains_replicas()
            || self.view.should_avoid(member)
            || (!self.deprioritized.is_empty() && self.deprioritized.contains(&member.server_id()))
    }
}
