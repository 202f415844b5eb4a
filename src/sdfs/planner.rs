//! The leader's replication planner: decides which servers pull which blobs.
//!
//! - A **new file** is replicated before the catalog lists it (guarantee P3). The client names the
//!   servers that stored it, and other members pull from those, so the client need not reach every
//!   target.
//! - A **committed file** is repaired to min(4, live members) replicas (guarantee P5), starting
//!   with the files that have the fewest. A join only fills in missing replicas. A replica is moved
//!   only if one machine has two and another has none.
//!
//! Reports from members only update the transfer table. [`Planner::plan`] derives pull commands
//! and catalog changes from it, which the caller sends and proposes. A leader's log loses no
//! proposal during its term, so the planner waits until its last change is applied and then treats
//! the catalog as authoritative. A new leader starts with an empty planner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::client::Refusal;
use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::sdfs::{Located, ReplicaChange, UploadedFile};
use dlc_protocol::types::{
    Blob, BlobId, Condition, DiskState, Member, RecentRate, Server, Time, View,
};

use crate::catalog::{Catalog, VersionRecord};
use crate::placement::{Candidates, Ring};
use crate::transfers::{Asked, State};

/// Maximum number of blobs in flight to one member for repair.
pub const TARGET_BLOBS_MAX: usize = 64;
/// Maximum number of bytes in flight to one member for repair. A larger blob is pulled alone.
pub const TARGET_BYTES_MAX: u64 = 64 << 20;
/// Maximum numbers of blobs checked and dequeued per call to `plan`, which bound its latency.
const CHECKED_MAX: usize = 1_000;
const QUEUED_MAX: usize = 512;
/// Base timeout of a pull, extended by the time that the member's in-flight bytes take at
/// [`BYTES_PER_SECOND_MIN`]. By then the leader has detected a dead or unreachable member, or a
/// stalled disk.
const ORDER_TIME: Duration = Duration::from_secs(7);
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// A progress report keeps a member's pulls from timing out for this long. Reports are infrequent
/// on a slow link.
const PROGRESS_TIME: Duration = Duration::from_secs(15);
/// Retransmission interval of pull commands for new files. A command or its reply may be lost.
const REPEAT: Duration = Duration::from_secs(1);
/// How long a member whose pull timed out is selected last, and how long a last replica that was
/// reported missing is not used. That replica stays listed, because the report may be stale.
const DOUBT_TIME: Duration = Duration::from_secs(30);
/// Maximum exponent of the exponential backoff after a failed pull, which starts at one second.
const DOUBLINGS_MAX: u32 = 6;

/// The blobs that each member must pull.
pub type Orders = BTreeMap<Server, Vec<Located>>;

/// The files of one commit while they are being replicated.
#[derive(Clone, Debug)]
pub struct NewFiles {
    blobs: Vec<Blob>,
    repeat_at: Time,
    /// The view number and [`Planner::new_blob_revision`] at the last check.
    checked: Option<(u64, u64)>,
}

impl NewFiles {
    /// Returns when to call [`Planner::advance`] next.
    pub fn poll_timeout(&self) -> Time {
        self.checked.map_or(Time(0), |_| self.repeat_at)
    }
}

/// Plans the replication of new files and the repair of committed ones.
#[derive(Clone, Debug, Default)]
pub struct Planner {
    asked: Asked,
    /// The blobs of all [`NewFiles`].
    new: BTreeSet<BlobId>,
    /// Incremented whenever the transfer state of one of them changes.
    news: u64,
    /// The view number at the last plan.
    view: u64,
    /// The health and reachability of each member at the last plan.
    members: BTreeMap<Server, (Condition, bool)>,
    /// The catalog revision at the last plan. `None` forces a full scan.
    revision: Option<u64>,
    /// Committed blobs to recheck, in addition to all blobs from `scan_cursor` on.
    unchecked: BTreeSet<BlobId>,
    sweep: Option<BlobId>,
    /// Under-replicated blobs, ordered by their replica count when they were checked.
    queue: BTreeSet<(usize, BlobId)>,
    /// Whether it may be possible to issue a pull for a queued blob.
    may_order: bool,
    /// Until when each member counts as making progress.
    copying: BTreeMap<Server, Time>,
    /// Until when each member is selected last because a pull timed out.
    late: BTreeMap<Server, Time>,
    /// Members with a failing disk, and the newest blob when the failure began. They receive no
    /// newer blobs.
    failing: BTreeMap<Server, Option<BlobId>>,
    /// Throughput of completed repairs, in bytes.
    copied: RecentRate,
}

impl Planner {
    /// Returns the recent repair throughput in bytes per second.
    pub fn rate(&self, now: Time) -> u64 {
        self.copied.rate(self.copied.began(), now.millis()) as u64
    }

    /// Returns when to call [`Planner::handle_timeout`] and [`Planner::plan`] next.
    ///
    /// `is_settled` means that all proposed changes have been applied, which planning requires.
    pub fn poll_timeout(&self, is_settled: bool) -> Option<Time> {
        let has_work = self.may_order || self.sweep.is_some() || !self.unchecked.is_empty();
        (is_settled && has_work).then_some(Time(0)).or(self.asked.next().map(|it| it.0))
    }

    /// Handles a progress report: `from` is still receiving replica data.
    pub fn handle_copying(&mut self, now: Time, from: Server) {
        self.copying.insert(from, now + PROGRESS_TIME);
    }

    /// Expires pulls, backoffs and reports of lost replicas whose deadlines have passed.
    pub fn handle_timeout(&mut self, now: Time) {
        self.copying.retain(|_, until| *until > now);
        while let Some((_, blob, server)) = self.asked.next().filter(|it| it.0 <= now).cloned() {
            let state = self.asked.state(blob, &server);
            if let Some(State::Ordered(_)) = state {
                if let Some(until) = self.copying.get(&server) {
                    self.asked.set(blob, &server, state, *until);
                    continue;
                }
                self.late.insert(server.clone(), now + DOUBT_TIME);
            }
            self.set(
                blob,
                &server,
                (state != Some(State::Lost)).then_some(State::Tried),
                Time::MAX,
            );
        }
        self.late.retain(|_, until| *until > now);
    }

    /// Updates the transfer table, and schedules the blob for a check.
    fn set(&mut self, blob: BlobId, server: &Server, state: Option<State>, until: Time) {
        self.asked.set(blob, server, state, until);
        if self.new.contains(&blob) {
            self.news += 1;
        } else {
            self.unchecked.insert(blob);
            self.may_order = !self.queue.is_empty();
        }
    }

    /// Handles a report that `from` has stored `blobs`.
    ///
    /// For a committed file, the report counts only if a pull is outstanding, which proves that it
    /// is fresh, or if no other replica is readable.
    pub fn handle_stored(
        &mut self,
        from: &Server,
        blobs: &[BlobId],
        catalog: &Catalog,
        view: &View,
    ) {
        for &blob in blobs {
            let is_ordered = matches!(self.asked.state(blob, from), Some(State::Ordered(_)));
            let is_last = |record| self.readable(record, view).next().is_none();
            if self.new.contains(&blob) {
                // Members that could not reach any other holder may reach this one.
                self.asked.forget(blob, |_, state| state == State::Failed);
            } else if !is_ordered && !catalog.record(&blob).is_some_and(is_last) {
                continue;
            }
            self.set(blob, from, Some(State::Stored), Time::MAX);
        }
    }

    /// Handles a report that `from` failed to pull `blobs`, or has lost them.
    pub fn handle_missing(
        &mut self,
        now: Time,
        from: &Server,
        blobs: &[BlobId],
        catalog: &Catalog,
    ) {
        for &blob in blobs {
            if self.new.contains(&blob) {
                self.set(blob, from, Some(State::Failed), Time::MAX);
            } else if catalog.lists(&blob, from) {
                self.set(blob, from, Some(State::Lost), now + DOUBT_TIME);
            } else if self.asked.coming(blob).any(|it| it == from) {
                let pause = 1 << self.asked.failures(blob, from).min(DOUBLINGS_MAX);
                self.set(blob, from, Some(State::Failed), now + Duration::from_secs(pause));
            }
        }
    }

    /// Selects up to `count` `allowed` members in addition to `holders`. Members that failed before
    /// are selected last.
    fn choose(
        &self,
        blob: &Blob,
        holders: &[&Server],
        ring: &Ring,
        allowed: impl Fn(&Server) -> bool,
        count: usize,
    ) -> Vec<Server> {
        let is_last = |server: &Server| match self.asked.state(blob.id, server) {
            _ if !allowed(server) => None,
            None => Some(self.late.contains_key(server)),
            Some(state) => (state == State::Tried).then_some(true),
        };
        let chosen = ring.targets(blob.name.as_str(), holders.iter().copied(), is_last, count);
        chosen.into_iter().map(Member::server).collect()
    }

    /// Issues a pull command. Its deadline allows for all bytes in flight to `server`.
    fn order(&mut self, now: Time, server: Server, located: &Located, orders: &mut Orders) {
        let Blob { id, bytes, .. } = located.blob;
        let all = self.asked.load(&server).1 + bytes;
        let until = now + ORDER_TIME + Duration::from_secs(all / BYTES_PER_SECOND_MIN);
        self.asked.set(id, &server, Some(State::Ordered(bytes)), until);
        orders.entry(server).or_default().push(located.clone());
    }
}

/// Replication of new files.
impl Planner {
    /// Starts tracking the files of a commit, which are already stored on the replicas they list.
    pub fn add_new(&mut self, files: &[UploadedFile]) -> NewFiles {
        for UploadedFile { blob, replicas } in files {
            self.new.insert(blob.id);
            replicas
                .iter()
                .for_each(|it| self.asked.set(blob.id, it, Some(State::Stored), Time::MAX));
        }
        let blobs = files.iter().map(|file| file.blob.clone()).collect();
        NewFiles { blobs, repeat_at: Time(0), checked: None }
    }

    /// Issues pull commands for the replicas that `files` still lack. Cheap if nothing has changed.
    ///
    /// Returns `None` while replication is in progress, and then the files with their holders, or
    /// the reason why one of them cannot get enough replicas.
    pub fn advance(
        &mut self,
        now: Time,
        files: &mut NewFiles,
        members: (&Candidates, &Ring),
        orders: &mut Orders,
    ) -> Option<Result<Vec<UploadedFile>, Refusal>> {
        let checked = Some((members.0.view.number, self.news));
        let is_repeated = files.repeat_at <= now;
        if std::mem::replace(&mut files.checked, checked) == checked && !is_repeated {
            return None;
        } else if is_repeated {
            files.repeat_at = now + REPEAT;
        }
        let advance = |blob| self.advance_file(now, blob, members, is_repeated, orders);
        let holders: Result<Vec<_>, _> = files.blobs.iter().map(advance).collect();
        let ended = holders.map(Option::from_iter).transpose()?;
        for blob in &files.blobs {
            self.new.remove(&blob.id);
            self.asked.forget(blob.id, |_, _| true);
        }
        self.may_order = !self.queue.is_empty();
        Some(ended)
    }

    /// Returns the file once it has enough replicas.
    ///
    /// That is one on every member that has it or can store it, and on at least half of all
    /// members, both capped at the replication factor. Avoided members are needed only to reach
    /// that half, or for a second replica.
    fn advance_file(
        &mut self,
        now: Time,
        blob: &Blob,
        (members, ring): (&Candidates, &Ring),
        is_repeated: bool,
        orders: &mut Orders,
    ) -> Result<Option<UploadedFile>, Refusal> {
        let stored = self.asked.of(blob.id).filter(|it| it.1 == State::Stored);
        let replicas: Vec<Server> = stored.map(|it| it.0.clone()).collect();
        let located = Located::at(blob, &replicas, members.view);
        let state = |server: &Server| self.asked.state(blob.id, server);
        let able = members.open().filter(|it| matches!(state(it), None | Some(State::Ordered(_))));
        let (others, asked): (Vec<Server>, Vec<Server>) = able.partition(|it| state(it).is_none());
        let (copies, able) = (located.sources.len(), others.len() + asked.len());
        let most = if failpoints::is(Bug::CommitShort) { 1 } else { blob.name.replicas() };
        let good = |servers: &[Server]| servers.iter().filter(|it| !members.is_avoided(it)).count();
        let least = members.half().max((copies + able).min(2));
        let wanted = (copies + good(&others) + good(&asked)).max(least).min(most);
        if copies >= wanted {
            return Ok(Some(UploadedFile { blob: blob.clone(), replicas }));
        } else if copies == 0 {
            // No holder is alive, so the client must upload the file again.
            return Err(Refusal::UnknownUpload);
        } else if able == 0 {
            return Err(Refusal::TooFewCopies {
                name: blob.name.clone(),
                stored: copies as u64,
                wanted: wanted as u64,
            });
        }
        let (taken, count) = (
            Vec::from_iter(replicas.iter().chain(&asked)),
            wanted.saturating_sub(copies + good(&asked)),
        );
        for server in self.choose(blob, &taken, ring, |it| others.contains(it), count) {
            self.order(now, server, &located, orders);
        }
        for server in asked.into_iter().filter(|_| is_repeated) {
            orders.entry(server).or_default().push(located.clone());
        }
        Ok(None)
    }
}

/// Repair of committed files. These decisions are valid only while none of the planner's changes is
/// pending in the log.
impl Planner {
    /// Issues pull commands, and returns the catalog changes to propose. Cheap if nothing has
    /// changed.
    #[must_use]
    pub fn plan(
        &mut self,
        now: Time,
        catalog: &Catalog,
        members: &Candidates,
        orders: &mut Orders,
    ) -> Vec<ReplicaChange> {
        self.notice_changes(catalog, members);
        if self.poll_timeout(true) != Some(Time(0)) {
            return Vec::new();
        }
        let ring = Ring::new(members.view, members.unreachable);
        let mut blobs: BTreeSet<BlobId> =
            std::iter::from_fn(|| self.unchecked.pop_first()).take(CHECKED_MAX).collect();
        if let Some(first) = self.sweep {
            let mut rest = catalog.records_from(first).map(|record| record.blob.id);
            blobs.extend(rest.by_ref().take(CHECKED_MAX - blobs.len()));
            self.sweep = rest.next();
        }
        let changes = blobs
            .into_iter()
            .filter_map(|blob| self.check(now, blob, catalog, members.view, &ring));
        let changes: Vec<ReplicaChange> = changes.collect();
        if std::mem::take(&mut self.may_order) {
            // Skip the changed blobs: their new replicas have left the transfer table but are not
            // in the catalog yet.
            let changed = changes.iter().map(|change| change.blob).collect();
            self.order_queued(now, catalog, (members, &ring), &changed, orders);
        }
        changes
    }

    /// Marks the blobs that changed in the catalog for a check, or all blobs if the members
    /// changed.
    fn notice_changes(&mut self, catalog: &Catalog, members: &Candidates) {
        let is_reached = |server: &Server| !members.unreachable.contains(server);
        if self.view != members.view.number
            || self.members.iter().any(|(server, it)| it.1 != is_reached(server))
        {
            // A suspicion changes the view but no replica count, so it triggers no scan.
            let describe = |it: &Member| (it.server(), (it.condition, is_reached(&it.server())));
            let now = members.view.members.values().map(describe).collect();
            self.revision.take_if(|_| now != self.members);
            (self.view, self.members) = (members.view.number, now);
            let failing = self.members.iter().filter(|(server, it)| {
                it.0.disk == DiskState::Failing && members.is_avoided(server)
            });
            let since = |server: &Server| {
                self.failing.get(server).copied().unwrap_or_else(|| catalog.newest_blob())
            };
            self.failing = failing.map(|(server, _)| (server.clone(), since(server))).collect();
        }
        match self.revision.replace(catalog.revision()).and_then(|it| catalog.changed_since(it)) {
            Some(changed) => self.unchecked.extend(changed),
            None => {
                self.unchecked.extend(self.asked.blobs());
                self.sweep = catalog.records().next().map(|record| record.blob.id);
            }
        }
    }

    /// Returns the change that the replica set of `blob` needs, or queues it if it is
    /// under-replicated.
    fn check(
        &mut self,
        now: Time,
        blob: BlobId,
        catalog: &Catalog,
        view: &View,
        ring: &Ring,
    ) -> Option<ReplicaChange> {
        let Some(record) = catalog.record(&blob) else {
            self.asked.forget(blob, |_, _| !self.new.contains(&blob));
            return None;
        };
        // Drop stale entries: only a listed replica can be lost, and only an unlisted one pulled.
        self.asked.forget(blob, |server, state| {
            view.server(server).is_none()
                || record.replicas.contains(server) != (state == State::Lost)
        });
        let with = |wanted| {
            Vec::from_iter(self.asked.of(blob).filter(|it| it.1 == wanted).map(|it| it.0.clone()))
        };
        let (add, lost, most) =
            (with(State::Stored), with(State::Lost), record.blob.name.replicas());
        let counted: Vec<&Server> = self.counted(record, view).collect();
        let remove: Vec<Server> = if !add.is_empty() {
            self.copied.add(now.millis(), record.blob.bytes * add.len() as u64);
            self.asked.forget(blob, |_, state| state == State::Stored);
            // New replicas replace those of dead members.
            let dead = record.replicas.iter().filter(|it| view.server(it).is_none());
            dead.take((record.replicas.len() + add.len()).saturating_sub(most).min(add.len()))
                .cloned()
                .collect()
        } else if !lost.is_empty() && self.readable(record, view).next().is_some() {
            lost
        } else if counted.len() > most {
            // Keep the replicas that placement would select for a new file.
            let stay = ring.targets(
                record.blob.name.as_str(),
                [],
                |it| counted.contains(&it).then_some(false),
                most,
            );
            counted
                .into_iter()
                .filter(|it| stay.iter().all(|other| other.server() != **it))
                .cloned()
                .collect()
        } else {
            if self.missing(record, view, ring) > 0 {
                self.queue.insert((counted.len(), blob));
                self.may_order = true;
            } else if self.asked.coming(blob).next().is_none() {
                self.asked.forget(blob, |_, state| state != State::Lost);
            }
            return None;
        };
        Some(ReplicaChange { blob, add, remove })
    }

    /// Issues pull commands for queued blobs, up to each member's in-flight limits.
    fn order_queued(
        &mut self,
        now: Time,
        catalog: &Catalog,
        (members, ring): (&Candidates, &Ring),
        changed: &BTreeSet<BlobId>,
        orders: &mut Orders,
    ) {
        // Refill a member only when half of its window is free. Smaller refills would cost a pass
        // over the queue for every few replicas.
        let is_idle =
            |(blobs, bytes)| blobs <= TARGET_BLOBS_MAX / 2 && bytes <= TARGET_BYTES_MAX / 2;
        let idle: BTreeSet<Server> =
            members.open().filter(|it| is_idle(self.asked.load(it))).collect();
        let queued = self.queue.iter().take(if idle.is_empty() { 0 } else { QUEUED_MAX });
        for place @ (_, blob) in queued.copied().collect::<Vec<_>>() {
            let record = catalog.record(&blob).filter(|_| !changed.contains(&blob));
            let (targets, mut must_wait) =
                (record.map(|it| self.targets(it, members, ring)), false);
            for (server, record) in targets.into_iter().flatten().zip(record.iter().cycle()) {
                let (blobs, bytes) = self.asked.load(&server);
                let fits = blobs == 0
                    || blobs < TARGET_BLOBS_MAX && bytes + record.blob.bytes <= TARGET_BYTES_MAX;
                if fits && idle.contains(&server) {
                    let located = Located::at(
                        &record.blob,
                        self.readable(record, members.view),
                        members.view,
                    );
                    self.order(now, server, &located, orders);
                } else {
                    must_wait = true;
                }
            }
            // Dequeue blobs that no member can take, to avoid head-of-line blocking. They are
            // rechecked when that may have changed.
            if !must_wait {
                self.queue.remove(&place);
                self.may_order = !self.queue.is_empty();
            }
        }
    }

    /// Selects the members for the replicas that `record` lacks.
    fn targets(&self, record: &VersionRecord, members: &Candidates, ring: &Ring) -> Vec<Server> {
        let holders: Vec<&Server> =
            self.counted(record, members.view).chain(self.asked.coming(record.blob.id)).collect();
        // With enough replicas this is a move, which only helps if the target machine has none.
        let used = ring.machines_of(holders.iter().copied());
        let is_move = used.len() >= wanted(record, members.view);
        let is_apart =
            |server: &Server| ring.machines_of([server]).iter().all(|it| !used.contains(it));
        let allowed = |it: &Server| {
            let is_old = self.failing.get(it).is_none_or(|newest| Some(record.blob.id) <= *newest);
            members.is_open(it)
                && is_old
                && !record.replicas.contains(it)
                && (!is_move || is_apart(it))
        };
        self.choose(&record.blob, &holders, ring, allowed, self.missing(record, members.view, ring))
    }

    /// Returns how many more pulls to issue, or 0 if no replica is readable. With enough replicas,
    /// this is the number to move to machines that have none.
    fn missing(&self, record: &VersionRecord, view: &View, ring: &Ring) -> usize {
        let mut used =
            ring.machines_of(self.counted(record, view).chain(self.asked.coming(record.blob.id)));
        let wanted = self.readable(record, view).next().map_or(0, |_| wanted(record, view));
        if used.len() < wanted {
            return wanted - used.len();
        }
        used.sort();
        used.dedup();
        let unused = ring.machines.iter().filter(|it| !used.contains(it)).count();
        // A late pull may add a surplus replica, which must not cause others to move.
        unused.min(wanted.saturating_sub(used.len()))
    }

    /// Returns whether `from` may delete its replica: it is neither listed nor about to be, and the
    /// version is fully replicated without it.
    pub fn may_release(&self, from: &Server, record: &VersionRecord, view: &View) -> bool {
        let is_named =
            record.replicas.iter().chain(self.asked.coming(record.blob.id)).any(|it| it == from);
        !is_named && self.shortage(record, view).is_none()
    }

    /// Returns the actual and the desired replica count if the version is under-replicated.
    pub fn shortage(&self, record: &VersionRecord, view: &View) -> Option<(usize, usize)> {
        Some((self.counted(record, view).count(), wanted(record, view))).filter(|it| it.0 < it.1)
    }

    /// Iterates over the listed holders that are live and have not reported their replica lost.
    pub fn readable<'a>(
        &self,
        record: &'a VersionRecord,
        view: &View,
    ) -> impl Iterator<Item = &'a Server> {
        let live = record.replicas.iter().filter(|server| view.server(server).is_some());
        live.filter(|server| self.asked.state(record.blob.id, server) != Some(State::Lost))
    }

    /// Iterates over the readable holders that count toward the replication factor.
    fn counted<'a>(
        &self,
        record: &'a VersionRecord,
        view: &View,
    ) -> impl Iterator<Item = &'a Server> {
        self.readable(record, view).filter(|it| view.server(it).is_some_and(Member::keeps_copies))
    }
}

/// Returns the replication factor of the file, capped at the number of members that keep replicas.
fn wanted(record: &VersionRecord, view: &View) -> usize {
    view.members.values().filter(|it| it.keeps_copies()).take(record.blob.name.replicas()).count()
}
