//! Deterministic simulation of a whole cluster.
//!
//! Each seed runs up to nine nodes for at least 60 virtual seconds, with a random client workload,
//! fault injection and invariant checks. The nodes run the production state machines; only time and
//! I/O are simulated. Failpoints require the cargo feature `failpoints`.
//!
//! [`random_seeds`] runs [`SEEDS`] seeds, each twice, and requires identical traces. `make sim`
//! configures it through the environment:
//! - `SEED=7` replays one seed and prints its trace; `QUIET=1` suppresses the trace. `SEED=0
//!   STEP=n` replays one step of [`three_nodes_die_at_any_step`].
//! - `SEEDS=n` runs n seeds, starting at `FROM` (default 0). `ONCE=1` runs each only once,
//!   for long sweeps. `ALL=1` continues after a violation.
//! - `FAILPOINT=name` activates a failpoint, which an invariant check must catch.
//!
//! `SHOW=1` prints the traces of the scripted scenarios, such as those in `disk_faults`.

mod availability;
mod chain_replication;
mod clients;
mod clock;
mod connections;
mod connectivity;
mod convergence;
mod crash_points;
mod datasets;
mod deletions;
mod disk;
mod disk_faults;
mod endpoints;
mod event_loop;
mod fairness;
mod faults;
mod host;
mod invariants;
mod job_controls;
mod job_results;
mod large_cluster;
mod long_inputs;
mod model_loads;
#[cfg(feature = "failpoints")]
mod mutations;
mod network;
mod node_io;
mod parts;
mod poison;
mod precision;
mod rebuild;
mod runners;
mod scenarios;
mod shares;
mod skipped_checks;
mod temporary_datasets;
mod trace;
mod transfers;
mod user_scenario;
mod web;
mod workers;
mod workload;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use dlc_types::failpoints::Failpoint;
use dlc_types::{Time, failpoints};

use self::event_loop::Sim;
use self::invariants::Violation;

/// A simulation allocates for every message, and the system's allocator is slower at that.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of random seeds in CI. The nightly tests run more.
const SEEDS: u64 = 36;
const STEPS: u64 = 30;

/// Coverage counters of one or more runs, keyed by group and name.
type Counts = BTreeMap<(&'static str, &'static str), u64>;

/// The result of one seed.
struct SeedReport {
    hash: u64,
    /// Number of events inside the crash window of the scenario in [`crash_points`].
    steps: u64,
    violation: Option<Violation>,
    counts: Counts,
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("unknown panic").to_string()
}

fn run(seed: u64, step: Option<u64>, verbose: bool, failpoint: Option<Failpoint>) -> SeedReport {
    failpoints::activate(failpoint);
    let mut sim = Sim::new(seed, step, verbose);
    if step.is_none() {
        workers::add_to_plan(&mut sim.plan, seed);
        parts::add_to_plan(&mut sim.plan, seed);
        sim.faulty_devices = runners::devices_for_seed(seed);
        sim.endpoints = endpoints::Endpoints::for_seed(seed);
    }
    sim.schedule_plan();
    let outcome = catch_unwind(AssertUnwindSafe(|| sim.run()));
    if let Err(panic) = outcome {
        sim.report_violation("panic", panic_message(&*panic));
    }
    if sim.counter(invariants::REMOVED_AFTER_PARTITION) > 0 {
        sim.count("seeds with removals after a partition or long pause");
    }
    let mut counts = std::mem::take(&mut sim.checker.counters);
    counts.insert(("simulator", "events"), sim.handled);
    SeedReport { hash: sim.trace.hash(), steps: sim.steps, violation: sim.violation.take(), counts }
}

fn print_counts(counts: &Counts) {
    for ((group, name), count) in counts {
        println!("{count:>12} {group}: {name}");
    }
}

/// Runs a seed twice, and reports a determinism violation if the traces differ.
fn run_twice(seed: u64, failpoint: Option<Failpoint>) -> SeedReport {
    let mut first = run(seed, None, false, failpoint);
    let second = run(seed, None, false, failpoint);
    if first.hash != second.hash && first.violation.is_none() {
        first.violation = Some(Violation {
            at: Time(0),
            invariant: "determinism",
            message: "two runs of this seed produced different traces".into(),
        });
    }
    first
}

/// Reads an environment variable. An empty value counts as unset.
fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

fn env_u64(name: &str) -> Option<u64> {
    let text = env_var(name)?;
    let parsed = text.parse();
    Some(parsed.unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Runs `work` concurrently on one thread per core.
fn run_on_all_cores(work: impl Fn() + Sync) {
    let threads = std::thread::available_parallelism().map_or(1, |count| count.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(&work);
        }
    });
}

/// Aggregated results of a range of seeds.
#[derive(Default)]
struct SweepReport {
    seeds: u64,
    counts: Counts,
    violations: BTreeMap<u64, Violation>,
}

/// Runs `seeds` seeds starting at `from`. Stops at the first violation unless `ALL` is set.
fn sweep(from: u64, seeds: u64, failpoint: Option<Failpoint>) -> SweepReport {
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let summary = Mutex::new(SweepReport::default());
    let run_once = env_var("ONCE").is_some();
    let keep_going = env_var("ALL").is_some() && failpoint.is_none();
    run_on_all_cores(|| {
        while !stop.load(Ordering::Relaxed) {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= seeds {
                return;
            }
            let seed = from + index;
            let report = if run_once {
                run(seed, None, false, failpoint)
            } else {
                run_twice(seed, failpoint)
            };
            let mut summary = summary.lock().expect("mutex is not poisoned");
            summary.seeds += 1;
            for (key, count) in report.counts {
                *summary.counts.entry(key).or_default() += count;
            }
            if let Some(violation) = report.violation {
                println!("{violation}\n  replay it with: make sim SEED={seed}");
                summary.violations.insert(seed, violation);
                stop.fetch_or(!keep_going, Ordering::Relaxed);
            }
            if summary.seeds.is_multiple_of(1000) {
                println!("{} seeds, {} violations", summary.seeds, summary.violations.len());
            }
        }
    });
    summary.into_inner().expect("mutex is not poisoned")
}

fn replay(seed: u64, failpoint: Option<Failpoint>) {
    let verbose = env_var("QUIET").is_none();
    let report = run(seed, env_u64("STEP"), verbose, failpoint);
    print_counts(&report.counts);
    println!("seed {seed}: hash {:016x}", report.hash);
    if let Some(violation) = report.violation {
        panic!("{violation}");
    }
}

#[test]
fn random_seeds() {
    #[cfg(feature = "failpoints")]
    let failpoint = mutations::failpoint_from_env();
    #[cfg(not(feature = "failpoints"))]
    let failpoint = None;
    if let Some(seed) = env_u64("SEED") {
        return replay(seed, failpoint);
    }
    let started = Instant::now();
    let report = sweep(env_u64("FROM").unwrap_or(0), env_u64("SEEDS").unwrap_or(SEEDS), failpoint);
    print_counts(&report.counts);
    let seconds = started.elapsed().as_secs_f64();
    println!("{} seeds in {seconds:.1} s", report.seeds);
    assert!(report.seeds > 0, "nothing to run: SEEDS is 0");
    let failed = report.violations.len();
    assert_eq!(failed, 0, "{failed} seeds violated an invariant");
    skipped_checks::assert_rare(&report.counts);
}

/// Crashes three nodes at each of [`STEPS`] evenly spaced steps of the scenario in
/// [`crash_points`].
#[test]
fn three_nodes_die_at_any_step() {
    let last = run(0, Some(0), false, None).steps;
    let count = env_u64("STEPS").unwrap_or(STEPS).min(last);
    assert!(count > 0, "nothing to run: STEPS is 0, or the scenario has no steps (it has {last})");
    let next = AtomicU64::new(0);
    run_on_all_cores(|| {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= count {
                return;
            }
            let step = 1 + index * last / count;
            if let Some(violation) = run(0, Some(step), false, None).violation {
                panic!("{violation}\n  replay it with: make sim SEED=0 STEP={step}");
            }
        }
    });
}
