//! Tests of the leader's table of pending uploads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dlc_protocol::client::{PUT_FILES_MAX, Placement, Refusal};
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::types::{BlobId, FileName, Member, Server, Term, Time, View};
use test_fixtures::{blob, content, name, server, servers, view};

use super::{candidates, first_targets};
use crate::PendingUploads;
use crate::pending_uploads::{BeginId, PENDING_MAX, UPLOAD_MAX};

const NOW: Time = Time(1_000);

/// Returns the id of a new `PutBegin` forwarded by node `number`.
fn question(number: u64) -> BeginId {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    (server(number), NEXT.fetch_add(1, Ordering::Relaxed))
}

fn begin_all(
    uploads: &mut PendingUploads,
    names: Vec<FileName>,
    asked: &BeginId,
    view: &View,
) -> Result<Vec<Placement>, Refusal> {
    uploads.begin(NOW, names, Vec::new(), asked, &candidates(view))
}

fn begin(uploads: &mut PendingUploads, text: &str, live: &[u64]) -> Placement {
    let (asked, view) = (question(live[0]), view(1, live, &[]));
    let begun = begin_all(uploads, vec![name(text)], &asked, &view);
    begun.expect("begins").remove(0)
}

fn given(placement: &Placement) -> Vec<Server> {
    let targets = &placement.targets[..placement.copies.into()];
    targets.iter().map(Member::server).collect()
}

fn commit(text: &str, blob: BlobId, replicas: &[Server]) -> Vec<UploadedFile> {
    vec![UploadedFile { blob: content(text, blob), replicas: replicas.to_vec() }]
}

#[test]
fn ids_are_of_the_term_and_never_repeat() {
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
    assert_eq!((placement.targets, placement.copies), (chain, 4));
}

#[test]
fn invalid_and_excess_uploads_are_refused() {
    let mut uploads = PendingUploads::new(Term(1));
    let mut begin = |names, live: &[u64]| {
        let begun = begin_all(&mut uploads, names, &question(1), &view(1, live, &[]));
        begun.map(|placements| placements.len())
    };
    let files = |count| vec![name("a"); count];
    let too_many = begin(files(PUT_FILES_MAX + 1), &[1]);
    assert!(matches!(too_many, Err(Refusal::BadArgument(_))));
    assert_eq!(begin(files(1), &[]), Err(Refusal::Busy));
    // A refused batch begins no uploads, so the table is still empty.
    for _ in 0..PENDING_MAX / PUT_FILES_MAX {
        assert_eq!(begin(files(PUT_FILES_MAX), &[1]), Ok(PUT_FILES_MAX));
    }
    assert_eq!(begin(files(1), &[1]), Err(Refusal::Busy));
}

#[test]
fn a_repeated_begin_starts_nothing_new() {
    let mut uploads = PendingUploads::new(Term(1));
    let mut live = view(1, &[1, 2, 3], &[]);
    let asked = question(1);
    let names = || vec![name("a"), name("b")];
    let mut begin = |asked: &BeginId, live: &View| {
        let begun = begin_all(&mut uploads, names(), asked, live);
        (begun.expect("begins"), uploads.count())
    };
    let (first, pending) = begin(&asked, &live);
    assert_eq!(pending, 2);
    live.members.remove(&server(2).node);
    assert_eq!(begin(&asked, &live), (first.clone(), 2), "the cached reply");
    let (other, pending) = begin(&question(1), &live);
    assert_eq!(pending, 4);
    assert!(other.iter().all(|it| it.blob != first[0].blob));
    // A late retry must not receive the id of a finished upload.
    uploads.finished(&[first[0].blob]);
    let begun = begin_all(&mut uploads, names(), &asked, &live);
    assert!(begun.expect("begins")[0].blob > other[1].blob);
}

#[test]
fn a_member_that_missed_an_upload_is_chosen_last_for_a_while() {
    let mut uploads = PendingUploads::new(Term(1));
    let live = [0, 1, 2, 3, 4];
    let placement = begin(&mut uploads, "a", &live);
    let targets = given(&placement);
    assert_eq!(targets.len(), 4);
    let stored = commit("a", placement.blob, &targets[1..]);
    assert_eq!(uploads.commit(NOW, &stored), Ok(()));
    assert!(!given(&begin(&mut uploads, "a", &live)).contains(&targets[0]));
    assert_eq!(given(&begin(&mut uploads, "a", &[0, 1, 2, 3])).len(), 4);

    let (asked, all) = (question(0), view(1, &live, &[]));
    let failed = vec![targets[1].clone(), server(7)];
    let later = NOW + Duration::from_secs(60);
    let begun = uploads.begin(later, vec![name("a")], failed, &asked, &candidates(&all));
    let now = given(&begun.expect("begins")[0]);
    assert!(now.contains(&targets[0]) && !now.contains(&targets[1]));
    let missed: Vec<_> = uploads.missed().collect();
    assert_eq!(missed, [&targets[1]], "members only");
}

#[test]
fn nothing_begins_while_most_members_are_closed() {
    let (all, closed) = (view(1, &[0, 1, 2], &[]), servers(&[1, 2]).into_iter().collect());
    let mut members = candidates(&all);
    members.unreachable = &closed;
    let mut uploads = PendingUploads::new(Term(1));
    let begun = uploads.begin(NOW, vec![name("a")], Vec::new(), &question(0), &members);
    assert!(matches!(begun, Err(Refusal::Failed(why)) if why.contains("n1, n2")));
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
    uploads.finished(&[placement.blob]);
    let again = uploads.commit(NOW, &commit("a", placement.blob, &everyone));
    assert_eq!(again, unknown);
}

#[test]
fn idle_uploads_expire_but_not_those_in_the_log() {
    let mut uploads = PendingUploads::new(Term(1));
    assert_eq!(uploads.poll_timeout(), None);
    let idle = begin(&mut uploads, "a", &[0]).blob;
    let proposed = begin(&mut uploads, "c", &[0]).blob;
    let files = commit("c", proposed, &[server(0)]);
    assert_eq!(uploads.commit(NOW, &files), Ok(()));
    uploads.abort(&[proposed]);
    assert!(uploads.has(&proposed), "it may already be committed");
    let due = NOW + UPLOAD_MAX;
    assert_eq!(uploads.poll_timeout(), Some(due));
    uploads.handle_timeout(Time(due.0 - 1));
    assert!(uploads.has(&idle));
    uploads.handle_timeout(due);
    assert!(!uploads.has(&idle));
    assert_eq!((uploads.count(), uploads.poll_timeout()), (1, None));
    assert!(uploads.has(&proposed));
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
    assert!(!uploads.has(&gone) && uploads.has(&proposed) && uploads.has(&stays));
    uploads.handle_view(&view(4, &[1], &[]));
    assert!(uploads.has(&proposed) && !uploads.has(&stays));
}
