//! Tests that count the costs of jobs and clusters that are too large for a script.

use std::time::Duration;

use dlc_types::job::JobSpec;
use dlc_types::{FileName, JobId};
use test_fixtures::{inputs, node, row};

use super::cluster::{Cluster, table_job};
use super::dataset::Dataset;
use super::machine::Settings;
use super::{BATCH_MAX, spec};

const JOB: JobId = JobId(0);

fn settings(query_time: Duration) -> Settings {
    let row = Some(row([7; 3_072]));
    Settings { parallelism: 32, query_time: Some(query_time), row, ..Settings::default() }
}

/// Returns a cluster whose job writes a table from the shards of `dataset`.
fn start_table(dataset: Dataset, nodes: usize, settings: &Settings) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, settings);
    cluster.dataset = dataset;
    cluster.submit(table_job(None, None), dataset.inputs());
    cluster.open_table(JOB);
    cluster
}

fn finish(cluster: &mut Cluster) {
    cluster.run_to_end();
    assert_eq!(cluster.stored[&JOB].len(), cluster.dataset.image_count());
}

/// Returns how many ranges of shards each node has read.
fn reads(cluster: &Cluster) -> Vec<usize> {
    cluster.machines.values().map(|machine| machine.read_count).collect()
}

fn total_reads(cluster: &Cluster) -> usize {
    reads(cluster).iter().sum()
}

#[test]
fn two_thousand_small_shards_take_fewer_than_a_hundred_log_entries() {
    for nodes in [1, 4] {
        let dataset = Dataset { shard_bytes: 10_240, ..Dataset::new(2_000, 1, 2) };
        let read_time = Duration::from_micros(500);
        let settings = Settings { read_time, ..settings(Duration::from_micros(100)) };
        let mut cluster = start_table(dataset, nodes, &settings);
        finish(&mut cluster);
        assert!(cluster.log_entries < 100, "{}", cluster.log_entries);
        assert_eq!(total_reads(&cluster), 2_000);
    }
}

#[test]
fn the_leader_receives_and_sends_a_few_bytes_per_embedding() {
    let settings = settings(Duration::from_micros(500));
    let mut cluster = start_table(Dataset::new(20, 8, 600), 4, &settings);
    finish(&mut cluster);
    assert!(cluster.leader_bytes < 10 * cluster.dataset.image_count(), "{}", cluster.leader_bytes);
    assert_eq!(total_reads(&cluster), 20 * 8);
}

#[test]
#[ignore = "too slow for plain `cargo test`"]
fn two_hundred_workers_finish_a_million_splits_and_the_state_does_not_grow() {
    let settings = settings(Duration::from_millis(10));
    let mut cluster = start_table(Dataset::new(10_000, 100, 1), 200, &settings);
    // Parts are due after ten minutes at most, so each worker writes many of them.
    cluster.tick = Duration::from_secs(5);
    // The largest encoded size of the replicated state during each tenth of the job.
    let mut largest_states = [0; 10];
    cluster.run_until(|cluster| {
        let tenth = cluster.job(JOB).row_count as usize / 100_001;
        if cluster.now.millis().is_multiple_of(20_000) {
            largest_states[tenth] =
                dlc_messages::frame_size(&cluster.jobs).max(largest_states[tenth]);
        }
        cluster.job(JOB).is_done_computing()
    });
    finish(&mut cluster);
    // The interval between two parts reaches its limit within the first half.
    let (early, late) = largest_states.split_at(5);
    let limit = early.iter().max().unwrap() * 11 / 10;
    assert!(late.iter().all(|bytes| *bytes < limit), "{largest_states:?}");
    assert!(dlc_messages::frame_size(&cluster.jobs) < 50_000);
    assert!(reads(&cluster).iter().all(|reads| *reads > 4_000), "{:?}", reads(&cluster));
}

#[test]
fn a_node_has_as_many_reads_in_flight_as_its_rate_needs() {
    // The model needs 640 ms for the 64 images of a range. `ahead` is the expected number of ranges
    // that the node reads in advance.
    for (read_millis, ahead) in [(100, 2..=4), (2_500, 5..=9)] {
        let read_time = Duration::from_millis(read_millis);
        let settings = Settings { read_time, ..settings(Duration::from_millis(10)) };
        let mut cluster = start_table(Dataset::new(20, 5, 64), 1, &settings);
        cluster.run_until(|cluster| cluster.job(JOB).row_count >= 40 * 64);
        let start = cluster.now;
        cluster.run_until(|cluster| cluster.job(JOB).row_count >= 60 * 64);
        assert!(cluster.now.since(start).as_millis() < 22 * 640, "the model has waited");
        assert!(ahead.contains(&(total_reads(&cluster) - 60)), "{}", total_reads(&cluster));
    }
}

#[test]
fn a_single_node_without_a_table_keeps_the_order_of_the_shards() {
    for shard_bytes in [1 << 10, 1 << 30] {
        let mut cluster = Cluster::with_nodes(1, &settings(Duration::from_millis(10)));
        cluster.dataset = Dataset { shard_bytes, ..Dataset::new(40, 3, 1) };
        cluster.submit(spec("lenet"), cluster.dataset.inputs());
        finish(&mut cluster);
        for (input, row) in &cluster.stored[&JOB] {
            assert_eq!(row.file, format!("{}.tar/{}", input / 3, input % 3));
        }
    }
}

#[test]
fn a_node_whose_task_hangs_keeps_no_split_that_it_reads_meanwhile() {
    // With one of these times, a split is committed just after the task has become late.
    for read_millis in (9_950..10_050).step_by(10) {
        let settings = Settings { parallelism: 2, ..settings(Duration::from_millis(10)) };
        let mut cluster = Cluster::with_nodes(2, &settings);
        cluster.machine(&node("n1")).settings.query_time = None;
        cluster.dataset = Dataset::new(2, 2, 2);
        cluster.submit(table_job(Some(2), None), cluster.dataset.inputs());
        cluster.open_table(JOB);
        cluster.run_until(|cluster| total_reads(cluster) == 2);
        for machine in cluster.machines.values_mut() {
            machine.settings.read_time = Duration::from_millis(read_millis);
        }
        finish(&mut cluster);
        assert!(cluster.now.millis() < 100_000, "{read_millis} ms: {}", cluster.now);
    }
}

#[test]
fn two_hundred_workers_all_get_full_tasks_of_one_job() {
    let settings = Settings { parallelism: 1_000, ..settings(Duration::from_micros(1)) };
    let mut cluster = Cluster::with_nodes(200, &Settings { row: Some(row("7")), ..settings });
    cluster
        .submit(JobSpec { batch_size: Some(BATCH_MAX), ..spec("lenet") }, inputs(500_000).into());
    cluster.run_until(|cluster| cluster.tasks.len() >= 400);
    let sizes = Vec::from_iter(cluster.tasks.iter().map(|task| task.inputs.count()));
    // Until a task has been timed, it has as many inputs as its node processes in parallel.
    assert_eq!(sizes, [[1_000; 200], [BATCH_MAX as usize; 200]].concat());
}

#[test]
fn a_lease_with_long_names_takes_several_messages() {
    let mut cluster =
        Cluster::with_nodes(1, &Settings { parallelism: 4_096, ..Settings::default() });
    let mut files = inputs(10_000);
    for (number, file) in files.iter_mut().enumerate() {
        file.name = FileName::new(&format!("{number:01024}")).expect("a name");
    }
    cluster.submit(spec("lenet"), files.into());
    cluster.settle();
    // The task is complete only if all 4 MiB of its inputs' names have reached the node.
    assert_eq!(cluster.tasks[0].inputs.count(), 4_096);
}
