//! A background thread that reports what a busy or blocked command cannot: its progress, if there
//! is no terminal to draw a bar on, and file accesses that do not return.
//!
//! A *parent* program, such as the Python package, runs `dlc` as a subprocess, and gets the
//! progress as JSON.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, WeakProgressBar};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{Reading, Unit, with_clock};
use crate::{parent, terminal};

const TICK: Duration = Duration::from_secs(1);
/// Interval between the reports to a [`parent`] program.
const REPORT_PERIOD: Duration = Duration::from_millis(200);
/// Interval between progress lines.
const LINE_PERIOD: Duration = Duration::from_secs(30);
/// How long a file access may block before the first warning.
const STALL_TIME: Duration = Duration::from_secs(5);
/// The factor by which the wait for a file must grow before the warning is repeated.
const STALL_BACKOFF: u32 = 4;

/// The bars on the terminal, oldest first.
static DRAWN: Mutex<Vec<WeakProgressBar>> = Mutex::new(Vec::new());
/// The bars that have no terminal, oldest first.
static LOGGED: Mutex<Vec<LoggedBar>> = Mutex::new(Vec::new());
/// The file accesses in progress, by the id in their [`WatchGuard`].
static ACCESSES: Mutex<BTreeMap<u64, Access>> = Mutex::new(BTreeMap::new());

/// A progress bar that has no terminal, and is reported as lines of text or JSON instead.
struct LoggedBar {
    /// The number that identifies this bar in reports to the parent program.
    id: u64,
    bar: WeakProgressBar,
    unit: Unit,
    next_line: Instant,
    /// The bar's position when the previous progress line was printed.
    done: u64,
}

impl LoggedBar {
    fn new(bar: &ProgressBar, unit: Unit, now: Instant) -> LoggedBar {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        LoggedBar { id, bar: bar.downgrade(), unit, next_line: now + LINE_PERIOD, done: 0 }
    }

    /// Describes the bar to a [`parent`] program, unless it has finished.
    fn report(&self) -> Option<Value> {
        let bar = self.bar.upgrade().filter(|bar| !bar.is_finished())?;
        let unit = match self.unit {
            Unit::Files => " files",
            Unit::Steps => " steps",
            Unit::Bytes => "B",
        };
        Some(json!({ "progress": {
            "id": self.id, "action": bar.message(), "unit": unit,
            "done": bar.position(), "total": bar.length(),
        }}))
    }

    fn due_line(&mut self, now: Instant) -> Option<String> {
        let bar = self.bar.upgrade().filter(|bar| now >= self.next_line && !bar.is_finished())?;
        self.next_line = now + LINE_PERIOD;
        // A `StepClock` shows only its message and the elapsed time.
        if matches!(self.unit, Unit::Steps) && bar.length().is_none() {
            return Some(with_clock(&bar.message(), bar.elapsed()));
        }
        let reading = Reading::from(&bar);
        let done = reading.position;
        // Report a stall explicitly, because the smoothed rate would still predict a finishing
        // time.
        let pace = if done == self.done {
            format!(", no progress for {} s", LINE_PERIOD.as_secs())
        } else {
            self.unit.pace(&reading)
        };
        self.done = done;
        Some(format!("{}: {}{pace}", bar.message(), self.unit.amount(&reading)))
    }
}

struct Access {
    path: PathBuf,
    started: Instant,
    /// The total wait at which the next warning is printed.
    warn_after: Duration,
}

impl Access {
    fn due_line(&mut self, now: Instant) -> Option<String> {
        let waited = now.saturating_duration_since(self.started);
        if waited < self.warn_after {
            return None;
        }
        self.warn_after = waited * STALL_BACKOFF;
        Some(format!(
            "still waiting for {} after {} s: check that its disk or network share responds",
            self.path.display(),
            waited.as_secs()
        ))
    }
}

/// Ends a [`watch`] when it is dropped.
#[must_use]
pub struct WatchGuard(u64);

impl Drop for WatchGuard {
    fn drop(&mut self) {
        ACCESSES.lock().remove(&self.0);
    }
}

/// Warns about `path` on stderr if the returned guard is still alive after five seconds. Hold the
/// guard during system calls that block for as long as a network share hangs.
pub fn watch(path: &Path) -> WatchGuard {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    start();
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let access = Access { path: path.into(), started: Instant::now(), warn_after: STALL_TIME };
    ACCESSES.lock().insert(id, access);
    WatchGuard(id)
}

/// Blocks until a file access under [`watch`] has taken a second. After Ctrl-C, the caller then
/// exits the process, because a command that is stuck in a file access cannot stop by itself.
pub fn wait_for_stall() {
    while !ACCESSES.lock().values().any(|access| access.started.elapsed() >= TICK) {
        std::thread::sleep(TICK / 10);
    }
}

/// Removes the current bar from the terminal while `print` runs. Calls must not be nested.
pub fn suspend<T>(print: impl FnOnce() -> T) -> T {
    let bar = DRAWN.lock().iter().rev().find_map(WeakProgressBar::upgrade);
    match bar {
        Some(bar) => bar.suspend(print),
        None => print(),
    }
}

/// Prints a message with [`terminal::notice`], without garbling a progress bar.
pub fn notice(text: &str) {
    suspend(|| terminal::notice(text));
}

pub(super) fn register(bar: &ProgressBar, unit: Unit) {
    if bar.is_hidden() {
        start();
        LOGGED.lock().push(LoggedBar::new(bar, unit, Instant::now()));
    } else {
        let mut drawn = DRAWN.lock();
        drawn.retain(|bar| bar.upgrade().is_some());
        drawn.push(bar.downgrade());
    }
}

fn start() {
    static STARTED: Once = Once::new();
    // A failure to start the thread is ignored, because a command works without its messages.
    STARTED.call_once(|| drop(std::thread::Builder::new().name("progress".into()).spawn(run)));
}

/// Runs the `progress` thread until the process exits.
fn run() {
    loop {
        std::thread::sleep(if parent::is_program() { REPORT_PERIOD } else { TICK });
        if parent::is_program() {
            let newest = LOGGED.lock().iter().rev().find_map(LoggedBar::report);
            if let Some(report) = newest {
                parent::report(&report);
            }
        }
        for line in due_lines(Instant::now()) {
            notice(&line);
        }
    }
}

fn due_lines(now: Instant) -> Vec<String> {
    let mut lines: Vec<String> =
        ACCESSES.lock().values_mut().filter_map(|access| access.due_line(now)).collect();
    let mut logged = LOGGED.lock();
    logged.retain(|entry| entry.bar.upgrade().is_some());
    if !parent::is_program() {
        lines.extend(logged.iter_mut().filter_map(|bar| bar.due_line(now)));
    }
    lines
}

#[cfg(test)]
mod tests {
    use indicatif::ProgressDrawTarget;

    use super::*;

    #[test]
    fn a_bar_without_a_terminal_prints_a_line_per_period_until_it_finishes() {
        let bar = ProgressBar::with_draw_target(Some(8), ProgressDrawTarget::hidden());
        bar.set_message("inference");
        let start = Instant::now();
        let mut logged = LoggedBar::new(&bar, Unit::Files, start);
        let mut line = |seconds| logged.due_line(start + Duration::from_secs(seconds));
        bar.inc(3);
        assert_eq!(line(29), None);
        let first = line(30).unwrap();
        assert!(first.starts_with("inference: 3/8 files, ") && first.contains("/s"), "{first}");
        assert_eq!(line(59), None);
        assert_eq!(line(60).unwrap(), "inference: 3/8 files, no progress for 30 s");
        bar.unset_length();
        bar.inc(1);
        let open_ended = line(90).unwrap();
        assert!(open_ended.starts_with("inference: 4 files, "), "{open_ended}");
        assert!(!open_ended.contains("left"), "{open_ended}");
        bar.finish_and_clear();
        assert_eq!(line(120), None);
    }
}
