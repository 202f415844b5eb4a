//! The membership table: one node's records of live and removed members, and the ring they form.
//!
//! Updates about a name are totally ordered, and a merge keeps the greater one, as in a
//! last-writer-wins register. Nodes that have received the same updates therefore agree, regardless
//! of the order of arrival. Removed members are retained as tombstones.
//!
//! A member's *accusers* are the members that have declared it suspect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use dlc_messages::membership::{SenderTag, Update, ViewDigest};
use dlc_types::{
    Incarnation, Member, MemberState, NodeId, StorageId, Time, View, WallTime, ring_position,
};

use crate::config::{MEMBERS_MAX, TOMBSTONE_LIFETIME, TOMBSTONES_MAX};

/// Maximum number of members that are recorded as suspecting one member. This is only a size
/// limit: a suspect is removed as soon as it has two accusers.
const ACCUSERS_MAX: usize = 4;

/// Orders the states of one process as in SWIM, section 4.2. `Left` ranks highest because the
/// member announced it itself.
const fn rank(state: MemberState) -> u8 {
    match state {
        MemberState::Alive => 0,
        MemberState::Suspect => 1,
        MemberState::Failed => 2,
        MemberState::Left => 3,
    }
}

/// Orders all processes that ever used one name; the greatest one owns it.
///
/// The incarnation is compared first. Ties are broken deterministically by the storage id and then,
/// for two processes on clones of one disk, by the address. The join time distinguishes two join
/// requests of the same process, so both times come from the same clock.
pub(super) fn precedence(member: &Member) -> (Incarnation, StorageId, SocketAddr, WallTime) {
    let Member { incarnation, storage, addr, joined, .. } = *member;
    (incarnation, storage, addr, joined)
}

/// Returns whether `new` replaces `old`. Both must be about the same name.
pub(crate) fn supersedes(old: &Member, new: &Member) -> bool {
    (precedence(new), rank(new.state)) > (precedence(old), rank(old.state))
}

/// Returns whether a member in `state` belongs to the view, that is, is alive or suspect.
pub(crate) const fn is_live(state: MemberState) -> bool {
    matches!(state, MemberState::Alive | MemberState::Suspect)
}

/// A node's latest knowledge about one member name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberRecord {
    /// The member, with its state and incarnation.
    pub(crate) member: Member,
    /// The author of the update: the member itself, or the one that accused or removed it.
    pub(crate) by: NodeId,
    /// When this node accepted the update.
    pub(crate) since: Time,
    /// The members that have declared this incarnation suspect. Empty unless it is suspect.
    pub(crate) accusers: BTreeSet<NodeId>,
    /// Whether this node ever saw the member reported as live. If not, it does not gossip the
    /// removal.
    pub(crate) was_live: bool,
}

impl MemberRecord {
    /// Returns this record as an update for other members.
    pub(crate) fn update(&self) -> Update {
        Update { member: self.member.clone(), source: self.by.clone() }
    }
}

/// The records of all known members, live and removed.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberTable {
    records: BTreeMap<NodeId, MemberRecord>,
    /// The members' names, by the short hash that identifies the sender of a datagram.
    tags: BTreeMap<SenderTag, NodeId>,
    /// The live members, ordered by ring position.
    ring: BTreeSet<(u64, NodeId)>,
    view: View,
    suspects: BTreeSet<NodeId>,
    /// The removed members, ordered by the time of their removal.
    tombstones: BTreeSet<(Time, NodeId)>,
    /// The wrapping sum of the live members' [`fingerprint`]s.
    digest: u64,
}

impl MemberTable {
    /// Merges `update` and returns whether anything changed.
    ///
    /// A new live member is ignored if the table is full.
    pub(crate) fn merge(&mut self, now: Time, update: Update) -> bool {
        let Update { member, source: by } = update;
        if let Some(old) = self.records.get_mut(&member.node)
            && !supersedes(&old.member, &member)
        {
            // A stale update that reports the member as live may come from a node that has missed
            // its removal, so full syncs must include the tombstone from now on.
            old.was_live |= is_live(member.state);
            return add_accuser(old, &member, by);
        }
        let is_new = is_live(member.state) && !self.view.members.contains_key(&member.node);
        if is_new && self.view.members.len() >= MEMBERS_MAX {
            return false;
        }
        self.replace(now, member, by);
        true
    }

    /// Stores a new record of `member`, reported by the node `by`, and updates all derived fields.
    fn replace(&mut self, now: Time, member: Member, by: NodeId) {
        let node = member.node.clone();
        let mut accusers = BTreeSet::new();
        if member.state == MemberState::Suspect {
            accusers.insert(by.clone());
        }
        // A member reports its own failure only when it is stopped on request.
        if member.state == MemberState::Failed && by == node {
            self.view.stopped.insert(node.clone());
        } else {
            self.view.stopped.remove(&node);
        }
        let old = self.records.get(&node);
        let record = MemberRecord {
            member: member.clone(),
            by,
            since: now,
            accusers,
            was_live: is_live(member.state) || old.is_some_and(|old| old.was_live),
        };
        let old = self.records.insert(node.clone(), record);
        if let Some(old) = old {
            if is_live(old.member.state) {
                self.digest = self.digest.wrapping_sub(fingerprint(&old.member));
            }
            self.tombstones.remove(&(old.since, node.clone()));
            self.tags.remove(&SenderTag::of(&old.member.server_id()));
        }
        self.tags.insert(SenderTag::of(&member.server_id()), node.clone());
        let state = member.state;
        let ring_key = (ring_position(node.as_str()), node.clone());
        self.suspects.remove(&node);
        self.view.revision += 1;
        if is_live(member.state) {
            self.digest = self.digest.wrapping_add(fingerprint(&member));
            self.ring.insert(ring_key);
            if member.state == MemberState::Suspect {
                self.suspects.insert(node.clone());
            }
            self.view.members.insert(node.clone(), member);
        } else {
            self.ring.remove(&ring_key);
            self.view.members.remove(&node);
            self.tombstones.insert((now, node.clone()));
        }
        match state {
            MemberState::Failed => self.view.failed.insert(node),
            _ => self.view.failed.remove(&node),
        };
    }

    /// Drops tombstones that are too old or too many, oldest first.
    pub(crate) fn expire_tombstones(&mut self, now: Time) {
        while let Some((since, node)) = self.tombstones.first().cloned() {
            if self.tombstones.len() <= TOMBSTONES_MAX && now.since(since) < TOMBSTONE_LIFETIME {
                break;
            }
            self.tombstones.pop_first();
            self.view.failed.remove(&node);
            self.view.stopped.remove(&node);
            if let Some(record) = self.records.remove(&node) {
                self.tags.remove(&SenderTag::of(&record.member.server_id()));
            }
        }
    }

    /// Extends every suspicion by `span`, the length of a pause during which this process could not
    /// receive refutations.
    pub(crate) fn postpone_suspicions(&mut self, span: Duration) {
        for node in &self.suspects {
            if let Some(record) = self.records.get_mut(node) {
                record.since = record.since + span;
            }
        }
    }

    /// Returns the view of the live members.
    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    /// Iterates over the other live members in ring order, starting at the successor of `node`.
    ///
    /// In reverse, it starts at the predecessor. `node` itself need not be live.
    pub(crate) fn successors_of(&self, node: &NodeId) -> impl DoubleEndedIterator<Item = &Member> {
        let own = (ring_position(node.as_str()), node.clone());
        let after = self.ring.range(own.clone()..);
        let all = after.chain(self.ring.range(..own.clone()));
        all.filter(move |ring_key| **ring_key != own).map(|(_, name)| &self.view.members[name])
    }

    /// Returns the record of `node`, live or removed.
    pub(crate) fn record(&self, node: &NodeId) -> Option<&MemberRecord> {
        self.records.get(node)
    }

    /// Returns the record of the member whose datagrams carry the short hash `tag`. The member may
    /// be live or removed.
    pub(crate) fn by_tag(&self, tag: SenderTag) -> Option<&MemberRecord> {
        self.tags.get(&tag).and_then(|node| self.records.get(node))
    }

    /// Returns the member `node` if it is alive or suspect.
    pub(crate) fn live(&self, node: &NodeId) -> Option<&Member> {
        self.view.members.get(node)
    }

    /// Iterates over the records of all suspects.
    pub(crate) fn suspects(&self) -> impl Iterator<Item = &MemberRecord> {
        self.suspects.iter().filter_map(|node| self.records.get(node))
    }

    /// Returns the number of live members that are not suspect.
    pub(crate) fn alive_count(&self) -> usize {
        self.view.members.len() - self.suspects.len()
    }

    /// Iterates over the removed members (failed or left) with their removal times, oldest first.
    pub(crate) fn tombstones(&self) -> impl DoubleEndedIterator<Item = &(Time, NodeId)> {
        self.tombstones.iter()
    }

    /// Returns the updates for a full state sync.
    ///
    /// Tombstones of members that this node never saw live are omitted. Each node retains a
    /// tombstone for a day after learning of it, so passing those on could keep them alive forever.
    pub(crate) fn updates(&self) -> Vec<Update> {
        let records = self.records.values().filter(|record| record.was_live);
        records.map(MemberRecord::update).collect()
    }

    /// Returns a digest that is equal on nodes with the same live members and incarnations.
    ///
    /// The digest ignores suspicion, which resolves within seconds.
    pub(crate) fn digest(&self) -> ViewDigest {
        self.digest.to_be_bytes()
    }

    /// Checks internal consistency, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        let mut digest = 0_u64;
        let mut live = 0;
        for (node, record) in &self.records {
            assert_eq!(node, &record.member.node);
            let suspect = record.member.state == MemberState::Suspect;
            assert_eq!(suspect, self.suspects.contains(node));
            assert_eq!(suspect, !record.accusers.is_empty());
            let is_live = is_live(record.member.state);
            let ring_key = (ring_position(node.as_str()), node.clone());
            assert_eq!(self.ring.contains(&ring_key), is_live);
            assert_eq!(self.tombstones.contains(&(record.since, node.clone())), !is_live);
            if is_live {
                live += 1;
                digest = digest.wrapping_add(fingerprint(&record.member));
                assert_eq!(self.view.members.get(node), Some(&record.member));
            }
        }
        let failed = |node: &NodeId| self.records[node].member.state == MemberState::Failed;
        assert!(self.view.failed.iter().all(failed));
        assert_eq!(live, self.view.members.len());
        assert_eq!(live, self.ring.len());
        assert_eq!(self.tags.len(), self.records.len());
        assert_eq!(self.tombstones.len() + live, self.records.len());
        assert_eq!(digest, self.digest);
    }
}

/// Adds an accuser to a member that is already suspect in the same incarnation. Returns whether it
/// was added.
fn add_accuser(old: &mut MemberRecord, new: &Member, by: NodeId) -> bool {
    let is_same_suspicion = old.member.state == MemberState::Suspect
        && new.state == MemberState::Suspect
        && precedence(&old.member) == precedence(new);
    if !is_same_suspicion || old.accusers.len() >= ACCUSERS_MAX {
        return false;
    }
    old.accusers.insert(by)
}

/// Returns the member's contribution to the digest of the member list.
fn fingerprint(member: &Member) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(member.node.as_str().as_bytes());
    hasher.update(&member.storage.0.to_be_bytes());
    hasher.update(&member.incarnation.0.to_be_bytes());
    hasher.update(member.addr.to_string().as_bytes());
    hasher.update(&member.joined.0.to_be_bytes());
    let mut first = [0; 8];
    first.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    u64::from_be_bytes(first)
}
