//! Unit tests of update ordering, the ring, the failure detector, limits and the introducer.

use std::time::Duration;

use dlc_messages::membership::{
    DATAGRAM_PAYLOAD_MAX, JoinRequest, MemberDatagram, Message, RecipientTag, SenderTag, Update,
    WaitReason,
};
use dlc_messages::{datagram_size, encode_datagram};
use dlc_types::{DiskState, StorageId, ring_position};

use super::detector::{Action, Detector};
use super::events::ProbeFailure;
use super::members::supersedes;
use super::*;
use crate::detector::Requester;

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn name(text: &str) -> NodeId {
    NodeId::new(text).expect("valid name")
}

fn addr(index: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, index], 7000))
}

fn member(text: &str, storage: u128, incarnation: u64, state: MemberState) -> Member {
    Member {
        node: name(text),
        storage: StorageId(storage),
        incarnation: Incarnation(incarnation),
        addr: addr(1),
        joined: WallTime(0),
        state,
        health: Health::default(),
        is_worker: false,
    }
}

fn alive(text: &str) -> Member {
    member(text, 1, 1, MemberState::Alive)
}

fn failed(text: &str) -> Member {
    member(text, 1, 1, MemberState::Failed)
}

fn server(text: &str) -> ServerId {
    alive(text).server_id()
}

/// Creates a node named `own` that has started to join.
fn joining(now: Time, first_may_bootstrap: bool) -> Membership {
    let me = Identity {
        node: name("own"),
        storage: StorageId(7),
        incarnation: Incarnation(1),
        cluster: None,
        members: Vec::new(),
        is_worker: false,
    };
    let mut membership = Membership::new(me, addr(0), 1, now, WallTime(0));
    membership.set_introducers(vec![addr(99)], first_may_bootstrap);
    membership.handle_join(now, false);
    membership
}

/// Creates the only member of a new cluster.
fn single_member(now: Time) -> Membership {
    let mut membership = joining(now, true);
    let asked = |membership: &mut Membership| match membership.poll_output() {
        Some(Output::Exchange { id, .. }) => id,
        other => panic!("expected a request to the introducer, got {other:?}"),
    };
    let id = asked(&mut membership);
    membership.handle_exchange_result(now, id, Ok(MembershipReply::Bootstrap));
    let Some(Output::SaveClusterId { cluster, is_founder }) = membership.poll_output() else {
        panic!("expected a request to save the cluster id");
    };
    assert!(is_founder && !membership.is_member());
    membership.handle_cluster_id_saved(now, cluster);
    assert!(membership.is_member());
    membership
}

/// Builds a datagram from the member `from` to `membership`.
fn datagram(
    membership: &Membership,
    from: &Member,
    message: Message,
    updates: Vec<Update>,
) -> Datagram {
    let cluster = membership.cluster().expect("a member");
    Datagram::Member(MemberDatagram {
        to: RecipientTag::of(cluster, Some(&membership.me().node)),
        from: SenderTag::of(&from.server_id()),
        incarnation: from.incarnation,
        message,
        updates,
    })
}

/// Builds a datagram from member `a` with no updates. If `to` is `None`, it is for an introducer.
fn bare_datagram(cluster: ClusterId, to: Option<&NodeId>, message: Message) -> MemberDatagram {
    MemberDatagram {
        to: RecipientTag::of(cluster, to),
        from: SenderTag::of(&server("a")),
        incarnation: Incarnation(1),
        message,
        updates: Vec::new(),
    }
}

/// Builds the join request of a node that belongs to `cluster`, or to none yet.
fn join(node: &str, cluster: Option<u128>) -> MembershipRequest {
    MembershipRequest::Join(JoinRequest {
        member: alive(node),
        cluster: cluster.map(ClusterId),
        is_first_introducer: true,
    })
}

/// Delivers `updates` to `membership`.
fn send_updates(membership: &mut Membership, now: Time, updates: Vec<Update>) {
    let sender = member("sender", 99, 1, MemberState::Alive);
    let datagram = datagram(membership, &sender, Message::Gossip, updates);
    membership.handle_datagram(now, addr(99), datagram);
}

#[test]
fn updates_are_totally_ordered_as_in_swim() {
    use MemberState::{Alive, Failed, Left, Suspect};
    // The old and the new (incarnation, state), and whether the new one supersedes the old one.
    let cases = [
        ((1, Alive), (1, Suspect), true),
        ((1, Suspect), (1, Alive), false),
        ((1, Alive), (1, Failed), true),
        ((1, Suspect), (1, Failed), true),
        ((1, Failed), (1, Suspect), false),
        ((1, Alive), (1, Left), true),
        ((1, Suspect), (2, Alive), true),
        ((1, Failed), (1, Alive), false),
        ((1, Failed), (2, Alive), true),
        ((2, Alive), (1, Failed), false),
        ((1, Failed), (1, Left), true),
        ((1, Left), (1, Failed), false),
        ((1, Alive), (1, Alive), false),
    ];
    for ((old, was), (new, is), expected) in cases {
        let old = member("a", 1, old, was);
        let new = member("a", 1, new, is);
        assert_eq!(supersedes(&old, &new), expected, "{old:?} -> {new:?}");
    }
    // Same name, different disk: the higher incarnation wins in any state, and the storage id
    // breaks ties.
    let alive = member("a", 2, 1, Alive);
    assert!(supersedes(&alive, &member("a", 1, 2, Left)));
    let left = member("a", 1, 1, Left);
    assert!(supersedes(&left, &alive) && !supersedes(&alive, &left));
}

#[test]
fn a_removed_member_cannot_remove_others() {
    let now = Time(1);
    let mut membership = single_member(now);
    let returned = member("deaf", 1, 2, MemberState::Alive);
    for (sender, is_applied) in [(failed("deaf"), false), (returned, true)] {
        let known = vec![Update::about_self(&sender), Update::about_self(&alive("well"))];
        send_updates(&mut membership, now, known);
        let removal = vec![Update::about_self(&failed("well"))];
        let datagram = datagram(&membership, &sender, Message::Gossip, removal);
        membership.handle_datagram(now, addr(1), datagram);
        assert_eq!(membership.view().failed.contains(&name("well")), is_applied);
    }
}

#[test]
fn misaddressed_and_invalid_input_is_counted_and_ignored() {
    let now = Time(1);
    let mut membership = single_member(now);
    let own = membership.cluster().expect("a member");
    let unknown = alive("unknown");
    for (cluster, to) in [(ClusterId(5), "own"), (own, "other")] {
        let mut packet = bare_datagram(cluster, Some(&name(to)), Message::Gossip);
        packet.updates.push(Update::about_self(&unknown));
        membership.handle_datagram(now, addr(1), Datagram::Member(packet));
    }
    assert_eq!(membership.stats().wrong_destination, 2);
    let too_high = member("unknown", 1, u64::MAX, MemberState::Alive);
    send_updates(&mut membership, now, vec![Update::about_self(&too_high)]);
    assert_eq!(membership.stats().invalid, 1);
    let reply = membership.handle_request(now, join("unknown", Some(5)));
    let served = JoinRefusal::WrongCluster { own: ClusterId(5), served: own };
    assert_eq!(reply, MembershipReply::Refused(served));
    assert_eq!(membership.view().members.len(), 1);
}

/// Returns the distance from `from` forward to `to` on the ring.
fn distance(from: &NodeId, to: &NodeId) -> u64 {
    ring_position(to.as_str()).wrapping_sub(ring_position(from.as_str()))
}

#[test]
fn ring_iteration_visits_each_member_once() {
    let mut members = MemberTable::default();
    let names: Vec<NodeId> = (0..7).map(|index| name(&format!("n{index}"))).collect();
    for node in &names {
        let alive = alive(node.as_str());
        assert!(members.merge(Time(0), Update::about_self(&alive)));
    }
    for from in names.iter().chain([&name("somebody-else")]) {
        let after: Vec<&NodeId> = members.successors_of(from).map(|member| &member.node).collect();
        let mut expected: Vec<&NodeId> = names.iter().filter(|node| *node != from).collect();
        expected.sort_by_key(|node| distance(from, node));
        assert_eq!(after, expected);
    }
}

#[test]
fn datagrams_stay_small_among_a_thousand_members_with_long_names() {
    let now = Time(0);
    let mut membership = single_member(now);
    let update = |index: u16| {
        let mut member = alive(&format!("{index:0>63}"));
        member.storage = StorageId(u128::MAX - u128::from(index));
        member.incarnation = Incarnation(1 << 61);
        member.addr = SocketAddr::from(([0xffff; 8], 60_000 - index));
        member.joined = WallTime(u64::MAX);
        Update::about_self(&member)
    };
    send_updates(&mut membership, now, (0..1000).map(update).collect());
    assert_eq!(membership.view().members.len(), 1001);
    let mut largest = 0;
    let mut carried = 0;
    for _ in 0..200 {
        for datagram in sent(&mut membership) {
            carried += datagram.updates.len();
            let bytes = encode_datagram(&Datagram::Member(datagram)).unwrap();
            largest = largest.max(bytes.len());
        }
        let now = membership.poll_timeout().unwrap();
        membership.handle_timeout(now);
    }
    println!("largest datagram {largest} bytes, {carried} updates carried");
    assert!(largest <= DATAGRAM_PAYLOAD_MAX && largest > 900, "{largest}");
    assert!(carried > 1000);
}

#[test]
fn members_tombstones_and_events_are_bounded() {
    let now = Time(0);
    let mut membership = single_member(now);
    let updates = (0..8_000).map(|index| {
        let state = match index % 4 {
            0 => MemberState::Failed,
            _ => MemberState::Alive,
        };
        Update::about_self(&member(&format!("x{index}"), 1, 1, state))
    });
    send_updates(&mut membership, now, updates.collect());
    assert_eq!(membership.view().members.len(), 4_096);
    // Of the 6,000 live members, 4,095 fit beside this node.
    assert_eq!(membership.stats().refused_members, 1_905);
    assert_eq!(membership.take_events().len(), 1_000);
    membership.members.expire_tombstones(now);
    assert_eq!(membership.members.tombstones().count(), 1_000);
    membership.check_invariants();
}

#[test]
fn an_introducer_lets_only_one_node_on_its_machine_form_a_cluster() {
    let mut introducer = Introducer::new(1, Time(0));
    let wait = MembershipReply::Wait;
    for (milliseconds, node, is_local, reply) in [
        (2_999, "a", true, wait(WaitReason::Starting)),
        (3_000, "b", false, wait(WaitReason::NoMembers)),
        (3_000, "a", true, MembershipReply::Bootstrap),
        (3_100, "b", true, wait(WaitReason::Forming)),
        // The same node may retry, because the reply may have been lost.
        (3_200, "a", true, MembershipReply::Bootstrap),
        // "a" never bootstrapped the cluster, so its authorization expires.
        (33_300, "b", true, MembershipReply::Bootstrap),
    ] {
        let now = Time(0) + millis(milliseconds);
        let got = introducer.handle_request(now, join(node, None), is_local);
        assert_eq!(got, reply, "{node} after {milliseconds} ms");
    }
}

#[test]
fn unreadable_datagrams_postpone_a_new_cluster_for_a_bounded_time() {
    // One datagram arrives per second, from 1 s to `last`.
    for (last, first_bootstrap) in [(0, 3), (1, 6), (12, 17), (60, 30)] {
        let mut introducer = Introducer::new(1, Time(0));
        let bootstrap = (1..60).find(|second| {
            let now = Time(0) + secs(*second);
            if *second <= last {
                introducer.handle_unreadable_datagram(now);
            }
            introducer.handle_request(now, join("new", None), true) == MembershipReply::Bootstrap
        });
        assert_eq!(bootstrap, Some(first_bootstrap), "datagrams for {last} s");
    }
}

/// Delivers a message from a member of `cluster` to the introducer, one second after its start.
fn send_to_introducer(introducer: &mut Introducer, cluster: u128, message: Message) {
    let datagram = Datagram::Member(bare_datagram(ClusterId(cluster), None, message));
    introducer.handle_datagram(Time(0) + secs(1), addr(50), datagram);
}

#[test]
fn introducer_refers_nodes_to_known_members() {
    let mut introducer = Introducer::new(1, Time(0));
    for (cluster, index, digest) in [(5, 2, 0), (5, 3, 0), (6, 4, 0), (5, 5, 1)] {
        assert_eq!(introducer.poll_output(), None, "equal views need no sync");
        let addr = addr(index);
        let digest = [digest; 8];
        send_to_introducer(&mut introducer, cluster, Message::Announce { addr, digest });
    }
    let meetings = [2, 3].map(|other| Some((addr(50), Datagram::SyncWith(addr(other)))));
    assert!(meetings.contains(&introducer.poll_output()));
    let members = |all: &[u8]| MembershipReply::Members(all.iter().copied().map(addr).collect());
    let silent = WaitReason::MembersSilent { last: addr(5) };
    for (seconds, cluster, expected) in [
        // A new node is referred to the larger cluster.
        (2, None, members(&[2, 3, 5])),
        (2, Some(6), members(&[4])),
        // Members of another cluster will explain the mismatch to the node.
        (2, Some(7), members(&[2, 3, 5])),
        // A node of a silent cluster may start alone. A new node must not replace that cluster.
        (7, Some(5), members(&[])),
        (7, None, MembershipReply::Wait(silent)),
    ] {
        let now = Time(0) + secs(seconds);
        let mut reply = introducer.handle_request(now, join("new", cluster), true);
        if let MembershipReply::Members(referrals) = &mut reply {
            referrals.sort();
        }
        assert_eq!(reply, expected, "{cluster:?} after {seconds} s");
    }
    for addr in (2..=5).map(addr) {
        send_to_introducer(&mut introducer, 5, Message::Leave { addr });
    }
    let reply = introducer.handle_request(Time(0) + secs(8), join("new", None), true);
    assert_eq!(reply, MembershipReply::Bootstrap, "all members have left");
}

/// Advances `detector` to `now` and returns its actions.
fn run_due(detector: &mut Detector, now: Time) -> Vec<Action> {
    detector.handle_timeout(now, true);
    detector.take_actions()
}

/// If a helper asked further helpers, two monitors of one member would exchange thousands of
/// requests per second.
#[test]
fn indirect_probe_uses_no_further_helpers() {
    let target = server("target");
    let asks = |requester: Option<Requester>| {
        let mut detector = Detector::default();
        let now = Time(0) + secs(7);
        detector.monitor(now, std::slice::from_ref(&target), &mut Rng::new(1));
        detector.probe_now(now, &target, true, requester);
        let mut actions = run_due(&mut detector, now).into_iter();
        actions.any(|action| matches!(action, Action::RequestIndirectProbes { .. }))
    };
    assert!(asks(None), "this node's own connection was closed");
    assert!(!asks(Some(Requester { node: name("other"), addr: addr(1), sequence: 5 })));
}

#[test]
fn new_successors_are_probed_at_once() {
    let now = Time(0) + secs(7);
    let mut detector = Detector::default();
    let mut rng = Rng::new(1);
    let successors = [server("a"), server("b")];
    for (sequence, new) in (1..).zip(&successors) {
        detector.monitor(now, &successors[..sequence as usize], &mut rng);
        let target = new.node.clone();
        assert_eq!(run_due(&mut detector, now), [Action::Ping { target, sequence }]);
        detector.handle_ack(now, new, sequence);
    }
}

/// With unbounded sequence numbers, traffic would grow with the age of the cluster.
#[test]
fn probe_sequence_number_always_encodes_as_one_byte() {
    let target = server("a");
    let mut detector = Detector::default();
    detector.monitor(Time(0), std::slice::from_ref(&target), &mut Rng::new(1));
    for second in 0..1000 {
        let now = Time(0) + secs(second);
        let actions = run_due(&mut detector, now);
        let [Action::Ping { sequence, .. }] = actions[..] else {
            panic!("expected one ping, got {actions:?}");
        };
        assert_eq!(datagram_size(&sequence), 1);
        detector.handle_ack(now, &target, sequence);
    }
}

#[test]
fn only_a_second_refused_connection_counts_as_a_failure() {
    let now = Time(0) + secs(7);
    let mut detector = Detector::default();
    let target = server("a");
    detector.probe_now(now, &target, true, None);
    let connect = Action::Connect { target: target.clone(), sequence: 1 };
    assert!(run_due(&mut detector, now).contains(&connect), "at once");
    detector.handle_refusal(now, &target, 1);
    // The result of another probe is ignored.
    detector.handle_refusal(now, &target, 99);
    assert_eq!(run_due(&mut detector, now + millis(50)), [connect]);
    detector.handle_refusal(now + millis(51), &target, 1);
    let expected =
        Action::ProbeFailed { target: name("a"), failure: ProbeFailure::Refused, accuse: true };
    assert_eq!(detector.take_actions(), [expected]);
}

/// The new server's acks do not count for the old probe, which would end in a false accusation.
#[test]
fn a_probe_ends_when_another_server_takes_the_name() {
    let now = Time(0) + secs(7);
    let mut detector = Detector::default();
    let old = server("a");
    let new = member("a", 2, 1, MemberState::Alive).server_id();
    detector.probe_now(now, &old, false, None);
    detector.handle_ack(now, &new, 1);
    assert_eq!(detector.acked_at(&old.node), None);
    detector.handle_new_incarnation(now, &old);
    assert_eq!(detector.poll_timeout(), Some(now), "the probe starts again");
    detector.handle_new_incarnation(now, &new);
    assert_eq!(detector.poll_timeout(), None);
}

#[test]
fn health_change_is_broadcast_once_with_a_higher_incarnation() {
    let now = Time(0) + secs(1);
    let mut membership = single_member(now);
    let other = alive("a");
    send_updates(&mut membership, now, vec![Update::about_self(&other)]);
    while membership.poll_output().is_some() {}
    let before = membership.me().clone();
    let leaving = Health { is_leaving: true, disk: DiskState::Full, is_slow: true };
    membership.handle_health(now, leaving);
    membership.handle_health(now, leaving);
    let updated = membership.view().members[&before.node].clone();
    assert!(updated.health == leaving && supersedes(&before, &updated));
    assert_eq!(sent(&mut membership).len(), 1);
}

#[test]
fn a_new_successor_is_pinged_in_the_same_step_as_the_removal() {
    let now = Time(0) + secs(1);
    let mut membership = single_member(now);
    let mut order = ["a", "b", "c", "d"].map(name);
    order.sort_by_key(|node| distance(&membership.me.node, node));
    // In ring order, so that the last one is not a successor before the removal.
    for node in &order {
        let alive = alive(node.as_str());
        send_updates(&mut membership, now, vec![Update::about_self(&alive)]);
    }
    while membership.poll_output().is_some() {}
    let failed = failed(order[1].as_str());
    send_updates(&mut membership, now, vec![Update::about_self(&failed)]);
    let mut pinged = sent(&mut membership);
    pinged.retain(|sent| matches!(sent.message, Message::Ping { .. }));
    let last = RecipientTag::of(membership.cluster().unwrap(), Some(&order[3]));
    assert!(pinged.iter().any(|sent| sent.to == last), "{pinged:?}");
}

/// Returns the datagrams that `membership` has sent since the last call.
fn sent(membership: &mut Membership) -> Vec<MemberDatagram> {
    std::iter::from_fn(|| membership.poll_output())
        .filter_map(|output| match output {
            Output::Transmit { datagram: Datagram::Member(datagram), .. } => Some(datagram),
            _ => None,
        })
        .collect()
}

#[test]
fn a_ping_gets_a_short_ack_and_an_unknown_sender_an_exchange() {
    let now = Time(0) + secs(1);
    let mut membership = single_member(now);
    let alive = alive("a");
    let own = vec![Update::about_self(&alive)];
    let introduction = datagram(&membership, &alive, Message::Gossip, own);
    membership.handle_datagram(now, addr(1), introduction);
    // Without queued updates, an ack is short.
    membership.gossip = Gossip::default();
    sent(&mut membership);
    let digest = membership.members.digest();
    let ping = |membership: &Membership, from: &Member, digest| {
        let message = Message::Ping { sequence: 7, digest };
        datagram(membership, from, message, Vec::new())
    };
    let mut reply_to = |digest| {
        let ping = ping(&membership, &alive, digest);
        membership.handle_datagram(now, addr(1), ping);
        sent(&mut membership).pop().expect("an answer")
    };
    let ack = |digest| Message::Ack { sequence: 7, digest };
    let same = reply_to(digest);
    assert_eq!(same.message, ack(None));
    assert!(encode_datagram(&Datagram::Member(same)).unwrap().len() <= 24);
    // If the digests differ, the ack carries this node's digest.
    assert_eq!(reply_to([0; 8]).message, ack(Some(digest)));
    // A process with a different disk is unknown, even though it uses the same name.
    let unknown = member("a", 2, 1, MemberState::Alive);
    let ping = ping(&membership, &unknown, digest);
    membership.handle_datagram(now, addr(1), ping);
    let asked = std::iter::from_fn(|| membership.poll_output());
    let is_sync = |output: &Output| {
        matches!(output, Output::Exchange { to, request: MembershipRequest::Sync { .. }, .. }
            if *to == addr(1))
    };
    assert_eq!(asked.filter(is_sync).count(), 1);
}

#[test]
fn updates_are_piggybacked_a_limited_number_of_times() {
    let mut gossip = Gossip::default();
    let update = |text: &str| Update::about_self(&alive(text));
    let carried = |gossip: &mut Gossip| {
        let mut datagram = bare_datagram(ClusterId(1), None, Message::Gossip);
        gossip.piggyback(&mut datagram);
        datagram.updates.len()
    };
    gossip.push(Time(0), update("a"));
    assert_eq!(carried(&mut gossip), 1);
    gossip.push(Time(0) + secs(5), update("b"));
    let counts: Vec<usize> = (0..13).map(|_| carried(&mut gossip)).collect();
    assert_eq!(counts, [2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 1, 0]);
    gossip.push(Time(0) + secs(5), update("c"));
    gossip.push(Time(0) + secs(6), update("d"));
    gossip.expire(Time(0) + secs(6));
    assert_eq!(carried(&mut gossip), 1, "only d is recent enough");
}

#[test]
fn a_suspicion_that_expires_early_is_not_taken_for_a_pause() {
    let start = Time(0) + secs(1);
    let mut membership = single_member(start);
    let suspect = |text: &str, by: &str| Update {
        member: member(text, 1, 1, MemberState::Suspect),
        source: name(by),
    };
    let alive = ["b", "c"].map(|text| Update::about_self(&alive(text)));
    send_updates(&mut membership, start, alive.to_vec());
    send_updates(&mut membership, start, vec![suspect("b", "c")]);
    let run = |membership: &mut Membership, end: Time| {
        let mut now = start;
        while membership.poll_timeout().is_some_and(|deadline| deadline <= end) {
            now = now.max(membership.poll_timeout().expect("a timer is due"));
            membership.handle_timeout(now);
        }
    };
    // b is suspect, and c could still confirm that. Then c becomes suspect too. With nobody left to
    // confirm, the short timeout applies: it has already expired for b, and starts now for c.
    let later = start + millis(1_000);
    run(&mut membership, later);
    send_updates(&mut membership, later, vec![suspect("c", "b")]);
    assert_eq!(membership.view().members.len(), 3);
    membership.handle_timeout(later);
    assert_eq!(membership.view().members.len(), 2, "b is removed");
    run(&mut membership, later + config::SUSPICION_TIMEOUT_SHORT);
    assert_eq!(membership.view().members.len(), 1, "c is removed");
    assert_eq!(membership.stats().pauses, 0);
}

#[test]
fn without_the_first_introducer_no_join_request_may_form_a_cluster() {
    for first_may_bootstrap in [true, false] {
        let asked = joining(Time(0), first_may_bootstrap).poll_output();
        assert!(
            matches!(&asked, Some(Output::Exchange { request: MembershipRequest::Join(request), .. })
                if request.is_first_introducer == first_may_bootstrap),
            "{asked:?}"
        );
    }
}

/// Each node retains a tombstone for a day after learning of it. If nodes passed second-hand
/// tombstones on to new nodes, no failed member would ever be forgotten.
#[test]
fn second_hand_tombstones_are_not_propagated() {
    let now = Time(0);
    let mut membership = single_member(now);
    let failed = failed("old");
    send_updates(&mut membership, now, vec![Update::about_self(&failed)]);
    assert!(membership.view().failed.contains(&failed.node));
    let mut is_included = |updates| {
        let request = MembershipRequest::Sync {
            cluster: membership.cluster().unwrap(),
            from: name("a"),
            updates,
        };
        match membership.handle_request(now, request) {
            MembershipReply::Synced { updates, .. } => {
                updates.contains(&Update::about_self(&failed))
            }
            other => panic!("expected updates, got {other:?}"),
        }
    };
    assert!(!is_included(Vec::new()));
    let missed_it = alive("old");
    assert!(is_included(vec![Update::about_self(&missed_it)]));
}

#[test]
fn events_have_the_right_time_after_the_clock_was_corrected() {
    let now = Time(0) + secs(9);
    let mut membership = single_member(now);
    let process = membership.me().process_id();
    membership.set_wall_time(now, WallTime(1_000_000));
    let alive = alive("a");
    send_updates(&mut membership, now + secs(1), vec![Update::about_self(&alive)]);
    let last = membership.take_events().pop_back().expect("an event");
    assert_eq!(last.at, WallTime(1_001_000));
    assert_eq!(membership.me().process_id(), process);
}
