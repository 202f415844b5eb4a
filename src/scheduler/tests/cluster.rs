//! Randomized tests of the scheduler in a simulated cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::scheduler::JobControl;
use dlc_protocol::types::{JobId, NodeId, Rng, Time};
use test_fixtures::node;

use super::harness::{JobPlan, Scenario, Simulation, label_of};

/// Describes a job that is submitted at `at_ms`, and takes `micros` microseconds per input.
fn job_spec(model: &'static str, at_ms: u64, inputs: u32, batch: u32, micros: u64) -> JobPlan {
    JobPlan {
        model,
        at: Duration::from_millis(at_ms),
        inputs,
        batch,
        weight: 1,
        per_query: Duration::from_micros(micros),
        bad: BTreeSet::new(),
        bad_on_first: BTreeSet::new(),
    }
}

fn fault_free_scenario(nodes: usize, jobs: Vec<JobPlan>) -> Scenario {
    Scenario {
        nodes,
        slowdown: vec![1; nodes],
        delay: (Duration::from_micros(100), Duration::from_micros(200)),
        loss_percent: 0,
        duplicate_percent: 0,
        jobs,
        controls: Vec::new(),
        faults_until: Duration::ZERO,
        crashes: 0,
        leader_changes: 0,
    }
}

/// Checks that every input has exactly one row, with the expected contents. Inputs of a cancelled
/// job may have none.
fn check_rows(sim: &Simulation, specs: &[JobPlan]) {
    for (job, spec) in sim.jobs.jobs().zip(specs) {
        let stats = job.stats(Duration::ZERO, Default::default());
        assert_eq!(stats.total, u64::from(spec.inputs));
        assert!(stats.count == stats.total || job.cancelled);
        assert_eq!(job.rows.len() as u64, stats.count);
        for (&index, outcome) in &job.rows {
            let label = label_of(job.id, index);
            let bad = Err("not an image");
            let expected = if spec.bad.contains(&index) { bad } else { Ok(label.as_bytes()) };
            let actual = outcome.row().map(|row| &row.0[..]);
            let failed_on_first = actual == bad && spec.bad_on_first.contains(&index);
            if !failed_on_first {
                assert_eq!(actual, expected);
            }
        }
    }
}

/// Generates a scenario with every kind of fault from `seed`.
fn faulty_scenario(seed: u64) -> Scenario {
    let mut rng = Rng::new(seed ^ 0x5eed);
    let nodes = 1 + rng.below(10) as usize;
    let mut jobs = Vec::new();
    for _ in 0..1 + rng.below(5) {
        let micros = [100, 1_000, 20_000, 300_000, 3_000_000][rng.below(5) as usize];
        let batch = [1, 2, 5, 10, 32, 64][rng.below(6) as usize];
        let count = (40_000_000 / micros).clamp(10, 400) as u32;
        let mut spec = job_spec("lenet", rng.below(5_000), count, batch, micros);
        spec.weight = 1 + rng.below(4) as u32;
        spec.model = ["lenet", "resnet50"][rng.below(2) as usize];
        spec.bad = (0..rng.below(5)).map(|_| rng.below(count.into()) as u32).collect();
        spec.bad_on_first = (0..rng.below(5)).map(|_| rng.below(count.into()) as u32).collect();
        jobs.push(spec);
    }
    jobs.sort_by_key(|spec| spec.at);
    let mut controls = Vec::new();
    for (number, job) in jobs.iter().enumerate() {
        for _ in 0..rng.below(4) {
            let at = job.at + Duration::from_millis(1 + rng.below(20_000));
            let later = at + Duration::from_millis(rng.below(20_000));
            match rng.below(8) {
                0 => controls.push((at, number, JobControl::Cancel)),
                1..4 => {
                    controls.push((at, number, JobControl::Pause));
                    controls.push((later, number, JobControl::Resume));
                }
                _ => {
                    let weight = 1 + rng.below(9) as u32;
                    controls.push((at, number, JobControl::Weight(weight)));
                }
            }
        }
    }
    // Pauses may overlap, so resume every job at the end.
    for number in 0..jobs.len() {
        controls.push((Duration::from_secs(50), number, JobControl::Resume));
    }
    Scenario {
        nodes,
        slowdown: (0..nodes).map(|_| [1, 1, 1, 5][rng.below(4) as usize]).collect(),
        delay: (Duration::from_micros(100), Duration::from_millis(1 + rng.below(80))),
        loss_percent: rng.below(25),
        duplicate_percent: rng.below(25),
        jobs,
        controls,
        faults_until: Duration::from_secs(40),
        crashes: rng.below(6),
        leader_changes: rng.below(5),
    }
}

#[test]
fn every_input_has_one_row_under_faults() {
    let seeds: u64 = std::env::var("SCHEDULE_SEEDS").map_or(400, |n| n.parse().unwrap());
    for seed in 0..seeds {
        let scenario = faulty_scenario(seed);
        let specs = scenario.jobs.clone();
        let mut sim = Simulation::new(scenario, seed);
        sim.run(Duration::from_secs(20_000));
        check_rows(&sim, &specs);
    }
}

#[test]
fn without_failures_no_input_runs_twice_and_no_node_idles() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let nodes = 1 + rng.below(8) as usize;
        let micros = [100, 1_000, 20_000][rng.below(3) as usize];
        let batch = 1 + rng.below(16) as u32;
        let specs = vec![
            job_spec("lenet", 300, 600, batch, micros),
            job_spec("resnet50", 400, 300, 1 + rng.below(8) as u32, 30_000),
        ];
        let mut sim = Simulation::new(fault_free_scenario(nodes, specs.clone()), seed);
        sim.run(Duration::from_secs(1_000));
        check_rows(&sim, &specs);
        assert!(sim.runs.values().all(|runs| runs.len() == 1), "seed {seed}");
        assert!(
            sim.longest_idle <= Duration::from_micros(400),
            "seed {seed}: idle for {:?}, a result and an assignment take 0.4 ms",
            sim.longest_idle
        );
    }
}

#[test]
fn straggler_delays_a_job_by_at_most_two_fast_tasks() {
    let completion_time = |slowness: Vec<u32>, inputs| {
        let specs = vec![job_spec("lenet", 300, inputs, 4, 20_000)];
        let mut scenario = fault_free_scenario(slowness.len(), specs.clone());
        scenario.slowdown = slowness;
        let mut sim = Simulation::new(scenario, 1);
        sim.run(Duration::from_secs(100));
        check_rows(&sim, &specs);
        sim.now
    };
    // A task takes 80 ms on a fast node and 400 ms on the slow one.
    for inputs in 100..160 {
        let with = completion_time(vec![1, 1, 1, 5], inputs);
        let without = completion_time(vec![1, 1, 1], inputs);
        let longer = with.since(without);
        assert!(longer <= Duration::from_millis(170), "{inputs}: {longer:?}");
    }
}

#[test]
fn failing_inputs_run_on_exactly_two_nodes() {
    let mut spec = job_spec("lenet", 300, 100, 8, 1_000);
    spec.bad = [0, 50, 51, 99].into();
    spec.bad_on_first = (20..40).collect();
    let specs = vec![spec.clone()];
    let mut sim = Simulation::new(fault_free_scenario(3, specs.clone()), 1);
    sim.run(Duration::from_secs(100));
    check_rows(&sim, &specs);
    assert_eq!(sim.jobs.jobs().next().unwrap().errors, 4);
    for ((_, input), runs) in &sim.runs {
        let distinct: BTreeSet<&NodeId> = runs.iter().collect();
        let failed_first = spec.bad_on_first.contains(input) && runs[0] == node("n0");
        let expected = 1 + usize::from(spec.bad.contains(input) || failed_first);
        assert_eq!((runs.len(), distinct.len()), (expected, expected), "{input}");
    }
}

/// Samples the completed queries of both jobs since the submission of the second one, whenever both
/// are running and have inputs left.
fn concurrent_counts(sim: &Simulation, specs: &[JobPlan], nodes: usize) -> Vec<(u64, u64)> {
    let batch = specs.iter().map(|spec| spec.batch).max().unwrap();
    let warm_up = 20 * (nodes as u64 + 1) * u64::from(batch);
    let submitted = Time(0) + specs[1].at;
    let mut totals = BTreeMap::from([(JobId(0), 0), (JobId(1), 0)]);
    let mut base = 0;
    let mut samples = Vec::new();
    for (when, job, total) in &sim.progress {
        totals.insert(*job, *total);
        if *when <= submitted {
            base = totals[&JobId(0)];
            continue;
        }
        let counts = (totals[&JobId(0)] - base, totals[&JobId(1)]);
        let has_inputs_left = |job: u64| {
            let margin = (nodes as u64 + 1) * u64::from(batch);
            totals[&JobId(job)] + margin < u64::from(specs[job as usize].inputs)
        };
        let shares = [counts.0 / u64::from(specs[0].weight), counts.1 / u64::from(specs[1].weight)];
        if has_inputs_left(0) && has_inputs_left(1) && shares.iter().all(|share| *share >= warm_up)
        {
            samples.push(counts);
        }
    }
    samples
}

#[test]
fn rates_follow_the_weights_within_ten_percent() {
    for seed in 0..16 {
        let mut rng = Rng::new(seed);
        let nodes = 1 + rng.below(6) as usize;
        let batch = 1 + rng.below(5) as u32;
        let mut specs = vec![
            job_spec("lenet", 300, 4_000, batch, 2_000 + rng.below(5_000)),
            job_spec("resnet50", 500, 4_000, 1 + rng.below(5) as u32, 20_000),
        ];
        specs[0].weight = 1 + rng.below(3) as u32;
        specs[1].weight = 1 + rng.below(3) as u32;
        let mut scenario = fault_free_scenario(nodes, specs.clone());
        scenario.slowdown[0] = 3;
        let mut sim = Simulation::new(scenario, seed);
        sim.run(Duration::from_secs(3_000));
        let samples = concurrent_counts(&sim, &specs, nodes);
        assert!(samples.len() > 20, "seed {seed}: {} samples", samples.len());
        for (first, second) in samples {
            let first = first as f64 / f64::from(specs[0].weight);
            let second = second as f64 / f64::from(specs[1].weight);
            let relative_difference = (first - second).abs() / first.max(second);
            assert!(relative_difference <= 0.1, "seed {seed}: {first} and {second}, {specs:?}");
        }
    }
}

#[test]
fn rates_follow_changed_weights_and_a_paused_job_does_not_catch_up() {
    let specs =
        vec![job_spec("lenet", 300, 6_000, 4, 5_000), job_spec("resnet50", 300, 6_000, 4, 5_000)];
    let mut scenario = fault_free_scenario(4, specs);
    let seconds = Duration::from_secs;
    scenario.controls = vec![
        (seconds(2), 1, JobControl::Weight(3)),
        (seconds(4), 0, JobControl::Pause),
        (seconds(6), 0, JobControl::Resume),
    ];
    let mut sim = Simulation::new(scenario, 1);
    let mut counts = Vec::new();
    for second in [1, 2, 3, 4, 5, 6, 7] {
        while sim.now < Time(0) + seconds(second) {
            sim.step();
        }
        let count = |job| sim.jobs.job(JobId(job)).unwrap().row_count as f64;
        counts.push([count(0), count(1)]);
    }
    // `counts[i]` was taken at `i + 1` seconds, so this is a job's number of new rows between
    // `second` and `second + 1`.
    let gained = |second: usize, job: usize| counts[second][job] - counts[second - 1][job];
    let assert_near =
        |value: f64, expected: f64| assert!((value - expected).abs() < 0.1, "{counts:?}");
    assert_near(gained(1, 1) / gained(1, 0), 1.0);
    assert_near(gained(2, 1) / gained(2, 0) / 3.0, 1.0);
    // Tasks that were running when the job was paused still finish.
    assert!(gained(4, 0) <= 16.0, "{counts:?}");
    assert_near(gained(6, 1) / gained(6, 0) / 3.0, 1.0);
}
