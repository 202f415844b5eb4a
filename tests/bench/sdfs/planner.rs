//! Worst-case latency of one planner iteration, without real nodes: one of six members dies, and a
//! catalog of 200,000 files is repaired.

use std::collections::BTreeSet;
use std::path::Path;

use dlc_protocol::sdfs::{CatalogCommand, UploadedFile};
use dlc_protocol::types::{
    Blob, BlobId, Condition, Digest, FileName, Incarnation, Member, MemberState, NodeId, StorageId,
    Term, Time, View, WallTime,
};
use dlc_sdfs::planner::{Orders, Planner};
use dlc_sdfs::{Candidates, Catalog};
use test_support::measurements::verdict;

use crate::{NODES, time};

const FILES: usize = 200_000;
const TURN_MAX: f64 = 0.010;

pub fn measure(_: &Path) {
    let members: Vec<Member> = (0..NODES as u8).map(member).collect();
    let mut catalog = Catalog::default();
    for number in 0..FILES {
        let id = BlobId { term: Term(1), counter: number as u64 };
        let name = FileName::new(&format!("{number}.png")).expect("a name");
        let blob = Blob { id, name, bytes: 300, digest: Digest::of(b"") };
        let replicas = (0..4).map(|it| members[(number + it) % NODES].server()).collect();
        catalog.apply(&CatalogCommand::Put(vec![UploadedFile { blob, replicas }]));
    }
    let live = members.into_iter().skip(1).map(|it| (it.node.clone(), it)).collect();
    let (view, nobody) = (View { number: 1, members: live, ..View::default() }, BTreeSet::new());
    let (mut planner, mut turns, mut orders) = (Planner::default(), Vec::new(), Orders::new());
    loop {
        let mut changes = Vec::new();
        turns.push(time(|| {
            for (from, blobs) in std::mem::take(&mut orders) {
                let blobs: Vec<BlobId> = blobs.iter().map(|it| it.blob.id).collect();
                planner.handle_stored(&from, &blobs, &catalog, &view);
            }
            changes =
                planner.plan(Time(1), &catalog, &Candidates::new(&view, &nobody), &mut orders);
        }));
        if changes.is_empty() && planner.poll_timeout(true).is_none() {
            break;
        }
        catalog.apply(&CatalogCommand::Replicas(changes));
    }
    assert!(catalog.records().all(|it| planner.shortage(it, &view).is_none()));
    let longest = turns.iter().copied().fold(0.0, f64::max);
    println!(
        "planner with {FILES} files: {} iterations in {:.2} s, the longest {:.1} ms; \
         at most 10 ms: {}",
        turns.len(),
        turns.iter().sum::<f64>(),
        longest * 1e3,
        verdict(longest <= TURN_MAX)
    );
}

fn member(number: u8) -> Member {
    Member {
        node: NodeId::new(&format!("n{number}")).expect("a name"),
        storage: StorageId(number.into()),
        incarnation: Incarnation(1),
        addr: ([10, 0, 0, number], 7000).into(),
        joined: WallTime(0),
        state: MemberState::Alive,
        condition: Condition::default(),
    }
}
