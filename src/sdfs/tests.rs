//! Tests of the store's parts, each alone. The tests of `node` and the simulation combine them.

mod catalog;
mod local_replicas;
mod new_files;
mod pending_uploads;
mod placement;
mod repair;
mod upload;

use std::collections::BTreeSet;

use dlc_protocol::types::{Member, Server, View};

use super::{Candidates, Ring};

/// No member at all.
pub static NOBODY: BTreeSet<Server> = BTreeSet::new();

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
