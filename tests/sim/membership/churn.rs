//! A minute of random faults, after which all views must converge.
//!
//! The seed determines everything: 4 to 9 nodes, one or two introducers, the network quality, and a
//! dozen or more faults. Within 30 s of healing, each member must see all members alive at their
//! latest incarnation, and must still do so 5 s later.

use std::net::SocketAddr;

use dlc_types::Rng;

use crate::harness::{Cluster, ProcessState, Trace, millis, secs};

/// Duration of the fault phase, in virtual time.
const FAULTS_SECONDS: u64 = 60;

/// Runs one seed, printing its trace if `verbose` is set. The error describes each node's view.
pub fn run_churn(seed: u64, verbose: bool) -> Result<(), String> {
    let mut rng = Rng::new(seed ^ 0x0063_6875_726e);
    let count = 4 + rng.below(6) as usize;
    let mut cluster = Cluster::new(seed);
    cluster.trace = Trace(verbose);
    cluster.metered = seed.is_multiple_of(8);
    cluster.delay.1 = millis(1 + rng.below(60));
    cluster.duplicates = rng.below(10);
    if rng.chance(30) {
        cluster.start_introducer(1);
    }
    cluster.form(count);
    cluster.loss = rng.below(4) * 10;
    let mut addrs: Vec<SocketAddr> = (0..count).map(Cluster::addr).collect();
    let end = cluster.now + secs(FAULTS_SECONDS);
    while cluster.now < end {
        inject_fault(&mut cluster, &mut rng, &mut addrs);
        cluster.run(millis(rng.below(5000)));
    }
    heal(&mut cluster, &mut rng, &mut addrs);
    if !cluster.run_until(secs(30), |cluster| cluster.has_converged(count)) {
        return Err(describe_views(&cluster));
    }
    cluster.run(secs(5));
    if cluster.has_converged(count) {
        Ok(())
    } else {
        Err(format!("the views diverged again: {}", describe_views(&cluster)))
    }
}

/// Starts or ends one random fault.
fn inject_fault(cluster: &mut Cluster, rng: &mut Rng, addrs: &mut [SocketAddr]) {
    // The first two nodes keep running, although they may be partitioned. Without any member, or
    // with a fresh introducer that no member can reach, the next node with an empty disk would
    // correctly bootstrap a second cluster.
    let index = 2 + rng.below(addrs.len() as u64 - 2) as usize;
    let other = rng.below(addrs.len() as u64) as usize;
    let addr = addrs[index];
    let process = &cluster.nodes[&addr];
    let is_running = process.state == ProcessState::Running;
    let is_active = is_running && process.paused_until <= cluster.now;
    match rng.below(12) {
        0 | 1 if is_running => cluster.crash(addr),
        2 if is_running => cluster.silence(addr),
        3 if is_active => cluster.leave(addr),
        4 if is_running => cluster.pause(addr, millis(rng.below(8000))),
        5 => {
            let (left, right) = addrs.split_at(1 + rng.below(addrs.len() as u64 - 1) as usize);
            cluster.partition(left, right);
        }
        6 if other != index => {
            cluster.blocked_links.insert((addr, addrs[other]));
        }
        7 => cluster.blocked_links.clear(),
        8 => {
            if rng.chance(50) {
                cluster.stop_introducer(0)
            } else {
                cluster.start_introducer(0)
            }
        }
        9 if is_running && rng.chance(50) => {
            // The process hangs, and a second one starts under its name. One of the two must exit.
            cluster.pause(addr, secs(3));
            cluster.run(millis(rng.below(3000)));
            let twin = Cluster::addr(100 + cluster.nodes.len());
            cluster.restart_at(addr, twin, rng.chance(50));
            addrs[index] = twin;
        }
        _ if !is_running => restart_node(cluster, rng, &mut addrs[index]),
        _ => {}
    }
}

/// Restarts a stopped node, usually at its old address and on its old disk.
fn restart_node(cluster: &mut Cluster, rng: &mut Rng, addr: &mut SocketAddr) {
    let wiped = rng.chance(20);
    let new = if rng.chance(20) { Cluster::addr(100 + cluster.nodes.len()) } else { *addr };
    cluster.restart_at(*addr, new, wiped);
    *addr = new;
}

/// Ends all faults and starts all stopped nodes.
fn heal(cluster: &mut Cluster, rng: &mut Rng, addrs: &mut [SocketAddr]) {
    cluster.blocked_links.clear();
    cluster.loss = 0;
    // Wait until all pauses are over and all leaving nodes have left.
    let paused = cluster.nodes.values().map(|process| process.paused_until);
    let last = paused.max().expect("nodes").max(cluster.now);
    cluster.run(last.since(cluster.now) + secs(1));
    if !cluster.introducers[&Cluster::introducer_addr(0)].up {
        cluster.start_introducer(0);
    }
    for addr in addrs {
        if cluster.nodes[addr].state != ProcessState::Running {
            restart_node(cluster, rng, addr);
        }
    }
}

/// Formats the view of each node.
fn describe_views(cluster: &Cluster) -> String {
    let describe = |(addr, process): (&SocketAddr, &crate::harness::Process)| {
        let view = process.membership.view().members.values();
        let seen: Vec<String> =
            view.map(|m| format!("{}#{}{:?}", m.node, m.incarnation.0, m.state)).collect();
        let refused = cluster.refusal(*addr);
        let me = &process.membership.me().node;
        format!(
            "\n{me} at {addr} ({:?}, {:?}, {refused:?}) sees {}",
            process.state,
            process.membership.join_status(),
            seen.join(" ")
        )
    };
    cluster.nodes.iter().map(describe).collect()
}
