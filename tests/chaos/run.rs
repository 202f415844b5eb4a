//! What the threads of a run share: its clock, and the events that the timeline shows.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_types::{JobId, Rng, Time};
use parking_lot::{Mutex, MutexGuard};
use test_support::{keyring, namespaces};

use crate::machines::NODES;
use crate::nemesis::Kind;
use crate::resources::Sample;

/// A healed cluster must reach any expected state within this time, even on a busy machine.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(180);
/// The pause before a client's next attempt.
pub const RETRY_DELAY: Duration = Duration::from_millis(300);

pub struct ChaosRun {
    /// The directory with the disk images, the logs and the timeline.
    pub dir: PathBuf,
    pub seed: u64,
    /// How long faults are injected.
    pub duration: Duration,
    started: Instant,
    is_stopped: AtomicBool,
    is_interrupted: AtomicBool,
    events: Mutex<Events>,
}

/// Everything that is recorded. Times count from the start of the run.
#[derive(Default)]
pub struct Events {
    pub faults: Vec<FaultRecord>,
    /// Each time a node said that it was the coordinator.
    pub coordinators: Vec<(Time, usize)>,
    /// When file operations were answered.
    pub operations: Vec<Time>,
    /// When the latest put was acknowledged.
    pub last_put: Time,
    /// When the coordinator reported new rows, and how many.
    pub rows: Vec<(Time, u64)>,
    /// The most rows that were reported for each job.
    pub job_rows: BTreeMap<JobId, u64>,
    /// The nodes that have written a snapshot.
    pub compacted: BTreeSet<usize>,
    pub samples: Vec<Sample>,
    pub violations: Vec<(Time, String)>,
    /// Coverage counters by name, which show that the checks had something to check.
    pub counts: BTreeMap<String, u64>,
}

pub struct FaultRecord {
    pub kind: Kind,
    pub nodes: Vec<usize>,
    pub started: Time,
    pub ended: Time,
}

/// Stops the clients when it is dropped.
pub struct StopGuard<'a>(&'a ChaosRun);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl ChaosRun {
    pub fn new(dir: PathBuf, seed: u64, duration: Duration) -> ChaosRun {
        ChaosRun {
            dir,
            seed,
            duration,
            started: Instant::now(),
            is_stopped: AtomicBool::new(false),
            is_interrupted: AtomicBool::new(false),
            events: Mutex::default(),
        }
    }

    pub fn now(&self) -> Time {
        Time(0) + self.started.elapsed()
    }

    /// Returns an independent generator for each `stream`.
    pub fn rng(&self, stream: u64) -> Rng {
        Rng::new(self.seed << 8 | stream)
    }

    pub fn events(&self) -> MutexGuard<'_, Events> {
        self.events.lock()
    }

    pub fn count(&self, name: &str) {
        *self.events().counts.entry(name.into()).or_default() += 1;
    }

    /// Appends a line to `clients.log`.
    pub fn log(&self, line: &str) {
        let line = format!("{} {line}\n", self.now());
        // Unlike `eprintln!`, this is not captured by the test harness.
        std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).expect("write the log");
    }

    /// Records a violation of `guarantee` if `result` is an error. That ends the run.
    pub fn check(&self, guarantee: &str, result: Result<(), String>) {
        if let Err(message) = result {
            let message = format!("{guarantee}: {message}");
            self.log(&format!("VIOLATION {message}"));
            self.events().violations.push((self.now(), message));
        }
    }

    /// Repeats `attempt` until it succeeds, and records a violation if that takes too long.
    pub fn eventually(&self, guarantee: &str, mut attempt: impl FnMut() -> Result<(), String>) {
        let deadline = Instant::now() + RECOVERY_TIME_MAX;
        while let Err(message) = attempt() {
            if self.has_failed() {
                return;
            }
            if Instant::now() > deadline {
                let message = format!("after {RECOVERY_TIME_MAX:?} without faults, {message}");
                return self.check(guarantee, Err(message));
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    pub fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Relaxed);
    }

    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(Ordering::Relaxed)
    }

    pub fn has_failed(&self) -> bool {
        self.is_interrupted() || !self.events().violations.is_empty()
    }

    pub fn stop_on_drop(&self) -> StopGuard<'_> {
        StopGuard(self)
    }

    /// Returns whether the clients should end.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    pub fn summary(&self) -> Vec<String> {
        let events = self.events();
        let mut lines = vec![format!(
            "seed {}: {} s, {} faults, {} violations",
            self.seed,
            self.now().millis() / 1000,
            events.faults.len(),
            events.violations.len()
        )];
        lines.extend(events.counts.iter().map(|(name, count)| format!("{count:>8} {name}")));
        lines.extend(events.violations.iter().map(|(at, message)| format!("at {at}: {message}")));
        lines
    }
}

/// Returns a client of `node`. Clients run in the hub network namespace, from where they reach both
/// sides of a partition.
pub fn client(node: usize) -> Client {
    Client::new(namespaces::addr(node), keyring())
}

pub fn random_node(rng: &mut Rng) -> usize {
    1 + rng.below(NODES as u64) as usize
}
