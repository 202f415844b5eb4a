//! The line with which a completed job ends: its rows, its time, its rate and its size.
//!
//! A table in a directory can also have rows of earlier runs, which are unchanged, stale, or belong
//! to vanished inputs.

use std::fmt;
use std::path::Path;

use dlc_protocol::client::JobSummary;
use dlc_protocol::parts::{Landmark, PartsSpec, RunSummary};
use dlc_protocol::text::list;
use dlc_util::terminal::counted;
use dlc_util::units::{format_bytes, format_number, format_seconds};
use dlc_util::{parent, progress};
use indicatif::HumanCount;

use crate::output::table_output::WrittenTable;

const MILLION: f64 = 1e6;
/// The fewest results from which a trial is extrapolated. The first images are untypically slow.
const TRIAL_RESULTS_MIN: u64 = 10;

/// How long a job has taken for the images that it has computed.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    pub(crate) images: u64,
    pub(crate) seconds: f64,
}

impl fmt::Display for Pace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "in {}", format_seconds(self.seconds))?;
        if self.images == 0 || self.seconds == 0.0 {
            return Ok(());
        }
        write!(f, " ({} images/s)", format_number(self.images as f64 / self.seconds))
    }
}

/// Summarizes a table that the command has written itself, to the file `path`, or to a stream if
/// `path` is `None`.
pub(crate) fn of_file(path: Option<&str>, bytes: u64, pace: Pace) -> String {
    let rows = counted(pace.images, "row");
    let size = format_bytes(bytes);
    match path {
        Some(path) => format!("wrote {rows} to {path} {pace}, {size}"),
        None => format!("computed {rows} {pace}, {size}"),
    }
}

/// Summarizes the table in the directory `out`, after a job that ran for `seconds`.
pub(crate) fn of_parts(
    JobSummary { info, stats, .. }: &JobSummary,
    out: &str,
    seconds: f64,
) -> String {
    let progress = info.parts.as_ref().map(|(_, progress)| progress.clone()).unwrap_or_default();
    let run = progress.run();
    let computed = run.map_or(stats.count, |run| run.computed);
    let is_appending = run.is_some_and(|run| run.is_appending);
    let mut counts = vec![format!("{} computed", HumanCount(computed))];
    for (count, state) in [
        (Some(progress.unchanged), "unchanged"),
        (run.map(|run| run.stale.total()), "stale"),
        (run.map(|run| run.vanished), if is_appending { "kept by --append" } else { "vanished" }),
    ] {
        if let Some(count @ 1..) = count {
            counts.push(format!("{} {state}", HumanCount(count)));
        }
    }
    let rows = counted(progress.table.as_ref().map_or(0, |table| table.rows), "row");
    let comma = if counts.len() > 1 { "," } else { "" };
    let pace = Pace { images: computed, seconds };
    let mut text = format!("{out} has {rows}: {}{comma} {pace}", counts.join(", "));
    if let Some(table) = &progress.table {
        text += &format!(", {}", format_bytes(table.bytes));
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
    Some(format!(
        "a million such images would take about {}{place}, and their rows about {}",
        format_roughly(MILLION / rate),
        format_bytes((MILLION * row_bytes) as u64)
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
    fn an_estimate_has_two_significant_digits() {
        for (seconds, text) in
            [(42.4, "42 s"), (754.0, "13 min"), (9_100.0, "2.5 h"), (556_680.0, "150 h")]
        {
            assert_eq!(format_roughly(seconds), text);
        }
    }
}
