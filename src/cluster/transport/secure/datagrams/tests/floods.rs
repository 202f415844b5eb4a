//! Tests the rate limits and the bounds on offers under floods of datagrams. `[DATA; 40]` is a
//! forged data packet.

use super::*;
use crate::secure::datagrams::offers::{OFFERS_MAX, OFFERS_PER_ADDRESS_MAX};
use crate::secure::datagrams::rate_limit::{PER_ADDRESS_MAX, PER_HOST_MAX, TOTAL_MAX};

#[test]
fn replaying_one_initiation_from_many_addresses_costs_one_key_exchange() {
    let mut network = Network::new(2);
    network.send(0, 1, "text");
    let initiation = network.take_outputs().remove(0).bytes;
    for from in (0..2 * OFFERS_MAX).rev() {
        network.advance(2);
        assert_eq!(network.deliver(from, 1, &initiation), OpenOutcome::Consumed);
    }
    assert_eq!(network.processes[1].offers.len(), OFFERS_MAX);
    let responses = BTreeSet::from_iter(drain(&mut network.processes[1]));
    assert_eq!(responses.len(), 1);
    network.deliver(1, 0, responses.first().unwrap());
    network.run();
    // The session belongs to the address that confirmed it, and to no other.
    let data = network.sent_of_kind(DATA)[0].to_vec();
    assert_eq!(network.deliver(5, 1, &data), OpenOutcome::Unreadable);
    assert_eq!(network.texts(), ["text"]);
}

#[test]
fn a_flood_from_one_address_does_not_starve_the_others() {
    let mut network = Network::new(2);
    for initiation in recorded_initiations(100) {
        network.deliver(9, 1, &initiation);
        network.deliver(9, 1, &[DATA; 40]);
    }
    assert_eq!(network.processes[1].offers.len(), OFFERS_PER_ADDRESS_MAX);
    assert_eq!(drain(&mut network.processes[1]).len(), 2 * PER_ADDRESS_MAX);
    network.exchange(0, 1, "text");
    assert_eq!(network.texts(), ["text"]);
}

#[test]
fn garbage_from_one_host_leaves_resets_for_the_others() {
    let mut network = Network::connected();
    network.restart(1);
    let resets: usize = (0..TOTAL_MAX).map(|port| network.attack(port, &[DATA; 40])).sum();
    network.exchange(0, 1, "lost");
    network.exchange(0, 1, "found");
    assert_eq!(network.texts(), ["first", "found"]);
    assert_eq!(resets, PER_HOST_MAX);
}

#[test]
fn replays_from_one_host_leave_key_exchanges_for_the_others() {
    let mut network = Network::new(2);
    // The last four evict the offer for the first, which then needs another key exchange.
    let recorded = recorded_initiations(OFFERS_PER_ADDRESS_MAX + 1);
    for round in 0..TOTAL_MAX {
        for initiation in &recorded {
            network.attack(round / PER_ADDRESS_MAX, initiation);
        }
    }
    network.exchange(0, 1, "text");
    assert_eq!(network.texts(), ["text"]);
}

#[test]
fn replays_from_one_host_do_not_evict_a_recent_offer() {
    let mut network = Network::new(2);
    network.send(0, 1, "text");
    let initiation = network.take_outputs().remove(0).bytes;
    network.deliver(0, 1, &initiation);
    let response = network.take_outputs().remove(0).bytes;
    let recorded = recorded_initiations(1).remove(0);
    for port in 0..3000 {
        network.advance(1);
        network.attack(port, &recorded);
    }
    network.deliver(1, 0, &response);
    network.run();
    assert_eq!(network.texts(), ["text"]);
}

#[test]
fn two_hundred_members_on_one_host_reach_a_restarted_process_at_once() {
    let mut network = Network::new(201);
    let on_one_host = |process: usize| SocketAddr::from(([10, 66, 0, 1], process as u16));
    for text in ["first", "lost", "found"] {
        if text == "lost" {
            network.restart(0);
        }
        network.advance(200);
        let mut delivered = 0;
        for member in 1..=200 {
            network.send(member, 0, text);
            while let Some((_, datagram)) = network.processes[member].poll_output() {
                let outcome =
                    network.processes[0].open(network.now, on_one_host(member), &datagram);
                delivered += usize::from(matches!(outcome, OpenOutcome::Message(_)));
                for reply in drain(&mut network.processes[0]) {
                    network.deliver(0, member, &reply);
                }
            }
        }
        assert_eq!(delivered, if text == "lost" { 0 } else { 200 }, "{text}");
    }
}

#[test]
fn a_flood_from_many_addresses_costs_bounded_work_and_spares_sessions() {
    let mut network = Network::connected();
    network.advance(1000);
    for (from, initiation) in (2..).zip(recorded_initiations(TOTAL_MAX + 100)) {
        network.deliver(from, 1, &initiation);
        network.deliver(from, 1, &[DATA; 40]);
    }
    let replies = drain(&mut network.processes[1]);
    for kind in [RESPONSE, RESET] {
        assert_eq!(replies.iter().filter(|reply| reply[0] == kind).count(), TOTAL_MAX);
    }
    assert_eq!(network.processes[1].peers.len(), 1);
    network.exchange(0, 1, "text");
    assert_eq!(network.texts(), ["first", "text"]);
}
