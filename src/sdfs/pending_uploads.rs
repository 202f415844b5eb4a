//! The leader's table of uploads that have begun and are not committed yet.
//!
//! It is volatile: each term starts with an empty table. Uploads of a former leader are unknown
//! here, and their clients start over. Decides: blob ids, targets, and when an upload is abandoned.
//! Leaves to others: whether enough copies are on disk (`planner`), the version (the catalog assigns it),
//! and repeated commands (`coordinator::commands` answers them from the applied state).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::client::{PUT_FILES_MAX, Placement, Refusal};
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::types::{BlobId, FileName, Member, Server, Term, Time, View, WallTime};

use crate::placement::{Candidates, Ring};
use crate::upload::too_many_files;

/// Maximum number of pending uploads. Further ones are refused as `Busy`.
pub const PENDING_MAX: usize = 200_000;
/// An upload is abandoned after this time. Usually the node of a client that is gone reports that earlier.
pub const UPLOAD_MAX: Duration = Duration::from_secs(24 * 3600);

/// A member that did not store what a client sent is chosen last for this long. Clients may be unable to reach it, or
/// its disk is slow.
const MISSED_TIME: Duration = Duration::from_secs(10);

/// Further targets, in case that one fails.
const SPARES: usize = 1;

/// Identifies a `PutBegin`: the node that forwards it, and that node's token for it.
pub type BeginId = (Server, u64);

#[derive(Clone, Debug)]
struct PendingUpload {
    name: FileName,
    /// The request that began it.
    begun_by: BeginId,
    /// When the node that forwards for the client joined. If that node has restarted since, the
    /// client is gone.
    joined: WallTime,
    /// The first `copies` of them are to have a copy.
    targets: Vec<Server>,
    copies: usize,
    expires: Time,
    /// The client has sent everything, and wants it to be committed.
    committing: bool,
}

#[derive(Clone, Debug, Default)]
pub struct PendingUploads {
    term: Term,
    counter: u64,
    pending: BTreeMap<BlobId, PendingUpload>,
    /// The targets that did not store an upload, until [`MISSED_TIME`] is over.
    missed: BTreeMap<Server, Time>,
    /// The replies to each `PutBegin`. A reply is forgotten when one of its uploads ends: by
    /// then its client has it, or is gone.
    begun: BTreeMap<BeginId, Vec<Placement>>,
    /// No upload expires before this.
    next_expiry: Option<Time>,
}

impl PendingUploads {
    pub fn new(term: Term) -> PendingUploads {
        PendingUploads { term, ..PendingUploads::default() }
    }

    /// Whether this leader has issued the id `blob`.
    pub fn has_issued(&self, blob: &BlobId) -> bool {
        blob.term == self.term && blob.counter < self.counter
    }

    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.pending.len()
    }

    /// Whether this upload is pending.
    pub fn has(&self, blob: &BlobId) -> bool {
        self.pending.contains_key(blob)
    }

    /// Members that have just failed to store an upload, as far as clients could tell. They should be chosen last.
    pub fn missed(&self) -> impl Iterator<Item = &Server> {
        self.missed.keys()
    }

    /// Begins uploads of `names`: a blob id and up to [`FileName::replicas`] targets for each, with a spare one. The targets
    /// that have `failed` in an earlier attempt come last.
    ///
    /// A repeated request gets the same reply and begins nothing new. If the repetition arrives
    /// after one of the uploads has ended, it begins new ones, which nobody uses and which
    /// expire.
    ///
    /// Errors: `Failed` if fewer than half of the members have a disk that takes copies,
    /// `BadArgument` for too many names, `Busy`
    /// if too many uploads are pending or the forwarding node is not a live member.
    pub fn begin(
        &mut self,
        now: Time,
        names: Vec<FileName>,
        failed: Vec<Server>,
        begin_id: &BeginId,
        members: &Candidates,
    ) -> Result<Vec<Placement>, Refusal> {
        if let Some(placements) = self.begun.get(begin_id) {
            return Ok(placements.clone());
        }
        if names.len() > PUT_FILES_MAX {
            return Err(too_many_files());
        }
        let member = members.view.server(&begin_id.0).ok_or(Refusal::Busy)?;
        if self.pending.len() + names.len() > PENDING_MAX {
            return Err(Refusal::Busy);
        }
        if members.open().count() < members.half() {
            let all = members.view.members.values();
            let closed = all.filter(|it| !members.is_open(&it.server()));
            let closed: Vec<&str> = closed.map(|it| it.node.as_str()).collect();
            return Err(Refusal::Failed(format!(
                "fewer than half of the nodes can store files: {} are full, hang, or cannot be reached. \
                 `list_mem` shows why. Mend that, or add a node",
                closed.join(", ")
            )));
        }
        self.miss(now, failed.into_iter().filter(|it| members.view.server(it).is_some()));
        let last = self.missed.keys().cloned().collect();
        let ring = Ring::new(members.view, &last);
        // No slow link lies between a client and its own node.
        let is_near = |server: &Server| *server == begin_id.0 && member.condition.is_slow;
        let is_target =
            |it: &Server| members.is_open(it) && (!members.is_avoided(it) || is_near(it));
        let mut placements = Vec::with_capacity(names.len());
        for name in names {
            let blob = BlobId { term: self.term, counter: self.counter };
            self.counter += 1;
            let is_open = |server: &Server| is_target(server).then_some(false);
            let targets = ring.targets(name.as_str(), [], is_open, name.replicas() + SPARES);
            let mut targets: Vec<Member> = targets.into_iter().cloned().collect();
            let copies = name.replicas().min(targets.len());
            // The client sends the file to the first one, and its own node is the nearest.
            targets[..copies].sort_by_key(|target| target.server() != begin_id.0);
            let pending = PendingUpload {
                name,
                begun_by: begin_id.clone(),
                joined: member.joined,
                targets: targets.iter().map(Member::server).collect(),
                copies,
                expires: now + UPLOAD_MAX,
                committing: false,
            };
            self.pending.insert(blob, pending);
            let copies = copies as u8;
            placements.push(Placement { blob, targets, copies });
        }
        if !placements.is_empty() {
            self.begun.insert(begin_id.clone(), placements.clone());
        }
        self.next_expiry.get_or_insert(now + UPLOAD_MAX);
        Ok(placements)
    }

    /// The client has sent `files`. They cannot be abandoned until [`PendingUploads::finished`] is called. If the
    /// leadership is lost, the whole table is dropped.
    ///
    /// Errors: `UnknownUpload` if one of them is not pending under its name, or names a replica that is none of its
    /// targets. Nothing changes then.
    pub fn commit(&mut self, now: Time, files: &[UploadedFile]) -> Result<(), Refusal> {
        let is_known = |file: &UploadedFile| {
            let upload = self.pending.get(&file.blob.id);
            let upload = upload.filter(|upload| upload.name == file.blob.name);
            upload.is_some_and(|upload| file.replicas.iter().all(|it| upload.targets.contains(it)))
        };
        if !files.iter().all(is_known) {
            return Err(Refusal::UnknownUpload);
        }
        let mut missed = BTreeSet::new();
        for file in files {
            if let Some(upload) = self.pending.get_mut(&file.blob.id) {
                upload.committing = true;
                let targets = upload.targets[..upload.copies].iter();
                missed.extend(targets.filter(|it| !file.replicas.contains(it)).cloned());
            }
        }
        self.miss(now, missed);
        Ok(())
    }

    /// These targets did not store an upload.
    fn miss(&mut self, now: Time, servers: impl IntoIterator<Item = Server>) {
        self.missed.retain(|_, until| *until > now);
        self.missed.extend(servers.into_iter().map(|it| (it, now + MISSED_TIME)));
    }

    /// The members changed. Abandons the uploads whose clients were connected to a node that is
    /// gone or has restarted.
    pub fn handle_view(&mut self, view: &View) {
        self.abandon(|it| view.server(&it.begun_by.0).is_none_or(|node| node.joined != it.joined));
    }

    /// These uploads are committed, or were refused.
    pub fn finished(&mut self, blobs: &[BlobId]) {
        for upload in blobs.iter().filter_map(|blob| self.pending.remove(blob)) {
            self.begun.remove(&upload.begun_by);
        }
    }

    /// The client abandons these uploads. Those that are being committed stay.
    pub fn abort(&mut self, blobs: &[BlobId]) {
        let is_idle = |blob: &BlobId| self.pending.get(blob).is_some_and(|it| !it.committing);
        self.finished(&blobs.iter().copied().filter(is_idle).collect::<Vec<_>>());
    }

    /// Abandons the uploads that have taken longer than [`UPLOAD_MAX`].
    pub fn handle_timeout(&mut self, now: Time) {
        if self.next_expiry.is_some_and(|due| due <= now) {
            self.abandon(|upload| upload.expires <= now);
            let waiting = self.pending.values().filter(|upload| !upload.committing);
            self.next_expiry = waiting.map(|upload| upload.expires).min();
        }
    }

    pub fn poll_timeout(&self) -> Option<Time> {
        self.next_expiry
    }

    fn abandon(&mut self, is_gone: impl Fn(&PendingUpload) -> bool) {
        for (_, upload) in self.pending.extract_if(.., |_, it| !it.committing && is_gone(it)) {
            self.begun.remove(&upload.begun_by);
        }
    }
}
