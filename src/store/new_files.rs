//! Makes the copies that new files lack before the catalog lists them.
//!
//! What one node cannot reach, another one can. A client names the nodes that have a file, and other members
//! copy it from these. A member that failed tries again as soon as another node has a copy.
//!
//! Decides: which members copy a file, and when it has enough copies (P3). Leaves to others: sending the
//! orders and proposing the files (`coordinator`), and the copies of listed files (`repair`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::placement::{Candidates, Ring};
use crate::planted::{self, Bug};
use crate::types::{BlobId, Member, Server, Time};
use crate::wire::client::Refusal;
use crate::wire::store::{Located, UploadedFile};

/// An order without an answer fails after this time, in addition to the time that the bytes take. By then the
/// leader knows of a member that has died, cannot be reached, or has a disk that hangs.
const ORDER_TIME: Duration = Duration::from_secs(7);
/// Slowest transfer that the timeout allows for, in bytes per second.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Orders are repeated after this time, because they or their answers may be lost.
const REPEAT: Duration = Duration::from_secs(1);

/// What to do for the files of a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Order each of these members to copy these files.
    Copying(BTreeMap<Server, Vec<Located>>),
    Complete(Vec<UploadedFile>),
    /// A file has too few copies, and no other member can take one.
    Failed(Refusal),
}

#[derive(Clone, Debug)]
struct NewFile {
    file: UploadedFile,
    /// The servers with a copy on disk.
    holders: BTreeSet<Server>,
    /// The members that were asked for a copy, and when they have failed: [`FAILED`] if they said so.
    asked: BTreeMap<Server, Time>,
}

const FAILED: Time = Time(0);

/// The files of one commit.
#[derive(Clone, Debug)]
pub struct NewFiles {
    files: Vec<NewFile>,
    /// No file is checked before this time, unless the members change.
    due: Time,
    repeat_at: Time,
    /// The number of the view at the last check.
    view: u64,
}

impl NewFiles {
    pub fn new(files: Vec<UploadedFile>) -> NewFiles {
        let new = |file: UploadedFile| NewFile {
            holders: file.replicas.iter().cloned().collect(),
            asked: BTreeMap::new(),
            file,
        };
        NewFiles {
            files: files.into_iter().map(new).collect(),
            due: Time(0),
            repeat_at: Time(0),
            view: 0,
        }
    }

    /// `from` has copies of these blobs on disk, with the right digests.
    pub fn handle_stored(&mut self, from: &Server, blobs: &[BlobId]) {
        for new in self.among(blobs) {
            new.holders.insert(from.clone());
            // The members that reached no other holder may reach this one.
            new.asked.retain(|_, until| *until != FAILED);
        }
    }

    /// `from` could not copy these blobs, or has lost them.
    pub fn handle_missing(&mut self, from: &Server, blobs: &[BlobId]) {
        for new in self.among(blobs) {
            new.holders.remove(from);
            new.asked.insert(from.clone(), FAILED);
        }
    }

    /// The files with these blobs, which are checked at once.
    fn among(&mut self, blobs: &[BlobId]) -> impl Iterator<Item = &mut NewFile> {
        let blobs: BTreeSet<&BlobId> = blobs.iter().collect();
        if self.files.iter().any(|new| blobs.contains(&new.file.blob.id)) {
            self.due = Time(0);
        }
        let files = self.files.iter_mut();
        files.filter(move |new| blobs.contains(&new.file.blob.id))
    }

    /// When to call [`NewFiles::advance`] if nothing happens.
    pub fn poll_timeout(&self) -> Time {
        self.due
    }

    /// Chooses members for the missing copies. Cheap if nothing has changed.
    pub fn advance(&mut self, now: Time, members: &Candidates) -> Progress {
        let mut orders: BTreeMap<Server, Vec<Located>> = BTreeMap::new();
        if now < self.due && self.view == members.view.number {
            return Progress::Copying(orders);
        }
        let is_repeated = self.repeat_at <= now;
        if is_repeated {
            self.repeat_at = now + REPEAT;
        }
        (self.due, self.view) = (self.repeat_at, members.view.number);
        let bytes: u64 = self.files.iter().map(|new| new.file.blob.bytes).sum();
        let deadline = now + ORDER_TIME + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        // Most commits need none.
        let mut ring = None;
        for new in &mut self.files {
            let able = new.able(now, members);
            let missing = match new.missing(&able, members) {
                Ok(0) => continue,
                Ok(missing) => missing,
                Err(refusal) => return Progress::Failed(refusal),
            };
            let ring = ring.get_or_insert_with(|| Ring::new(members.view, &members.last));
            let (asked, others): (Vec<Server>, Vec<Server>) =
                able.into_iter().partition(|it| new.asked.contains_key(it));
            let taken = new.holders.iter().chain(&asked);
            let is_new = |server: &Server| others.contains(server);
            let count = missing.saturating_sub(asked.len());
            let chosen = ring.targets(new.file.blob.name.as_str(), taken, is_new, count);
            let repeated = asked.into_iter().filter(|_| is_repeated);
            for server in chosen.into_iter().map(Member::server).chain(repeated) {
                new.asked.entry(server.clone()).or_insert(deadline);
                orders.entry(server).or_default().push(new.located(members));
            }
        }
        match ring {
            Some(_) => Progress::Copying(orders),
            None => Progress::Complete(self.files.iter().map(NewFile::finished).collect()),
        }
    }
}

impl NewFile {
    /// The members that make a copy, or may get one.
    fn able(&self, now: Time, members: &Candidates) -> Vec<Server> {
        let has_failed = |server: &Server| self.asked.get(server).is_some_and(|it| *it <= now);
        let open = members.open().filter(|it| !self.holders.contains(it));
        open.filter(|it| !has_failed(it)).collect()
    }

    fn sources(&self, members: &Candidates) -> Vec<Member> {
        let holders = self.holders.iter();
        let live = holders.filter_map(|server| members.view.server(server));
        live.cloned().collect()
    }

    /// How many copies are missing. A file needs one on each member that has one or is `able` to, up to the usual number,
    /// and at least on half of all members.
    fn missing(&self, able: &[Server], members: &Candidates) -> Result<usize, Refusal> {
        let copies = self.sources(members).len();
        let wanted = (copies + able.len()).max(members.half());
        let wanted = if planted::is(Bug::CommitShort) {
            1
        } else {
            wanted.min(self.file.blob.name.replicas())
        };
        match wanted.saturating_sub(copies) {
            // The client must send it again.
            1.. if copies == 0 => Err(Refusal::UnknownUpload),
            1.. if able.is_empty() => Err(Refusal::TooFewCopies {
                name: self.file.blob.name.clone(),
                stored: copies as u64,
                wanted: wanted as u64,
            }),
            missing => Ok(missing),
        }
    }

    fn located(&self, members: &Candidates) -> Located {
        Located { blob: self.file.blob.clone(), sources: self.sources(members) }
    }

    fn finished(&self) -> UploadedFile {
        UploadedFile { replicas: self.holders.iter().cloned().collect(), ..self.file.clone() }
    }
}
