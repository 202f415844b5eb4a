//! Which members should hold a file, by the position of its name on the ring.
//!
//! Decides: the order in which members are considered for a name. It starts with the member at
//! or after the name's position, as in Cassandra. Copies go to different machines while there are
//! enough: members with the same IP address run on the same machine. Leaves to others: when copies
//! are made, and who holds what, which only the catalog knows.

use std::collections::BTreeSet;
use std::net::IpAddr;

use dlc_protocol::types::{DiskState, Member, MemberState, Server, View, ring_position};

/// The members, as the placement of new files needs them.
pub struct Candidates<'a> {
    pub view: &'a View,
    /// Members that the coordinator does not reach.
    pub unreachable: &'a BTreeSet<Server>,
}

impl<'a> Candidates<'a> {
    pub fn new(view: &'a View, unreachable: &'a BTreeSet<Server>) -> Candidates<'a> {
        Candidates { view, unreachable }
    }

    /// The fewest copies of a file. It must not depend on the last good disk.
    pub fn half(&self) -> usize {
        self.view.members.len().div_ceil(2)
    }

    /// Whether this member takes copies.
    pub fn is_open(&self, server: &Server) -> bool {
        let disk = self.view.server(server).map(|it| it.condition.disk);
        matches!(disk, Some(DiskState::Ok | DiskState::Failing))
            && !self.unreachable.contains(server)
    }

    /// See [`View::avoids`].
    pub fn is_avoided(&self, server: &Server) -> bool {
        self.view.server(server).is_some_and(|it| self.view.avoids(it))
    }

    pub fn open(&self) -> impl Iterator<Item = Server> {
        let members = self.view.members.values().map(Member::server);
        members.filter(|server| self.is_open(server))
    }
}

/// The members of a view in ring order. Build it once for many names.
#[derive(Clone, Debug)]
pub struct Ring<'a> {
    view: &'a View,
    members: Vec<(u64, &'a Member)>,
    /// These come last, like suspects and members that do not keep their copies.
    last: &'a BTreeSet<Server>,
    /// The machines of all other members.
    pub machines: BTreeSet<IpAddr>,
}

impl<'a> Ring<'a> {
    /// The ring of all members of `view`. Those in `last` are chosen last.
    pub fn new(view: &'a View, last: &'a BTreeSet<Server>) -> Ring<'a> {
        let place = |member: &'a Member| (ring_position(member.node.as_str()), member);
        let mut members: Vec<_> = view.members.values().map(place).collect();
        members.sort_by_key(|it| it.0);
        let mut ring = Ring { view, members, last, machines: BTreeSet::new() };
        let open = view.members.values().filter(|member| !ring.comes_last(member));
        ring.machines = open.map(Member::machine).collect();
        ring
    }

    /// All members in the order in which they are considered for `name`: once round the ring,
    /// from its position on.
    pub fn after<'b>(&'b self, name: &str) -> impl Iterator<Item = &'a Member> + use<'a, 'b> {
        let position = ring_position(name);
        let start = self.members.partition_point(|entry| entry.0 < position);
        let (before, after) = self.members.split_at(start);
        after.iter().chain(before).map(|entry| entry.1)
    }

    /// Up to `count` members for copies of `name`, among those for which `is_last` has an answer. Each copy goes to a machine with as
    /// few copies as possible; `holders` have one already. Suspects, avoided members and those that do not keep their copies come last,
    /// so they are chosen only if nobody else is left.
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

    /// The machine of each of these servers that is a member.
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
