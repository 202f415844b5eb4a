//! Randomized tests. One seed determines the delay, loss, duplication and reordering of messages,
//! the service times, the crashes, the restarts and the changes of leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::scheduler::JobControl;
use dlc_types::input_result::InputFailure;
use dlc_types::job::JobSpec;
use dlc_types::{JobId, NodeId, Rng, Time};
use test_fixtures::{inputs, node};

use super::cluster::{Cluster, MODELS, Network};
use super::machine::{Fault, Settings, label};
use super::spec;

/// A job of a scenario. The jobs are submitted in order, so the id of a job is its index.
#[derive(Clone, Debug)]
struct JobPlan {
    model: &'static str,
    at: Duration,
    inputs: u32,
    batch: u32,
    weight: u32,
    micros_per_query: u32,
    /// Inputs that fail on every node.
    bad: BTreeSet<u32>,
    /// Inputs that fail only on node `n0`.
    bad_on_first: BTreeSet<u32>,
}

struct Scenario {
    /// The factor by which each node is slower than the fastest nodes.
    slowdown: Vec<u32>,
    network: Network,
    jobs: Vec<JobPlan>,
    /// User commands: the time, the job's index in `jobs`, and the command.
    controls: Vec<(Duration, usize, JobControl)>,
    crashes: u64,
    leader_changes: u64,
}

/// Crashes, restarts and changes of leader occur only before this time.
const FAULTS_END: Duration = Duration::from_secs(40);

impl Scenario {
    /// Returns a cluster in which all events of the scenario are scheduled.
    fn start(&self, seed: u64) -> Cluster {
        let mut cluster = Cluster::new(seed);
        cluster.network = self.network;
        let inputs_total: u32 = self.jobs.iter().map(|plan| plan.inputs).sum();
        cluster.check_interval = u64::from(4 + inputs_total / 100);
        for number in 0..self.slowdown.len() {
            cluster.start(&node(&format!("n{number}")), self.settings(number));
        }
        for plan in &self.jobs {
            let spec =
                JobSpec { batch_size: Some(plan.batch), weight: plan.weight, ..spec(plan.model) };
            let inputs = inputs(plan.inputs).into();
            cluster.after(plan.at, |cluster| {
                cluster.submit(spec, inputs);
            });
        }
        for &(at, job, control) in &self.controls {
            // A job that has ended refuses the command.
            cluster
                .after(at, move |cluster| drop(cluster.jobs.control(JobId(job as u64), control)));
        }
        for _ in 0..self.leader_changes {
            after_at_most(&mut cluster, FAULTS_END, change_leader);
        }
        for _ in 0..self.crashes {
            after_at_most(&mut cluster, FAULTS_END, crash);
        }
        cluster
    }

    fn settings(&self, node: usize) -> Settings {
        let query_time = Some(Duration::from_micros(self.slowdown[node].into()));
        let mut settings = Settings { parallelism: 1, query_time, ..Settings::default() };
        for (job, plan) in (0..).map(JobId).zip(&self.jobs) {
            settings.job_factors.insert(job, plan.micros_per_query);
            let bad_here = plan.bad_on_first.iter().filter(|_| node == 0);
            let inputs = plan.bad.iter().chain(bad_here).copied().collect();
            let failure = InputFailure::Error("not an image".into());
            settings.faults.push(Fault { job, inputs, failure, percent: 100 });
        }
        settings
    }

    fn is_done(&self, cluster: &Cluster) -> bool {
        cluster.jobs.jobs().count() == self.jobs.len() && cluster.is_done()
    }

    /// Runs the scenario to its end, and checks its tasks and rows.
    fn run(&self, seed: u64) -> Cluster {
        let mut cluster = self.start(seed);
        cluster.run_until(|cluster| self.is_done(cluster));
        assert!(cluster.now < Time(0) + Duration::from_secs(20_000), "seed {seed}");
        for task in &cluster.tasks {
            assert!(task.inputs.count() <= self.jobs[task.job.0 as usize].batch as usize);
        }
        for (job, plan) in (0..).map(JobId).zip(&self.jobs) {
            check_rows(&cluster, job, plan);
        }
        cluster
    }
}

fn after_at_most(
    cluster: &mut Cluster,
    delay_max: Duration,
    event: impl FnOnce(&mut Cluster) + 'static,
) {
    let delay = cluster.rng.duration_between(Duration::ZERO, delay_max);
    cluster.after(delay, event);
}

/// Elects a leader. The old leader runs on for a while, and the nodes learn of the change late.
fn change_leader(cluster: &mut Cluster) {
    cluster.elect();
    after_at_most(cluster, Duration::from_secs(2), Cluster::stop_deposed);
    for name in Vec::from_iter(cluster.machines.keys().cloned()) {
        after_at_most(cluster, Duration::from_secs(1), move |cluster| {
            cluster.announce_leader(&name)
        });
    }
}

/// Ends a node, which may be back before the leaders notice.
fn crash(cluster: &mut Cluster) {
    let name = node(&format!("n{}", cluster.rng.below(cluster.machines.len() as u64)));
    if !std::mem::replace(&mut cluster.machine(&name).is_up, false) {
        return;
    }
    after_at_most(cluster, Duration::from_secs(3), Cluster::announce_members);
    after_at_most(cluster, Duration::from_secs(8), |cluster| restart(cluster, name));
}

fn restart(cluster: &mut Cluster, name: NodeId) {
    let settings = cluster.machine(&name).settings.clone();
    cluster.boot(&name, settings);
    for model in MODELS {
        let name = name.clone();
        after_at_most(cluster, Duration::from_millis(900), move |cluster| {
            let now = cluster.now;
            cluster.machine(&name).load_model(now, model);
        });
    }
    after_at_most(cluster, Duration::from_secs(1), move |cluster| cluster.announce_leader(&name));
}

/// Describes a job that is submitted at `at_ms`, and takes `micros` microseconds per input.
fn job_spec(model: &'static str, at_ms: u64, inputs: u32, batch: u32, micros: u64) -> JobPlan {
    JobPlan {
        model,
        at: Duration::from_millis(at_ms),
        inputs,
        batch,
        weight: 1,
        micros_per_query: micros as u32,
        bad: BTreeSet::new(),
        bad_on_first: BTreeSet::new(),
    }
}

fn fault_free_scenario(nodes: usize, jobs: Vec<JobPlan>) -> Scenario {
    let network = Network {
        delay_min: Duration::from_micros(100),
        delay_max: Duration::from_micros(200),
        ..Network::default()
    };
    let slowdown = vec![1; nodes];
    Scenario { slowdown, network, jobs, controls: Vec::new(), crashes: 0, leader_changes: 0 }
}

/// Checks that every input has exactly one row, with the expected contents. Inputs of a cancelled
/// job may have none.
fn check_rows(cluster: &Cluster, job: JobId, plan: &JobPlan) {
    let stats = cluster.stats(job);
    let rows = Vec::from_iter(cluster.stored.get(&job).into_iter().flat_map(BTreeMap::values));
    assert_eq!(stats.total, u64::from(plan.inputs));
    assert!(stats.count == stats.total || cluster.job(job).is_aborted());
    assert_eq!(rows.len() as u64, stats.count);
    for row in rows {
        let is_bad = plan.bad.contains(&row.index);
        match row.outcome.row() {
            Ok(bytes) => assert!(!is_bad && bytes.0.ends_with(label(job, row.index).as_bytes())),
            Err(reason) => {
                assert!(is_bad || plan.bad_on_first.contains(&row.index), "{row:?}");
                assert_eq!(reason, "not an image");
            }
        }
    }
}

/// Returns the nodes that have run each input.
fn runs(cluster: &Cluster) -> BTreeMap<(JobId, u32), Vec<&NodeId>> {
    let mut runs: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for task in &cluster.tasks {
        for input in task.inputs.indexes() {
            runs.entry((task.job, input)).or_default().push(&task.node);
        }
    }
    runs
}

/// Returns the longest pause between two tasks of a node that began while some job had more than
/// two batches per node of inputs that had never run.
fn longest_idle(cluster: &Cluster, plans: &[JobPlan]) -> Duration {
    let had_many_left = |at: Time| {
        (0..).map(JobId).zip(plans).any(|(job, plan)| {
            let begun = cluster.tasks.iter().filter(|task| task.job == job && task.started <= at);
            let begun: usize = begun.map(|task| task.inputs.count()).sum();
            let margin = 2 * cluster.machines.len() * plan.batch as usize;
            Time(0) + plan.at <= at && begun + margin < plan.inputs as usize
        })
    };
    let mut longest = Duration::ZERO;
    for task in &cluster.tasks {
        if let Some(since) = task.idle_since.filter(|since| had_many_left(*since)) {
            longest = longest.max(task.started.since(since));
        }
    }
    longest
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
        slowdown: (0..nodes).map(|_| [1, 1, 1, 5][rng.below(4) as usize]).collect(),
        network: Network {
            delay_min: Duration::from_micros(100),
            delay_max: Duration::from_millis(1 + rng.below(80)),
            loss_percent: rng.below(25),
            duplicate_percent: rng.below(25),
        },
        jobs,
        controls,
        crashes: rng.below(6),
        leader_changes: rng.below(5),
    }
}

#[test]
fn every_input_has_one_row_under_faults() {
    let seeds: u64 = std::env::var("SCHEDULE_SEEDS").map_or(400, |n| n.parse().unwrap());
    for seed in 0..seeds {
        faulty_scenario(seed).run(seed);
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
        let cluster = fault_free_scenario(nodes, specs.clone()).run(seed);
        assert!(runs(&cluster).values().all(|nodes| nodes.len() == 1), "seed {seed}");
        let idle = longest_idle(&cluster, &specs);
        assert!(
            idle <= Duration::from_micros(400),
            "seed {seed}: idle for {idle:?}, a result and an assignment take 0.4 ms"
        );
    }
}

#[test]
fn straggler_delays_a_job_by_at_most_two_fast_tasks() {
    let completion_time = |slowness: Vec<u32>, inputs| {
        let specs = vec![job_spec("lenet", 300, inputs, 4, 20_000)];
        let mut scenario = fault_free_scenario(slowness.len(), specs);
        scenario.slowdown = slowness;
        scenario.run(1).now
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
    let cluster = fault_free_scenario(3, vec![spec.clone()]).run(1);
    assert_eq!(cluster.stats(JobId(0)).errors, 4);
    for ((_, input), runs) in &runs(&cluster) {
        let distinct = BTreeSet::from_iter(runs);
        let failed_first = spec.bad_on_first.contains(input) && *runs[0] == node("n0");
        let expected = 1 + usize::from(spec.bad.contains(input) || failed_first);
        assert_eq!((runs.len(), distinct.len()), (expected, expected), "{input}");
    }
}

/// Runs `scenario`, and samples the rows of both jobs since the submission of the second job,
/// whenever both are running and have inputs left.
fn concurrent_counts(scenario: &Scenario, seed: u64) -> Vec<[u64; 2]> {
    let plans = &scenario.jobs;
    let batch = plans.iter().map(|plan| plan.batch).max().unwrap();
    let margin = (scenario.slowdown.len() as u64 + 1) * u64::from(batch);
    let mut cluster = scenario.start(seed);
    cluster.run_for(plans[1].at);
    let base = cluster.job(JobId(0)).row_count;
    let mut samples = Vec::new();
    cluster.run_until(|cluster| {
        let totals = [0, 1].map(|job| cluster.job(JobId(job)).row_count);
        let counts = [totals[0] - base, totals[1]];
        let is_steady = |job: usize| {
            let is_warm = counts[job] / u64::from(plans[job].weight) >= 20 * margin;
            is_warm && totals[job] + margin < u64::from(plans[job].inputs)
        };
        if is_steady(0) && is_steady(1) && samples.last() != Some(&counts) {
            samples.push(counts);
        }
        cluster.is_done()
    });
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
        let samples = concurrent_counts(&scenario, seed);
        assert!(samples.len() > 20, "seed {seed}: {} samples", samples.len());
        for [first, second] in samples {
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
    let mut cluster = scenario.start(1);
    let mut counts = Vec::new();
    for _ in 0..7 {
        cluster.run_for(seconds(1));
        let count = |job| cluster.job(JobId(job)).row_count as f64;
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
