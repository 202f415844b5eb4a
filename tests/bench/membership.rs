//! `make bench SUITE=membership`: failure detection time (guarantee P1) on real processes, measured until
//! all other members know of the failure.
//!
//! One node, or three neighbours on the ring, are `stopped`, or their links are `cut`
//! between network namespaces. `ROUNDS` (default 5) is the number of failures of each kind.
//! `PARTS` selects from these two, `loss` (guarantee P2) and `traffic`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_messages::client::{NodeRequest, Reply};
use dlc_types::{Rng, ring_position};
use test_support::measurements::{env_number, record, record_spread};
use test_support::namespaces::{is_in_hub, run_in_hub, set_filter};
use test_support::parts::run_parts;
use test_support::{Cluster, Failure, namespaces};

const NODES: usize = 10;
/// The size of the cluster for `loss` and `traffic`.
const FEW_NODES: usize = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(20);

fn main() -> ExitCode {
    if is_in_hub() {
        return run_parts(&[
            ("cut", |dir| measure(&mut namespaces::cluster(dir, NODES), "cut", Failure::LinkDown)),
            ("loss", measure_false_removals),
        ]);
    }
    run_parts(&[
        ("stopped", |dir| measure(&mut start_cluster(dir, NODES), "stopped", Failure::Stopped)),
        ("cut", |_| run_in_hub("A cut link", &["cut"], NODES)),
        ("loss", |_| run_in_hub("Packet loss", &["loss"], FEW_NODES)),
        ("traffic", measure_idle_traffic),
    ])
}

fn start_cluster(dir: &Path, nodes: usize) -> Cluster {
    let mut cluster = Cluster::without_models(dir);
    cluster.start_nodes(nodes);
    cluster
}

fn measure(cluster: &mut Cluster, name: &str, failure: Failure) {
    let mut ring: Vec<String> = cluster.nodes.keys().cloned().collect();
    ring.sort_by_key(|name| ring_position(name));
    let mut rng = Rng::new(4);
    for (count, label) in [(1, "one"), (3, "three")] {
        let mut round = |_| {
            ring.rotate_left(rng.below(NODES as u64) as usize);
            // Nodes ping once per second, so fail at a random phase of that period.
            std::thread::sleep(rng.duration_between(Duration::ZERO, Duration::from_secs(1)));
            let (victims, others) = ring.split_at(count);
            let seconds = time_detection(cluster, failure, victims, others);
            victims.iter().for_each(|victim| cluster.recover(victim, failure));
            cluster.wait_for_members(NODES);
            seconds
        };
        let times: Vec<f64> = (0..env_number("ROUNDS", 5)).map(&mut round).collect();
        record_spread(&format!("membership.{name}.{label}"), &times, "s");
    }
}

/// Returns the seconds from the failure of `victims` until none of them is in the view of `others`.
fn time_detection(
    cluster: &mut Cluster,
    failure: Failure,
    victims: &[String],
    others: &[String],
) -> f64 {
    let ready = Barrier::new(others.len() + 1);
    let watch = |addr: SocketAddr| {
        let mut client = Client::new(addr, test_support::keyring());
        members(&mut client);
        ready.wait();
        let started = Instant::now();
        loop {
            let seen = members(&mut client);
            let is_listed = |name: &String| seen.contains(name);
            assert!(others.iter().all(is_listed), "a live member was removed");
            if !victims.iter().any(is_listed) {
                return Instant::now();
            }
            assert!(started.elapsed() < TIMEOUT, "{addr} still sees {victims:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    std::thread::scope(|scope| {
        let addrs = others.iter().map(|name| cluster.nodes[name].addr);
        let watchers: Vec<_> = addrs.map(|addr| scope.spawn(move || watch(addr))).collect();
        ready.wait();
        let failed = Instant::now();
        victims.iter().for_each(|victim| cluster.fail(victim, failure));
        let detected_at =
            watchers.into_iter().map(|watcher| watcher.join().expect("the watcher did not panic"));
        let last = detected_at.max().expect("another node");
        last.duration_since(failed).as_secs_f64()
    })
}

/// Records the share of members that some node removes while every link drops packets.
fn measure_false_removals(dir: &Path) {
    let cluster = namespaces::cluster(dir, FEW_NODES);
    let connect = |node: &test_support::Process| Client::new(node.addr, test_support::keyring());
    let mut clients: Vec<Client> = cluster.nodes.values().map(connect).collect();
    let duration = Duration::from_secs(env_number("DURATION", 60));
    for percent in [3, 30] {
        let rule = format!("numgen random mod 100 < {percent} drop");
        (1..=FEW_NODES).for_each(|node| set_filter(node, &rule).expect("a valid rule"));
        let mut removed = BTreeSet::new();
        let started = Instant::now();
        while started.elapsed() < duration {
            for seen in clients.iter_mut().map(members) {
                removed.extend(cluster.nodes.keys().filter(|name| !seen.contains(name)));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let share = 100.0 * removed.len() as f64 / FEW_NODES as f64;
        record(&format!("membership.false-removals.loss-{percent}"), share, "%");
    }
}

/// Records the payload that a member of an idle cluster sends, on average.
fn measure_idle_traffic(dir: &Path) {
    const COUNTERS: [&str; 2] = ["datagram_bytes_sent", "raft_bytes_sent"];
    let cluster = start_cluster(dir, FEW_NODES);
    let read = || {
        let stats = Vec::from_iter(cluster.nodes.keys().map(|node| cluster.json(node, &["stats"])));
        COUNTERS.map(|name| {
            stats.iter().map(|counters| counters[name].as_f64().expect("a number")).sum::<f64>()
        })
    };
    // The gossip about the joins must die down first.
    std::thread::sleep(Duration::from_secs(10));
    let started = Instant::now();
    let before = read();
    std::thread::sleep(Duration::from_secs(env_number("DURATION", 30)));
    let seconds = started.elapsed().as_secs_f64();
    for ((name, before), after) in ["detector", "raft"].iter().zip(before).zip(read()) {
        let rate = (after - before) / seconds / FEW_NODES as f64;
        record(&format!("membership.traffic.{name}"), rate, "bytes/s");
    }
}

fn members(client: &mut Client) -> Vec<String> {
    match client.request(NodeRequest::Members) {
        Ok(Reply::Members(members)) => {
            members.iter().map(|member| member.name.to_string()).collect()
        }
        other => panic!("{} does not list its members: {other:?}", client.addr()),
    }
}
