//! Tests of how the client side of a put handles each reply. The simulator runs it against nodes.

use dlc_messages::client::{Refusal, Reply, Request};
use dlc_messages::peer::TargetAck;
use dlc_messages::sdfs::Placement;
use dlc_types::{Digest, MemberState, RequestId, Time};
use test_fixtures::{blob, member, name};

use crate::upload::ATTEMPTS_MAX;
use crate::{Upload, UploadOutput};

const ID: RequestId = RequestId { client: 5, sequence: 10 };

/// Uploads `files` files, and returns a transcript of the outputs. Requests get `replies` until
/// these run out. `stores` says whether the targets store the files. In the transcript, `send2` is
/// a transfer of two files, and `commit10` is a commit request with the sequence number 10.
fn transcript(files: usize, replies: Vec<Reply>, stores: bool) -> String {
    let mut upload = Upload::new(vec![(name("a"), 1); files], ID);
    let mut now = Time(0);
    let mut replies = replies.into_iter();
    let mut events = Vec::new();
    loop {
        match upload.poll_output() {
            Some(UploadOutput::Request(request)) => {
                events.push(match request {
                    Request::Change(id, _) => format!("commit{}", id.sequence),
                    _ => "begin".into(),
                });
                let Some(reply) = replies.next() else { break };
                upload.handle_reply(now, reply);
            }
            Some(UploadOutput::Transfer(transfer)) => {
                events.push(format!("send{}", transfer.files.len()));
                let digests = vec![Digest::of(b"a"); transfer.files.len()];
                let ack = TargetAck { index: 0, has_stored: stores };
                upload.handle_transfer(now, &transfer, &[ack], &digests);
            }
            Some(UploadOutput::Abort(_)) => events.push("abort".into()),
            Some(UploadOutput::Done(result)) => {
                events.push(result.map_or("fail", |_| "done").into())
            }
            None => {
                let Some(due) = upload.poll_timeout() else {
                    break;
                };
                events.extend((due > now).then(|| "wait".into()));
                now = due;
                upload.handle_timeout(now);
            }
        }
    }
    events.join(" ")
}

/// Builds a `PutBegin` reply that places file `i` on `targets[i]`.
fn placed(targets: &[u64]) -> Reply {
    let place = |(counter, target): (u64, &u64)| Placement {
        blob: blob(1, counter),
        targets: vec![member(*target, MemberState::Alive)],
        replicas: 1,
    };
    Reply::Placements((0..).zip(targets).map(place).collect())
}

#[test]
fn each_reply_triggers_the_expected_step() {
    let run = |replies: &[&Reply]| transcript(1, replies.iter().copied().cloned().collect(), true);
    let placed = &placed(&[0]);
    let [busy, unknown] = &[Refusal::Busy, Refusal::UnknownUpload].map(Reply::Refused);
    let no_quorum = &Reply::Refused(Refusal::NoQuorum(Vec::new()));
    let too_few =
        &Reply::Refused(Refusal::TooFewReplicas { name: name("a"), stored: 1, wanted: 2 });
    assert_eq!(run(&[busy]), "begin wait begin");
    assert_eq!(run(&[no_quorum]), "begin fail");
    assert_eq!(run(&[&Reply::Done]), "begin fail", "not a valid reply to `PutBegin`");
    assert_eq!(run(&[placed, too_few]), "begin send1 commit10 abort fail");
    // The commit may have succeeded, so the blobs are not aborted.
    assert_eq!(run(&[placed, no_quorum]), "begin send1 commit10 fail");
    // A new coordinator does not know the upload. The first attempt's replicas may still use disk
    // space.
    let restarted = "begin send1 commit10 abort begin send1 commit11 abort wait begin";
    assert_eq!(run(&[placed, unknown, placed, too_few]), restarted);
}

#[test]
fn upload_fails_if_no_target_stores_it() {
    let attempts = ["begin send1 abort"; ATTEMPTS_MAX as usize].join(" wait ");
    let actual = transcript(1, vec![placed(&[0]); 99], false);
    assert_eq!(actual, attempts + " fail");
}

#[test]
fn files_with_the_same_targets_share_a_transfer() {
    let actual = transcript(3, vec![placed(&[0, 1, 0])], true);
    assert_eq!(actual, "begin send2 send1 commit10");
}

#[test]
fn empty_and_oversized_uploads_end_immediately() {
    assert_eq!(transcript(0, Vec::new(), true), "done");
    assert_eq!(transcript(1001, Vec::new(), true), "fail");
}
