//! Views become equal again after any fault, and a steady cluster sends little.

use rayon::prelude::*;

use crate::churn::churn;
use crate::harness::*;

#[test]
fn a_partitioned_cluster_becomes_one_again() {
    for seed in 0..10 {
        let mut cluster = Cluster::formed(600 + seed, 10);
        let all = cluster.running();
        let (left, right) = all.split_at(seed as usize % 5 + 1);
        cluster.partition(left, right);
        cluster.run(secs(30));
        let sizes: Vec<usize> =
            [left[0], right[0]].map(|addr| cluster.core(addr).view().members.len()).to_vec();
        assert_eq!(sizes, [left.len(), right.len()]);
        let come = cluster.view_changes.iter().filter(|seen| !seen.gone);
        assert_eq!(come.count(), 0, "nobody returns, although both parts reach the introducer");
        cluster.cut.clear();
        // The parts must also find each other without an introducer.
        cluster.introducers.get_mut(&Cluster::introducer_addr(0)).unwrap().up = seed % 2 == 0;
        let healed = cluster.run_until(secs(20), |cluster| cluster.agreed(10));
        assert!(healed, "seed {seed}");
    }
}

/// `SEED=n` runs only that seed, and prints what happens. `SEEDS=n` runs this many.
#[test]
fn views_converge_after_churn() {
    let number = |name| std::env::var(name).map(|text| text.parse().expect("a number"));
    if let Ok(seed) = number("SEED") {
        return churn(seed, true).unwrap();
    }
    (0..number("SEEDS").unwrap_or(500)).into_par_iter().for_each(|seed| {
        if let Err(what) = churn(seed, false) {
            panic!("seed {seed}: {what}; replay it with SEED={seed}");
        }
    });
}

#[test]
fn steady_traffic_is_small() {
    for size in [6, 100] {
        let mut cluster = Cluster::formed(1200, size as usize);
        cluster.run(secs(60));
        let before = cluster.bytes_sent;
        cluster.run(secs(100));
        let bytes = (cluster.bytes_sent - before) / 100 / size;
        println!("{size} members: {bytes} bytes a second from each");
        assert!(bytes <= 320, "{size} members: {bytes} bytes a second");
    }
}
