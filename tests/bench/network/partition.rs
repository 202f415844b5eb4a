//! A partition of seven nodes into five, and two with the coordinator (guarantee P10).

use std::path::Path;
use std::time::Instant;

use test_support::measurements::{env_number, record_spread};
use test_support::namespaces::{addr, cluster, set_filter};
use test_support::{Cluster, wait_until};

use crate::{TIMEOUT, dlc_on};

/// The host that is the client's in the other parts has a node here.
const NODES: usize = 7;

/// The seconds that one partition costs.
struct Round {
    /// From the cut until the majority acknowledges a `put`.
    acknowledged: f64,
    /// From the cut until the minority refuses one.
    refused: f64,
    /// From the end of the partition until every node lists all members and the majority's file.
    converged: f64,
}

pub fn measure(dir: &Path) {
    let cluster = cluster(dir, NODES);
    std::fs::write(dir.join("small"), "text").expect("write the file");
    let rounds = (0..env_number("ROUNDS", 6)).map(|number| partition(&cluster, number));
    let rounds: Vec<Round> = rounds.collect();
    let record = |name: &str, field: fn(&Round) -> f64| {
        let times = Vec::from_iter(rounds.iter().map(field));
        record_spread(&format!("network.partition.{name}"), &times, "s");
    };
    record("acknowledged", |round| round.acknowledged);
    record("refused", |round| round.refused);
    record("converged", |round| round.converged);
}

fn partition(cluster: &Cluster, number: usize) -> Round {
    cluster.wait_for_voters();
    let leader: usize = cluster.wait_for_coordinator("n1")[1..].parse().expect("a number");
    let mut hosts = Vec::from_iter(1..=NODES);
    hosts.rotate_left(leader - 1);
    let (minority, majority) = hosts.split_at(2);
    // The first filter already cuts the coordinator off from every reply of the majority.
    let cut = Instant::now();
    drop_packets(minority, majority);
    drop_packets(majority, minority);
    let dir = &cluster.dir;
    let put = |host: usize, name: &str, status: i32| {
        let output = dlc_on(host, host, dir, &["put", "small", name]).output();
        let output = output.expect("dlc runs");
        assert_eq!(output.status.code(), Some(status), "{name}: {output:?}");
        cut.elapsed().as_secs_f64()
    };
    let file = format!("majority{number}");
    let (acknowledged, refused) = std::thread::scope(|scope| {
        let refused = scope.spawn(|| put(leader, "minority", 1));
        (put(majority[0], &file, 0), refused.join().expect("the minority refuses"))
    });
    let healed = Instant::now();
    hosts.iter().for_each(|host| set_filter(*host, "").expect("remove the filter"));
    for node in cluster.nodes.keys() {
        wait_until("the node has caught up", TIMEOUT, || {
            cluster.members(node).len() == NODES
                && cluster.dlc(node, &["get", "--stale", &file, "got"]).status == 0
        });
    }
    Round { acknowledged, refused, converged: healed.elapsed().as_secs_f64() }
}

/// Makes `receivers` drop all packets from `senders`.
fn drop_packets(receivers: &[usize], senders: &[usize]) {
    let senders = Vec::from_iter(senders.iter().map(|host| addr(*host).ip().to_string()));
    let rule = format!("ip saddr {{ {} }} drop", senders.join(", "));
    receivers.iter().for_each(|host| set_filter(*host, &rule).expect("a valid rule"));
}
