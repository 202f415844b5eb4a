//! Progress bars on stderr, shown only if it is a terminal.

use indicatif::{HumanDuration, ProgressBar, ProgressFinish, ProgressState, ProgressStyle};

const LARGE_FILE_BYTES: u64 = 8 << 20;

fn bar(length: u64, action: &'static str, template: &str) -> ProgressBar {
    // Clear the bar even if the command ends early.
    let bar = ProgressBar::new(length).with_finish(ProgressFinish::AndClear);
    let style = ProgressStyle::with_template(template).expect("a valid template");
    let style = style.with_key("rate", write_rate);
    let style = style.with_key("left", write_eta);
    bar.with_message(action).with_style(style)
}

/// Formats the rate with at most one decimal, whereas `indicatif` prints four.
fn write_rate(state: &ProgressState, text: &mut dyn std::fmt::Write) {
    let _ = match state.per_sec() {
        rate if rate < 10.0 => write!(text, "{rate:.1} files/s"),
        rate => write!(text, "{rate:.0} files/s"),
    };
}

/// Formats the estimated remaining time, or nothing until a rate is known.
fn write_eta(state: &ProgressState, text: &mut dyn std::fmt::Write) {
    if state.per_sec() > 0.0 {
        let _ = write!(text, ", {} left", HumanDuration(state.eta()));
    }
}

/// Starts `bar` at `position`, so that work done earlier does not distort the rate and the ETA.
pub fn resume_at(bar: &ProgressBar, position: u64) {
    bar.set_position(position);
    bar.tick();
    bar.reset_eta();
}

/// Returns a bar that counts files, labelled with `action`.
pub fn files(count: u64, action: &'static str) -> ProgressBar {
    bar(count, action, "{msg} {wide_bar} {pos}/{len} files, {rate}{left}")
}

/// Returns a bar that shows only a percentage, for steps that mean nothing to the user.
pub fn steps(count: u64, action: &'static str) -> ProgressBar {
    bar(count, action, "{msg} {wide_bar} {percent} %{left}")
}

/// Returns a bar that counts bytes, labelled with `action`.
pub fn bytes(length: u64, action: &'static str) -> ProgressBar {
    let template = "{msg} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec}{left}";
    bar(length, action, template)
}

/// Like [`bytes`], but hidden for a file below 8 MiB, which is too quick to need a bar.
pub fn large_file(length: u64, action: &'static str) -> ProgressBar {
    match length {
        ..LARGE_FILE_BYTES => ProgressBar::hidden(),
        _ => bytes(length, action),
    }
}
