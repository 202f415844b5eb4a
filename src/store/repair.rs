//! The leader's repair planner, which brings every blob back to four copies.
//!
//! It is volatile: a new leader starts with an empty planner and works from the catalog and the
//! view alone. Decides: which blobs need copies (those with the fewest first), who fetches
//! them, when an order has timed out, and which copies are surplus. Leaves to others: writing
//! the changes to the log, sending the orders, and the bytes. Changes and orders may be lost,
//! because the planner repeats them after a timeout.
//!
//! A join fills missing copies, up to min(4, live). Copies move only if a machine has two while
//! another has none. A copy is removed from the catalog only while the catalog lists enough other
//! live ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::catalog::{Catalog, VersionRecord};
use super::placement::Ring;
use crate::types::{BlobId, Condition, Member, RecentRate, Server, Time, View};
use crate::wire::store::{Located, ReplicaChange};

/// Maximum number of blobs that one member fetches at a time.
pub const TARGET_BLOBS_MAX: usize = 64;
/// Maximum number of bytes that one member fetches at a time. A larger blob is fetched alone.
pub const TARGET_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of replica changes in one turn. The rest follow in the next turn.
pub const CHANGES_MAX: usize = 1_000;
/// How many changed blobs, and how many queued ones, are checked in one turn. The bound keeps a
/// turn short.
const CHECKED_MAX: usize = 4_096;
const QUEUED_MAX: usize = 1_024;
/// An order times out if its member reports nothing for this long, in addition to the time that
/// its bytes take.
const ORDER_TIME: Duration = Duration::from_secs(10);
/// Slowest transfer that the timeout allows for, in bytes per second.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// A proposed change is repeated if the catalog does not show it after this time.
const CHANGE_TIME: Duration = Duration::from_secs(5);
/// A member whose orders timed out is chosen last for this long.
const AVOID_TIME: Duration = Duration::from_secs(30);
/// The last live copy is never removed from the catalog, even if its holder reports it missing.
/// It is only ignored for this long.
const DOUBT_TIME: Duration = Duration::from_secs(30);
/// First and longest wait before a failed copy is tried again. The wait doubles each time.
const RETRY_TIME: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(64));

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairOutput {
    /// Order `to` to copy these blobs.
    Pull { to: Server, blobs: Vec<Located> },
    /// Propose these changes to the log.
    Change(Vec<ReplicaChange>),
}

/// The copies that one member is fetching.
#[derive(Clone, Debug)]
struct Orders {
    blobs: BTreeMap<BlobId, u64>,
    bytes: u64,
    deadline: Time,
}

/// Changes of one blob that are proposed and not applied yet.
#[derive(Clone, Debug, Default)]
struct Proposed {
    add: BTreeSet<Server>,
    remove: BTreeSet<Server>,
    deadline: Time,
}

/// The view and the catalog at the last check.
#[derive(Clone, Debug)]
struct LastCheck {
    view: u64,
    members: BTreeMap<Server, Condition>,
    revision: u64,
}

/// A blob whose last copy failed.
#[derive(Clone, Debug)]
struct Retry {
    wait: Duration,
    due: Time,
    /// The members that have failed since all of them were tried. They are chosen last: a disk may
    /// lack room for this blob and take smaller ones.
    failed: BTreeSet<Server>,
}

#[derive(Clone, Debug, Default)]
pub struct Repair {
    last_check: Option<LastCheck>,
    /// Blobs to check again.
    unchecked: BTreeSet<BlobId>,
    /// Blobs that need an order, sorted by their number of copies, and that number for each
    /// blob.
    queue: BTreeSet<(usize, BlobId)>,
    copies: BTreeMap<BlobId, usize>,
    orders: BTreeMap<Server, Orders>,
    /// The members that are fetching each blob.
    ordered: BTreeMap<BlobId, BTreeSet<Server>>,
    proposed: BTreeMap<BlobId, Proposed>,
    retries: BTreeMap<BlobId, Retry>,
    avoided: BTreeMap<Server, Time>,
    doubted: BTreeMap<(BlobId, Server), Time>,
    /// Members that get no copies, because the coordinator does not reach them.
    pub unreachable: BTreeSet<Server>,
    /// Bytes of finished copies.
    copied: RecentRate,
    /// Whether new orders may be possible.
    may_order: bool,
}

impl Repair {
    /// Number of ordered copies that have not been reported yet.
    pub fn in_flight(&self) -> usize {
        self.orders.values().map(|orders| orders.blobs.len()).sum()
    }

    /// The coordinator does not reach these members at the moment.
    pub fn handle_unreachable(&mut self, unreachable: BTreeSet<Server>) {
        if !self.unreachable.is_subset(&unreachable) {
            // Blobs that no member could take may have a target now.
            self.last_check = None;
        }
        self.unreachable = unreachable;
    }

    /// Bytes per second that were copied recently.
    pub fn rate(&self, now: Time) -> u64 {
        self.copied.rate(self.copied.began(), now.millis()) as u64
    }

    /// The under-replicated versions. For each, the number of copies that count and the number
    /// that it should have.
    pub fn under_replicated<'a>(
        &'a self,
        catalog: &'a Catalog,
        view: &'a View,
    ) -> impl Iterator<Item = (&'a VersionRecord, usize, usize)> {
        catalog.records().filter_map(move |record| {
            let copies = self.counted_holders(record, view).count();
            let wanted = self.target_copies(record, view);
            (copies < wanted).then_some((record, copies, wanted))
        })
    }

    /// Returns what to do now. It is cheap if nothing changed, so it may be called in every
    /// turn. It must be called when [`Repair::poll_timeout`] is due, and after a report or a
    /// change of the catalog or the view.
    #[must_use]
    pub fn plan(&mut self, now: Time, catalog: &Catalog, view: &View) -> Vec<RepairOutput> {
        let mut changes = self.expire(now);
        self.detect_changes(catalog, view);
        let mut outputs = Vec::new();
        if self.may_order || !self.unchecked.is_empty() {
            let last = BTreeSet::new();
            let ring = Ring::new(view, &last);
            changes.extend(self.check_blobs(now, catalog, view, &ring));
            if std::mem::take(&mut self.may_order) {
                outputs = self.place_orders(now, catalog, view, &ring);
            }
        }
        if !changes.is_empty() {
            outputs.push(RepairOutput::Change(changes));
        }
        outputs
    }

    /// `from` reports that it has stored these blobs. Returns the changes to propose. A report
    /// counts only if the copy was ordered, or if the catalog lists no live copy.
    #[must_use]
    pub fn handle_stored(
        &mut self,
        now: Time,
        from: &Server,
        blobs: &[BlobId],
        catalog: &Catalog,
        view: &View,
    ) -> Vec<ReplicaChange> {
        let mut changes = Vec::new();
        for blob in blobs {
            let record = catalog.record(blob);
            let is_last =
                record.is_some_and(|record| self.readable_holders(record, view).is_empty());
            let counts = self.end_order(now, from, blob) || is_last;
            if !counts || view.server(from).is_none() {
                continue;
            }
            self.retries.remove(blob);
            self.doubted.remove(&(*blob, from.clone()));
            let Some(record) = record.filter(|record| !record.replicas.contains(from)) else {
                continue;
            };
            self.copied.add(now.millis(), record.blob.bytes);
            let proposed = self.propose(now, *blob);
            proposed.add.insert(from.clone());
            let named = record.replicas.iter().chain(&proposed.add);
            let mut named: BTreeSet<&Server> = named.collect();
            named.retain(|server| !proposed.remove.contains(server));
            let dead = named.iter().find(|server| view.server(server).is_none());
            let dead =
                dead.filter(|_| named.len() > record.blob.name.replicas()).map(|s| (*s).clone());
            proposed.remove.extend(dead.clone());
            changes.push(ReplicaChange {
                blob: *blob,
                add: vec![from.clone()],
                remove: dead.into_iter().collect(),
            });
        }
        changes
    }

    /// `from` could not copy these blobs, or has lost listed copies of them. Returns the changes
    /// to propose. The last live copy stays listed: the report may be outdated, and nodes delete
    /// copies that the catalog does not list.
    #[must_use]
    pub fn handle_missing(
        &mut self,
        now: Time,
        from: &Server,
        blobs: &[BlobId],
        catalog: &Catalog,
        view: &View,
    ) -> Vec<ReplicaChange> {
        let mut changes = Vec::new();
        for blob in blobs {
            let failed = self.end_order(now, from, blob);
            if failed {
                self.back_off(now, *blob, from);
            }
            let Some(record) = catalog.record(blob) else {
                continue;
            };
            if !record.replicas.contains(from) || self.is_removal_proposed(blob, from) {
                continue;
            }
            let others = self.readable_holders(record, view);
            if others.iter().all(|server| *server == from) {
                self.doubted.insert((*blob, from.clone()), now + DOUBT_TIME);
                self.unchecked.insert(*blob);
                continue;
            }
            self.propose(now, *blob).remove.insert(from.clone());
            self.unchecked.insert(*blob);
            changes.push(ReplicaChange {
                blob: *blob,
                add: Vec::new(),
                remove: vec![from.clone()],
            });
        }
        changes
    }

    /// The pending change of `blob`, for the caller to extend. Its deadline starts again.
    fn propose(&mut self, now: Time, blob: BlobId) -> &mut Proposed {
        let proposed = self.proposed.entry(blob).or_default();
        proposed.deadline = now + CHANGE_TIME;
        proposed
    }

    /// Returns which of these unlisted copies on `from` can be deleted. There must be enough
    /// others, and this one must not be about to be listed. The answer is correct only while no
    /// proposed change waits to be applied.
    #[must_use]
    pub fn releasable(
        &self,
        from: &Server,
        blobs: &[BlobId],
        catalog: &Catalog,
        view: &View,
    ) -> Vec<BlobId> {
        let goes = |blob: &&BlobId| {
            let Some(record) = catalog.record(blob) else {
                return false;
            };
            let named =
                record.replicas.contains(from) || self.pending_holders(record).contains(from);
            let copies = self.counted_holders(record, view).count();
            !named && copies >= self.target_copies(record, view)
        };
        blobs.iter().filter(goes).copied().collect()
    }

    /// When [`Repair::plan`] is due even if nothing happens.
    pub fn poll_timeout(&self) -> Option<Time> {
        let orders = self.orders.values().map(|orders| orders.deadline);
        let proposed = self.proposed.values().map(|proposed| proposed.deadline);
        let retries = self.retries.values().map(|retry| retry.due);
        let retries = retries.filter(|due| *due != Time::MAX);
        let times = orders.chain(proposed).chain(retries);
        let times = times.chain(self.avoided.values().copied());
        let left = (!self.unchecked.is_empty() || self.may_order).then_some(Time(0));
        times.chain(self.doubted.values().copied()).chain(left).min()
    }

    /// Panics if the tables disagree or a bound is exceeded. For tests and the simulator.
    pub fn check_invariants(&self) {
        for (server, orders) in &self.orders {
            assert!(!orders.blobs.is_empty() && orders.blobs.len() <= TARGET_BLOBS_MAX);
            assert_eq!(orders.blobs.values().sum::<u64>(), orders.bytes);
            assert!(orders.bytes <= TARGET_BYTES_MAX || orders.blobs.len() == 1);
            for blob in orders.blobs.keys() {
                assert!(self.ordered[blob].contains(server), "{blob} from {server:?}");
            }
        }
        let ordered: usize = self.ordered.values().map(BTreeSet::len).sum();
        assert_eq!(ordered, self.in_flight());
        let queue: BTreeSet<_> = self.copies.iter().map(|(blob, n)| (*n, *blob)).collect();
        assert_eq!(queue, self.queue);
    }

    /// Marks the blobs to check, because the catalog or the view has changed since the last
    /// check.
    fn detect_changes(&mut self, catalog: &Catalog, view: &View) {
        let condition = |member: &Member| (member.server(), member.condition);
        let members = || view.members.values().map(condition).collect();
        let (members, changed) = match self.last_check.take() {
            Some(last) if last.view == view.number => (last.members, Some(last.revision)),
            // A suspicion changes the view, but no count of copies.
            Some(last) => {
                let members: BTreeMap<_, _> = members();
                let same = members == last.members;
                (members, same.then_some(last.revision))
            }
            None => (members(), None),
        };
        let changed = changed.and_then(|revision| catalog.changed_since(revision));
        if let Some(changed) = changed {
            self.unchecked.extend(changed);
        } else {
            self.unchecked.extend(catalog.records().map(|record| record.blob.id));
            self.unchecked.extend(self.copies.keys());
            let gone = |server: &&Server| !members.contains_key(*server);
            let gone: Vec<Server> = self.orders.keys().filter(gone).cloned().collect();
            gone.iter().for_each(|server| self.cancel_orders(server));
        }
        self.last_check =
            Some(LastCheck { view: view.number, members, revision: catalog.revision() });
    }

    /// Ends everything whose time is up. Returns the proposed changes that the catalog does not
    /// show, to propose them again. They are not dropped, because they may already be in the
    /// log.
    fn expire(&mut self, now: Time) -> Vec<ReplicaChange> {
        let late = self.orders.iter().filter(|(_, orders)| orders.deadline <= now);
        let late: Vec<Server> = late.map(|(server, _)| server.clone()).collect();
        for server in late {
            self.cancel_orders(&server);
            self.avoided.insert(server, now + AVOID_TIME);
        }
        let unchecked = &mut self.unchecked;
        self.doubted.retain(|(blob, _), until| {
            let keep = *until > now;
            if !keep {
                unchecked.insert(*blob);
            }
            keep
        });
        for (blob, retry) in &mut self.retries {
            if retry.due <= now {
                // Keep the wait for the next failure, without a deadline.
                retry.due = Time::MAX;
                unchecked.insert(*blob);
            }
        }
        let avoided = self.avoided.len();
        self.avoided.retain(|_, until| *until > now);
        self.may_order |= avoided != self.avoided.len();
        let old = self.proposed.iter_mut().filter(|(_, p)| p.deadline <= now);
        let again = old.take(CHANGES_MAX).map(|(blob, proposed)| {
            proposed.deadline = now + CHANGE_TIME;
            ReplicaChange {
                blob: *blob,
                add: proposed.add.iter().cloned().collect(),
                remove: proposed.remove.iter().cloned().collect(),
            }
        });
        again.collect()
    }

    /// Checks the marked blobs: queues those that need copies, and removes surplus copies.
    fn check_blobs(
        &mut self,
        now: Time,
        catalog: &Catalog,
        view: &View,
        ring: &Ring<'_>,
    ) -> Vec<ReplicaChange> {
        let mut changes = Vec::new();
        for _ in 0..CHECKED_MAX {
            if changes.len() >= CHANGES_MAX {
                break;
            }
            let Some(blob) = self.unchecked.pop_first() else {
                break;
            };
            let Some(record) = catalog.record(&blob) else {
                self.forget(&blob);
                continue;
            };
            self.drop_applied(record);
            let copies = self.counted_holders(record, view).count();
            let missing = self.missing_copies(record, view, ring);
            let needs_copies = missing > 0 && !self.is_backing_off(&blob);
            self.enqueue(blob, needs_copies.then_some(copies));
            if copies > record.blob.name.replicas() {
                changes.push(self.remove_surplus(now, record, view, ring));
            }
        }
        changes
    }

    /// Removes the copies of `record` that are too many. Those stay that a new file would get.
    fn remove_surplus(
        &mut self,
        now: Time,
        record: &VersionRecord,
        view: &View,
        ring: &Ring<'_>,
    ) -> ReplicaChange {
        let holders: Vec<&Server> = self.counted_holders(record, view).collect();
        let (name, count) = (record.blob.name.as_str(), record.blob.name.replicas());
        let stay = ring.targets(name, [], |server| holders.contains(&server), count);
        let goes = |server: &&&Server| !stay.iter().any(|target| target.server() == ***server);
        let remove: Vec<Server> = holders.iter().filter(goes).copied().cloned().collect();
        let proposed = self.propose(now, record.blob.id);
        proposed.remove.extend(remove.iter().cloned());
        ReplicaChange { blob: record.blob.id, add: Vec::new(), remove }
    }

    /// Orders copies of queued blobs, those with the fewest copies first, as far as members
    /// have capacity.
    fn place_orders(
        &mut self,
        now: Time,
        catalog: &Catalog,
        view: &View,
        ring: &Ring<'_>,
    ) -> Vec<RepairOutput> {
        let mut pulls: BTreeMap<Server, Vec<Located>> = BTreeMap::new();
        let mut available = self.members_with_capacity(view);
        if available.is_empty() {
            return Vec::new();
        }
        let queued: Vec<(usize, BlobId)> = self.queue.iter().take(QUEUED_MAX).copied().collect();
        for (_, blob) in queued {
            if available.is_empty() {
                break;
            }
            let Some(record) = catalog.record(&blob) else {
                continue;
            };
            let targets = self.choose_targets(record, view, ring);
            if targets.is_empty() {
                // No member can take a copy until the members, their disks or the holders change. Then the
                // blob is checked again. In the queue it would keep others out.
                self.enqueue(blob, None);
                self.may_order = !self.queue.is_empty();
            }
            for server in targets {
                if available.contains(&server) && self.has_capacity(&server, record.blob.bytes) {
                    self.record_order(now, &server, record);
                    if !self.has_capacity(&server, 0) {
                        available.remove(&server);
                    }
                    let located = self.locate(record, view);
                    pulls.entry(server).or_default().push(located);
                }
            }
            if self.missing_copies(record, view, ring) == 0 {
                self.enqueue(blob, None);
            }
        }
        let pull = |(to, blobs)| RepairOutput::Pull { to, blobs };
        pulls.into_iter().map(pull).collect()
    }

    /// Chooses members for new copies of `record`: neither its holders nor members that are
    /// fetching it. Members whose orders timed out or failed come last.
    fn choose_targets(&self, record: &VersionRecord, view: &View, ring: &Ring<'_>) -> Vec<Server> {
        let pending = self.pending_holders(record);
        let proposed = self.proposed.get(&record.blob.id);
        let holders: Vec<&Server> = self.counted_holders(record, view).chain(&pending).collect();
        // If there are enough copies, one is to move, which makes sense only to a machine that has none.
        let used = ring.machines_of(holders.iter().copied());
        let is_move = used.len() >= self.target_copies(record, view);
        let is_apart =
            |server: &Server| ring.machines_of([server]).iter().all(|it| !used.contains(it));
        let has_none = |server: &Server| {
            // A member whose old copy is being removed gets a new one only after the removal is
            // in the log. Otherwise the two could not be told apart.
            view.server(server).is_some_and(Member::takes_copies)
                && !self.unreachable.contains(server)
                && !record.replicas.contains(server)
                && !pending.contains(server)
                && !proposed.is_some_and(|proposed| proposed.remove.contains(server))
                && (!is_move || is_apart(server))
        };
        let retry = self.retries.get(&record.blob.id);
        let is_good = |server: &Server| {
            has_none(server)
                && !self.avoided.contains_key(server)
                && !retry.is_some_and(|retry| retry.failed.contains(server))
        };
        let (name, count) = (record.blob.name.as_str(), self.missing_copies(record, view, ring));
        let holders = || holders.iter().copied();
        let mut chosen = ring.targets(name, holders(), is_good, count);
        if chosen.len() < count {
            let is_left = |server: &Server| {
                has_none(server) && !chosen.iter().any(|target| target.server() == *server)
            };
            let given: Vec<Server> = chosen.iter().map(|target| target.server()).collect();
            let rest = ring.targets(name, holders().chain(&given), is_left, count - chosen.len());
            chosen.extend(rest);
        }
        chosen.into_iter().map(Member::server).collect()
    }

    /// How many copies `record` should have: min([`crate::types::FileName::replicas`], members that stay).
    fn target_copies(&self, record: &VersionRecord, view: &View) -> usize {
        let stay = view.members.values().filter(|it| it.keeps_copies());
        stay.take(record.blob.name.replicas()).count()
    }

    /// How many more copies to order; none if no copy can be read. If there are enough, these are the copies to move to
    /// machines that have none.
    fn missing_copies(&self, record: &VersionRecord, view: &View, ring: &Ring<'_>) -> usize {
        if self.readable_holders(record, view).is_empty() {
            return 0;
        }
        let pending = self.pending_holders(record);
        let holders = self.counted_holders(record, view).chain(&pending);
        let mut used = ring.machines_of(holders);
        let copies = used.len();
        let wanted = self.target_copies(record, view);
        if copies < wanted {
            return wanted - copies;
        }
        used.sort();
        used.dedup();
        let unused = ring.machines.iter().filter(|it| !used.contains(it)).count();
        // A late order may add a copy that is not needed. It is no reason to move others.
        unused.min(wanted.saturating_sub(used.len()))
    }

    /// The readable holders that keep their copies.
    fn counted_holders<'a>(
        &self,
        record: &'a VersionRecord,
        view: &View,
    ) -> impl Iterator<Item = &'a Server> {
        let readable = self.readable_holders(record, view).into_iter();
        readable.filter(|server| view.server(server).is_some_and(Member::keeps_copies))
    }

    /// Whether a failed copy still waits for its next try.
    fn is_backing_off(&self, blob: &BlobId) -> bool {
        let retry = self.retries.get(blob);
        retry.is_some_and(|retry| retry.due != Time::MAX)
    }

    /// Members whose copies are on the way or proposed.
    fn pending_holders(&self, record: &VersionRecord) -> BTreeSet<Server> {
        let mut pending_holders = self.ordered.get(&record.blob.id).cloned().unwrap_or_default();
        if let Some(proposed) = self.proposed.get(&record.blob.id) {
            pending_holders.extend(proposed.add.iter().cloned());
        }
        pending_holders.retain(|server| !record.replicas.contains(server));
        pending_holders
    }

    /// Named holders that can be read: live, not in doubt, and not about to be removed.
    fn readable_holders<'a>(&self, record: &'a VersionRecord, view: &View) -> Vec<&'a Server> {
        let proposed = self.proposed.get(&record.blob.id);
        let leaves = |server: &Server| proposed.is_some_and(|p| p.remove.contains(server));
        let counts = |server: &&Server| {
            view.server(server).is_some()
                && !leaves(server)
                && (self.doubted.is_empty()
                    || !self.doubted.contains_key(&(record.blob.id, (*server).clone())))
        };
        record.replicas.iter().filter(counts).collect()
    }

    /// The sources are the readable holders.
    fn locate(&self, record: &VersionRecord, view: &View) -> Located {
        let readable = self.readable_holders(record, view).into_iter();
        let sources = readable.filter_map(|server| view.server(server));
        Located { blob: record.blob.clone(), sources: sources.cloned().collect() }
    }

    /// Members with capacity for at least half of what one fetches at a time. The others get
    /// nothing yet: orders of a few blobs each would cost a pass over the queue for every few
    /// copies.
    fn members_with_capacity(&self, view: &View) -> BTreeSet<Server> {
        let is_open = |server: &Server| {
            self.orders.get(server).is_none_or(|orders| {
                orders.blobs.len() <= TARGET_BLOBS_MAX / 2 && orders.bytes <= TARGET_BYTES_MAX / 2
            })
        };
        let members = view.members.values().map(Member::server);
        members.filter(is_open).collect()
    }

    fn has_capacity(&self, server: &Server, bytes: u64) -> bool {
        self.orders.get(server).is_none_or(|orders| {
            orders.blobs.len() < TARGET_BLOBS_MAX
                && orders.bytes.saturating_add(bytes) <= TARGET_BYTES_MAX
        })
    }

    fn record_order(&mut self, now: Time, server: &Server, record: &VersionRecord) {
        if let Some(retry) = self.retries.get_mut(&record.blob.id)
            && retry.failed.contains(server)
        {
            retry.failed.clear();
        }
        let orders = self.orders.entry(server.clone()).or_insert(Orders {
            blobs: BTreeMap::new(),
            bytes: 0,
            deadline: now,
        });
        orders.blobs.insert(record.blob.id, record.blob.bytes);
        orders.bytes += record.blob.bytes;
        orders.deadline = now + order_time(orders.bytes);
        let ordered = self.ordered.entry(record.blob.id).or_default();
        ordered.insert(server.clone());
    }

    /// Removes one order. Returns whether there was one. The report shows that the member is
    /// alive, so its other orders get their full time again.
    fn end_order(&mut self, now: Time, server: &Server, blob: &BlobId) -> bool {
        let Some(orders) = self.orders.get_mut(server) else {
            return false;
        };
        let Some(bytes) = orders.blobs.remove(blob) else {
            return false;
        };
        orders.bytes -= bytes;
        orders.deadline = now + order_time(orders.bytes);
        if orders.blobs.is_empty() {
            self.orders.remove(server);
        }
        self.forget_order(server, blob);
        true
    }

    /// Cancels all orders of `server`.
    fn cancel_orders(&mut self, server: &Server) {
        let Some(orders) = self.orders.remove(server) else {
            return;
        };
        for blob in orders.blobs.keys() {
            self.forget_order(server, blob);
        }
    }

    fn forget_order(&mut self, server: &Server, blob: &BlobId) {
        if let Some(ordered) = self.ordered.get_mut(blob) {
            ordered.remove(server);
            if ordered.is_empty() {
                self.ordered.remove(blob);
            }
        }
        self.unchecked.insert(*blob);
        self.may_order = true;
    }

    /// `server` could not copy `blob`, so the next try waits, each time longer.
    fn back_off(&mut self, now: Time, blob: BlobId, server: &Server) {
        let first = Retry { wait: RETRY_TIME.0, due: now, failed: BTreeSet::new() };
        let retry = self.retries.entry(blob).or_insert(first);
        retry.failed.insert(server.clone());
        if retry.due <= now || retry.due == Time::MAX {
            retry.due = now + retry.wait;
            retry.wait = (retry.wait * 2).min(RETRY_TIME.1);
        }
    }

    /// Cancels the orders of `blob` at the members for which `condition` holds.
    fn cancel_orders_of_blob(&mut self, blob: &BlobId, condition: impl Fn(&Server) -> bool) {
        let ordered = self.ordered.get(blob).into_iter().flatten();
        let ended: Vec<Server> = ordered.filter(|server| condition(server)).cloned().collect();
        for server in ended {
            // The member has reported nothing, so its other orders keep their deadline.
            let deadline = self.orders.get(&server).map(|orders| orders.deadline);
            self.end_order(Time(0), &server, blob);
            if let (Some(orders), Some(deadline)) = (self.orders.get_mut(&server), deadline) {
                orders.deadline = deadline;
            }
        }
        self.unchecked.remove(blob);
    }

    /// Forgets proposals that the catalog shows by now, and orders for copies that it lists.
    fn drop_applied(&mut self, record: &VersionRecord) {
        self.cancel_orders_of_blob(&record.blob.id, |server| record.replicas.contains(server));
        let Some(proposed) = self.proposed.get_mut(&record.blob.id) else {
            return;
        };
        proposed.add.retain(|server| !record.replicas.contains(server));
        proposed.remove.retain(|server| record.replicas.contains(server));
        if proposed.add.is_empty() && proposed.remove.is_empty() {
            self.proposed.remove(&record.blob.id);
        }
    }

    fn is_removal_proposed(&self, blob: &BlobId, server: &Server) -> bool {
        let proposed = self.proposed.get(blob);
        proposed.is_some_and(|proposed| proposed.remove.contains(server))
    }

    fn enqueue(&mut self, blob: BlobId, copies: Option<usize>) {
        let before = match copies {
            Some(copies) => self.copies.insert(blob, copies),
            None => self.copies.remove(&blob),
        };
        if let Some(before) = before {
            self.queue.remove(&(before, blob));
        }
        if let Some(copies) = copies {
            self.queue.insert((copies, blob));
            self.may_order = true;
        }
    }

    /// The catalog no longer knows `blob`.
    fn forget(&mut self, blob: &BlobId) {
        self.cancel_orders_of_blob(blob, |_| true);
        self.enqueue(*blob, None);
        self.proposed.remove(blob);
        self.retries.remove(blob);
        self.doubted.retain(|(doubted, _), _| doubted != blob);
    }
}

fn order_time(bytes: u64) -> Duration {
    ORDER_TIME + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
}
