//! Deterministic simulation of a whole cluster.
//!
//! Each seed runs up to nine nodes for at least 60 virtual seconds, with a random client workload,
//! fault injection and invariant checks. The nodes run the production state machines; only time and
//! I/O are simulated. Failpoints require the cargo feature `failpoints`.
//!
//! [`random_seeds`] runs at least 200 seeds, each twice, and requires identical traces. `make sim`
//! configures it through the environment:
//! - `SEED=7` replays one seed and prints its trace; `QUIET=1` suppresses the trace.
//!   `SEED=0 STEP=n` replays one step of [`three_nodes_die_at_any_step`].
//! - `SEEDS=n` runs n seeds, starting at `FROM` (default 0). `ONCE=1` runs each only once, for long
//!   sweeps. `ALL=1` continues after a violation.
//! - `FAILPOINT=name` activates a failpoint, which an invariant check must catch.
//!
//! `SHOW=1` prints the traces of the scripted scenarios, such as those in `bad_disks`.

mod availability;
mod bad_disks;
mod clients;
mod clock;
mod cluster;
mod connections;
mod connectivity;
mod controls;
mod convergence;
mod deletions;
mod devices;
mod disk;
mod ephemeral_jobs;
mod faults;
mod history;
mod host;
mod invariants;
mod linearizability;
mod network;
mod pushes;
mod rebuild;
mod scenarios;
mod steps;
mod trace;
mod transfers;
mod workload;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::ValueEnum as _;
use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::types::Time;

use self::cluster::Sim;
use self::invariants::Violation;

/// Without `SEEDS`, seeds are started until this time has elapsed and [`TEST_SEEDS_MIN`] have run.
const TEST_TIME: Duration = Duration::from_secs(100);
const TEST_SEEDS_MIN: u64 = 200;
const STEPS: u64 = 300;

/// Coverage counters of one or more runs, keyed by group and name.
type Counts = BTreeMap<(&'static str, &'static str), u64>;

/// The result of one run.
struct Report {
    hash: u64,
    /// Number of events inside the crash window of the `steps` scenario.
    steps: u64,
    violation: Option<Violation>,
    counts: Counts,
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("unknown panic").to_string()
}

fn run(seed: u64, step: Option<u64>, is_shown: bool, bug: Option<Bug>) -> Report {
    failpoints::plant(bug);
    let mut sim = Sim::new(seed, step, is_shown);
    sim.schedule_plan();
    let end = catch_unwind(AssertUnwindSafe(|| sim.run()));
    if let Err(panic) = end {
        sim.violate("panic", panic_text(&*panic));
    }
    if sim.counted(invariants::EXCUSED_BY_CUT) > 0 {
        sim.count("seeds with removals after a partition or long pause");
    }
    let mut counts = std::mem::take(&mut sim.watchers.happened);
    counts.insert(("simulator", "events"), sim.handled);
    Report { hash: sim.trace.hash(), steps: sim.steps, violation: sim.violation.take(), counts }
}

fn print(counts: &Counts) {
    for ((group, name), count) in counts {
        println!("{count:>12} {group}: {name}");
    }
}

/// Runs a seed twice, and reports a determinism violation if the traces differ.
fn run_twice(seed: u64, bug: Option<Bug>) -> Report {
    let mut first = run(seed, None, false, bug);
    let second = run(seed, None, false, bug);
    if first.hash != second.hash && first.violation.is_none() {
        first.violation = Some(Violation {
            at: Time(0),
            watcher: "determinism",
            what: "two runs of this seed produced different traces".into(),
        });
    }
    first
}

/// Reads an environment variable. An empty value counts as unset.
fn setting(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

fn number(name: &str) -> Option<u64> {
    let text = setting(name)?;
    let number = text.parse();
    Some(number.unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

fn bug_to_plant() -> Option<Bug> {
    let name = setting("FAILPOINT")?;
    let bug = Bug::from_str(&name, true);
    Some(bug.unwrap_or_else(|_| panic!("FAILPOINT={name}: no such failpoint")))
}

/// Runs `work` concurrently on one thread per core.
fn on_all_processors(work: impl Fn() + Sync) {
    let threads = std::thread::available_parallelism().map_or(1, |count| count.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(&work);
        }
    });
}

/// Aggregated results of a range of seeds.
#[derive(Default)]
struct Hunt {
    seeds: u64,
    counts: Counts,
    violations: BTreeMap<u64, Violation>,
}

/// Runs `seeds` seeds starting at `from`, or as many as fit into [`TEST_TIME`]. Stops at the first
/// violation unless `ALL` is set.
fn hunt(from: u64, seeds: Option<u64>, bug: Option<Bug>) -> Hunt {
    let started = Instant::now();
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let hunt = Mutex::new(Hunt::default());
    let runs_once = setting("ONCE").is_some();
    let runs_all = setting("ALL").is_some() && bug.is_none();
    on_all_processors(|| {
        while !stop.load(Ordering::Relaxed) {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let is_enough = match seeds {
                Some(seeds) => number >= seeds,
                None => number >= TEST_SEEDS_MIN && started.elapsed() >= TEST_TIME,
            };
            if is_enough {
                return;
            }
            let seed = from + number;
            let report = if runs_once { run(seed, None, false, bug) } else { run_twice(seed, bug) };
            let mut hunt = hunt.lock().expect("mutex is not poisoned");
            hunt.seeds += 1;
            for (what, count) in report.counts {
                *hunt.counts.entry(what).or_default() += count;
            }
            if let Some(violation) = report.violation {
                println!("{violation}\n  replay it with: make sim SEED={seed}");
                hunt.violations.insert(seed, violation);
                stop.fetch_or(!runs_all, Ordering::Relaxed);
            }
            if hunt.seeds.is_multiple_of(1000) {
                println!("{} seeds, {} violations", hunt.seeds, hunt.violations.len());
            }
        }
    });
    hunt.into_inner().expect("mutex is not poisoned")
}

fn replay(seed: u64, bug: Option<Bug>) {
    let is_shown = setting("QUIET").is_none();
    let report = run(seed, number("STEP"), is_shown, bug);
    print(&report.counts);
    println!("seed {seed}: hash {:016x}", report.hash);
    if let Some(violation) = report.violation {
        panic!("{violation}");
    }
}

#[test]
fn random_seeds() {
    let bug = bug_to_plant();
    if let Some(seed) = number("SEED") {
        return replay(seed, bug);
    }
    let started = Instant::now();
    let hunt = hunt(number("FROM").unwrap_or(0), number("SEEDS"), bug);
    print(&hunt.counts);
    let seconds = started.elapsed().as_secs_f64();
    println!("{} seeds in {seconds:.1} s", hunt.seeds);
    let failed = hunt.violations.len();
    assert_eq!(failed, 0, "{failed} seeds violated an invariant");
}

/// Crashes three nodes at each of [`STEPS`] evenly spaced steps of the scenario in [`steps`].
#[test]
fn three_nodes_die_at_any_step() {
    let last = run(0, Some(0), false, None).steps;
    let count = number("STEPS").unwrap_or(STEPS).min(last);
    let next = AtomicU64::new(0);
    on_all_processors(|| {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                return;
            }
            let step = 1 + number * last / count;
            if let Some(violation) = run(0, Some(step), false, None).violation {
                panic!("{violation}\n  replay it with: make sim SEED=0 STEP={step}");
            }
        }
    });
}

/// Mutation test of the invariant checks: each failpoint must cause a violation.
///
/// Some Raft failpoints need more elections than a simulated cluster goes through, and are covered
/// by the randomized tests of `dlc-raft`. `bad_disks` covers those that need disk faults.
#[test]
fn planted_bugs_are_caught() {
    const LEFT_OUT: [Bug; 4] =
        [Bug::TermNotPersisted, Bug::OldEntryByCounting, Bug::WipedVoterVotes, Bug::VotersInHaste];
    for bug in Bug::value_variants() {
        if LEFT_OUT.contains(bug) || bad_disks::BUGS_WITH_BAD_DISKS.contains(bug) {
            continue;
        }
        let hunt = hunt(0, Some(2000), Some(*bug));
        let Some((seed, violation)) = hunt.violations.first_key_value() else {
            panic!("{bug:?} was not caught within {} seeds", hunt.seeds);
        };
        println!("{bug:?} was caught by {} at seed {seed}", violation.watcher);
    }
}
