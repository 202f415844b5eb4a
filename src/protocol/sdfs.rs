//! Files in SDFS: the commands that change the catalog, and the messages between the leader and the
//! members that hold copies.

use serde::{Deserialize, Serialize};

use crate::types::{Blob, BlobId, FileName, Member, Server, Term, Version, View};

/// A file of a finished upload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadedFile {
    pub blob: Blob,
    /// The servers that have synced the blob to disk, and no others.
    pub replicas: Vec<Server>,
}

/// A change of the servers that hold a blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaChange {
    pub blob: BlobId,
    /// Servers that have synced a copy to disk.
    pub add: Vec<Server>,
    /// Servers whose copies no longer count: the server was replaced, or its copy is lost or
    /// surplus.
    pub remove: Vec<Server>,
}

/// A change of the catalog. Every member applies it in the order of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogCommand {
    /// Adds a new version of each file. Its number is the next free one when this is applied.
    Put(Vec<UploadedFile>),
    /// Deletes all versions of these files. A later version continues their numbers.
    Delete(Vec<FileName>),
    Replicas(Vec<ReplicaChange>),
    /// `rebuild` has adopted every file that it found.
    Rebuilt,
    /// Adds files that members still have on disk and that the catalog may have lost.
    Adopt(Vec<UploadedFile>),
    /// Keeps only this many of the newest versions of each file from now on. `None` keeps all.
    Keep(Option<u64>),
    /// `rebuild` begins, and the catalog may lack files. Until `Rebuilt`, clients change nothing, and
    /// no member deletes a copy that the catalog does not know.
    Rebuilding,
}

/// A blob, and who can send it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Located {
    pub blob: Blob,
    /// Live members that hold a copy.
    pub sources: Vec<Member>,
}

impl Located {
    /// With those of its `holders` that are live.
    pub fn at<'a>(
        blob: &Blob,
        holders: impl IntoIterator<Item = &'a Server>,
        view: &View,
    ) -> Located {
        let live = holders.into_iter().filter_map(|server| view.server(server));
        Located { blob: blob.clone(), sources: live.cloned().collect() }
    }
}

/// Messages between the leader and the members. They are repeated until the catalog shows their
/// effect. `term` is that of the leader which sends the message: a member refuses a lower term than
/// it knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreMessage {
    /// To a member: copy these blobs to your disk. The reply is `Stored` or `Missing`.
    Pull { term: Term, blobs: Vec<Located> },
    /// To the leader: the copies that it ordered are synced to my disk, with the right digests. Uploads are
    /// not reported here: the client names their holders when it commits the put.
    Stored(Vec<BlobId>),
    /// To the leader: this node has copies of these blobs, and the catalog does not list them. May it
    /// delete them?
    Unlisted {
        /// Number of the question, which comes back in `Release`.
        question: u64,
        blobs: Vec<BlobId>,
    },
    /// To the leader: the log that this node has discarded had these files, and the catalog has never had them.
    Discarded(Vec<(Version, Located)>),
    /// To a member: the reply to `Unlisted`, with the blobs to delete.
    Release { term: Term, question: u64, blobs: Vec<BlobId> },
    /// To the leader: these blobs could not be copied, or the catalog lists a copy here
    /// that is not on this disk.
    Missing(Vec<BlobId>),
    /// To the leader, and to the members that wait to leave: so many more bytes of copies have arrived here.
    Copying(u64),
}
