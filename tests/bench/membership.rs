//! `make bench-membership`: failure detection time (guarantee P1) on real processes, measured until
//! all other members know of the failure.
//!
//! One node, or three neighbours on the ring, are killed or stopped, or their links are cut between
//! network namespaces. `ROUNDS` (default 20) is the number of failures of each kind.

use std::net::SocketAddr;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_protocol::client::{NodeRequest, Reply};
use dlc_protocol::types::{Rng, ring_position};
use test_support::measurements::{env_number, median, verdict};
use test_support::namespaces::run_in_hub;
use test_support::{Cluster, Failure, namespaces};

/// The argument that marks the re-execution of this program inside the hub's network namespace.
const INSIDE: &str = "membership-inside-the-hub";
const NODES: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(20);

fn main() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    if std::env::args().nth(1).as_deref() == Some(INSIDE) {
        return measure(&mut namespaces::cluster(dir.path(), NODES), Failure::LinkDown, 5.0);
    }
    println!("Failure detection time with {NODES} members (seconds)        p50    max   target");
    let mut cluster = Cluster::without_models(dir.path());
    cluster.start_nodes(NODES);
    measure(&mut cluster, Failure::Killed, 1.0);
    measure(&mut cluster, Failure::Stopped, 5.0);
    drop(cluster);
    run_in_hub("A cut link", INSIDE, NODES);
}

fn measure(cluster: &mut Cluster, failure: Failure, limit: f64) {
    let mut ring: Vec<String> = cluster.nodes.keys().cloned().collect();
    ring.sort_by_key(|name| ring_position(name));
    let mut rng = Rng::new(4);
    for count in [1, 3] {
        let mut round = |_| {
            ring.rotate_left(rng.below(NODES as u64) as usize);
            // Nodes ping once per second, so fail at a random phase of that period.
            std::thread::sleep(rng.duration_between(Duration::ZERO, Duration::from_secs(1)));
            let (victims, others) = ring.split_at(count);
            let seconds = time_detection(cluster, failure, victims, others);
            victims.iter().for_each(|it| cluster.recover(it, failure));
            cluster.wait_for_members(NODES);
            seconds
        };
        let times: Vec<f64> = (0..env_number("ROUNDS", 20)).map(&mut round).collect();
        let max = times.iter().copied().fold(0.0, f64::max);
        println!(
            "{:<52} {:>6.2} {max:>6.2}   max {limit}: {}",
            format!("{failure:?}, {count} at once"),
            median(times),
            verdict(max <= limit)
        );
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
        victims.iter().for_each(|it| cluster.fail(it, failure));
        let detected_at =
            watchers.into_iter().map(|it| it.join().expect("the watcher did not panic"));
        let last = detected_at.max().expect("another node");
        last.duration_since(failed).as_secs_f64()
    })
}

fn members(client: &mut Client) -> Vec<String> {
    match client.request(NodeRequest::Members) {
        Ok(Reply::Members(members)) => members.iter().map(|it| it.name.to_string()).collect(),
        other => panic!("{} does not list its members: {other:?}", client.addr()),
    }
}
