//! Failure detector completeness: all live members detect a failure in time (guarantee P1), and the
//! evidence log explains the removal.

use crate::harness::*;

#[test]
fn silent_failures_are_detected_within_five_seconds_and_usually_three() {
    // With one failure, all 40 runs take at most 3 s. With three ring neighbours, 37 of 40 do.
    for (first_seed, count, quantile_index) in [(100, 1, 39), (200, 3, 36)] {
        let mut latencies = Vec::new();
        for seed in 0..40 {
            let mut cluster = Cluster::formed(first_seed + seed, 10);
            cluster.run(millis(seed * 37));
            let mut order = cluster.in_ring_order();
            order.rotate_left(seed as usize % 10);
            let victims = &order[..count];
            victims.iter().for_each(|addr| cluster.silence(*addr));
            let latency = cluster.measure_detection(victims, secs(5));
            latencies.push(latency.expect("all members detect the failure in time"));
            cluster.run(secs(10));
            assert!(cluster.has_converged(10 - count));
            let victims: Vec<_> =
                victims.iter().map(|victim| &cluster.membership(*victim).me().node).collect();
            let removals = cluster.removals();
            assert!(removals.iter().all(|removal| victims.contains(&&removal.node)));
        }
        latencies.sort();
        println!("silent x{count}: median {:?} max {:?}", latencies[20], latencies[39]);
        assert!(latencies[quantile_index] <= secs(3), "{:?}", latencies[quantile_index]);
    }
}

#[test]
fn the_last_of_four_members_notices_that_three_failed() {
    for seed in 0..20 {
        let mut cluster = Cluster::formed(300 + seed, 4);
        cluster.run(millis(seed * 53));
        let victims = [Cluster::addr(0), Cluster::addr(1), Cluster::addr(2)];
        victims.iter().for_each(|addr| cluster.silence(*addr));
        cluster
            .measure_detection(&victims, secs(5))
            .expect("the survivor detects the failures in time");
    }
}

#[test]
fn a_killed_process_is_detected_by_all_within_a_second() {
    for (seed, count) in (0..20).flat_map(|seed| [(seed, 2), (seed, 3), (seed, 4), (seed, 10)]) {
        let mut cluster = Cluster::formed(400 + seed, count);
        cluster.run(millis(seed * 41));
        let order = cluster.in_ring_order();
        let victims = match count {
            10 => vec![order[1], order[2], order[3]],
            _ => vec![order[0]],
        };
        victims.iter().for_each(|addr| cluster.crash(*addr));
        let latency =
            cluster.measure_detection(&victims, secs(1)).expect("all members detect the crash");
        assert!(latency <= secs(1), "{count} nodes: {latency:?}");
    }
}

#[test]
fn a_probe_that_a_dying_process_resets_does_not_delay_its_removal() {
    for seed in 0..20 {
        let mut cluster = Cluster::formed(430 + seed, 7);
        cluster.run(millis(seed * 41));
        let victim = Cluster::addr(0);
        cluster.crash(victim);
        assert!(cluster.measure_detection(&[victim], millis(200)).is_some(), "seed {seed}");
    }
}

#[test]
fn a_killed_process_is_detected_in_a_second_without_confirmation() {
    for seed in 0..20 {
        let mut cluster = Cluster::formed(450 + seed, 4);
        cluster.run(millis(seed * 41));
        let order = cluster.in_ring_order();
        cluster.silence(order[1]);
        cluster.silence(order[2]);
        cluster.crash(order[0]);
        let latency = cluster.measure_detection(&order[..1], secs(1));
        assert!(latency.is_some(), "seed {seed}");
    }
}

#[test]
fn a_process_killed_right_after_its_join_is_detected_in_a_second() {
    for seed in 0..40 {
        let mut cluster = Cluster::formed(470 + seed, 5);
        cluster.run(millis(seed * 41));
        let newcomer = cluster.start_node(7);
        assert!(cluster.run_until(secs(5), |cluster| cluster.has_converged(6)));
        cluster.run(millis(seed % 5 * 10));
        cluster.crash(newcomer);
        let latency = cluster.measure_detection(&[newcomer], secs(1));
        assert!(latency.is_some(), "seed {seed}");
    }
}

#[test]
fn the_evidence_log_says_why_a_member_was_removed() {
    let mut cluster = Cluster::formed(1300, 5);
    cluster.silence(Cluster::addr(2));
    cluster.run(secs(6));
    let texts: Vec<String> = cluster
        .nodes
        .values_mut()
        .filter(|process| process.state == ProcessState::Running)
        .flat_map(|process| process.membership.take_events())
        .filter(|event| event.member == node_id("n2"))
        .map(|event| event.to_string())
        .collect();
    for fragment in ["got no answer from n2: ", "suspects n2", "was removed: "] {
        assert!(texts.iter().any(|text| text.contains(fragment)), "{fragment}: {texts:?}");
    }
}
