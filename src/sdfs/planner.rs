//! The leader's planner: who should have a copy of which file.
//!
//! A new file gets its copies before the catalog lists it (P3). What one node cannot reach, another one can: a client names the
//! nodes that have the file, and other members copy it from these. A listed file returns to min(4, live) copies (P5), those with
//! the fewest first. A join only fills missing copies. Copies move only if a machine has two while another one has none.
//!
//! Reports only change the table [`Asked`]. [`Planner::plan`] makes orders and changes of the catalog from it. A leader's log loses
//! no proposal while it leads. So the planner waits until its last change is applied, and then the catalog is the whole truth. A new
//! leader begins with an empty planner.
//!
//! Leaves to others: writing the changes to the log, sending the orders, and the bytes.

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

/// A member gets no order for a listed file beyond so many blobs and bytes. A larger blob is copied alone.
pub const TARGET_BLOBS_MAX: usize = 64;
pub const TARGET_BYTES_MAX: u64 = 64 << 20;
/// How many blobs are checked in one turn, and how many queued ones. The bounds keep a turn short.
const CHECKED_MAX: usize = 1_000;
const QUEUED_MAX: usize = 512;
/// An order times out after this time, in addition to the time that the member's bytes take at this rate. By then the leader knows
/// of a member that has died, cannot be reached, or has a disk that hangs.
const ORDER_TIME: Duration = Duration::from_secs(7);
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// No order of a member times out for this long after it has said that bytes arrive. On a slow link, that is rare.
const PROGRESS_TIME: Duration = Duration::from_secs(15);
/// Orders for new files are repeated after this time, because they or their answers may be lost.
const REPEAT: Duration = Duration::from_secs(1);
/// A member whose order has timed out is chosen last for this long. For as long, the last copy of a file is not used if its holder
/// says that it is missing. It stays listed, because the report may be outdated.
const DOUBT_TIME: Duration = Duration::from_secs(30);
/// A member that has failed pauses for a second. The pause doubles so many times at most.
const DOUBLINGS_MAX: u32 = 6;

/// The blobs that each member must copy.
pub type Orders = BTreeMap<Server, Vec<Located>>;

/// The files of one commit.
#[derive(Clone, Debug)]
pub struct NewFiles {
    blobs: Vec<Blob>,
    repeat_at: Time,
    /// The number of the view and [`Planner::news`] at the last check.
    checked: Option<(u64, u64)>,
}

impl NewFiles {
    pub fn poll_timeout(&self) -> Time {
        self.checked.map_or(Time(0), |_| self.repeat_at)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Planner {
    asked: Asked,
    /// The blobs of [`NewFiles`], and how often the table has changed for one of them.
    new: BTreeSet<BlobId>,
    news: u64,
    /// The number of the view at the last plan, its members, and the revision of the catalog.
    view: u64,
    members: BTreeMap<Server, (Condition, bool)>,
    revision: Option<u64>,
    /// Listed blobs to check again: these, and all from `sweep` on.
    unchecked: BTreeSet<BlobId>,
    sweep: Option<BlobId>,
    /// Listed blobs that lacked copies when they were checked, after the number that they had.
    queue: BTreeSet<(usize, BlobId)>,
    /// Whether an order for one of them may be possible.
    may_order: bool,
    /// Until when each member counts as copying.
    copying: BTreeMap<Server, Time>,
    /// Until when each member is chosen last.
    late: BTreeMap<Server, Time>,
    /// The members whose disks fail, with the newest blob at the time when they began to. They get no newer one.
    failing: BTreeMap<Server, Option<BlobId>>,
    /// Bytes of finished copies.
    copied: RecentRate,
}

impl Planner {
    /// Bytes per second that were copied recently.
    pub fn rate(&self, now: Time) -> u64 {
        self.copied.rate(self.copied.began(), now.millis()) as u64
    }

    /// When to call [`Planner::handle_timeout`], and to plan. The latter is possible if the catalog `is_settled`.
    pub fn poll_timeout(&self, is_settled: bool) -> Option<Time> {
        let has_work = self.may_order || self.sweep.is_some() || !self.unchecked.is_empty();
        (is_settled && has_work).then_some(Time(0)).or(self.asked.next().map(|it| it.0))
    }

    /// Bytes of copies arrive at `from`.
    pub fn handle_copying(&mut self, now: Time, from: Server) {
        self.copying.insert(from, now + PROGRESS_TIME);
    }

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

    /// Changes the table, and has the blob checked.
    fn set(&mut self, blob: BlobId, server: &Server, state: Option<State>, until: Time) {
        self.asked.set(blob, server, state, until);
        if self.new.contains(&blob) {
            self.news += 1;
        } else {
            self.unchecked.insert(blob);
            self.may_order = !self.queue.is_empty();
        }
    }

    /// `from` has these blobs on disk. For a listed file that counts only with an order, which proves that the report is fresh, or
    /// if no other copy can be read.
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
                // The members that reached no other holder may reach this one.
                self.asked.forget(blob, |_, state| state == State::Failed);
            } else if !is_ordered && !catalog.record(&blob).is_some_and(is_last) {
                continue;
            }
            self.set(blob, from, Some(State::Stored), Time::MAX);
        }
    }

    /// `from` could not copy these blobs, or has lost them.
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

    /// Up to `count` of the `allowed` members for copies of a blob, beside its `holders`. Those that have failed before come last.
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

    /// The answer is due after the time for all the bytes that the member copies.
    fn order(&mut self, now: Time, server: Server, located: &Located, orders: &mut Orders) {
        let Blob { id, bytes, .. } = located.blob;
        let all = self.asked.load(&server).1 + bytes;
        let until = now + ORDER_TIME + Duration::from_secs(all / BYTES_PER_SECOND_MIN);
        self.asked.set(id, &server, Some(State::Ordered(bytes)), until);
        orders.entry(server).or_default().push(located.clone());
    }
}

/// New files.
impl Planner {
    /// These files are on the disks that they name.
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

    /// Orders the missing copies. In the end, returns the files with their holders, or why one of them cannot get enough copies.
    /// Cheap if nothing has changed.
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

    /// Returns the file if it has enough copies: one on each member that has one or is able to, up to the usual number, and at least
    /// on half of all members. Avoided members are needed only for that half, and for a second copy.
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
            // The client must send it again.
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

/// Listed files. What decides about them is right only while no change of the planner waits in the log.
impl Planner {
    /// Orders copies, and returns the changes to propose. Cheap if nothing has changed.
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
            // The table has forgotten the copies in these changes, and the catalog does not show them yet.
            let changed = changes.iter().map(|change| change.blob).collect();
            self.order_queued(now, catalog, (members, &ring), &changed, orders);
        }
        changes
    }

    /// Marks the blobs that have changed in the catalog, or all if the members have.
    fn notice_changes(&mut self, catalog: &Catalog, members: &Candidates) {
        let is_reached = |server: &Server| !members.unreachable.contains(server);
        if self.view != members.view.number
            || self.members.iter().any(|(server, it)| it.1 != is_reached(server))
        {
            // A suspicion changes the view, but no count of copies.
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

    /// Returns how the holders of a blob must change, or queues it if it lacks copies.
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
        // Only a listed copy can be lost, and only another one can be made.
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
            // New copies replace those of dead members.
            let dead = record.replicas.iter().filter(|it| view.server(it).is_none());
            dead.take((record.replicas.len() + add.len()).saturating_sub(most).min(add.len()))
                .cloned()
                .collect()
        } else if !lost.is_empty() && self.readable(record, view).next().is_some() {
            lost
        } else if counted.len() > most {
            // Those stay that a new file would get.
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

    /// Orders copies of queued blobs, as far as members have room for orders.
    fn order_queued(
        &mut self,
        now: Time,
        catalog: &Catalog,
        (members, ring): (&Candidates, &Ring),
        changed: &BTreeSet<BlobId>,
        orders: &mut Orders,
    ) {
        // Orders of a few blobs each would cost a pass over the queue for every few copies.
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
            // A blob that no member can take would keep others out. It is checked again when that may have changed.
            if !must_wait {
                self.queue.remove(&place);
                self.may_order = !self.queue.is_empty();
            }
        }
    }

    /// Members for the copies that a blob lacks.
    fn targets(&self, record: &VersionRecord, members: &Candidates, ring: &Ring) -> Vec<Server> {
        let holders: Vec<&Server> =
            self.counted(record, members.view).chain(self.asked.coming(record.blob.id)).collect();
        // If there are enough copies, one is to move, which makes sense only to a machine that has none.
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

    /// How many more copies to order; none if no copy can be read. If there are enough, these are the copies to move to
    /// machines that have none.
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
        // A late order may add a copy that is not needed. It is no reason to move others.
        unused.min(wanted.saturating_sub(used.len()))
    }

    /// Whether `from` may delete its copy of a blob: it is not listed, nor about to be, and there are enough others.
    pub fn may_release(&self, from: &Server, record: &VersionRecord, view: &View) -> bool {
        let is_named =
            record.replicas.iter().chain(self.asked.coming(record.blob.id)).any(|it| it == from);
        !is_named && self.shortage(record, view).is_none()
    }

    /// How many copies of a version count and how many it should have, if it is under-replicated.
    pub fn shortage(&self, record: &VersionRecord, view: &View) -> Option<(usize, usize)> {
        Some((self.counted(record, view).count(), wanted(record, view))).filter(|it| it.0 < it.1)
    }

    /// The listed holders that are live, and have not lost their copies.
    pub fn readable<'a>(
        &self,
        record: &'a VersionRecord,
        view: &View,
    ) -> impl Iterator<Item = &'a Server> {
        let live = record.replicas.iter().filter(|server| view.server(server).is_some());
        live.filter(|server| self.asked.state(record.blob.id, server) != Some(State::Lost))
    }

    /// The readable holders that keep their copies.
    fn counted<'a>(
        &self,
        record: &'a VersionRecord,
        view: &View,
    ) -> impl Iterator<Item = &'a Server> {
        self.readable(record, view).filter(|it| view.server(it).is_some_and(Member::keeps_copies))
    }
}

/// How many copies a version should have: min([`dlc_protocol::types::FileName::replicas`], members that stay).
fn wanted(record: &VersionRecord, view: &View) -> usize {
    view.members.values().filter(|it| it.keeps_copies()).take(record.blob.name.replicas()).count()
}
