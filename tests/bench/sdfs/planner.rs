//! Worst-case latency of one planner iteration, without real nodes: one of six members dies, and a
//! catalog of 200,000 files is repaired.

use std::collections::BTreeSet;
use std::path::Path;

use dlc_protocol::sdfs::{CatalogCommand, UploadedFile};
use dlc_protocol::types::{
    Blob, BlobId, Digest, FileName, Health, Incarnation, Member, MemberState, NodeId, StorageId,
    Term, Time, View, WallTime,
};
use dlc_sdfs::planner::{Planner, PullCommands};
use dlc_sdfs::{Candidates, Catalog};
use test_support::measurements::{max, record};

use crate::{NODES, time};

const FILES: usize = 200_000;

pub fn measure(_: &Path) {
    let members: Vec<Member> = (0..NODES as u8).map(member).collect();
    let mut catalog = Catalog::default();
    for number in 0..FILES {
        let id = BlobId { term: Term(1), counter: number as u64 };
        let name = FileName::new(&format!("{number}.png")).expect("a name");
        let blob = Blob { id, name, bytes: 300, digest: Digest::of(b"") };
        let replicas =
            (0..4).map(|offset| members[(number + offset) % NODES].server_id()).collect();
        catalog.apply(&CatalogCommand::Put(vec![UploadedFile { blob, replicas }]));
    }
    let live = members.into_iter().skip(1).map(|member| (member.node.clone(), member)).collect();
    let view = View { revision: 1, members: live, ..View::default() };
    let unreachable = BTreeSet::new();
    let mut planner = Planner::default();
    let mut iterations = Vec::new();
    let mut pulls = PullCommands::new();
    loop {
        let mut changes = Vec::new();
        iterations.push(time(|| {
            for (from, blobs) in std::mem::take(&mut pulls) {
                let blobs: Vec<BlobId> = blobs.iter().map(|located| located.blob.id).collect();
                planner.handle_stored(&from, &blobs, &catalog, &view);
            }
            changes =
                planner.plan(Time(1), &catalog, &Candidates::new(&view, &unreachable), &mut pulls);
        }));
        if changes.is_empty() && planner.poll_timeout(true).is_none() {
            break;
        }
        catalog.apply(&CatalogCommand::ChangeReplicas(changes));
    }
    assert!(catalog.records().all(|record| planner.shortage(record, &view).is_none()));
    record("sdfs.planner.longest-step", 1e3 * max(&iterations), "ms");
}

fn member(number: u8) -> Member {
    Member {
        node: NodeId::new(&format!("n{number}")).expect("a name"),
        storage: StorageId(number.into()),
        incarnation: Incarnation(1),
        addr: ([10, 0, 0, number], 7000).into(),
        joined: WallTime(0),
        state: MemberState::Alive,
        health: Health::default(),
        is_worker: false,
    }
}
