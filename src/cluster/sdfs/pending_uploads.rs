//! The leader's table of uploads that have begun but are not yet committed.
//!
//! An upload's *forwarding node* is the node to which the client is connected, and which passes the
//! client's requests to the leader.
//!
//! The table assigns blob ids and targets, and expires abandoned uploads. The table is volatile:
//! each term starts with an empty one, and clients restart the uploads that began under an earlier
//! leader.
//!
//! The planner decides when a file has enough replicas, the catalog assigns its version, and
//! `dlc_node::coordinator::commands` deduplicates retried commits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::client::{PUT_FILES_MAX, Refusal};
use dlc_messages::peer::ForwardId;
use dlc_messages::sdfs::Placement;
use dlc_types::{
    BlobId, FileName, Member, REPLICAS, ServerId, Term, Time, UploadedFile, View, WallTime,
};

use crate::placement::{Candidates, Preference, Ring};

/// Maximum number of pending uploads. Further ones are refused as `Busy`.
pub(crate) const PENDING_MAX: usize = 200_000;
/// Time after which an upload is abandoned. Usually the client's node reports a disconnect sooner.
pub(crate) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// How long a member that failed to store an upload is the last choice for new replicas. It may be
/// unreachable for clients, or have a slow disk.
const FAILED_TARGET_PENALTY: Duration = Duration::from_secs(10);

/// Number of extra nodes that an upload may use if one of its chosen nodes fails.
const SPARES: usize = 1;

#[derive(Clone, Debug)]
struct PendingUpload {
    name: FileName,
    /// The request that started the upload.
    begun_by: ForwardId,
    /// Join time of the node to which the client is connected. If it changes, the node has
    /// restarted and the client is gone.
    joined: WallTime,
    /// The first `replica_count` targets should store the file. The others are spares.
    targets: Vec<ServerId>,
    replica_count: usize,
    expires: Time,
    /// Whether the client has sent all data and requested the commit.
    committing: bool,
}

/// The uploads in progress in one leader's term.
#[derive(Clone, Debug, Default)]
pub struct PendingUploads {
    term: Term,
    /// The number of blob ids that were issued in this term.
    counter: u64,
    pending: BTreeMap<BlobId, PendingUpload>,
    /// Targets that failed to store an upload, and when their [`FAILED_TARGET_PENALTY`] ends.
    failed_targets: BTreeMap<ServerId, Time>,
    /// Cached replies that make `PutBegin` idempotent. A reply is evicted when one of its uploads
    /// ends, because by then the client has received it or is gone.
    cached_replies: BTreeMap<ForwardId, Vec<Placement>>,
    /// A lower bound of the expiry times of the pending uploads.
    next_expiry: Option<Time>,
}

impl PendingUploads {
    /// Creates an empty table for the leader of `term`.
    pub fn new(term: Term) -> PendingUploads {
        PendingUploads { term, ..PendingUploads::default() }
    }

    /// Returns an id that no other file of the cluster has. Ids increase.
    pub fn issue_id(&mut self) -> BlobId {
        self.counter += 1;
        BlobId { term: self.term, counter: self.counter - 1 }
    }

    /// Returns whether this leader issued the id `blob`.
    pub fn has_issued(&self, blob: &BlobId) -> bool {
        blob.term == self.term && blob.counter < self.counter
    }

    /// Returns the number of pending uploads.
    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.pending.len()
    }

    /// Returns whether the upload of `blob` is pending.
    pub fn contains(&self, blob: &BlobId) -> bool {
        self.pending.contains_key(blob)
    }

    /// Iterates over the members that recently failed to store an upload, according to clients.
    /// They should be the last choice for new replicas.
    pub fn failed_targets(&self) -> impl Iterator<Item = &ServerId> {
        self.failed_targets.keys()
    }

    /// Begins an upload for each of `names`, and returns its blob id and its targets, the nodes
    /// that should store it.
    ///
    /// Each file gets up to [`REPLICAS`] targets, plus a spare. Targets that `failed`
    /// in an earlier attempt are selected last.
    ///
    /// A retried request gets the cached reply. If the retry arrives after one of its uploads has
    /// ended, it begins new uploads, which stay unused and expire.
    ///
    /// # Errors
    ///
    /// - [`Refusal::TooManyFiles`] if there are too many names.
    /// - [`Refusal::Busy`] if too many uploads are pending, or the forwarding node is not a live
    ///   member.
    /// - [`Refusal::NoWriteQuorum`] if fewer than half of the members can store replicas.
    pub fn begin(
        &mut self,
        now: Time,
        names: Vec<FileName>,
        failed: Vec<ServerId>,
        begin_id: &ForwardId,
        members: &Candidates,
    ) -> Result<Vec<Placement>, Refusal> {
        if let Some(placements) = self.cached_replies.get(begin_id) {
            return Ok(placements.clone());
        }
        if names.len() > PUT_FILES_MAX {
            return Err(Refusal::TooManyFiles { files: names.len(), limit: PUT_FILES_MAX });
        }
        let member = members.view.live_member(&begin_id.server).ok_or(Refusal::Busy)?;
        if self.pending.len() + names.len() > PENDING_MAX {
            return Err(Refusal::Busy);
        }
        if members.accepting().count() < members.write_quorum() {
            let all = members.view.storage_nodes();
            let unavailable = all.filter(|member| !members.accepts_replicas(&member.server_id()));
            return Err(Refusal::NoWriteQuorum(
                unavailable.map(|member| member.node.clone()).collect(),
            ));
        }
        self.penalize(
            now,
            failed.into_iter().filter(|server| members.view.live_member(server).is_some()),
        );
        let deprioritized = self.failed_targets.keys().cloned().collect();
        let ring = Ring::new(members.view, &deprioritized);
        // Nodes with a slow network link are normally avoided. The client's own node is exempt,
        // because the client reaches it without crossing that link.
        let is_local = |server: &ServerId| *server == begin_id.server && member.health.is_slow;
        let is_target = |replica: &ServerId| {
            members.accepts_replicas(replica) && (!members.is_avoided(replica) || is_local(replica))
        };
        let mut placements = Vec::with_capacity(names.len());
        for name in names {
            let blob = self.issue_id();
            let preference = |server: &ServerId| is_target(server).then_some(Preference::Normal);
            let targets = ring.select_targets(name.as_str(), [], preference, REPLICAS + SPARES);
            let mut targets: Vec<Member> = targets.into_iter().cloned().collect();
            let replica_count = REPLICAS.min(targets.len());
            // The client sends to the first target of the chain, so put its own node first.
            targets[..replica_count].sort_by_key(|target| target.server_id() != begin_id.server);
            let pending = PendingUpload {
                name,
                begun_by: begin_id.clone(),
                joined: member.joined,
                targets: targets.iter().map(Member::server_id).collect(),
                replica_count,
                expires: now + UPLOAD_TIMEOUT,
                committing: false,
            };
            self.pending.insert(blob, pending);
            let replica_count = replica_count as u8;
            placements.push(Placement { blob, targets, replicas: replica_count });
        }
        if !placements.is_empty() {
            self.cached_replies.insert(begin_id.clone(), placements.clone());
        }
        self.next_expiry.get_or_insert(now + UPLOAD_TIMEOUT);
        Ok(placements)
    }

    /// Marks `files` as committing, which exempts them from expiry until
    /// [`PendingUploads::finish`].
    ///
    /// If leadership is lost in between, the whole table is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::UnknownUpload`], and changes nothing, if a file is not pending under its
    /// name or lists a replica that is not one of its targets.
    pub fn commit(&mut self, now: Time, files: &[UploadedFile]) -> Result<(), Refusal> {
        for file in files {
            let upload = self.pending.get(&file.blob.id).ok_or(Refusal::UnknownUpload)?;
            let is_on_targets =
                file.replicas.iter().all(|replica| upload.targets.contains(replica));
            if upload.name != file.blob.name || !is_on_targets {
                return Err(Refusal::UnknownUpload);
            }
        }
        let mut failed_targets = BTreeSet::new();
        for file in files {
            if let Some(upload) = self.pending.get_mut(&file.blob.id) {
                upload.committing = true;
                let targets = upload.targets[..upload.replica_count].iter();
                failed_targets
                    .extend(targets.filter(|target| !file.replicas.contains(target)).cloned());
            }
        }
        self.penalize(now, failed_targets);
        Ok(())
    }

    /// Records that `servers` failed to store an upload.
    fn penalize(&mut self, now: Time, servers: impl IntoIterator<Item = ServerId>) {
        self.failed_targets.retain(|_, until| *until > now);
        self.failed_targets
            .extend(servers.into_iter().map(|target| (target, now + FAILED_TARGET_PENALTY)));
    }

    /// Abandons the uploads whose client was connected to a node that is no longer in `view` or has
    /// restarted.
    pub fn handle_view(&mut self, view: &View) {
        self.abandon(|upload| {
            view.live_member(&upload.begun_by.server)
                .is_none_or(|node| node.joined != upload.joined)
        });
    }

    /// Removes uploads that were committed or refused.
    pub fn finish(&mut self, blobs: &[BlobId]) {
        for blob in blobs {
            if let Some(upload) = self.pending.remove(blob) {
                self.cached_replies.remove(&upload.begun_by);
            }
        }
    }

    /// Aborts uploads at the client's request, except those that are being committed.
    pub fn abort(&mut self, blobs: &[BlobId]) {
        let is_idle =
            |blob: &BlobId| self.pending.get(blob).is_some_and(|upload| !upload.committing);
        self.finish(&blobs.iter().copied().filter(is_idle).collect::<Vec<_>>());
    }

    /// Abandons the uploads that have taken longer than [`UPLOAD_TIMEOUT`].
    pub fn handle_timeout(&mut self, now: Time) {
        if self.next_expiry.is_some_and(|due| due <= now) {
            self.abandon(|upload| upload.expires <= now);
            let waiting = self.pending.values().filter(|upload| !upload.committing);
            self.next_expiry = waiting.map(|upload| upload.expires).min();
        }
    }

    /// Returns when to call [`PendingUploads::handle_timeout`] next.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.next_expiry
    }

    fn abandon(&mut self, is_gone: impl Fn(&PendingUpload) -> bool) {
        for (_, upload) in
            self.pending.extract_if(.., |_, upload| !upload.committing && is_gone(upload))
        {
            self.cached_replies.remove(&upload.begun_by);
        }
    }
}
