//! Tests of the store's parts, each alone. The tests of `node` and the simulation combine them.

mod catalog;
mod local_copies;
mod names;
mod new_files;
mod pending_uploads;
mod placement;
mod repair;
mod upload;

use std::collections::{BTreeMap, BTreeSet};

use super::{Candidates, Ring};
use crate::types::{
    Blob, BlobId, Condition, Digest, FileName, Incarnation, Member, MemberState, NodeId, Server,
    StorageId, Term, View, WallTime,
};
use crate::wire::store::{CatalogCommand, ReplicaChange, UploadedFile};

/// No member at all.
pub static NOBODY: BTreeSet<Server> = BTreeSet::new();

pub fn server(number: u64) -> Server {
    Server {
        node: NodeId::new(&format!("n{number}")).expect("a valid name"),
        storage: StorageId(u128::from(number)),
    }
}

pub fn servers(numbers: &[u64]) -> Vec<Server> {
    numbers.iter().copied().map(server).collect()
}

pub fn member(number: u64, state: MemberState) -> Member {
    let Server { node, storage } = server(number);
    Member {
        node,
        storage,
        incarnation: Incarnation(1),
        addr: ([127, 0, 0, 1], 7000 + number as u16).into(),
        joined: WallTime(0),
        state,
        condition: Condition::default(),
    }
}

/// A view of the members `live`, some of them suspected.
pub fn view(number: u64, live: &[u64], suspect: &[u64]) -> View {
    let state = |n| {
        if suspect.contains(&n) { MemberState::Suspect } else { MemberState::Alive }
    };
    let members = live.iter().map(|n| member(*n, state(*n)));
    View {
        number,
        members: members.map(|member| (member.node.clone(), member)).collect::<BTreeMap<_, _>>(),
        ..View::default()
    }
}

/// The view of these members, each with the number of its machine.
pub fn view_of_machines(number: u64, machines: &[(u64, u8)]) -> View {
    let live: Vec<u64> = machines.iter().map(|(member, _)| *member).collect();
    let mut view = view(number, &live, &[]);
    for (member, machine) in machines {
        let member = view.members.get_mut(&server(*member).node);
        member.expect("live").addr.set_ip([10, 0, 0, *machine].into());
    }
    view
}

/// All members of `view` may get new files.
pub fn candidates(view: &View) -> Candidates<'_> {
    Candidates::new(view, &NOBODY)
}

/// Where the first copies of a new file go.
pub fn first_targets(name: &str, view: &View, count: usize) -> Vec<Member> {
    let ring = Ring::new(view, &NOBODY);
    let targets = ring.targets(name, [], |_| Some(false), count);
    targets.into_iter().cloned().collect()
}

pub fn name(text: &str) -> FileName {
    FileName::new(text).expect("a valid name")
}

pub fn blob(term: u64, counter: u64) -> BlobId {
    BlobId { term: Term(term), counter }
}

/// The content of `id` under the name `text`.
pub fn content(text: &str, id: BlobId) -> Blob {
    Blob { id, name: name(text), bytes: 10, digest: Digest::of(text.as_bytes()) }
}

pub fn upload(text: &str, blob: BlobId, replicas: &[u64]) -> UploadedFile {
    UploadedFile { blob: content(text, blob), replicas: servers(replicas) }
}

pub fn put(text: &str, blob: BlobId, replicas: &[u64]) -> CatalogCommand {
    CatalogCommand::Put(vec![upload(text, blob, replicas)])
}

pub fn change(blob: BlobId, add: &[u64], remove: &[u64]) -> CatalogCommand {
    CatalogCommand::Replicas(vec![ReplicaChange {
        blob,
        add: servers(add),
        remove: servers(remove),
    }])
}
