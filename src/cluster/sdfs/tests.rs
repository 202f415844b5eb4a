//! Unit tests of the SDFS state machines. The tests of `dlc_node` and the simulator combine them.

mod catalog;
mod datasets;
mod local_replicas;
mod new_files;
mod pending_uploads;
mod placement;
mod repair;
mod upload;

use std::collections::BTreeSet;

use dlc_types::{Member, ServerId, View};

use super::{Candidates, Preference, Ring};

/// The empty set of servers.
pub(crate) static NO_SERVERS: BTreeSet<ServerId> = BTreeSet::new();

/// Returns the members of `view` as candidates for storing replicas, all of them reachable.
pub(crate) fn candidates(view: &View) -> Candidates<'_> {
    Candidates::new(view, &NO_SERVERS)
}

/// Returns the targets for the first replicas of a new file.
pub(crate) fn first_targets(name: &str, view: &View, count: usize) -> Vec<Member> {
    let ring = Ring::new(view, &NO_SERVERS);
    let targets = ring.select_targets(name, [], |_| Some(Preference::Normal), count);
    targets.into_iter().cloned().collect()
}
