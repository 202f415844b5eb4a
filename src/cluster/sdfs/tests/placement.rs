//! Tests of replica placement on the consistent-hashing ring.

use std::collections::BTreeSet;
use std::net::IpAddr;

use dlc_types::{Member, ServerId, View, ring_position};
use proptest::prelude::*;
use test_fixtures::{server, servers, view, view_of_machines};

use super::{NO_SERVERS, first_targets};
use crate::{Preference, Ring};

fn targets_of(
    name: &str,
    live: &[u64],
    suspect: &[u64],
    exclude: &[u64],
    count: usize,
) -> Vec<ServerId> {
    let view = view(1, live, suspect);
    let exclude = servers(exclude);
    let ring = Ring::new(&view, &NO_SERVERS);
    let targets = ring.select_targets(
        name,
        [],
        |server| (!exclude.contains(server)).then_some(Preference::Normal),
        count,
    );
    targets.into_iter().map(Member::server_id).collect()
}

#[test]
fn ring_positions_are_the_first_bytes_of_blake3() {
    // b3sum of the empty input starts with af1349b9f5f9a1a6.
    assert_eq!(ring_position(""), 0xaf13_49b9_f5f9_a1a6);
}

#[test]
fn targets_follow_the_name_in_ring_order() {
    let live = [0, 1, 2, 3, 4, 5, 6];
    let mut ring: Vec<(u64, ServerId)> =
        live.iter().map(|n| (ring_position(server(*n).node.as_str()), server(*n))).collect();
    ring.sort();
    for name in ["a", "b", "c", "lenet0.png", "n3"] {
        let position = ring_position(name);
        let start = ring.iter().position(|(p, _)| *p >= position).unwrap_or(0);
        let expected: Vec<ServerId> = (0..4).map(|i| ring[(start + i) % 7].1.clone()).collect();
        assert_eq!(targets_of(name, &live, &[], &[], 4), expected, "{name}");
    }
    assert_eq!(targets_of("n3", &live, &[], &[], 1), [server(3)], "at its own position");
}

#[test]
fn suspects_are_selected_last() {
    let live = [0, 1, 2, 3, 4, 5];
    let chosen = targets_of("f", &live, &[1, 4], &[], 4);
    assert!(!chosen.contains(&server(1)) && !chosen.contains(&server(4)));
    let chosen = targets_of("f", &live, &[0, 1, 4], &[], 4);
    assert_eq!(chosen.len(), 4);
    assert!([0, 1, 4].map(server).contains(&chosen[3]), "suspects come last");
    assert_eq!(targets_of("f", &live, &[], &live, 4), []);
    assert_eq!(targets_of("f", &live, &[], &[0, 1, 2], 4).len(), 3);
    assert_eq!(targets_of("f", &[], &[], &[], 4), []);
}

#[test]
fn replicas_are_spread_over_machines() {
    let machines = |view: &View, count| -> Vec<IpAddr> {
        let targets = first_targets("f", view, count);
        let mut machines: Vec<IpAddr> = targets.iter().map(|target| target.addr.ip()).collect();
        machines.sort();
        machines
    };
    let addrs = |octets: &[u8]| -> Vec<IpAddr> {
        octets.iter().map(|octet| [10, 0, 0, *octet].into()).collect()
    };
    // Each pair is `(member, machine)`, with two members on each machine.
    let pairs: Vec<(u64, u8)> = (0..10).map(|member| (member, member as u8 / 2)).collect();
    let all = machines(&view_of_machines(1, &pairs), 5);
    assert_eq!(all, addrs(&[0, 1, 2, 3, 4]));
    let three = machines(&view_of_machines(1, &pairs[..6]), 4);
    assert_eq!(BTreeSet::from_iter(three), BTreeSet::from_iter(addrs(&[0, 1, 2])));
    assert_eq!(machines(&view_of_machines(1, &pairs[..4]), 4), addrs(&[0, 0, 1, 1]));
}

proptest! {
    /// A join changes at most one of a file's targets.
    #[test]
    fn unrelated_changes_leave_placements_alone(name: String, others in 5u64..40, new in 100u64..200) {
        let mut live: Vec<u64> = (0..others).collect();
        let before = targets_of(&name, &live, &[], &[], 4);
        live.push(new);
        let after = targets_of(&name, &live, &[], &[], 4);
        let kept: Vec<&ServerId> = before.iter().filter(|s| after.contains(s)).collect();
        if after.contains(&server(new)) {
            prop_assert_eq!(kept, before[..3].iter().collect::<Vec<_>>());
        } else {
            prop_assert_eq!(before, after);
        }
    }
}
