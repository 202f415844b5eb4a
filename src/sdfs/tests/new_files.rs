//! Tests of the replication of new files before their commit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::client::Refusal;
use dlc_protocol::sdfs::{Located, UploadedFile};
use dlc_protocol::types::{BlobId, Server, StorageId, Time, View};
use test_fixtures::{blob, server, servers, upload, view};

use super::{NOBODY, candidates};
use crate::planner::{Orders, Planner};
use crate::{Candidates, Catalog, Ring, planner};

const NOW: Time = Time(1_000);

/// A planner with the files of one commit.
struct NewFiles(Planner, planner::NewFiles);

#[derive(Debug, PartialEq)]
enum Progress {
    Copying(Orders),
    Complete(Vec<UploadedFile>),
    Failed(Refusal),
}

impl NewFiles {
    fn new(files: Vec<UploadedFile>) -> NewFiles {
        let mut planner = Planner::default();
        let files = planner.add_new(&files);
        NewFiles(planner, files)
    }

    fn advance(&mut self, now: Time, members: &Candidates) -> Progress {
        let mut orders = Orders::new();
        self.0.handle_timeout(now);
        match self.0.advance(
            now,
            &mut self.1,
            (members, &Ring::new(members.view, &NOBODY)),
            &mut orders,
        ) {
            Some(ended) => ended.map_or_else(Progress::Failed, Progress::Complete),
            None => Progress::Copying(orders),
        }
    }

    fn handle_stored(&mut self, from: &Server, blobs: &[BlobId]) {
        self.0.handle_stored(from, blobs, &Catalog::default(), &View::default());
    }

    fn handle_missing(&mut self, from: &Server, blobs: &[BlobId]) {
        self.0.handle_missing(NOW, from, blobs, &Catalog::default());
    }
}

/// Advances the planner, and returns the blobs that each member must pull.
fn orders(files: &mut NewFiles, now: Time, view: &View) -> BTreeMap<Server, Vec<BlobId>> {
    match files.advance(now, &candidates(view)) {
        Progress::Copying(orders) => {
            let blobs = |blobs: Vec<Located>| blobs.iter().map(|it| it.blob.id).collect();
            let orders = orders.into_iter();
            orders.map(|(server, located)| (server, blobs(located))).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn holders(progress: Progress) -> Vec<Server> {
    match progress {
        Progress::Complete(files) => files[0].replicas.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_file_with_four_live_copies_is_complete() {
    let mut all = view(1, &[0, 1, 2, 3, 4], &[]);
    let new = |replicas: &[u64]| NewFiles::new(vec![upload("a", blob(1, 0), replicas)]);
    let complete = new(&[0, 1, 2, 3]).advance(NOW, &candidates(&all));
    assert_eq!(holders(complete), servers(&[0, 1, 2, 3]));
    let twice = orders(&mut new(&[0, 1, 2, 2]), NOW, &all);
    assert_eq!(twice.len(), 1, "a server listed twice is one replica");
    // One holder is dead, and another has rejoined with a new disk.
    all.members.remove(&server(0).node);
    all.members.get_mut(&server(1).node).expect("live").storage = StorageId(999);
    assert_eq!(orders(&mut new(&[0, 1, 2, 3]), NOW, &all).len(), 2);
}

#[test]
fn many_files_are_ordered_together_and_again_until_they_are_there() {
    let all = view(1, &[0, 1, 2, 3], &[]);
    let blobs: Vec<BlobId> = (0..1000).map(|counter| blob(1, counter)).collect();
    let file = |id: &BlobId| upload(&id.to_string(), *id, &[0, 1, 2]);
    let mut files = NewFiles::new(blobs.iter().map(file).collect());
    let order = BTreeMap::from([(server(3), blobs.clone())]);
    assert_eq!(orders(&mut files, NOW, &all), order);
    assert_eq!(orders(&mut files, NOW, &all), BTreeMap::new(), "no immediate resend");
    let later = files.1.poll_timeout();
    assert_eq!(orders(&mut files, later, &all), order, "resent in case it was lost");
    files.handle_stored(&server(3), &blobs[1..]);
    assert_eq!(orders(&mut files, later, &all), BTreeMap::new(), "one pull is in flight");
    files.handle_stored(&server(3), &blobs[..1]);
    let complete = files.advance(later, &candidates(&all));
    assert_eq!(holders(complete), servers(&[0, 1, 2, 3]));
}

#[test]
fn a_member_that_reaches_no_holder_tries_again_when_there_is_another_one() {
    let all = view(1, &[0, 1, 2, 3], &[]);
    let mut files = NewFiles::new(vec![upload("a", blob(1, 0), &[0])]);
    let ask = |files: &mut NewFiles| orders(files, NOW, &all).into_keys().collect::<Vec<_>>();
    assert_eq!(ask(&mut files), servers(&[1, 2, 3]));
    files.handle_missing(&server(1), &[blob(1, 0)]);
    assert_eq!(ask(&mut files), []);
    files.handle_stored(&server(2), &[blob(1, 0)]);
    assert_eq!(ask(&mut files), [server(1)]);
    files.handle_missing(&server(1), &[blob(1, 0)]);
    files.handle_stored(&server(3), &[blob(1, 0)]);
    assert_eq!(ask(&mut files), [server(1)]);
    files.handle_missing(&server(1), &[blob(1, 0)]);
    let complete = files.advance(NOW, &candidates(&all));
    assert_eq!(holders(complete), servers(&[0, 2, 3]), "member 1 cannot get a replica");
}

#[test]
fn nothing_waits_for_members_that_take_no_copies_up_to_half_of_all() {
    for (members, closed, wanted) in
        [(9, 0, 4), (9, 5, 4), (5, 1, 4), (5, 2, 3), (5, 4, 3), (4, 3, 2)]
    {
        let live: Vec<u64> = (0..members).collect();
        let (view, closed) = (view(1, &live, &[]), live[live.len() - closed..].to_vec());
        let closed: BTreeSet<Server> = servers(&closed).into_iter().collect();
        let mut members = candidates(&view);
        members.unreachable = &closed;
        let advance = |replicas: &[u64]| {
            NewFiles::new(vec![upload("a", blob(1, 0), replicas)]).advance(NOW, &members)
        };
        assert_eq!(holders(advance(&live[..wanted])).len(), wanted);
        match advance(&live[..wanted - 1]) {
            Progress::Copying(orders) => assert_eq!(orders.len(), 1),
            Progress::Failed(Refusal::TooFewCopies { .. }) => {
                assert!(live.len() - closed.len() < wanted);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn an_order_without_an_answer_fails_in_the_end() {
    let all = view(1, &[0, 1, 2], &[]);
    let mut files = NewFiles::new(vec![upload("a", blob(1, 0), &[0, 1])]);
    assert_eq!(orders(&mut files, NOW, &all).len(), 1);
    let complete = files.advance(NOW + Duration::from_secs(8), &candidates(&all));
    assert_eq!(holders(complete), servers(&[0, 1]));
}

#[test]
fn a_file_whose_holders_have_died_must_be_sent_again() {
    let mut files = NewFiles::new(vec![upload("a", blob(1, 0), &[0, 1])]);
    let left = files.advance(NOW, &candidates(&view(1, &[2, 3], &[])));
    assert_eq!(left, Progress::Failed(Refusal::UnknownUpload));
}
