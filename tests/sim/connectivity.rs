//! Puts under partial connectivity: all nodes are alive, but one cannot open TCP connections to
//! another, so data has to be relayed through a third.

use std::time::Duration;

use dlc_types::{FileName, REPLICAS};

use crate::event_loop::Sim;
use crate::faults::Fault;
use crate::network::HostId;

/// Maximum put latency. The client waits one second for an unreachable target.
const PUT_LATENCY_MAX: Duration = Duration::from_secs(3);
const LONG: Duration = Duration::from_secs(60);

/// Runs four nodes with `fault`, which is given two followers, as the only fault. Starting four
/// seconds later, each node receives two puts, which must complete promptly with four replicas.
fn check_puts_during(fault: fn(HostId, HostId) -> Fault) {
    let mut sim = Sim::idle(REPLICAS);
    sim.schedule_plan();
    sim.after(Duration::from_secs(12), move |sim| {
        let leader = sim.leader().expect("a leader is elected");
        let [first, second] = [1, 2].map(|index| (leader + index) % REPLICAS);
        sim.inject(fault(first, second));
    });
    for index in 0..2 * REPLICAS {
        let at = Duration::from_secs(16 + 2 * index as u64);
        sim.after(at, move |sim| {
            let started = sim.now;
            let content = sim.generate_content(FileName::new("file").expect("valid name"), 100);
            let done = move |sim: &mut Sim, receipts: crate::transfers::PutResult| {
                let replicas = receipts.map_or(0, |receipts| receipts[0].holders.len());
                if replicas != REPLICAS || sim.now.since(started) > PUT_LATENCY_MAX {
                    let elapsed = sim.now.since(started);
                    sim.report_violation(
                        "P3",
                        format!("a put stored {replicas} replicas in {elapsed:?}"),
                    );
                }
                sim.count("puts");
            };
            sim.put(index % REPLICAS, vec![content], Box::new(done));
        });
    }
    sim.after(Duration::from_secs(36), |sim| sim.finished = true);
    sim.run();
    if let Some(violation) = sim.violation {
        panic!("{violation}");
    }
    assert_eq!(sim.counter("puts"), 2 * REPLICAS as u64);
}

#[test]
fn puts_succeed_while_two_followers_cannot_connect() {
    check_puts_during(|first, second| Fault::BlockTcp(first, second, LONG));
}

#[test]
fn puts_succeed_while_a_firewall_drops_new_connections() {
    check_puts_during(|first, _| Fault::Firewall(first, LONG));
}
