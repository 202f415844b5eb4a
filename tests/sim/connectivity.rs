//! Puts under partial connectivity: all nodes are alive, but one cannot open TCP connections to
//! another, so data has to be relayed through a third.

use std::time::Duration;

use dlc_protocol::types::{FileName, REPLICAS};

use crate::cluster::Sim;
use crate::faults::Fault;
use crate::network::HostId;

/// Maximum put latency. The client waits one second for an unreachable target.
const PUT_MAX: Duration = Duration::from_secs(3);
const LONG: Duration = Duration::from_secs(60);

/// Runs four nodes with `fault`, which is given two followers, as the only fault. Starting four
/// seconds later, each node receives two puts, which must complete promptly with four replicas.
fn put_during(fault: fn(HostId, HostId) -> Fault) {
    let mut sim = Sim::without_events(REPLICAS);
    sim.schedule_plan();
    sim.after(Duration::from_secs(12), move |sim| {
        let leader = sim.leader().expect("a leader is elected");
        let [first, second] = [1, 2].map(|place| (leader + place) % REPLICAS);
        sim.inject(fault(first, second));
    });
    for place in 0..2 * REPLICAS {
        let at = Duration::from_secs(16 + 2 * place as u64);
        sim.after(at, move |sim| {
            let began = sim.now;
            let content = sim.content(FileName::new("file").expect("valid name"), 100);
            let done = move |sim: &mut Sim, receipts: crate::transfers::PutResult| {
                let copies = receipts.map_or(0, |receipts| receipts[0].sources.len());
                if copies != REPLICAS || sim.now.since(began) > PUT_MAX {
                    let after = sim.now.since(began);
                    sim.violate("P3", format!("a put stored {copies} replicas in {after:?}"));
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
