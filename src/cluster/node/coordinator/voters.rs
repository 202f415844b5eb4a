//! Chooses the Raft voters, one single-server change at a time (Ongaro's thesis, section 4.1).
//!
//! The target is the largest odd number of voters that exceeds neither 7 nor the number of live
//! storage nodes. Raft decides whether a change is safe to propose at the moment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use dlc_types::ServerId;

const VOTERS_MAX: usize = 7;

/// Returns the voters after the next change, or `None` if no change is needed or possible.
///
/// `live` maps the live members to their machines. `caught_up` tells whether a server's log is
/// recent enough to vote and its disk works. `me` is the leader.
///
/// Dead voters are replaced first. `leaving` members count as dead, so they are replaced while they
/// can still vote. A leaving leader removes itself after them, but before any surplus voter, so
/// that the cluster does not depend on it while it leaves. Voters are spread over machines as long
/// as there are enough.
pub(crate) fn next(
    voters: &BTreeSet<ServerId>,
    live: &BTreeMap<ServerId, IpAddr>,
    caught_up: &dyn Fn(&ServerId) -> bool,
    me: &ServerId,
    leaving: &BTreeSet<ServerId>,
) -> Option<BTreeSet<ServerId>> {
    let stays = |server: &&ServerId| live.contains_key(*server) && !leaving.contains(*server);
    let staying = live.keys().filter(stays).count();
    // There is nobody to hand a vote to.
    if staying == 0 {
        return None;
    }
    let limit = staying.min(VOTERS_MAX);
    // An even number tolerates no more failures than the odd number below it.
    let target = limit - usize::from(limit.is_multiple_of(2));
    // The number of other voters on this server's machine.
    let colocated_voters = |server: &ServerId| {
        let others = voters.iter().filter(stays).filter(|voter| *voter != server);
        others.filter(|voter| live.get(*voter) == live.get(server)).count()
    };
    let healthy = voters.iter().filter(stays).count();
    let departed = voters.iter().find(|server| !stays(server) && *server != me);
    // Lazy, because it visits every member, and this function runs after every event.
    let candidate = || {
        let non_voters = live.keys().filter(stays).filter(|server| !voters.contains(*server));
        non_voters.filter(|server| caught_up(server)).min_by_key(|server| colocated_voters(server))
    };
    let others = || voters.iter().filter(|server| *server != me);
    let improves_spread = || {
        others().any(|server| colocated_voters(server) > 0)
            && candidate().is_some_and(|candidate| colocated_voters(candidate) == 0)
    };
    let mut changed = voters.clone();
    // Add before removing, so that the log stays on as many disks as before. To improve the spread,
    // add one voter above the target: a later call removes one that shares a machine.
    if healthy < target
        || (healthy == target && departed.is_none() && !leaving.contains(me) && improves_spread())
    {
        changed.insert(candidate()?.clone());
        return Some(changed);
    }
    let removed = if let Some(departed) = departed {
        departed
    } else if leaving.contains(me) && voters.contains(me) {
        me
    } else if healthy > target {
        // The surplus voter is taken from the machine with the most voters.
        others().max_by_key(|server| colocated_voters(server))?
    } else {
        return None;
    };
    changed.remove(removed);
    // Without a working majority the change could never commit, and this node's longer log would
    // still win elections against every voter that returns.
    let working = changed.iter().filter(|server| live.contains_key(*server) && caught_up(server));
    let has_majority = working.count() * 2 > changed.len();
    if has_majority { Some(changed) } else { None }
}

#[cfg(test)]
mod tests {
    use test_fixtures::server;

    use super::*;

    fn servers(numbers: impl IntoIterator<Item = u64>) -> BTreeSet<ServerId> {
        numbers.into_iter().map(server).collect()
    }

    /// Places every server on its own machine.
    fn on_separate_machines(numbers: impl IntoIterator<Item = u64>) -> BTreeMap<ServerId, IpAddr> {
        on_machines(numbers.into_iter().map(|number| (number, number)))
    }

    /// Places servers according to `(server, machine)` pairs.
    fn on_machines(pairs: impl IntoIterator<Item = (u64, u64)>) -> BTreeMap<ServerId, IpAddr> {
        let addr = |number: u64| IpAddr::from([10, 0, 0, number as u8]);
        let pairs = pairs.into_iter();
        pairs.map(|(number, machine)| (server(number), addr(machine))).collect()
    }

    /// Applies changes until none is needed, and asserts that each adds or removes one server.
    fn converge(
        mut voters: BTreeSet<ServerId>,
        live: &BTreeMap<ServerId, IpAddr>,
        me: u64,
        leaving: &[u64],
    ) -> BTreeSet<ServerId> {
        let leaving = servers(leaving.iter().copied());
        for _ in 0..50 {
            let Some(changed) = next(&voters, live, &|_| true, &server(me), &leaving) else {
                return voters;
            };
            assert_eq!(
                changed.symmetric_difference(&voters).count(),
                1,
                "{voters:?} -> {changed:?}"
            );
            voters = changed;
        }
        panic!("the voters do not converge: {voters:?}");
    }

    #[test]
    fn the_number_of_voters_follows_the_number_of_members() {
        for (live, target) in
            [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (6, 5), (7, 7), (8, 7), (20, 7)]
        {
            let live = on_separate_machines(0..live);
            assert_eq!(converge(servers([0]), &live, 0, &[]).len(), target);
            assert_eq!(
                converge(live.keys().take(7).cloned().collect(), &live, 0, &[]).len(),
                target
            );
        }
    }

    #[test]
    fn dead_voters_are_replaced_and_the_leader_stays() {
        let voters = converge(servers(0..5), &on_separate_machines([0, 1, 2, 5, 6]), 0, &[]);
        assert_eq!(voters, servers([0, 1, 2, 5, 6]));
        let voters = converge(servers(0..5), &on_separate_machines([2, 3, 4]), 4, &[]);
        assert_eq!(voters, servers([2, 3, 4]));
    }

    #[test]
    fn voters_are_on_different_machines_while_there_are_enough() {
        let three_on_one = on_machines([(0, 0), (1, 0), (2, 0), (3, 1)]);
        let voters = converge(servers(0..3), &three_on_one, 0, &[]);
        assert!(voters.contains(&server(0)) && voters.contains(&server(3)), "{voters:?}");
        let three_machines = on_machines([(0, 0), (1, 0), (2, 1), (3, 2)]);
        assert_eq!(converge(servers(0..3), &three_machines, 0, &[]), servers([0, 2, 3]));
        assert_eq!(converge(servers([1]), &three_machines, 1, &[]), servers([1, 2, 3]));
    }

    /// Voter 0 is down temporarily and voter 2 permanently: without 0 there is never a majority.
    #[test]
    fn no_voter_is_removed_without_a_majority() {
        let next =
            next(&servers(0..3), &on_separate_machines([1]), &|_| true, &server(1), &servers([]));
        assert_eq!(next, None);
    }

    /// The disks of voters 1 and 2 hang, and a majority of four voters would need one of them.
    #[test]
    fn no_voter_is_removed_if_the_others_cannot_commit_that() {
        let next = next(
            &servers(0..5),
            &on_separate_machines(0..5),
            &|voter| *voter != server(1) && *voter != server(2),
            &server(0),
            &servers([4]),
        );
        assert_eq!(next, None);
    }

    /// If only voter 1 and the leader remained, a majority would need both, so the leader could not
    /// leave if its disk began to hang.
    #[test]
    fn a_leaving_leader_is_removed_before_surplus_voters() {
        let next =
            next(&servers(0..3), &on_separate_machines(0..3), &|_| true, &server(0), &servers([0]));
        assert_eq!(next, Some(servers([1, 2])));
    }

    #[test]
    fn a_leaving_leader_hands_over_and_goes_last() {
        assert_eq!(converge(servers([0]), &on_separate_machines([0, 1]), 0, &[0]), servers([1]));
        assert_eq!(
            converge(servers(0..3), &on_separate_machines(0..4), 0, &[0]),
            servers([1, 2, 3])
        );
        assert_eq!(converge(servers([0]), &on_separate_machines([0]), 0, &[0]), servers([0]));
    }

    /// Otherwise one hanging disk would block all writes once voter 2 has left.
    #[test]
    fn a_leaving_voter_is_replaced_while_it_can_still_vote() {
        assert_eq!(
            converge(servers(0..3), &on_separate_machines(0..4), 0, &[2]),
            servers([0, 1, 3])
        );
    }

    #[test]
    fn a_server_votes_only_once_its_log_has_caught_up() {
        assert_eq!(
            next(&servers([0]), &on_separate_machines(0..3), &|_| false, &server(0), &servers([])),
            None
        );
    }
}
