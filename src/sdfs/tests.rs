//! Unit tests of the SDFS state machines. The tests of `dlc_node` and the simulator combine them.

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

/// The empty set of servers.
pub static NOBODY: BTreeSet<Server> = BTreeSet::new();

/// Returns the candidates of `view`, with every member reachable.
pub fn candidates(view: &View) -> Candidates<'_> {
    Candidates::new(view, &NOBODY)
}

/// Returns the targets for the first replicas of a new file.
pub fn first_targets(name: &str, view: &View, count: usize) -> Vec<Member> {
    let ring = Ring::new(view, &NOBODY);
    let targets = ring.targets(name, [], |_| Some(false), count);
    targets.into_iter().cloned().collect()
}
