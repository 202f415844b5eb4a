//! Views converge after any fault, and steady-state traffic is low.

use rayon::prelude::*;

use crate::churn::run_churn;
use crate::harness::*;

#[test]
fn partitioned_cluster_merges_after_healing() {
    for seed in 0..10 {
        let mut cluster = Cluster::formed(600 + seed, 10);
        let all = cluster.running();
        let (left, right) = all.split_at(seed as usize % 5 + 1);
        cluster.partition(left, right);
        cluster.run(secs(30));
        let sizes: Vec<usize> =
            [left[0], right[0]].map(|addr| cluster.membership(addr).view().members.len()).to_vec();
        assert_eq!(sizes, [left.len(), right.len()]);
        let additions = cluster.view_changes.iter().filter(|change| !change.is_removal);
        assert_eq!(additions.count(), 0, "a shared introducer must not re-add partitioned members");
        cluster.blocked_links.clear();
        // The two sides must also merge without an introducer.
        cluster.introducers.get_mut(&Cluster::introducer_addr(0)).unwrap().up = seed % 2 == 0;
        let healed = cluster.run_until(secs(20), |cluster| cluster.has_converged(10));
        assert!(healed, "seed {seed}");
    }
}

/// Checks that all views converge after a minute of random faults. `SEED=n` runs only that seed and
/// prints its trace. `SEEDS=n` sets the number of seeds.
#[test]
#[ignore = "too slow for plain `cargo test`"]
fn views_converge_after_churn() {
    let env_u64 = |name| std::env::var(name).map(|text| text.parse().expect("a number"));
    if let Ok(seed) = env_u64("SEED") {
        return run_churn(seed, true).unwrap();
    }
    (0..env_u64("SEEDS").unwrap_or(500)).into_par_iter().for_each(|seed| {
        if let Err(error) = run_churn(seed, false) {
            panic!("seed {seed}: {error}; replay it with SEED={seed}");
        }
    });
}

#[test]
fn steady_state_traffic_is_low() {
    for size in [6, 100] {
        let mut cluster = Cluster::formed(1200, size as usize);
        cluster.run(secs(60));
        let before = cluster.bytes_sent;
        cluster.run(secs(100));
        let bytes = (cluster.bytes_sent - before) / 100 / size;
        println!("{size} members: {bytes} bytes/s per member");
        assert!(bytes <= 320, "{size} members: {bytes} bytes/s per member");
    }
}
