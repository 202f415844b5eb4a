//! The line with which a completed job ends: its rows, its time, its rate and its size.
//!
//! A table in a directory can also have rows of earlier runs, which are unchanged, stale, or belong
//! to vanished inputs.

use std::path::Path;
use std::time::Instant;

use dlc_messages::client::JobSummary;
use dlc_messages::scheduler::writer::PartsProgress;
use dlc_os::terminal::counted;
use dlc_os::units::{format_bytes, format_number, format_seconds};
use dlc_os::{parent, progress};
use dlc_types::calls::Usage;
use dlc_types::parts::{Landmark, PartsSpec, RunSummary};
use dlc_types::text::list;
use indicatif::HumanCount;
use serde_json::Value;

use crate::output::table_output::WrittenTable;

const MILLION: f64 = 1e6;
/// The summary names a start that has taken at least this long, and this share of the command.
const START_SECONDS_MIN: f64 = 0.3;
const START_SHARE_MIN: f64 = 0.1;
/// The fewest results from which a trial is extrapolated. The first images are untypically slow.
const TRIAL_RESULTS_MIN: u64 = 10;

/// How long a command has taken, and how much of that its job has spent on computing.
#[derive(Clone, Copy)]
pub(crate) struct Times {
    /// The time of the *start*: finding the model and the dataset, and loading the model.
    start_seconds: f64,
    job_seconds: f64,
    total_seconds: f64,
}

impl Times {
    /// Returns the times of a job whose command has not waited for it.
    pub(crate) fn of_job(seconds: f64) -> Times {
        Times { start_seconds: 0.0, job_seconds: seconds, total_seconds: seconds }
    }

    /// Returns the times of a job that has just ended, given when the `command` and the `computing`
    /// have begun.
    pub(crate) fn until_now(command: Instant, computing: Instant) -> Times {
        let job_seconds = computing.elapsed().as_secs_f64();
        let start_seconds = computing.duration_since(command).as_secs_f64();
        Times { start_seconds, job_seconds, total_seconds: start_seconds + job_seconds }
    }

    /// Extends the total to all that the `command` has done since its job has ended, such as a
    /// report.
    pub(crate) fn with_total_since(self, command: Instant) -> Times {
        Times { total_seconds: command.elapsed().as_secs_f64(), ..self }
    }

    /// Adds the job's time and the total to the command's `--json` object.
    pub(crate) fn add_to(self, json: &mut Value) {
        json["seconds"] = self.job_seconds.into();
        json["total_seconds"] = self.total_seconds.into();
    }

    /// Gives the command's time, and the rate at which its job has computed these `images`.
    fn describe(self, images: u64) -> String {
        let total = format!("in {}", format_seconds(self.total_seconds));
        if images == 0 || self.job_seconds == 0.0 {
            return total;
        }
        let rate = format!("{} images/s", format_number(images as f64 / self.job_seconds));
        if self.start_seconds < START_SECONDS_MIN.max(START_SHARE_MIN * self.total_seconds) {
            return format!("{total} ({rate})");
        }
        format!("{total} ({} to start, then {rate})", format_seconds(self.start_seconds))
    }
}

/// Returns a phrase such as ", 31 M input and 2.4 M output tokens", if the server of a job's
/// endpoint has counted any. Otherwise returns an empty string.
pub(crate) fn describe_tokens(JobSummary { usage, .. }: &JobSummary) -> String {
    if usage.input_tokens == 0 && usage.output_tokens == 0 {
        return String::new();
    }
    format!(", {}", format_usage(*usage))
}

pub(crate) fn format_usage(Usage { input_tokens, output_tokens, .. }: Usage) -> String {
    let format = |count: u64| match count as f64 {
        count @ MILLION.. => format!("{} M", format_number(count / MILLION)),
        _ => HumanCount(count).to_string(),
    };
    format!("{} input and {} output tokens", format(input_tokens), format(output_tokens))
}

/// Summarizes a table that the command has written itself. `ended` is the job that has computed
/// its rows, if the command has had a job.
pub(crate) fn of_file(ended: Option<&JobSummary>, written: &WrittenTable, times: Times) -> String {
    let rows = counted(written.rows, "row");
    let pace = times.describe(written.rows) + &ended.map(describe_tokens).unwrap_or_default();
    let size = format_bytes(written.bytes);
    match written.shown_path() {
        Some(path) => format!("wrote {rows} to {path} {pace}, {size}"),
        None => format!("computed {rows} {pace}, {size}"),
    }
}

/// Summarizes the table in the directory `out`.
pub(crate) fn of_parts(
    ended @ JobSummary { info, stats, .. }: &JobSummary,
    out: &str,
    times: Times,
) -> String {
    let progress = info.parts.as_ref().map(|(_, progress)| progress.clone()).unwrap_or_default();
    let computed = progress.run().map_or(stats.count, |run| run.computed);
    describe_table(out, &progress, computed, &(times.describe(computed) + &describe_tokens(ended)))
}

/// Summarizes the table in the directory `out`, which the command has written itself.
pub(crate) fn of_own_parts(progress: &PartsProgress, out: &str, times: Times) -> String {
    let computed = progress.run().map_or(0, |run| run.computed);
    describe_table(out, progress, computed, &times.describe(computed))
}

fn describe_table(out: &str, progress: &PartsProgress, computed: u64, pace: &str) -> String {
    let run = progress.run();
    let is_appending = run.is_some_and(|run| run.is_appending);
    let mut counts = vec![format!("{} computed", HumanCount(computed))];
    for (count, state) in [
        (Some(progress.kept_rows()), "unchanged"),
        (run.map(|run| run.stale.total()), "stale"),
        (run.map(|run| run.vanished), if is_appending { "kept by --append" } else { "vanished" }),
    ] {
        if let Some(count @ 1..) = count {
            counts.push(format!("{} {state}", HumanCount(count)));
        }
    }
    let rows = counted(progress.table.as_ref().map_or(0, |table| table.rows), "row");
    let comma = if counts.len() > 1 { "," } else { "" };
    let mut text = format!("{out} has {rows}: {}{comma} {pace}", counts.join(", "));
    if let Some(table) = &progress.table {
        text += &format!(", {}", format_bytes(table.bytes));
    }
    if let Some(updated @ 1..) = run.map(|run| run.updated) {
        let rows = counted(updated, "row");
        text += &format!("\nThe labels, kept values or file times of {rows} are updated");
    }
    if let Some(line) = run.and_then(describe_pruning) {
        text += &format!("\n{line}");
    }
    text
}

/// Says what `--prune` has removed, or would remove.
fn describe_pruning(run: &RunSummary) -> Option<String> {
    if run.removed > 0 {
        return Some(format!("--prune has removed {}", counted(run.removed, "result")));
    }
    // `--prune` is no remedy for a table with `--append`, nor for a run that has tried it. The
    // Python package names its own option.
    if run.vanished == 0 || run.is_appending || run.prune_refusal.is_some() || parent::is_program()
    {
        return None;
    }
    Some(match run.vanished {
        1 => "The dataset no longer has the input of 1 result: --prune removes it".into(),
        count => format!(
            "The dataset no longer has the inputs of {} results: --prune removes them",
            HumanCount(count)
        ),
    })
}

/// Returns a further line that names the nodes that have listed the dataset of a job on several
/// nodes, whose copies of the dataset may differ. Otherwise returns an empty string.
pub(crate) fn name_listers(JobSummary { info, stages, member_count, .. }: &JobSummary) -> String {
    let nodes = match &info.listers[..] {
        [] => return String::new(),
        [_] if *member_count == 1 && stages.nodes.len() <= 1 => return String::new(),
        [node] => format!("node {node}"),
        nodes => format!("nodes {}", list(nodes)),
    };
    format!("\nThe dataset was listed by {nodes}")
}

/// Returns a further line that says where the table of a completed job is, if the user may not see
/// it. Otherwise returns an empty string.
pub(crate) fn locate_table(ended: &JobSummary) -> String {
    let Some((parts, progress)) = &ended.info.parts else { return String::new() };
    match &progress.writer {
        Some(writer) if !is_where_client_looked(parts) => format!(
            "\nThe table is in {} as node {writer} sees it, which may differ from this machine. \
             `results {} FILE` downloads its rows",
            parts.root, ended.info.job
        ),
        _ => String::new(),
    }
}

fn is_where_client_looked(parts: &PartsSpec) -> bool {
    match &parts.landmark {
        None => false,
        // The nodes disregard the marker of a machine that lacks their whole writable directory.
        Some(Landmark::Marker { directory }) if *directory != parts.root => {
            let _watch = progress::watch(parts.root.as_ref());
            Path::new(&parts.root).exists()
        }
        Some(_) => true,
    }
}

/// Extrapolates the time and size of a trial with `--limit` to a million images. The job's startup
/// and the table's footer are left out, because they dominate a trial, and do not grow with the
/// job. Returns `None` if the trial has too few results, or no usable timings.
pub(crate) fn estimate_million(ended: &JobSummary, written: &WrittenTable) -> Option<String> {
    // Error rows say nothing about the time of the model.
    if ended.stats.count < ended.stats.errors + TRIAL_RESULTS_MIN {
        return None;
    }
    let nodes = &ended.stages.nodes;
    let rate = ended.stages.rate();
    if !rate.is_normal() {
        return None;
    }
    let row_bytes = written.bytes.saturating_sub(written.footer_bytes) as f64 / written.rows as f64;
    let place = if nodes.len() > 1 { format!(" on {} nodes", nodes.len()) } else { String::new() };
    let time = format_roughly(MILLION / rate);
    let size = format_bytes((MILLION * row_bytes) as u64);
    if !ended.info.output.calls_endpoint() {
        return Some(format!(
            "a million such images would take about {time}{place}, and their rows about {size}"
        ));
    }
    let scale = |tokens: u64| (MILLION * tokens as f64 / ended.stats.count as f64) as u64;
    let mut usage = ended.usage;
    usage.input_tokens = scale(usage.input_tokens);
    usage.output_tokens = scale(usage.output_tokens);
    // A trial keeps few of the server's slots busy, and waits for its slowest answer.
    Some(format!(
        "a million such images would take about {}, and up to {time}{place}. Their rows would take \
         about {size}",
        format_usage(usage)
    ))
}

/// Formats an estimated time in one unit and with two significant digits, as in "150 h".
fn format_roughly(seconds: f64) -> String {
    let (number, unit) = match seconds {
        ..60.0 => (seconds, "s"),
        ..3_600.0 => (seconds / 60.0, "min"),
        _ => (seconds / 3_600.0, "h"),
    };
    let step = 10_f64.powf(number.log10().floor() - 1.0);
    format!("{} {unit}", format_number((number / step).round() * step))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_noticeable_start_is_named() {
        for (job_seconds, total_seconds, images, text) in [
            (2.0, 5.0, 40, "in 5.0 s (3.0 s to start, then 20 images/s)"),
            (50.0, 53.0, 100, "in 53 s (2.0 images/s)"),
            (0.1, 0.2, 1, "in 0.2 s (10 images/s)"),
            (0.02, 0.9, 0, "in 0.9 s"),
        ] {
            let start_seconds = total_seconds - job_seconds;
            assert_eq!(Times { start_seconds, job_seconds, total_seconds }.describe(images), text);
        }
    }

    #[test]
    fn an_estimate_has_two_significant_digits() {
        for (seconds, text) in
            [(42.4, "42 s"), (754.0, "13 min"), (9_100.0, "2.5 h"), (556_680.0, "150 h")]
        {
            assert_eq!(format_roughly(seconds), text);
        }
    }
}
