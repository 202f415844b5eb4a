//! Replica placement by consistent hashing, as in Cassandra.
//!
//! Members are considered in ring order, starting at the hash of the file name. Replicas are spread
//! over distinct machines as long as there are enough; members with the same IP address count as
//! one machine.
//!
//! The ring only selects targets for new replicas. The catalog records where replicas actually are.

use std::collections::BTreeSet;
use std::net::IpAddr;

use dlc_protocol::types::{DiskState, Member, MemberState, Server, View, ring_position};

/// The members that are candidates for new replicas.
pub struct Candidates<'a> {
    /// The live members.
    pub view: &'a View,
    /// Members that the coordinator cannot reach.
    pub unreachable: &'a BTreeSet<Server>,
}

impl<'a> Candidates<'a> {
    /// Combines a membership view with the coordinator's set of unreachable members.
    pub fn new(view: &'a View, unreachable: &'a BTreeSet<Server>) -> Candidates<'a> {
        Candidates { view, unreachable }
    }

    /// Returns half of the members, rounded up. Writes require that many, so that a file never
    /// depends on the last healthy disk.
    pub fn half(&self) -> usize {
        self.view.members.len().div_ceil(2)
    }

    /// Returns whether `server` is live, is reachable, and has a disk that accepts replicas.
    pub fn is_open(&self, server: &Server) -> bool {
        let disk = self.view.server(server).map(|it| it.condition.disk);
        matches!(disk, Some(DiskState::Ok | DiskState::Failing))
            && !self.unreachable.contains(server)
    }

    /// Returns whether placement should avoid `server`. See [`View::avoids`].
    pub fn is_avoided(&self, server: &Server) -> bool {
        self.view.server(server).is_some_and(|it| self.view.avoids(it))
    }

    /// Iterates over the members that accept replicas.
    pub fn open(&self) -> impl Iterator<Item = Server> {
        let members = self.view.members.values().map(Member::server);
        members.filter(|server| self.is_open(server))
    }
}

/// The members of a view in ring order. Build it once and reuse it for many names.
#[derive(Clone, Debug)]
pub struct Ring<'a> {
    view: &'a View,
    members: Vec<(u64, &'a Member)>,
    /// Members that are selected last, like suspects and members that do not keep their replicas.
    last: &'a BTreeSet<Server>,
    /// The machines of the members that are not deprioritized.
    pub machines: BTreeSet<IpAddr>,
}

impl<'a> Ring<'a> {
    /// Builds the ring of all members of `view`. Those in `deprioritized` are selected last.
    pub fn new(view: &'a View, last: &'a BTreeSet<Server>) -> Ring<'a> {
        let place = |member: &'a Member| (ring_position(member.node.as_str()), member);
        let mut members: Vec<_> = view.members.values().map(place).collect();
        members.sort_by_key(|it| it.0);
        let mut ring = Ring { view, members, last, machines: BTreeSet::new() };
        let open = view.members.values().filter(|member| !ring.comes_last(member));
        ring.machines = open.map(Member::machine).collect();
        ring
    }

    /// Walks once around the ring, starting at the position of `name`.
    pub fn after<'b>(&'b self, name: &str) -> impl Iterator<Item = &'a Member> + use<'a, 'b> {
        let position = ring_position(name);
        let start = self.members.partition_point(|entry| entry.0 < position);
        let (before, after) = self.members.split_at(start);
        after.iter().chain(before).map(|entry| entry.1)
    }

    /// Selects up to `count` members for new replicas of `name`.
    ///
    /// `is_last` returns `None` to exclude a server, and `Some(true)` to use it only as a last
    /// resort. Suspects, avoided members and members that do not keep their replicas are also
    /// selected only if no other is left. Among equals, the machine with the fewest replicas wins,
    /// counting those on `holders`, and then ring order.
    pub fn targets<'b>(
        &self,
        name: &str,
        holders: impl IntoIterator<Item = &'b Server>,
        is_last: impl Fn(&Server) -> Option<bool>,
        count: usize,
    ) -> Vec<&'a Member> {
        let mut used = self.machines_of(holders);
        let allowed = self.after(name).filter_map(|it| Some((is_last(&it.server())?, it)));
        let mut left: Vec<(bool, &Member)> = allowed.collect();
        let next = || {
            let crowd = |member: &Member| used.iter().filter(|it| **it == member.machine()).count();
            let rank = |(is_last, it): (bool, &Member)| (is_last, self.comes_last(it), crowd(it));
            let (_, best) = left.remove((0..left.len()).min_by_key(|it| rank(left[*it]))?);
            used.push(best.machine());
            Some(best)
        };
        std::iter::from_fn(next).take(count).collect()
    }

    /// Returns the machine of each of `servers` that is a live member.
    pub fn machines_of<'b>(&self, servers: impl IntoIterator<Item = &'b Server>) -> Vec<IpAddr> {
        let members = servers.into_iter().filter_map(|it| self.view.server(it));
        members.map(Member::machine).collect()
    }

    fn comes_last(&self, member: &Member) -> bool {
        member.state == MemberState::Suspect
            || !member.keeps_copies()
            || self.view.avoids(member)
            || (!self.last.is_empty() && self.last.contains(&member.server()))
    }
}
