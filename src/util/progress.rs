//! Progress bars. They appear on stderr, and only where that is a terminal.

use indicatif::{HumanDuration, ProgressBar, ProgressFinish, ProgressState, ProgressStyle};

const LARGE_BYTES: u64 = 8 << 20;

fn bar(length: u64, action: &'static str, template: &str) -> ProgressBar {
    // Also if the command ends early.
    let bar = ProgressBar::new(length).with_finish(ProgressFinish::AndClear);
    let style = ProgressStyle::with_template(template).expect("a valid template");
    let style = style.with_key("rate", write_rate);
    let style = style.with_key("left", write_left);
    bar.with_message(action).with_style(style)
}

/// `indicatif` itself would write four decimals.
fn write_rate(state: &ProgressState, text: &mut dyn std::fmt::Write) {
    let _ = match state.per_sec() {
        rate if rate < 10.0 => write!(text, "{rate:.1} a second"),
        rate => write!(text, "{rate:.0} a second"),
    };
}

/// Nothing before there is a rate.
fn write_left(state: &ProgressState, text: &mut dyn std::fmt::Write) {
    if state.per_sec() > 0.0 {
        let _ = write!(text, ", {} left", HumanDuration(state.eta()));
    }
}

/// Some of the work was done before this process began to look.
pub fn begin_at(bar: &ProgressBar, position: u64) {
    bar.set_position(position);
    bar.tick();
    bar.reset_eta();
}

pub fn files(count: u64, action: &'static str) -> ProgressBar {
    bar(count, action, "{msg} {wide_bar} {pos}/{len} files, {rate}{left}")
}

/// For steps that mean nothing to the user: shows only the percentage.
pub fn steps(count: u64, action: &'static str) -> ProgressBar {
    bar(count, action, "{msg} {wide_bar} {percent} %{left}")
}

pub fn bytes(length: u64, action: &'static str) -> ProgressBar {
    let template = "{msg} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec}{left}";
    bar(length, action, template)
}

/// The same for a file that takes long enough to need a bar. A smaller file gets a hidden one.
pub fn large_file(length: u64, action: &'static str) -> ProgressBar {
    match length {
        ..LARGE_BYTES => ProgressBar::hidden(),
        _ => bytes(length, action),
    }
}
