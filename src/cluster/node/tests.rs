//! Tests of a single node with an in-memory disk. The simulator covers larger clusters.

mod job_files;
mod model_files;
mod recovery;
mod refusals;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use dlc_messages::FRAME_MAX;
use dlc_messages::client::{NodeRequest, PUT_FILES_MAX, Refusal, Reply, Request, UploadRequest};
use dlc_messages::log::{Change, LogCommand};
use dlc_messages::peer::PeerMessage;
use dlc_messages::sdfs::CatalogCommand;
use dlc_raft::{Entry, Message, MessageBody, Payload, PersistentState};
use dlc_types::encoding::stored::Stored as _;
use dlc_types::{
    BlobId, ClusterId, Index, MemberState, RequestId, Term, Time, UploadedFile, WallTime,
};
use test_fixtures::{blob, member, name, server, upload, view};

use super::Node;
use super::io::{NodeEvent, Output, RequestToken, StartupState};

/// Longer than an election and several replica reports.
const SETTLE_TIME: Duration = Duration::from_secs(10);

struct Cluster {
    node: Node,
    now: Time,
    log: PersistentState,
    /// The replicas on the disk.
    local_blobs: BTreeSet<BlobId>,
    reply: Option<Reply>,
    /// The outputs that no part of this harness carries out.
    outputs: Vec<Output>,
    requests: u64,
}

impl Cluster {
    fn new(local_blobs: &[BlobId]) -> Cluster {
        let local_blobs: BTreeSet<BlobId> = local_blobs.iter().copied().collect();
        let log = PersistentState::default();
        let mut cluster = Cluster {
            node: start(Time(0), &log, &local_blobs),
            now: Time(0),
            log,
            local_blobs,
            reply: None,
            outputs: Vec::new(),
            requests: 0,
        };
        cluster.join();
        cluster
    }

    fn restart(&mut self) {
        self.node = start(self.now, &self.log, &self.local_blobs);
        self.join();
        self.run(SETTLE_TIME);
    }

    fn join(&mut self) {
        let member = member(0, MemberState::Alive);
        let cluster = ClusterId(1);
        self.handle(NodeEvent::Joined { member, cluster });
        self.handle(NodeEvent::View(view(1, &[0], &[])));
    }

    fn handle(&mut self, event: NodeEvent) {
        self.node.handle(self.now, event);
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Persist(write) => {
                    let persisted = NodeEvent::Persisted(write.ticket);
                    self.log.apply(write).expect("the log has no gap");
                    self.node.handle(self.now, persisted);
                }
                Output::Remove(blobs) => self.local_blobs.retain(|blob| !blobs.contains(blob)),
                Output::Reply { reply, .. } => self.reply = Some(reply),
                other => self.outputs.push(other),
            }
        }
        self.node.check_invariants();
    }

    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(due) = self.node.poll_timeout().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.handle(NodeEvent::Timeout);
        }
        self.now = end;
    }

    fn request(&mut self, request: impl Into<Request>) -> Reply {
        self.requests += 1;
        self.reply = None;
        let token = RequestToken(self.requests);
        let request = request.into();
        self.handle(NodeEvent::Request { token, request });
        if self.reply.is_none() {
            self.run(SETTLE_TIME);
        }
        self.reply.take().expect("a reply")
    }

    /// Adds `files` to the catalog as `rebuild` does. An empty list ends the rebuild instead.
    fn adopt(&mut self, files: &[UploadedFile]) -> Reply {
        let change = if files.is_empty() {
            CatalogCommand::EndRebuild
        } else {
            CatalogCommand::Adopt(files.to_vec())
        };
        self.change(change)
    }

    fn change(&mut self, change: impl Into<Change>) -> Reply {
        let request = RequestId { client: 1, sequence: self.requests };
        self.request(Request::Change(request, change.into()))
    }

    /// Puts `change` into the log without the checks that the request of a client must pass.
    fn commit(&mut self, change: impl Into<Change>) {
        self.node.ctx.propose(None, change);
        self.handle(NodeEvent::Timeout);
    }
}

fn put_begin(text: &str) -> UploadRequest {
    UploadRequest::PutBegin { names: vec![name(text)], failed: Vec::new() }
}

fn start(now: Time, log: &PersistentState, local_blobs: &BTreeSet<BlobId>) -> Node {
    let start = StartupState {
        me: server(0),
        wall_time: WallTime(0),
        recovered: log.clone(),
        local_blobs: local_blobs.iter().copied().collect(),
        seed: 1,
        snapshot_bytes: usize::MAX / 2,
        parallelism: 1,
        is_unconfined: false,
        writable: Vec::new(),
        shares: vec!["/share".into()],
    };
    Node::new(start, now)
}

/// If the join succeeded, the node would look healthy although no command works.
#[test]
fn join_names_the_failed_members_when_no_voter_is_live() {
    let mut cluster = Cluster::new(&[]);
    let mut members = view(2, &[0], &[]);
    members.failed = [server(1).node].into();
    cluster.handle(NodeEvent::View(members));
    let Reply::Refused(refusal) = cluster.request(NodeRequest::Join { is_new: false }) else {
        panic!("the join succeeded without a log");
    };
    let text = refusal.to_string();
    assert!(text.contains("Failed: n1.") && text.contains("`rebuild`"), "{text}");
}

#[test]
fn a_new_node_that_receives_a_large_snapshot_does_not_advise_rebuild() {
    let mut cluster = Cluster::new(&[]);
    let mut members = view(2, &[0, 1], &[]);
    members.failed = [server(2).node].into();
    cluster.handle(NodeEvent::View(members));
    let request = NodeRequest::Join { is_new: false }.into();
    cluster.handle(NodeEvent::Request { token: RequestToken(0), request });
    for offset in 0..4 {
        let content = MessageBody::Snapshot {
            index: Index(100),
            last_term: Term(1),
            voters: vec![server(1)],
            bytes: 1 << 30,
            offset,
            chunk: vec![0].into(),
            round: offset,
        };
        let message = PeerMessage::Raft(Message { term: Term(1), body: content });
        cluster.handle(NodeEvent::Message { from: server(1), message });
        // Longer than an election timeout, as on a slow link.
        cluster.run(Duration::from_secs(4));
    }
    let Some(Reply::Refused(refusal)) = cluster.reply.take() else {
        panic!("the join was not refused");
    };
    let text = refusal.to_string();
    assert!(text.contains("from the coordinator n1") && !text.contains("rebuild"), "{text}");

    // The coordinator fails in the middle of the transfer.
    let mut members = view(3, &[0], &[]);
    members.failed = [server(1).node, server(2).node].into();
    cluster.handle(NodeEvent::View(members));
    let text = join_refusal(&mut cluster);
    assert!(text.contains("`rebuild`"), "{text}");
}

/// Requests a join, and returns the message with which it is refused.
fn join_refusal(cluster: &mut Cluster) -> String {
    match cluster.request(NodeRequest::Join { is_new: false }) {
        Reply::Refused(refusal) => refusal.to_string(),
        reply => panic!("the join was not refused: {reply:?}"),
    }
}

#[test]
fn a_new_node_does_not_advise_rebuild_while_no_member_has_failed() {
    let mut cluster = Cluster::new(&[]);
    cluster.handle(NodeEvent::View(view(2, &[0, 1], &[])));
    let text = join_refusal(&mut cluster);
    assert!(text.contains("`list_mem`") && !text.contains("rebuild"), "{text}");
}

#[test]
fn an_interrupted_rebuild_loses_nothing_and_can_continue() {
    // All four blobs are on the disk. The rebuild adds `listed` to the catalog before the
    // interruption, and `unlisted` and `found` after it. It never adds `unknown`.
    let listed = blob(7, 0);
    let unlisted = blob(7, 1);
    let found = blob(8, 0);
    let unknown = blob(6, 0);
    let all = [listed, unlisted, found, unknown];
    let file = |text: &str, blob| upload(text, blob, &[0]);
    let mut cluster = Cluster::new(&all);
    assert_eq!(cluster.request(NodeRequest::ForceNewCluster), Reply::Done);
    assert_eq!(cluster.adopt(&[file("a", listed)]), Reply::Done);
    // The client is gone, and the coordinator changes.
    cluster.restart();
    assert_eq!(cluster.local_blobs, all.into());
    let put = cluster.request(put_begin("b"));
    assert_eq!(put, Reply::Refused(Refusal::Rebuilding));

    assert_eq!(cluster.request(NodeRequest::ForceNewCluster), Reply::Done);
    let rest = [file("a", unlisted), file("b", found)];
    assert_eq!(cluster.adopt(&rest), Reply::Done);
    assert_eq!(cluster.adopt(&[]), Reply::Done);
    assert!(matches!(cluster.adopt(&rest), Reply::Refused(_)), "the rebuild has ended");
    cluster.run(SETTLE_TIME);
    assert_eq!(cluster.local_blobs, [listed, unlisted, found].into());
    let put = cluster.request(put_begin("b"));
    assert!(matches!(put, Reply::Placements(_)));
}

#[test]
fn an_empty_catalog_deletes_only_its_own_abandoned_uploads() {
    let found = blob(1, 1000);
    let mut cluster = Cluster::new(&[found]);
    cluster.handle(NodeEvent::PrepareJoin { cluster: ClusterId(1), bootstrap: true });
    let Reply::Placements(placements) = cluster.request(put_begin("a")) else {
        panic!("PutBegin was refused");
    };
    let uploaded = placements[0].blob;
    cluster.local_blobs.insert(uploaded);
    cluster.handle(NodeEvent::Stored { token: RequestToken(0), blobs: vec![uploaded] });
    cluster.run(SETTLE_TIME);
    assert_eq!(cluster.local_blobs, [found, uploaded].into());
    assert_eq!(cluster.request(UploadRequest::PutAbort(vec![uploaded])), Reply::Done);
    cluster.run(SETTLE_TIME);
    assert_eq!(cluster.local_blobs, [found].into());
}

/// The catalog lists the blob only on node 1, so the replica on node 0 looks surplus. As the only
/// voter, node 0 leads as soon as it restarts, before it has joined and knows the live members. It
/// must not allow the deletion of its replica then, because that replica may be the last copy.
#[test]
fn a_coordinator_that_has_not_joined_releases_no_replica() {
    let id = blob(7, 0);
    let mut cluster = Cluster::new(&[id]);
    assert_eq!(cluster.request(NodeRequest::ForceNewCluster), Reply::Done);
    assert_eq!(cluster.adopt(&[upload("a", id, &[1])]), Reply::Done);
    assert_eq!(cluster.adopt(&[]), Reply::Done);
    cluster.node = start(cluster.now, &cluster.log, &cluster.local_blobs);
    cluster.run(SETTLE_TIME);
    assert_eq!(cluster.local_blobs, [id].into());
    cluster.join();
    cluster.run(SETTLE_TIME);
    let catalog = &cluster.node.state().catalog;
    assert!(catalog.lists_replica(&id, &server(0)), "the last copy counts");
}

#[test]
fn an_undecodable_entry_stops_the_node_before_later_entries_are_applied() {
    let mut cluster = Cluster::new(&[]);
    cluster.handle(NodeEvent::PrepareJoin { cluster: ClusterId(1), bootstrap: true });
    let last_good = cluster.log.last_index();
    let term = cluster.log.hard_state.term;
    let change = CatalogCommand::SetRetention(Some(1)).into();
    let later = LogCommand { request: None, uptime: Duration::ZERO, change };
    for command in [[0xff].into(), later.to_stored().into()] {
        let index = Index(cluster.log.last_index().0 + 1);
        cluster.log.entries.push(Entry { term, index, payload: Payload::Command(command) });
    }
    let panic = catch_unwind(AssertUnwindSafe(|| cluster.restart())).expect_err("the node panics");
    let message = panic.downcast_ref::<String>().expect("a message");
    let expected = format!("log entry {} cannot be decoded", last_good.0 + 1);
    assert!(message.contains(&expected), "{message}");
    assert_eq!(cluster.node.state().applied, last_good);
}

#[test]
fn a_change_that_would_not_decode_never_enters_the_log() {
    let mut cluster = Cluster::new(&[]);
    assert_eq!(cluster.request(NodeRequest::ForceNewCluster), Reply::Done);
    let mut impossible = upload("a", blob(7, 0), &[0]);
    impossible.blob.bytes = u64::MAX;
    // The request of this upload fits into a frame, but an `Append` with its entry does not.
    let mut oversized = upload("a", blob(7, 0), &[0]);
    let replica_bytes = dlc_types::encode(&server(0)).len();
    oversized.replicas = vec![server(0); (FRAME_MAX - 128) / replica_bytes];
    let last_index = cluster.log.last_index();
    let reply = cluster.change(CatalogCommand::Adopt(vec![impossible]));
    assert!(matches!(reply, Reply::Refused(Refusal::Undecodable(_))), "{reply:?}");
    let reply = cluster.change(CatalogCommand::Adopt(vec![oversized]));
    assert!(matches!(reply, Reply::Refused(Refusal::ChangeTooLarge { .. })), "{reply:?}");
    assert_eq!(cluster.log.last_index(), last_index);
}

#[test]
fn a_request_with_too_many_files_is_not_told_to_try_again() {
    let mut cluster = Cluster::new(&[]);
    assert_eq!(cluster.request(NodeRequest::ForceNewCluster), Reply::Done);
    let files = 2 * PUT_FILES_MAX;
    let uploads = vec![upload("a", blob(7, 0), &[0]); files];
    let last_index = cluster.log.last_index();
    for change in [
        CatalogCommand::Delete(vec![name("a"); files]),
        CatalogCommand::Adopt(uploads.clone()),
        CatalogCommand::Put(uploads),
    ] {
        let reply = cluster.change(change);
        assert!(matches!(reply, Reply::Refused(Refusal::TooManyFiles { .. })), "{reply:?}");
    }
    assert_eq!(cluster.log.last_index(), last_index);
}
