//! Progress on stderr: a bar on a terminal, and otherwise a line every 30 seconds.

mod step_clock;
mod watchdog;

use std::fmt::Write;
use std::time::Duration;

use indicatif::{
    HumanBytes, HumanDuration, ProgressBar, ProgressFinish, ProgressState, ProgressStyle,
};

pub use self::step_clock::StepClock;
pub use self::watchdog::{WatchGuard, notice, suspend, wait_for_stall, watch};
use crate::units::format_seconds;

const LARGE_FILE_BYTES: u64 = 8 << 20;

/// What a bar counts.
#[derive(Clone, Copy)]
enum Unit {
    Files,
    Steps,
    Bytes,
}

/// The state of a bar at one moment.
struct Reading {
    position: u64,
    /// The total, or `None` while it is unknown.
    length: Option<u64>,
    per_second: f64,
    time_left: Duration,
}

impl From<&ProgressState> for Reading {
    fn from(state: &ProgressState) -> Reading {
        Reading {
            position: state.pos(),
            length: state.len(),
            per_second: state.per_sec(),
            time_left: state.eta(),
        }
    }
}

impl From<&ProgressBar> for Reading {
    fn from(bar: &ProgressBar) -> Reading {
        Reading {
            position: bar.position(),
            length: bar.length(),
            per_second: bar.per_sec(),
            time_left: bar.eta(),
        }
    }
}

impl Unit {
    /// Formats how much is done.
    fn amount(&self, reading: &Reading) -> String {
        let done = reading.position;
        let total = reading.length.unwrap_or_default();
        match self {
            Unit::Files if reading.length.is_none() => format!("{done} files"),
            Unit::Files => format!("{done}/{total} files"),
            Unit::Steps => format!("{} %", 100 * done / total.max(1)),
            Unit::Bytes => format!("{}/{}", HumanBytes(done), HumanBytes(total)),
        }
    }

    /// Formats the rate and, if known, the remaining time, as in ", 12 files/s, 3 minutes left".
    fn pace(&self, reading: &Reading) -> String {
        let rate = reading.per_second;
        let mut text = match self {
            Unit::Files if rate < 10.0 => format!(", {rate:.1} files/s"),
            Unit::Files => format!(", {rate:.0} files/s"),
            Unit::Steps => String::new(),
            Unit::Bytes => format!(", {}/s", HumanBytes(rate as u64)),
        };
        if rate > 0.0 && reading.length.is_some() {
            text += &format!(", {} left", HumanDuration(reading.time_left));
        }
        text
    }
}

fn with_clock(text: &str, elapsed: Duration) -> String {
    format!("{text} ({} so far)", format_seconds(elapsed.as_secs_f64()))
}

fn start(bar: ProgressBar, action: &'static str, unit: Unit) -> ProgressBar {
    let template = "{msg} {wide_bar} {status}";
    let write_status = move |state: &ProgressState, text: &mut dyn Write| {
        let reading = Reading::from(state);
        let _ = write!(text, "{}{}", unit.amount(&reading), unit.pace(&reading));
    };
    let style = ProgressStyle::with_template(template).expect("a valid template");
    let style = style.with_key("status", write_status);
    // Clear the bar even if the command ends early.
    let bar = bar.with_finish(ProgressFinish::AndClear).with_message(action).with_style(style);
    watchdog::register(&bar, unit);
    bar
}

/// Starts `bar` at `position`, so that work done earlier does not distort the rate and the ETA.
pub fn resume_at(bar: &ProgressBar, position: u64) {
    bar.set_position(position);
    bar.tick();
    bar.reset_eta();
}

/// Returns a bar that counts files, labelled with `action`.
pub fn files(count: u64, action: &'static str) -> ProgressBar {
    start(ProgressBar::new(count), action, Unit::Files)
}

/// Returns a bar that shows only a percentage, for steps that mean nothing to the user.
pub fn steps(count: u64, action: &'static str) -> ProgressBar {
    start(ProgressBar::new(count), action, Unit::Steps)
}

/// Returns a bar that counts bytes, labelled with `action`.
pub fn bytes(length: u64, action: &'static str) -> ProgressBar {
    start(ProgressBar::new(length), action, Unit::Bytes)
}

/// Returns a bar that counts bytes, but is hidden for a file below 8 MiB, which is too quick to
/// need a bar.
pub fn large_file(length: u64, action: &'static str) -> ProgressBar {
    match length {
        ..LARGE_FILE_BYTES => ProgressBar::hidden(),
        _ => bytes(length, action),
    }
}
