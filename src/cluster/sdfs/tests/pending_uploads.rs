//! Tests of the leader's table of pending uploads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dlc_messages::client::{PUT_FILES_MAX, Refusal};
use dlc_messages::peer::ForwardId;
use dlc_messages::sdfs::Placement;
use dlc_types::{BlobId, FileName, Member, ServerId, Term, Time, UploadedFile, View};
use test_fixtures::{blob, content, name, server, servers, view};

use super::{candidates, first_targets};
use crate::PendingUploads;
use crate::pending_uploads::{PENDING_MAX, UPLOAD_TIMEOUT};

const NOW: Time = Time(1_000);

/// Returns the id of a new `PutBegin` forwarded by node `number`.
fn new_begin_id(number: u64) -> ForwardId {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    ForwardId { server: server(number), token: NEXT.fetch_add(1, Ordering::Relaxed) }
}

fn begin_all(
    uploads: &mut PendingUploads,
    names: Vec<FileName>,
    begin_id: &ForwardId,
    view: &View,
) -> Result<Vec<Placement>, Refusal> {
    uploads.begin(NOW, names, Vec::new(), begin_id, &candidates(view))
}

/// Begins the upload of one file in a cluster of the `live` nodes. The first of them is the
/// client's node.
fn begin(uploads: &mut PendingUploads, file_name: &str, live: &[u64]) -> Placement {
    let begin_id = new_begin_id(live[0]);
    let view = view(1, live, &[]);
    let begun = begin_all(uploads, vec![name(file_name)], &begin_id, &view);
    begun.expect("begins").remove(0)
}

fn primary_targets(placement: &Placement) -> Vec<ServerId> {
    let targets = &placement.targets[..placement.replicas.into()];
    targets.iter().map(Member::server_id).collect()
}

fn commit(file_name: &str, blob: BlobId, replicas: &[ServerId]) -> Vec<UploadedFile> {
    vec![UploadedFile { blob: content(file_name, blob), replicas: replicas.to_vec() }]
}

#[test]
fn blob_ids_carry_the_term_and_are_unique() {
    let mut uploads = PendingUploads::new(Term(7));
    assert_eq!(begin(&mut uploads, "a", &[1, 2]).blob, blob(7, 0));
    assert_eq!(begin(&mut uploads, "a", &[1, 2]).blob, blob(7, 1));
}

#[test]
fn the_chain_begins_at_the_clients_node_and_ends_with_a_spare() {
    let live = [0, 1, 2, 3, 4, 5];
    let mut chain = first_targets("a", &view(1, &live, &[]), 5);
    chain[..4].rotate_right(1);
    let client = chain[0].storage.0 as u64;
    let live = [&[client], &live[..]].concat();
    let placement = begin(&mut PendingUploads::new(Term(1)), "a", &live);
    assert_eq!((placement.targets, placement.replicas), (chain, 4));
}

#[test]
fn invalid_and_excess_uploads_are_refused() {
    let mut uploads = PendingUploads::new(Term(1));
    let mut begin = |names, live: &[u64]| {
        let begun = begin_all(&mut uploads, names, &new_begin_id(1), &view(1, live, &[]));
        begun.map(|placements| placements.len())
    };
    let files = |count| vec![name("a"); count];
    let too_many = begin(files(PUT_FILES_MAX + 1), &[1]);
    assert!(matches!(too_many, Err(Refusal::TooManyFiles { .. })));
    assert_eq!(begin(files(1), &[]), Err(Refusal::Busy));
    // A refused batch begins no uploads, so the table is still empty.
    for _ in 0..PENDING_MAX / PUT_FILES_MAX {
        assert_eq!(begin(files(PUT_FILES_MAX), &[1]), Ok(PUT_FILES_MAX));
    }
    assert_eq!(begin(files(1), &[1]), Err(Refusal::Busy));
}

#[test]
fn begin_is_idempotent() {
    let mut uploads = PendingUploads::new(Term(1));
    let mut live = view(1, &[1, 2, 3], &[]);
    let begin_id = new_begin_id(1);
    let names = || vec![name("a"), name("b")];
    let mut begin = |begin_id: &ForwardId, live: &View| {
        let begun = begin_all(&mut uploads, names(), begin_id, live);
        (begun.expect("begins"), uploads.count())
    };
    let (first, pending) = begin(&begin_id, &live);
    assert_eq!(pending, 2);
    live.members.remove(&server(2).node);
    assert_eq!(begin(&begin_id, &live), (first.clone(), 2), "the cached reply");
    let (other, pending) = begin(&new_begin_id(1), &live);
    assert_eq!(pending, 4);
    assert!(other.iter().all(|placement| placement.blob != first[0].blob));
    // A late retry must not receive the id of a finished upload.
    uploads.finish(&[first[0].blob]);
    let begun = begin_all(&mut uploads, names(), &begin_id, &live);
    assert!(begun.expect("begins")[0].blob > other[1].blob);
}

#[test]
fn failed_target_is_temporarily_deprioritized() {
    let mut uploads = PendingUploads::new(Term(1));
    let live = [0, 1, 2, 3, 4];
    let placement = begin(&mut uploads, "a", &live);
    let targets = primary_targets(&placement);
    assert_eq!(targets.len(), 4);
    let stored = commit("a", placement.blob, &targets[1..]);
    assert_eq!(uploads.commit(NOW, &stored), Ok(()));
    assert!(!primary_targets(&begin(&mut uploads, "a", &live)).contains(&targets[0]));
    assert_eq!(primary_targets(&begin(&mut uploads, "a", &[0, 1, 2, 3])).len(), 4);

    let begin_id = new_begin_id(0);
    let all = view(1, &live, &[]);
    let failed = vec![targets[1].clone(), server(7)];
    let later = NOW + Duration::from_secs(60);
    let begun = uploads.begin(later, vec![name("a")], failed, &begin_id, &candidates(&all));
    let selected = primary_targets(&begun.expect("begins")[0]);
    assert!(selected.contains(&targets[0]) && !selected.contains(&targets[1]));
    let failed_targets: Vec<_> = uploads.failed_targets().collect();
    assert_eq!(failed_targets, [&targets[1]], "members only");
}

#[test]
fn begin_is_refused_without_a_write_quorum() {
    let all = view(1, &[0, 1, 2], &[]);
    let unreachable = servers(&[1, 2]).into_iter().collect();
    let mut members = candidates(&all);
    members.unreachable = &unreachable;
    let mut uploads = PendingUploads::new(Term(1));
    let begun = uploads.begin(NOW, vec![name("a")], Vec::new(), &new_begin_id(0), &members);
    assert_eq!(begun, Err(Refusal::NoWriteQuorum(vec![server(1).node, server(2).node])));
}

#[test]
fn an_upload_that_did_not_begin_here_is_unknown() {
    let mut uploads = PendingUploads::new(Term(2));
    let live = [0, 1, 2, 3];
    let placement = begin(&mut uploads, "a", &live);
    let everyone = servers(&live);
    let mut check = |files: &[UploadedFile]| uploads.commit(NOW, files);
    let unknown = Err(Refusal::UnknownUpload);
    assert_eq!(check(&commit("b", placement.blob, &everyone)), unknown);
    assert_eq!(check(&commit("a", blob(1, 0), &everyone)), unknown);
    let invented = [&everyone[..], &[server(9)]].concat();
    assert_eq!(check(&commit("a", placement.blob, &invented)), unknown);
    assert_eq!(check(&commit("a", placement.blob, &everyone)), Ok(()));
    uploads.finish(&[placement.blob]);
    let again = uploads.commit(NOW, &commit("a", placement.blob, &everyone));
    assert_eq!(again, unknown);
}

#[test]
fn idle_uploads_expire_but_committing_ones_do_not() {
    let mut uploads = PendingUploads::new(Term(1));
    assert_eq!(uploads.poll_timeout(), None);
    let idle = begin(&mut uploads, "a", &[0]).blob;
    let proposed = begin(&mut uploads, "c", &[0]).blob;
    let files = commit("c", proposed, &[server(0)]);
    assert_eq!(uploads.commit(NOW, &files), Ok(()));
    uploads.abort(&[proposed]);
    assert!(uploads.contains(&proposed), "it may already be committed");
    let due = NOW + UPLOAD_TIMEOUT;
    assert_eq!(uploads.poll_timeout(), Some(due));
    uploads.handle_timeout(Time(due.0 - 1));
    assert!(uploads.contains(&idle));
    uploads.handle_timeout(due);
    assert!(!uploads.contains(&idle));
    assert_eq!((uploads.count(), uploads.poll_timeout()), (1, None));
    assert!(uploads.contains(&proposed));
}

#[test]
fn an_upload_is_abandoned_when_the_node_of_its_client_is_gone() {
    let mut uploads = PendingUploads::new(Term(1));
    let gone = begin(&mut uploads, "a", &[1, 0]).blob;
    let proposed = begin(&mut uploads, "b", &[1, 0]).blob;
    let stays = begin(&mut uploads, "c", &[0, 1]).blob;
    let files = commit("b", proposed, &[server(0)]);
    assert_eq!(uploads.commit(NOW, &files), Ok(()));
    uploads.handle_view(&view(2, &[0, 1], &[]));
    assert_eq!(uploads.count(), 3);
    let mut restarted = view(3, &[0, 1], &[]);
    let member = restarted.members.get_mut(&server(1).node).unwrap();
    member.joined.0 += 1;
    uploads.handle_view(&restarted);
    assert!(!uploads.contains(&gone) && uploads.contains(&proposed) && uploads.contains(&stays));
    uploads.handle_view(&view(4, &[1], &[]));
    assert!(uploads.contains(&proposed) && !uploads.contains(&stays));
}
