//! Puts while a node does not reach another one over TCP, although all of them are live: what one node cannot reach,
//! another one can.

use std::time::Duration;

use dlc_protocol::types::{FileName, REPLICAS};

use crate::cluster::Sim;
use crate::faults::Fault;
use crate::network::HostId;

/// The longest time for a put: the client waits a second for a target that it does not reach.
const PUT_MAX: Duration = Duration::from_secs(3);
const LONG: Duration = Duration::from_secs(60);

/// Runs four nodes without other faults. Four seconds after `fault` begins, each node gets two puts, which must be
/// answered soon and be on all four nodes. `fault` gets a follower and another one.
fn put_during(fault: fn(HostId, HostId) -> Fault) {
    let mut sim = Sim::without_events(REPLICAS);
    sim.schedule_plan();
    sim.after(Duration::from_secs(12), move |sim| {
        let leader = sim.leader().expect("a leader");
        let [first, second] = [1, 2].map(|place| (leader + place) % REPLICAS);
        sim.inject(fault(first, second));
    });
    for place in 0..2 * REPLICAS {
        let at = Duration::from_secs(16 + 2 * place as u64);
        sim.after(at, move |sim| {
            let began = sim.now;
            let content = sim.content(FileName::new("file").expect("a name"), 100);
            let done = move |sim: &mut Sim, receipts: crate::transfers::PutResult| {
                let copies = receipts.map_or(0, |receipts| receipts[0].sources.len());
                if copies != REPLICAS || sim.now.since(began) > PUT_MAX {
                    let after = sim.now.since(began);
                    sim.violate("P3", format!("a put got {copies} copies after {after:?}"));
                }
                sim.count("puts");
            };
            sim.put(place % REPLICAS, vec![content], Box::new(done));
        });
    }
    sim.after(Duration::from_secs(36), |sim| sim.finished = true);
    sim.run();
    if let Some(violation) = sim.violation {
        panic!("{violation}");
    }
    assert_eq!(sim.counted("puts"), 2 * REPLICAS as u64);
}

#[test]
fn puts_work_while_two_followers_do_not_reach_each_other() {
    put_during(|first, second| Fault::Link(first, second, LONG));
}

#[test]
fn puts_work_while_the_firewall_of_a_node_drops_new_connections() {
    put_during(|first, _| Fault::Firewall(first, LONG));
}
