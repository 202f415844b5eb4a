//! Tests of the replication of new files before their commit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::client::Refusal;
use dlc_types::{BlobId, LocatedBlob, ServerId, StorageId, Time, UploadedFile, View};
use test_fixtures::{blob, server, servers, upload, view};

use super::{NO_SERVERS, candidates};
use crate::planner::{Planner, PullCommands};
use crate::{Candidates, Catalog, Ring, planner};

const NOW: Time = Time(1_000);

/// A planner, and the uploaded files that it must replicate before they enter the catalog.
struct Commit(Planner, planner::NewFiles);

#[derive(Debug, PartialEq)]
enum Progress {
    Replicating(PullCommands),
    Complete(Vec<UploadedFile>),
    Failed(Refusal),
}

impl Commit {
    fn new(files: Vec<UploadedFile>) -> Commit {
        let mut planner = Planner::default();
        let files = planner.add_new_files(&files);
        Commit(planner, files)
    }

    fn advance(&mut self, now: Time, members: &Candidates) -> Progress {
        let mut pulls = PullCommands::new();
        self.0.handle_timeout(now);
        match self.0.advance(
            now,
            &mut self.1,
            members,
            &Ring::new(members.view, &NO_SERVERS),
            &mut pulls,
        ) {
            Some(result) => result.map_or_else(Progress::Failed, Progress::Complete),
            None => Progress::Replicating(pulls),
        }
    }

    fn handle_stored(&mut self, from: &ServerId, blobs: &[BlobId]) {
        self.0.handle_stored(from, blobs, &Catalog::default(), &View::default());
    }

    fn handle_missing(&mut self, from: &ServerId, blobs: &[BlobId]) {
        self.0.handle_missing(NOW, from, blobs, &Catalog::default());
    }
}

/// Advances the planner, and returns the blobs that each member must pull.
fn pulls(files: &mut Commit, now: Time, view: &View) -> BTreeMap<ServerId, Vec<BlobId>> {
    match files.advance(now, &candidates(view)) {
        Progress::Replicating(pulls) => {
            let blobs =
                |blobs: Vec<LocatedBlob>| blobs.iter().map(|located| located.blob.id).collect();
            let pulls = pulls.into_iter();
            pulls.map(|(server, located)| (server, blobs(located))).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn holders(progress: Progress) -> Vec<ServerId> {
    match progress {
        Progress::Complete(files) => files[0].replicas.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn file_with_four_live_replicas_is_complete() {
    let mut all = view(1, &[0, 1, 2, 3, 4], &[]);
    let new = |replicas: &[u64]| Commit::new(vec![upload("a", blob(1, 0), replicas)]);
    let complete = new(&[0, 1, 2, 3]).advance(NOW, &candidates(&all));
    assert_eq!(holders(complete), servers(&[0, 1, 2, 3]));
    let twice = pulls(&mut new(&[0, 1, 2, 2]), NOW, &all);
    assert_eq!(twice.len(), 1, "a server listed twice is one replica");
    // One holder is dead, and another has rejoined with a new disk.
    all.members.remove(&server(0).node);
    all.members.get_mut(&server(1).node).expect("live").storage = StorageId(999);
    assert_eq!(pulls(&mut new(&[0, 1, 2, 3]), NOW, &all).len(), 2);
}

#[test]
fn pulls_are_batched_and_resent_until_stored() {
    let all = view(1, &[0, 1, 2, 3], &[]);
    let blobs: Vec<BlobId> = (0..1000).map(|counter| blob(1, counter)).collect();
    let file = |id: &BlobId| upload(&id.to_string(), *id, &[0, 1, 2]);
    let mut files = Commit::new(blobs.iter().map(file).collect());
    let expected = BTreeMap::from([(server(3), blobs.clone())]);
    assert_eq!(pulls(&mut files, NOW, &all), expected);
    assert_eq!(pulls(&mut files, NOW, &all), BTreeMap::new(), "no immediate resend");
    let later = files.1.poll_timeout();
    assert_eq!(pulls(&mut files, later, &all), expected, "resent in case it was lost");
    files.handle_stored(&server(3), &blobs[1..]);
    assert_eq!(pulls(&mut files, later, &all), BTreeMap::new(), "one pull is in flight");
    files.handle_stored(&server(3), &blobs[..1]);
    let complete = files.advance(later, &candidates(&all));
    assert_eq!(holders(complete), servers(&[0, 1, 2, 3]));
}

#[test]
fn failed_member_retries_when_a_new_holder_appears() {
    let all = view(1, &[0, 1, 2, 3], &[]);
    let mut files = Commit::new(vec![upload("a", blob(1, 0), &[0])]);
    let pull_targets = |files: &mut Commit| pulls(files, NOW, &all).into_keys().collect::<Vec<_>>();
    assert_eq!(pull_targets(&mut files), servers(&[1, 2, 3]));
    files.handle_missing(&server(1), &[blob(1, 0)]);
    assert_eq!(pull_targets(&mut files), []);
    files.handle_stored(&server(2), &[blob(1, 0)]);
    assert_eq!(pull_targets(&mut files), [server(1)]);
    files.handle_missing(&server(1), &[blob(1, 0)]);
    files.handle_stored(&server(3), &[blob(1, 0)]);
    assert_eq!(pull_targets(&mut files), [server(1)]);
    files.handle_missing(&server(1), &[blob(1, 0)]);
    let complete = files.advance(NOW, &candidates(&all));
    assert_eq!(holders(complete), servers(&[0, 2, 3]), "member 1 cannot get a replica");
}

#[test]
fn commit_skips_unreachable_members_but_needs_a_write_quorum() {
    for (members, unreachable, required) in
        [(9, 0, 4), (9, 5, 4), (5, 1, 4), (5, 2, 3), (5, 4, 3), (4, 3, 2)]
    {
        let live: Vec<u64> = (0..members).collect();
        let view = view(1, &live, &[]);
        let unreachable = live[live.len() - unreachable..].to_vec();
        let unreachable: BTreeSet<ServerId> = servers(&unreachable).into_iter().collect();
        let mut members = candidates(&view);
        members.unreachable = &unreachable;
        let advance = |replicas: &[u64]| {
            Commit::new(vec![upload("a", blob(1, 0), replicas)]).advance(NOW, &members)
        };
        assert_eq!(holders(advance(&live[..required])).len(), required);
        match advance(&live[..required - 1]) {
            Progress::Replicating(pulls) => assert_eq!(pulls.len(), 1),
            Progress::Failed(Refusal::TooFewReplicas { .. }) => {
                assert!(live.len() - unreachable.len() < required);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn unanswered_pull_times_out() {
    let all = view(1, &[0, 1, 2], &[]);
    let mut files = Commit::new(vec![upload("a", blob(1, 0), &[0, 1])]);
    assert_eq!(pulls(&mut files, NOW, &all).len(), 1);
    let complete = files.advance(NOW + Duration::from_secs(8), &candidates(&all));
    assert_eq!(holders(complete), servers(&[0, 1]));
}

#[test]
fn file_without_live_holders_must_be_uploaded_again() {
    let mut files = Commit::new(vec![upload("a", blob(1, 0), &[0, 1])]);
    let progress = files.advance(NOW, &candidates(&view(1, &[2, 3], &[])));
    assert_eq!(progress, Progress::Failed(Refusal::UnknownUpload));
}
