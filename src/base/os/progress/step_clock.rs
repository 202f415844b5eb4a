//! Shows the current step and the elapsed time of long work whose progress cannot be measured.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use super::{Unit, watchdog, with_clock};

const REDRAW_PERIOD: Duration = Duration::from_millis(500);

/// A progress display with the current step and the elapsed time. On a terminal it is one line that
/// disappears when the work ends. Otherwise each step prints a line.
pub struct StepClock {
    work: String,
    step_count: usize,
    current_step: usize,
    started: Instant,
    /// The status line. `None` before the first step, so that another bar may use the terminal.
    bar: Option<ProgressBar>,
}

impl StepClock {
    /// Starts the clock for `work`, such as "exporting NAME".
    pub fn new(work: String, step_count: usize) -> StepClock {
        StepClock { work, step_count, current_step: 0, started: Instant::now(), bar: None }
    }

    /// Shows that the next step has begun.
    pub fn begin(&mut self, step: &str) {
        self.current_step += 1;
        let StepClock { work, step_count, current_step, .. } = self;
        let text = format!("{work}, step {current_step} of {step_count}: {step}");
        let elapsed = self.started.elapsed();
        let bar = self.bar.get_or_insert_with(|| start_bar(elapsed));
        if bar.is_hidden() {
            watchdog::notice(&with_clock(&text, elapsed));
        }
        bar.set_message(crate::terminal::sanitize(&text).into_owned());
    }
}

fn start_bar(elapsed: Duration) -> ProgressBar {
    let style =
        ProgressStyle::with_template("[{elapsed_precise}] {msg}").expect("a valid template");
    let bar = ProgressBar::new_spinner().with_style(style).with_elapsed(elapsed);
    let bar = bar.with_finish(ProgressFinish::AndClear);
    bar.enable_steady_tick(REDRAW_PERIOD);
    watchdog::register(&bar, Unit::Steps);
    bar
}
