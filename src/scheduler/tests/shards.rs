//! Who reads a shard, who computes its images, and what that costs.

use std::time::Duration;

use dlc_protocol::job::JobSpec;
use dlc_protocol::parts::{Identity, IdentityKind};
use dlc_protocol::source::listing::{ListedFile, ListedPage, ShardFailure};
use test_fixtures::node;

use super::lockstep::{Lockstep, Shards, table_job};

impl Lockstep {
    /// Returns how many ranges of shards each node has read.
    fn reads(&self) -> Vec<usize> {
        self.costs.reads.values().copied().collect()
    }

    fn total_reads(&self) -> usize {
        self.costs.reads.values().sum()
    }

    fn set_query_time(&mut self, time: Duration) {
        self.query_times.values_mut().for_each(|own| *own = time);
    }

    /// Returns the file names of the rows that name a shard instead of an image. These are the
    /// error rows of unreadable shards.
    fn rows_of_shards(&self) -> Vec<&str> {
        self.stored.values().map(String::as_str).filter(|file| file.ends_with(".tar")).collect()
    }
}

/// Makes the shard `1.tar` unreadable, although its store answers.
fn deny(page: &mut ListedPage) {
    if page.files[0].key.starts_with("1.tar") {
        let identity = Some(Identity::new(IdentityKind::Unread, b"1.tar"));
        let files =
            vec![ListedFile { identity, ..ListedFile::new("1.tar".into(), Err("denied".into())) }];
        let failure = Some(ShardFailure { has_reached_store: true });
        *page = ListedPage { files, failure, ..ListedPage::default() };
    }
}

#[test]
fn two_thousand_small_shards_take_fewer_than_a_hundred_log_entries() {
    for nodes in [1, 4] {
        let shards = Shards { count: 2_000, ranges: 1, images: 2, bytes: 10_240 };
        let mut cluster = Lockstep::new(table_job(None), shards, nodes);
        cluster.tick = Duration::from_micros(500);
        cluster.read_time = cluster.tick;
        cluster.set_query_time(Duration::from_micros(100));
        cluster.finish();
        assert!(cluster.costs.log_entries < 100, "{:?}", cluster.costs);
        assert_eq!(cluster.total_reads(), 2_000);
    }
}

#[test]
fn the_leader_receives_and_sends_a_few_bytes_per_embedding() {
    let mut cluster = Lockstep::new(table_job(None), Shards::large(20, 8, 600), 4);
    cluster.set_query_time(Duration::from_micros(500));
    cluster.finish();
    let costs = &cluster.costs;
    assert!(costs.received_bytes + costs.sent_bytes < 10 * cluster.stored.len(), "{costs:?}");
    assert_eq!(cluster.total_reads(), 20 * 8);
}

#[test]
#[ignore = "slow: `make extended-test` runs it"]
fn extended_two_hundred_workers_finish_a_million_splits_and_the_state_does_not_grow() {
    let mut cluster = Lockstep::new(table_job(None), Shards::large(10_000, 100, 1), 200);
    // Parts are due after ten minutes at most, so each worker writes many of them.
    cluster.tick = Duration::from_secs(5);
    // The largest encoded size of the replicated state during each tenth of the job.
    let mut largest_states = [0; 10];
    cluster.run_until(|cluster| {
        let tenth = cluster.job().row_count as usize / 100_001;
        if cluster.now.millis().is_multiple_of(20_000) {
            largest_states[tenth] =
                dlc_protocol::frame_size(&cluster.jobs).max(largest_states[tenth]);
        }
        cluster.job().is_final()
    });
    cluster.finish();
    // The interval between two parts reaches its limit within the first half.
    let (early, late) = largest_states.split_at(5);
    let limit = early.iter().max().unwrap() * 11 / 10;
    assert!(late.iter().all(|bytes| *bytes < limit), "{largest_states:?}");
    assert!(dlc_protocol::frame_size(&cluster.jobs) < 50_000);
    assert!(cluster.reads().iter().all(|reads| *reads > 4_000), "{:?}", cluster.reads());
}

#[test]
fn one_large_shard_spreads_over_the_nodes_and_is_read_once() {
    let mut cluster = Lockstep::new(table_job(None), Shards::large(1, 40, 64), 4);
    cluster.finish();
    assert_eq!(cluster.total_reads(), 40);
    assert!(cluster.reads().iter().all(|reads| (9..=11).contains(reads)), "{:?}", cluster.reads());
}

#[test]
fn a_node_has_as_many_reads_in_flight_as_its_rate_needs() {
    // The model needs 640 ms for the 64 images of a range. `ahead` is the expected number of ranges
    // that the node reads in advance.
    for (read_millis, ahead) in [(100, 2..=4), (2_500, 5..=9)] {
        let mut cluster = Lockstep::new(table_job(None), Shards::large(20, 5, 64), 1);
        cluster.read_time = Duration::from_millis(read_millis);
        cluster.run_until(|cluster| cluster.job().row_count >= 40 * 64);
        let start = cluster.now;
        cluster.run_until(|cluster| cluster.job().row_count >= 60 * 64);
        assert!(cluster.now.since(start).as_millis() < 22 * 640, "the model has waited");
        assert!(ahead.contains(&(cluster.total_reads() - 60)), "{}", cluster.total_reads());
    }
}

#[test]
fn a_single_node_without_a_table_keeps_the_order_of_the_shards() {
    for bytes in [1 << 10, 1 << 30] {
        let shards = Shards { count: 40, ranges: 3, images: 1, bytes };
        let mut cluster = Lockstep::new(super::spec("lenet"), shards, 1);
        cluster.finish();
        let expected = (0..120).map(|input| format!("{}.tar/{}", input / 3, input % 3));
        assert_eq!(Vec::from_iter(cluster.stored.into_values()), Vec::from_iter(expected));
    }
}

#[test]
fn at_the_end_an_idle_node_takes_over_from_a_node_that_is_slow_or_frozen() {
    // Alone, the slow node would need 100 s, and the frozen node would be late after 10 s.
    for query_time in [Duration::from_millis(500), Duration::from_secs(999)] {
        let mut cluster = Lockstep::new(table_job(Some(2)), Shards::large(2, 1, 200), 2);
        cluster.query_times.insert(node("n1"), query_time);
        cluster.finish();
        assert!(cluster.now.millis() < 7_000, "{query_time:?}: {}", cluster.now);
    }
}

#[test]
fn two_jobs_over_shards_stay_within_ten_percent_with_a_batch_size_of_two() {
    let mut cluster = Lockstep::new(table_job(Some(2)), Shards::large(20, 5, 50), 3);
    cluster.read_time = Duration::from_millis(200);
    cluster.query_times.insert(node("n1"), Duration::from_millis(50));
    let other = cluster.submit(JobSpec { batch_size: Some(2), ..super::spec("lenet") });
    for count in [200, 1_000, 4_000] {
        cluster.run_until(|cluster| cluster.job().row_count >= count);
        let other_count = cluster.jobs.job(other).unwrap().row_count;
        assert!(other_count.abs_diff(count) < count / 10, "{count} and {other_count}");
    }
}

#[test]
fn a_shard_gets_its_error_row_after_all_nodes_have_tried_for_a_while() {
    let mut cluster = Lockstep::new(table_job(None), Shards::large(2, 1, 4), 2);
    cluster.tamper = deny;
    cluster.run();
    assert_eq!(cluster.rows_of_shards(), ["1.tar"]);
    assert!((15_000..20_000).contains(&cluster.now.millis()), "{}", cluster.now);
    assert!(cluster.reads()[0] > 1 && cluster.total_reads() < 6, "{:?}", cluster.reads());
}

#[test]
fn the_inputs_of_a_lost_worker_get_error_rows_if_their_shard_is_gone_or_has_changed() {
    for tamper in [deny, |page: &mut ListedPage| page.files.reverse()] {
        for spec in [table_job(None), super::spec("lenet")] {
            let mut cluster = Lockstep::new(spec, Shards::large(2, 1, 4), 2);
            cluster.run_until(|cluster| cluster.job().total == 8);
            cluster.kill("n1");
            cluster.tamper = tamper;
            cluster.run();
            assert_eq!((cluster.rows_of_shards(), cluster.job().errors), (vec!["1.tar"; 4], 4));
            assert!(cluster.now.millis() >= 15_000, "the fault may have been brief");
        }
    }
}

#[test]
fn a_node_whose_task_hangs_keeps_no_split_that_it_reads_meanwhile() {
    // With one of these times, a split is committed just after the task has become late.
    for read_millis in (9_950..10_050).step_by(10) {
        let mut cluster = Lockstep::new(table_job(Some(2)), Shards::large(2, 2, 2), 2);
        cluster.query_times.insert(node("n1"), Duration::from_secs(999));
        cluster.run_until(|cluster| cluster.total_reads() == 2);
        cluster.read_time = Duration::from_millis(read_millis);
        cluster.finish();
    }
}

#[test]
fn the_total_is_estimated_from_the_first_rows_on_and_survives_the_leader() {
    // The listing pauses before it has found all of the 1,000 shards.
    for shards in [Shards::large(1, 16, 8), Shards::large(1_000, 2, 4)] {
        let total = u64::from(shards.count * shards.ranges * shards.images);
        let mut cluster = Lockstep::new(table_job(None), shards, 2);
        assert_eq!(cluster.job().estimate_total(), None);
        for rows in [1, 32] {
            cluster.run_until(|cluster| cluster.job().row_count >= rows);
            assert!(cluster.job().total < total);
            assert_eq!(cluster.job().estimate_total(), Some(total));
            cluster.elect();
        }
    }
}
