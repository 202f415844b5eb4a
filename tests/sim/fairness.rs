//! Scenarios in which two jobs must keep equal rates (guarantee P9) while models load, nodes join
//! and the coordinator fails. They see only what a user of `job_stats` sees.

use std::time::Duration;

use dlc_messages::client::JobSummary;
use dlc_messages::scheduler::JobControl;
use dlc_types::Time;

use crate::faults::Fault;
use crate::model_loads::{Load, LoadScript};
use crate::user_scenario::{Scenario, seconds};

/// These seeds have no poisoned or long inputs.
const SEEDS: [u64; 3] = [0, 4, 8];
const NODES: usize = 4;
const BATCH_SIZE: u64 = 2;
/// How far two fair jobs can be apart: one task per node, and the task that takes the lead.
const LEAD_MAX: u64 = (NODES as u64 + 1) * BATCH_SIZE;
/// When the last node starts, if it is to join running jobs.
const LATE_START: Duration = seconds(30);

impl Scenario {
    /// Returns a cluster of [`NODES`] nodes, of which the last starts at `last_start`.
    fn new(seed: u64, last_start: Duration, resnet_load: LoadScript) -> Scenario {
        let mut start_times = [Duration::ZERO; NODES];
        start_times[NODES - 1] = last_start;
        Scenario::with_nodes(seed, &start_times, resnet_load)
    }

    fn submit(&mut self, model: &str) {
        self.submit_with_batch_size(model, BATCH_SIZE as u32);
    }

    /// Lets `time` pass, and returns the last two jobs as `job_stats` then shows them.
    fn stats_after(&mut self, time: Duration) -> [JobSummary; 2] {
        let mut jobs = self.jobs_after(time);
        jobs.split_off(jobs.len() - 2).try_into().expect("there are two jobs")
    }

    fn counts_after(&mut self, time: Duration) -> [u64; 2] {
        self.stats_after(time).map(|job| job.stats.count)
    }

    /// Returns how many rows each job gains during `time`.
    fn gains_in(&mut self, time: Duration) -> [u64; 2] {
        let before = self.counts_after(Duration::ZERO);
        let after = self.counts_after(time);
        [after[0] - before[0], after[1] - before[1]]
    }
}

#[test]
fn no_job_runs_away_while_nodes_load_the_model_of_another_job() {
    for seed in SEEDS {
        let load = |host, _| Load::Succeeds(seconds(2 + 2 * host as u64));
        let mut scenario = Scenario::new(seed, Duration::ZERO, load);
        scenario.submit("lenet");
        scenario.submit("resnet50");
        let [lenet, resnet] = scenario.gains_in(seconds(12));
        assert!(
            resnet > 2 * LEAD_MAX && lenet.abs_diff(resnet) <= LEAD_MAX,
            "seed {seed}: {lenet}, {resnet}"
        );
    }
}

#[test]
fn a_model_that_an_earlier_job_has_left_unloaded_or_failed_gets_a_new_wait() {
    let is_unloaded: LoadScript = |_, _| Load::Succeeds(seconds(4));
    let has_failed: LoadScript = |_, now| {
        if now < Time(0) + seconds(20) {
            Load::Fails(seconds(1))
        } else {
            Load::Succeeds(seconds(4))
        }
    };
    for load in [is_unloaded, has_failed] {
        let mut scenario = Scenario::new(0, Duration::ZERO, load);
        scenario.submit("lenet");
        scenario.submit("resnet50");
        scenario.run_for(seconds(5));
        // LeNet stays loaded for its paused job, while ResNet-50 is idle for more than a minute.
        scenario.control(0, JobControl::Pause);
        scenario.control(1, JobControl::Cancel);
        scenario.run_for(seconds(70));
        scenario.submit("lenet");
        scenario.submit("resnet50");
        let [lenet, resnet] = scenario.gains_in(seconds(8));
        assert!(resnet > 2 * LEAD_MAX && lenet.abs_diff(resnet) <= LEAD_MAX, "{lenet}, {resnet}");
    }
}

#[test]
fn a_load_that_hangs_beyond_its_job_costs_no_second_wait() {
    let mut scenario = Scenario::new(0, Duration::ZERO, |_, _| Load::Succeeds(seconds(1_000)));
    scenario.submit("lenet");
    scenario.submit("resnet50");
    scenario.run_for(seconds(10));
    scenario.control(1, JobControl::Cancel);
    scenario.submit("lenet");
    scenario.submit("resnet50");
    assert!(scenario.gains_in(seconds(2))[0] > LEAD_MAX);
}

#[test]
fn a_node_that_joins_waits_for_its_models_and_the_others_go_on() {
    for seed in SEEDS {
        let mut scenario = Scenario::new(seed, LATE_START, |_, _| Load::Succeeds(seconds(8)));
        scenario.submit("lenet");
        scenario.submit("resnet50");
        scenario.run_for(seconds(17));
        let [lenet, resnet] = scenario.gains_in(seconds(7));
        assert!(
            resnet > 2 * LEAD_MAX && lenet.abs_diff(resnet) <= LEAD_MAX,
            "seed {seed}: {lenet}, {resnet}"
        );
        for (time, working) in [(Duration::ZERO, NODES - 1), (seconds(6), NODES)] {
            for job in scenario.stats_after(time) {
                assert_eq!(job.stats.assigned_nodes.len(), working, "seed {seed}");
            }
        }
    }
}

#[test]
fn a_slow_or_failing_load_delays_another_job_once() {
    let hangs: LoadScript = |_, _| Load::Succeeds(seconds(1_000));
    let fails: LoadScript = |_, _| Load::Fails(seconds(6));
    for (load, delay_max) in [(hangs, seconds(10)), (fails, seconds(7))] {
        let mut scenario = Scenario::new(0, Duration::ZERO, load);
        scenario.submit("lenet");
        scenario.submit("resnet50");
        for job in scenario.stats_after(Duration::from_millis(500)) {
            assert!(job.loading.is_some_and(|text| text.contains("loading model `resnet50`")));
        }
        assert!(scenario.gains_in(delay_max - seconds(1))[0] > 0, "the wait is too long");
        // Neither a retry of the load nor a new coordinator makes the job wait again.
        for round in 0..8 {
            if round == 3 {
                scenario.sim().inject(Fault::CrashLeader(seconds(100)));
            }
            assert!(scenario.gains_in(seconds(2))[0] > 0, "round {round}");
        }
    }
}

#[test]
fn the_recent_rate_covers_ten_seconds_across_a_join_and_a_failover() {
    for seed in SEEDS {
        let mut scenario = Scenario::new(seed, LATE_START, |_, _| Load::Succeeds(seconds(1)));
        scenario.submit("lenet");
        scenario.submit("resnet50");
        scenario.run_for(seconds(3));
        // The times and the counts of the first job, ten times per second.
        let mut counts = Vec::new();
        for round in 0..230 {
            if round == 170 {
                scenario.sim().inject(Fault::PauseLeader(seconds(6)));
            }
            let [JobSummary { stats, .. }, _] = scenario.stats_after(Duration::from_millis(100));
            let now = scenario.sim().now;
            counts.push((now, stats.count));
            let Some((_, earlier)) = counts.iter().rfind(|(at, _)| now.since(*at) >= seconds(10))
            else {
                continue;
            };
            let gain = stats.count - earlier;
            let shown = (10.0 * stats.rate_10s) as u64;
            assert!(
                shown.abs_diff(gain) <= LEAD_MAX,
                "seed {seed}, {now}: {shown} for {gain} rows"
            );
        }
    }
}

#[test]
fn the_time_that_commits_take_counts_in_the_rates() {
    let mut scenario = Scenario::new(0, Duration::ZERO, |_, _| Load::Succeeds(seconds(1)));
    scenario.submit("lenet");
    scenario.submit("resnet50");
    for host in 0..NODES {
        scenario.sim().inject(Fault::SlowDisk(host, Duration::from_millis(50), seconds(25)));
    }
    let [before, _] = scenario.stats_after(Duration::ZERO);
    let [after, _] = scenario.stats_after(seconds(20));
    let counted = after.stats.seconds - before.stats.seconds;
    assert!((19.5..20.5).contains(&counted), "20 s count as {counted} s");
}
