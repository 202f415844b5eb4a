//! The leader's replication planner: decides which servers pull which blobs.
//!
//! - A **new file** is replicated before the catalog lists it. The client names the
//!   servers that stored it, and other members pull from those, so the client need not reach every
//!   target.
//! - A **committed file** is repaired to min(4, live members) replicas, starting
//!   with the files that have the fewest. A join only fills in missing replicas. A replica is moved
//!   only if one machine has two and another has none.
//!
//! Reports from members only update the transfer table. [`Planner::plan`] derives pull commands and
//! catalog changes from it, and the caller sends the commands and proposes the changes to the Raft
//! log. A leader's log loses no proposal during its term, so the planner waits until its last
//! change is applied and then treats the catalog as authoritative. A new leader starts with an
//! empty planner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::client::Refusal;
use dlc_messages::sdfs::ReplicaChange;
use dlc_messages::timeouts::DETECTION_MAX;
use dlc_types::failpoints::Failpoint;
use dlc_types::{
    Blob, BlobId, DiskState, Health, LocatedBlob, Member, REPLICAS, ServerId, Time, UploadedFile,
    View, failpoints, is_shorter,
};

use crate::catalog::{Catalog, VersionRecord};
use crate::placement::{Candidates, Preference, Ring};
use crate::repair_progress::RepairProgress;
use crate::transfers::{Load, TransferState, TransferTable};

/// Maximum number of blobs in flight to one member for repair. Each pull has fixed costs: its
/// connections, its syncs, and a log entry.
pub(crate) const TARGET_BLOBS_MAX: usize = 256;
/// Maximum number of bytes in flight to one member for repair. A larger blob is pulled alone.
pub(crate) const TARGET_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of blobs that one call to [`Planner::plan`] checks, to bound its latency.
const CHECKS_PER_PLAN_MAX: usize = 1_000;
/// Maximum number of queued blobs for which one call to [`Planner::plan`] issues pulls.
const DEQUEUES_PER_PLAN_MAX: usize = 512;
/// Base timeout for a member to pull a replica, extended by the time that the member's in-flight
/// bytes take at [`BYTES_PER_SECOND_MIN`]. It is long enough for the leader to detect a dead or
/// unreachable member, or a stalled disk, before the pull times out.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(7);
const _: () = assert!(is_shorter(DETECTION_MAX, PULL_TIMEOUT));
/// The lowest transfer rate that the timeout of a pull allows for.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// A progress report keeps a member's pulls from timing out for this long. Reports are infrequent
/// on a slow link.
const PROGRESS_REPORT_TTL: Duration = Duration::from_secs(15);
/// Retransmission interval of pull commands for new files. A command or its reply may be lost.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// How long a member whose pull timed out is the last choice for new replicas, and how long a
/// file's only replica that was reported missing is not used. That replica stays in the catalog,
/// because the report may be stale.
const DISTRUST_PERIOD: Duration = Duration::from_secs(30);
/// Maximum exponent of the exponential backoff after a failed pull, which starts at one second.
const BACKOFF_EXPONENT_MAX: u32 = 6;

/// The blobs that each member must copy from other nodes.
pub type PullCommands = BTreeMap<ServerId, Vec<LocatedBlob>>;

/// The replica counts of an under-replicated version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The number of readable replicas on members that are not leaving, and whose disks do not
    /// hang.
    pub replicas: usize,
    /// The number of replicas that the version should have.
    pub target: usize,
}

/// The files that a client has uploaded and asked to commit, while they are being replicated.
#[derive(Clone, Debug)]
pub struct NewFiles {
    blobs: Vec<Blob>,
    resend_at: Time,
    /// The revision of the member list and [`Planner::new_blob_revision`] at the last check.
    last_check: Option<(u64, u64)>,
}

impl NewFiles {
    /// Returns when to call [`Planner::advance`] next.
    pub fn poll_timeout(&self) -> Time {
        self.last_check.map_or(Time(0), |_| self.resend_at)
    }
}

/// Plans the replication of new files and the repair of committed ones.
#[derive(Clone, Debug, Default)]
pub struct Planner {
    transfers: TransferTable,
    /// The blobs of all [`NewFiles`].
    new_blobs: BTreeSet<BlobId>,
    /// A counter that increases whenever the transfer state of a blob in `new_blobs` changes.
    new_blob_revision: u64,
    /// The revision of the member list at the last call of `plan`.
    view_number: u64,
    /// The health and reachability of each member at the last plan.
    members: BTreeMap<ServerId, (Health, bool)>,
    /// The catalog revision at the last plan. `None` forces a full scan.
    catalog_revision: Option<u64>,
    /// Committed blobs to recheck, in addition to all blobs from `scan_cursor` on.
    unchecked: BTreeSet<BlobId>,
    /// The next blob of the full scan of the catalog, or `None` if no scan is in progress.
    scan_cursor: Option<BlobId>,
    /// Under-replicated blobs, ordered by their replica count when they were checked.
    queue: BTreeSet<(usize, BlobId)>,
    /// Whether it may be possible to start copying one of the under-replicated blobs in `queue`.
    may_pull: bool,
    /// Until when each member counts as still receiving data, so that its transfers do not time
    /// out.
    progress_until: BTreeMap<ServerId, Time>,
    /// Until when each member is selected last because a pull timed out.
    timed_out: BTreeMap<ServerId, Time>,
    /// The members that are avoided for a failing disk, each with the catalog's newest blob when
    /// the failure began (`None` if there was none). Repair sends them no newer blobs.
    failing: BTreeMap<ServerId, Option<BlobId>>,
    repairs: RepairProgress,
}

impl Planner {
    /// Returns how the repairs of this term have progressed.
    pub fn repairs(&self) -> &RepairProgress {
        &self.repairs
    }

    /// Returns when to call [`Planner::handle_timeout`] and [`Planner::plan`] next.
    ///
    /// `is_settled` means that all catalog changes that were proposed to the Raft log have been
    /// applied, which planning requires.
    pub fn poll_timeout(&self, is_settled: bool) -> Option<Time> {
        let has_work = self.may_pull || self.scan_cursor.is_some() || !self.unchecked.is_empty();
        if is_settled && has_work {
            return Some(Time(0));
        }
        self.transfers.next_deadline().map(|(deadline, _, _)| *deadline)
    }

    /// Handles a progress report: `from` is still receiving replica data.
    pub fn handle_progress(&mut self, now: Time, from: ServerId) {
        self.progress_until.insert(from, now + PROGRESS_REPORT_TTL);
    }

    /// Expires pulls, backoffs and reports of lost replicas whose deadlines have passed.
    pub fn handle_timeout(&mut self, now: Time) {
        self.progress_until.retain(|_, until| *until > now);
        while let Some((_, blob, server)) =
            self.transfers.next_deadline().filter(|deadline| deadline.0 <= now).cloned()
        {
            let state = self.transfers.state(blob, &server);
            if let Some(TransferState::Pulling(_)) = state {
                if let Some(until) = self.progress_until.get(&server) {
                    self.transfers.set(blob, &server, state, *until);
                    continue;
                }
                self.timed_out.insert(server.clone(), now + DISTRUST_PERIOD);
            }
            let next_state = match state {
                // The report of the loss may have been stale, so the replica is trusted again.
                Some(TransferState::Lost) => None,
                _ => Some(TransferState::Deprioritized),
            };
            self.set_transfer(blob, &server, next_state, Time::MAX);
        }
        self.timed_out.retain(|_, until| *until > now);
    }

    /// Updates the transfer table, and schedules the blob for a check.
    fn set_transfer(
        &mut self,
        blob: BlobId,
        server: &ServerId,
        state: Option<TransferState>,
        deadline: Time,
    ) {
        self.transfers.set(blob, server, state, deadline);
        if self.new_blobs.contains(&blob) {
            self.new_blob_revision += 1;
        } else {
            self.unchecked.insert(blob);
            self.may_pull = !self.queue.is_empty();
        }
    }

    /// Handles a report that `from` has stored `blobs`.
    ///
    /// A delayed report could name a replica that no longer exists. So for a committed file, the
    /// report counts only if `from` has an outstanding pull of it, or no other replica is readable.
    pub fn handle_stored(
        &mut self,
        from: &ServerId,
        blobs: &[BlobId],
        catalog: &Catalog,
        view: &View,
    ) {
        for &blob in blobs {
            let is_pulling =
                matches!(self.transfers.state(blob, from), Some(TransferState::Pulling(_)));
            let is_last = |record| self.readable_holders(record, view).next().is_none();
            if self.new_blobs.contains(&blob) {
                // Members that could not reach any other holder may reach this one.
                self.transfers.remove_if(blob, |_, state| state == TransferState::Failed);
            } else if !is_pulling && !catalog.record(&blob).is_some_and(is_last) {
                continue;
            }
            self.set_transfer(blob, from, Some(TransferState::Stored), Time::MAX);
        }
    }

    /// Handles a report that `from` failed to pull `blobs`, or has lost them.
    pub fn handle_missing(
        &mut self,
        now: Time,
        from: &ServerId,
        blobs: &[BlobId],
        catalog: &Catalog,
    ) {
        for &blob in blobs {
            if self.new_blobs.contains(&blob) {
                self.set_transfer(blob, from, Some(TransferState::Failed), Time::MAX);
            } else if catalog.lists_replica(&blob, from) {
                self.set_transfer(blob, from, Some(TransferState::Lost), now + DISTRUST_PERIOD);
            } else if self.transfers.incoming(blob).any(|target| target == from) {
                let backoff = 1 << self.transfers.failures(blob, from).min(BACKOFF_EXPONENT_MAX);
                self.set_transfer(
                    blob,
                    from,
                    Some(TransferState::Failed),
                    now + Duration::from_secs(backoff),
                );
            }
        }
    }

    /// Selects up to `count` `allowed` members in addition to `holders`. Members that failed before
    /// are selected last.
    fn select_targets(
        &self,
        blob: &Blob,
        holders: &[&ServerId],
        ring: &Ring,
        allowed: impl Fn(&ServerId) -> bool,
        count: usize,
    ) -> Vec<ServerId> {
        let preference = |server: &ServerId| match self.transfers.state(blob.id, server) {
            _ if !allowed(server) => None,
            None if self.timed_out.contains_key(server) => Some(Preference::LastResort),
            None => Some(Preference::Normal),
            Some(TransferState::Deprioritized) => Some(Preference::LastResort),
            Some(_) => None,
        };
        let chosen =
            ring.select_targets(blob.name.as_str(), holders.iter().copied(), preference, count);
        chosen.into_iter().map(Member::server_id).collect()
    }

    /// Issues a pull command. Its deadline allows for all bytes in flight to `server`.
    fn issue_pull(
        &mut self,
        now: Time,
        server: ServerId,
        located: &LocatedBlob,
        pulls: &mut PullCommands,
    ) {
        let Blob { id, bytes, .. } = located.blob;
        let bytes_in_flight = self.transfers.load(&server).bytes + bytes;
        let deadline =
            now + PULL_TIMEOUT + Duration::from_secs(bytes_in_flight / BYTES_PER_SECOND_MIN);
        self.transfers.set(id, &server, Some(TransferState::Pulling(bytes)), deadline);
        pulls.entry(server).or_default().push(located.clone());
    }
}

/// Replication of new files.
impl Planner {
    /// Starts tracking the files of a commit, which are already stored on the replicas they list.
    pub fn add_new_files(&mut self, files: &[UploadedFile]) -> NewFiles {
        for UploadedFile { blob, replicas } in files {
            self.new_blobs.insert(blob.id);
            replicas.iter().for_each(|replica| {
                self.transfers.set(blob.id, replica, Some(TransferState::Stored), Time::MAX)
            });
        }
        let blobs = files.iter().map(|file| file.blob.clone()).collect();
        NewFiles { blobs, resend_at: Time(0), last_check: None }
    }

    /// Issues pull commands for the replicas that `files` still lack. Cheap if nothing has changed.
    ///
    /// Returns `None` while replication is in progress, and then the files with their holders, or
    /// the reason why one of them cannot get enough replicas.
    pub fn advance(
        &mut self,
        now: Time,
        files: &mut NewFiles,
        members: &Candidates,
        ring: &Ring,
        pulls: &mut PullCommands,
    ) -> Option<Result<Vec<UploadedFile>, Refusal>> {
        let current = Some((members.view.revision, self.new_blob_revision));
        let should_resend = files.resend_at <= now;
        if files.last_check == current && !should_resend {
            return None;
        }
        files.last_check = current;
        if should_resend {
            files.resend_at = now + RESEND_INTERVAL;
        }
        let mut replicated = Vec::new();
        let mut failure = None;
        for blob in &files.blobs {
            match self.advance_file(now, blob, members, ring, should_resend, pulls) {
                Ok(Some(file)) => replicated.push(file),
                // This file is not ready, but the later files need their pulls too.
                Ok(None) => {}
                Err(refusal) => {
                    failure = Some(refusal);
                    break;
                }
            }
        }
        let result = match failure {
            Some(refusal) => Err(refusal),
            None if replicated.len() < files.blobs.len() => return None,
            None => Ok(replicated),
        };
        for blob in &files.blobs {
            self.new_blobs.remove(&blob.id);
            self.transfers.remove_if(blob.id, |_, _| true);
        }
        self.may_pull = !self.queue.is_empty();
        Some(result)
    }

    /// Issues the pulls that one new file needs, and returns the file once it has enough replicas.
    ///
    /// Enough means a replica on every member that has the file or can store it, and on at least
    /// half of all members, both capped at the replication factor. Members that are avoided for a
    /// slow link or a failing disk are needed only to reach that half, or for a second replica.
    fn advance_file(
        &mut self,
        now: Time,
        blob: &Blob,
        members: &Candidates,
        ring: &Ring,
        should_resend: bool,
        pulls: &mut PullCommands,
    ) -> Result<Option<UploadedFile>, Refusal> {
        let stored =
            self.transfers.entries(blob.id).filter(|entry| entry.1 == TransferState::Stored);
        let replicas: Vec<ServerId> = stored.map(|entry| entry.0.clone()).collect();
        let located = LocatedBlob::from_holders(blob, &replicas, members.view);
        let state = |server: &ServerId| self.transfers.state(blob.id, server);
        let eligible = members
            .accepting()
            .filter(|server| matches!(state(server), None | Some(TransferState::Pulling(_))));
        let (unused, pulling): (Vec<ServerId>, Vec<ServerId>) =
            eligible.partition(|server| state(server).is_none());
        let replica_count = located.holders.len();
        let eligible = unused.len() + pulling.len();
        // The failpoint is a deliberate bug that only the simulator enables.
        let replication_factor =
            if failpoints::is_active(Failpoint::CommitUnderReplicated) { 1 } else { REPLICAS };
        let count_preferred = |servers: &[ServerId]| {
            servers.iter().filter(|server| !members.is_avoided(server)).count()
        };
        let minimum = members.write_quorum().max((replica_count + eligible).min(2));
        let required = (replica_count + count_preferred(&unused) + count_preferred(&pulling))
            .max(minimum)
            .min(replication_factor);
        if replica_count >= required {
            return Ok(Some(UploadedFile { blob: blob.clone(), replicas }));
        } else if replica_count == 0 {
            // No holder is alive, so the client must upload the file again.
            return Err(Refusal::UnknownUpload);
        } else if eligible == 0 {
            return Err(Refusal::TooFewReplicas {
                name: blob.name.clone(),
                stored: replica_count as u64,
                wanted: required as u64,
            });
        }
        let holders = Vec::from_iter(replicas.iter().chain(&pulling));
        let count = required.saturating_sub(replica_count + count_preferred(&pulling));
        for server in
            self.select_targets(blob, &holders, ring, |candidate| unused.contains(candidate), count)
        {
            self.issue_pull(now, server, &located, pulls);
        }
        if should_resend {
            for server in pulling {
                pulls.entry(server).or_default().push(located.clone());
            }
        }
        Ok(None)
    }
}

/// Repair of committed files. These decisions are valid only while none of the planner's changes is
/// pending in the log.
impl Planner {
    /// Adds commands to copy missing replicas to `pulls`, and returns the catalog changes to
    /// propose to the Raft log. Cheap if nothing has changed.
    #[must_use]
    pub fn plan(
        &mut self,
        now: Time,
        catalog: &Catalog,
        members: &Candidates,
        pulls: &mut PullCommands,
    ) -> Vec<ReplicaChange> {
        self.mark_changed(catalog, members);
        // A timeout of `Time(0)` means that there is work to do now.
        if self.poll_timeout(true) != Some(Time(0)) {
            return Vec::new();
        }
        let ring = Ring::new(members.view, members.unreachable);
        let mut blobs: BTreeSet<BlobId> =
            std::iter::from_fn(|| self.unchecked.pop_first()).take(CHECKS_PER_PLAN_MAX).collect();
        if let Some(first) = self.scan_cursor {
            let mut rest = catalog.records_from(first).map(|record| record.blob.id);
            blobs.extend(rest.by_ref().take(CHECKS_PER_PLAN_MAX - blobs.len()));
            self.scan_cursor = rest.next();
        }
        let changes = blobs
            .into_iter()
            .filter_map(|blob| self.check_blob(now, blob, catalog, members.view, &ring));
        let changes: Vec<ReplicaChange> = changes.collect();
        if std::mem::take(&mut self.may_pull) {
            // Skip the changed blobs: their new replicas have left the transfer table but are not
            // in the catalog yet.
            let changed = changes.iter().map(|change| change.blob).collect();
            self.pull_queued(now, catalog, members, &ring, &changed, pulls);
        }
        changes
    }

    /// Marks the blobs that changed in the catalog for a check, or all blobs if the members
    /// changed.
    fn mark_changed(&mut self, catalog: &Catalog, members: &Candidates) {
        let is_reachable = |server: &ServerId| !members.unreachable.contains(server);
        if self.view_number != members.view.revision
            || self.members.iter().any(|(server, known)| known.1 != is_reachable(server))
        {
            // A suspicion changes the view but no replica count, so it triggers no scan.
            let describe = |member: &Member| {
                (member.server_id(), (member.health, is_reachable(&member.server_id())))
            };
            let current = members.view.storage_nodes().map(describe).collect();
            if self.members != current {
                self.catalog_revision = None;
            }
            self.view_number = members.view.revision;
            self.members = current;
            let failing = self.members.iter().filter(|(server, known)| {
                known.0.disk == DiskState::Failing && members.is_avoided(server)
            });
            let since = |server: &ServerId| {
                self.failing.get(server).copied().unwrap_or_else(|| catalog.newest_blob())
            };
            self.failing = failing.map(|(server, _)| (server.clone(), since(server))).collect();
        }
        let last_revision = self.catalog_revision.replace(catalog.revision());
        match last_revision.and_then(|revision| catalog.changed_since(revision)) {
            Some(changed) => self.unchecked.extend(changed),
            None => {
                self.unchecked.extend(self.transfers.blobs());
                self.scan_cursor = catalog.records().next().map(|record| record.blob.id);
            }
        }
    }

    /// Returns the change that the replica set of `blob` needs, or queues it if it is
    /// under-replicated.
    fn check_blob(
        &mut self,
        now: Time,
        blob: BlobId,
        catalog: &Catalog,
        view: &View,
        ring: &Ring,
    ) -> Option<ReplicaChange> {
        let Some(record) = catalog.record(&blob) else {
            self.transfers.remove_if(blob, |_, _| !self.new_blobs.contains(&blob));
            return None;
        };
        // Drop stale entries: only a listed replica can be lost, and only an unlisted one pulled.
        self.transfers.remove_if(blob, |server, state| {
            view.live_member(server).is_none()
                || record.replicas.contains(server) != (state == TransferState::Lost)
        });
        let servers_in = |expected| {
            Vec::from_iter(
                self.transfers
                    .entries(blob)
                    .filter(|entry| entry.1 == expected)
                    .map(|entry| entry.0.clone()),
            )
        };
        let add = servers_in(TransferState::Stored);
        let lost = servers_in(TransferState::Lost);
        let counted: Vec<&ServerId> = self.counted_holders(record, view).collect();
        let remove: Vec<ServerId> = if !add.is_empty() {
            self.repairs.record(now, add.len() as u64, record.blob.bytes);
            self.transfers.remove_if(blob, |_, state| state == TransferState::Stored);
            // New replicas replace those of dead members.
            let dead = record.replicas.iter().filter(|replica| view.live_member(replica).is_none());
            dead.take((record.replicas.len() + add.len()).saturating_sub(REPLICAS).min(add.len()))
                .cloned()
                .collect()
        } else if !lost.is_empty() && self.readable_holders(record, view).next().is_some() {
            lost
        } else if counted.len() > REPLICAS {
            // Keep the replicas that placement would select for a new file.
            let retained = ring.select_targets(
                record.blob.name.as_str(),
                [],
                |server| counted.contains(&server).then_some(Preference::Normal),
                REPLICAS,
            );
            counted
                .into_iter()
                .filter(|server| retained.iter().all(|other| other.server_id() != **server))
                .cloned()
                .collect()
        } else {
            if self.pulls_needed(record, view, ring) > 0 {
                self.queue.insert((counted.len(), blob));
                self.may_pull = true;
            } else if self.transfers.incoming(blob).next().is_none() {
                self.transfers.remove_if(blob, |_, state| state != TransferState::Lost);
            }
            return None;
        };
        Some(ReplicaChange { blob, add, remove })
    }

    /// Issues pull commands for queued blobs, up to each member's in-flight limits.
    fn pull_queued(
        &mut self,
        now: Time,
        catalog: &Catalog,
        members: &Candidates,
        ring: &Ring,
        changed: &BTreeSet<BlobId>,
        pulls: &mut PullCommands,
    ) {
        // Refill a member only when half of its in-flight limit is free. Smaller refills would cost
        // a scan of the queue for every few replicas.
        let mut idle = BTreeSet::new();
        for server in members.accepting() {
            let Load { blobs, bytes } = self.transfers.load(&server);
            if blobs <= TARGET_BLOBS_MAX / 2 && bytes <= TARGET_BYTES_MAX / 2 {
                idle.insert(server);
            }
        }
        if idle.is_empty() {
            return;
        }
        let queued = self.queue.iter().take(DEQUEUES_PER_PLAN_MAX);
        for entry @ (_, blob) in queued.copied().collect::<Vec<_>>() {
            let mut must_wait = false;
            if !changed.contains(&blob)
                && let Some(record) = catalog.record(&blob)
            {
                for server in self.repair_targets(record, members, ring) {
                    let Load { blobs, bytes } = self.transfers.load(&server);
                    let fits = blobs == 0
                        || blobs < TARGET_BLOBS_MAX
                            && bytes + record.blob.bytes <= TARGET_BYTES_MAX;
                    if fits && idle.contains(&server) {
                        let located = LocatedBlob::from_holders(
                            &record.blob,
                            self.readable_holders(record, members.view),
                            members.view,
                        );
                        self.issue_pull(now, server, &located, pulls);
                    } else {
                        must_wait = true;
                    }
                }
            }
            // Dequeue blobs that no member can take, to avoid head-of-line blocking. They are
            // rechecked when that may have changed.
            if !must_wait {
                self.queue.remove(&entry);
                self.may_pull = !self.queue.is_empty();
            }
        }
    }

    /// Selects the members for the replicas that `record` lacks.
    fn repair_targets(
        &self,
        record: &VersionRecord,
        members: &Candidates,
        ring: &Ring,
    ) -> Vec<ServerId> {
        let holders: Vec<&ServerId> = self
            .counted_holders(record, members.view)
            .chain(self.transfers.incoming(record.blob.id))
            .collect();
        // `used` has one entry per replica. If there are enough, the pull only moves a replica,
        // which helps only if the target machine has none. A deprioritized target is ruled out too,
        // because its new replica would at once be removed as surplus.
        let used = ring.machines_of(holders.iter().copied());
        let is_move = used.len() >= desired_replicas(members.view);
        let is_on_unused_machine = |server: &ServerId| {
            ring.machines_of([server]).iter().all(|machine| !used.contains(machine))
        };
        let is_preferred = |server: &ServerId| {
            members.view.live_member(server).is_some_and(|member| !ring.is_deprioritized(member))
        };
        let allowed = |server: &ServerId| {
            let predates_failure =
                self.failing.get(server).is_none_or(|newest| Some(record.blob.id) <= *newest);
            members.accepts_replicas(server)
                && predates_failure
                && !record.replicas.contains(server)
                && (!is_move || is_on_unused_machine(server) && is_preferred(server))
        };
        self.select_targets(
            &record.blob,
            &holders,
            ring,
            allowed,
            self.pulls_needed(record, members.view, ring),
        )
    }

    /// Returns how many more nodes should copy this file version, or 0 if no replica is readable.
    /// If there are enough replicas but some share a machine, this is the number of replicas to
    /// move to machines without a replica.
    fn pulls_needed(&self, record: &VersionRecord, view: &View, ring: &Ring) -> usize {
        // `used` has one entry per replica at first, and one per machine after `dedup`.
        let mut used = ring.machines_of(
            self.counted_holders(record, view).chain(self.transfers.incoming(record.blob.id)),
        );
        let is_readable = self.readable_holders(record, view).next().is_some();
        let desired = if is_readable { desired_replicas(view) } else { 0 };
        if used.len() < desired {
            return desired - used.len();
        }
        used.sort();
        used.dedup();
        let unused = ring.machines.iter().filter(|machine| !used.contains(machine)).count();
        // Spread the replicas over `desired` machines, as far as unused machines exist. Counting
        // machines instead of replicas keeps a surplus replica from causing further moves.
        unused.min(desired.saturating_sub(used.len()))
    }

    /// Returns whether `from` may delete its replica: it is neither listed in the catalog nor about
    /// to be, and the version is fully replicated without it.
    pub fn may_release(&self, from: &ServerId, record: &VersionRecord, view: &View) -> bool {
        let is_holder = record
            .replicas
            .iter()
            .chain(self.transfers.incoming(record.blob.id))
            .any(|target| target == from);
        !is_holder && self.shortage(record, view).is_none()
    }

    /// Returns the replica counts of a version if it is under-replicated.
    pub fn shortage(&self, record: &VersionRecord, view: &View) -> Option<Shortage> {
        let replicas = self.counted_holders(record, view).count();
        let target = desired_replicas(view);
        (replicas < target).then_some(Shortage { replicas, target })
    }

    /// Iterates over the listed holders that are live and have not reported their replica lost.
    pub fn readable_holders<'a>(
        &self,
        record: &'a VersionRecord,
        view: &View,
    ) -> impl Iterator<Item = &'a ServerId> {
        let live = record.replicas.iter().filter(|server| view.live_member(server).is_some());
        live.filter(|server| {
            self.transfers.state(record.blob.id, server) != Some(TransferState::Lost)
        })
    }

    /// Iterates over the holders whose replicas count toward the replication factor: live storage
    /// nodes that are not leaving, have not reported the replica lost, and whose disks do not hang.
    fn counted_holders<'a>(
        &self,
        record: &'a VersionRecord,
        view: &View,
    ) -> impl Iterator<Item = &'a ServerId> {
        self.readable_holders(record, view)
            .filter(|holder| view.live_member(holder).is_some_and(Member::retains_replicas))
    }
}

/// Returns the replication factor, capped at the number of storage nodes that are not leaving, and
/// whose disks do not hang.
pub fn desired_replicas(view: &View) -> usize {
    view.members.values().filter(|member| member.retains_replicas()).take(REPLICAS).count()
}
