//! `wait`: shows a job's progress until it ends.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use dlc_client::jobs::stages;
use dlc_client::{Client, ClientError, ErrorKind, jobs};
use dlc_messages::client::{JobInfo, JobStats, JobStatus, JobSummary};
use dlc_messages::scheduler::writer::PartsProgress;
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_messages::timeouts::KILL_GRACE;
use dlc_os::signals::Interruptible;
use dlc_os::terminal::{counted, detail, notice};
use dlc_os::{parent, progress};
use dlc_types::model::OutputKind;
use dlc_types::parts::RunSummary;
use dlc_types::source::omissions::{Group, Omissions};
use dlc_types::{FileName, JobId, is_shorter};
use indicatif::{HumanCount, ProgressBar};
use serde_json::{Value, json};

use crate::error::{EXIT_BAD_ROWS, EXIT_FAILURE, Failure};
use crate::output::precision::{PrecisionNotices, Suggestion};
use crate::output::summary::{self, Times};
use crate::temporary_disk::{RowsNotStored, is_disk_full};
use crate::{Caller, CommandError, CommandOutput, NodeKind, command_output};

/// Blocks until `job` has ended.
///
/// # Errors
/// The job has error rows, is cancelled or has failed, no node can run its model, or no node is
/// reachable.
pub(crate) fn wait(
    client: &mut Client,
    job: JobId,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let ended = follow(client, job, caller.node, Suggestion::None)?;
    let json = describe(&ended);
    let text = check_completed(&ended).and_then(|()| conclude(&ended));
    finish(text, json, caller)
}

const DISK_WAIT: &str = "the disk of TMPDIR is full, so the job may have to wait: free some space";

/// Returns the output of a command that has waited for a job. `--json` prints its object even if
/// `text` is an error, because a script needs the counts most when something is missing.
pub(crate) fn finish(
    text: Result<String, CommandError>,
    json: Value,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    if text.is_err() && caller.wants_json && !json.is_null() {
        // The command fails anyway, and the job's error matters more than a closed pipe.
        let _ = (caller.print)(format!("{json}\n").as_bytes());
    }
    command_output(text?, json)
}

/// Shows the progress of `job` until it has ended, and then reports its errors and skipped paths.
///
/// # Errors
/// No node can run the job's model, no node is reachable, the disk of a temporary node is full, or
/// the user interrupts.
pub(crate) fn follow(
    client: &mut Client,
    job: JobId,
    node: NodeKind,
    suggestion: Suggestion,
) -> Result<JobSummary, CommandError> {
    follow_with(client, job, node, suggestion, |_| {})
}

/// Works like [`follow`], and also calls `observe` with each state of the running job.
pub(crate) fn follow_with(
    client: &mut Client,
    job: JobId,
    node: NodeKind,
    suggestion: Suggestion,
    mut observe: impl FnMut(&JobSummary),
) -> Result<JobSummary, CommandError> {
    let interruptible = Interruptible::begin();
    let mut last_notice = None;
    let mut bar = None;
    let mut has_named_column = false;
    let mut has_named_disk = false;
    let mut named_jobs = BTreeSet::new();
    let mut precision_notices = PrecisionNotices::new(suggestion);
    let ended = jobs::watch(client, job, |latest| {
        let lacks_room = node == NodeKind::Temporary && is_disk_full();
        if lacks_room && !has_named_disk {
            progress::notice(DISK_WAIT);
            has_named_disk = true;
        }
        if let Some(summary @ JobSummary { info, stats, .. }) = latest {
            // Nobody may be there to free space, so only paid answers are worth waiting for it.
            if lacks_room && info.problem.is_some() && !info.output.calls_endpoint() {
                return Err(CommandError::from(RowsNotStored));
            }
            let bar = bar.get_or_insert_with(|| {
                let bar = progress::files(stats.total, action(info));
                progress::resume_at(&bar, stats.count);
                bar
            });
            show_progress(bar, summary);
            observe(summary);
            if !has_named_column && let Some(text) = describe_column(info) {
                bar.suspend(|| notice(&text));
                has_named_column = true;
            }
            if let Some(phrase) = stages::describe_fair_share(summary)
                && named_jobs.insert(summary.held_back_by)
            {
                bar.suspend(|| notice(&format!("job {job} is {phrase}")));
            }
            for line in precision_notices.take_new(summary, node) {
                bar.suspend(|| notice(&line));
            }
            let text = explain_wait(info, node);
            if let Some(text) = &text
                && last_notice.as_ref() != Some(text)
            {
                bar.suspend(|| notice(text));
            }
            last_notice = text;
        } else if let Some(bar) = &bar {
            bar.set_message("no coordinator");
        }
        Ok(interruptible.check().map_err(ClientError::from)?)
    })?;
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    if !has_named_column && let Some(line) = describe_column(&ended.info) {
        notice(&line);
    }
    for line in [precision_notices.take_new(&ended, node), describe_omissions(&ended)].concat() {
        notice(&line);
    }
    Ok(ended)
}

fn show_progress(bar: &ProgressBar, summary @ JobSummary { info, stats, .. }: &JobSummary) {
    let listing = match stats.estimated_total {
        Some(_) => "estimated total, ",
        None if info.is_listing => "listing, ",
        None => "",
    };
    let unchanged = match info.parts.as_ref().map_or(0, |(_, progress)| progress.unchanged) {
        0 => String::new(),
        count => format!("{} unchanged, ", HumanCount(count)),
    };
    let tokens = summary::describe_tokens(summary);
    bar.set_message(format!("{listing}{unchanged}{}{tokens}", action(info)));
    // A lower bound as the length would promise an early end, and the rate of a job that is held
    // back would promise a late end.
    match summary.expected_total().filter(|_| summary.held_back_by.is_none()) {
        Some(total) => bar.set_length(total),
        None => bar.unset_length(),
    }
    bar.set_position(stats.count);
}

fn describe_column(info: &JobInfo) -> Option<String> {
    Some(format!("job {} reads the column `{}`", info.job, info.column.as_ref()?.escape_debug()))
}

fn action(info: &JobInfo) -> &'static str {
    match info.output.kind {
        OutputKind::Classification | OutputKind::MultiLabel => "classifying",
        OutputKind::Embedding => "embedding",
        OutputKind::Detection => "detecting",
        OutputKind::Segmentation => "segmenting",
        OutputKind::Matting => "matting",
        OutputKind::Depth => "estimating depth",
        OutputKind::Raw => "inference",
        OutputKind::Answer => "prompting",
    }
}

fn explain_wait(info: &JobInfo, node: NodeKind) -> Option<String> {
    let job = info.job;
    if info.status == JobStatus::Paused {
        return Some(format!("job {job} is paused: `resume {job}` continues it"));
    }
    let problem = info.problem.as_deref()?;
    Some(match node {
        NodeKind::Lasting => format!("job {job} waits: {problem}"),
        NodeKind::Temporary => format!("the job waits: {problem}"),
    })
}

/// Returns the `--json` object of an ended job.
pub(crate) fn describe(ended: &JobSummary) -> Value {
    let JobSummary { info, stats, omissions, .. } = ended;
    let mut json = json!({
        "job": info.job, "status": info.status, "count": stats.count, "errors": stats.errors,
        "skipped": info.skipped, "problem": info.problem, "omissions": omissions,
        "warnings": info.warnings.total(), "column": info.column, "seconds": stats.seconds,
    });
    stages::add_to_json(&mut json, ended);
    if let Some((parts, progress)) = &info.parts {
        describe_table(&mut json, &parts.root, progress, stats.count);
    }
    json
}

/// Adds to `json` what a job with `count` rows has done to its table in `root`.
pub(crate) fn describe_table(json: &mut Value, root: &str, progress: &PartsProgress, count: u64) {
    json["out"] = json!(root);
    json["writer"] = json!(progress.writer);
    json["rows"] = json!(progress.table.as_ref().map(|table| table.rows));
    json["bytes"] = json!(progress.table.as_ref().map(|table| table.bytes));
    let run = progress.run();
    json["computed"] = json!(run.map_or(count, |run| run.computed));
    json["unchanged"] = json!(progress.kept_rows());
    json["updated"] = json!(run.map_or(0, |run| run.updated));
    json["stale"] = json!(run.map_or(0, |run| run.stale.total()));
    json["removed"] = json!(run.map_or(0, |run| run.removed));
    json["vanished"] = json!(run.map(|run| run.vanished));
    json["append"] = json!(run.is_some_and(|run| run.is_appending));
    json["prune_refusal"] = json!(run.and_then(|run| run.prune_refusal.as_ref()));
    json["changed"] = json!(run.map_or(&[][..], |run| &run.changed));
    json["missing_parts"] = json!(run.map_or(&[][..], |run| &run.missing_parts.names));
    json["omissions"]["stale"] = json!(run.map(|run| run.stale.groups()).unwrap_or_default());
}

/// Cancels a job, and waits until the rows so far are written. Errors are ignored, because the next
/// run computes any missing rows.
pub(crate) fn cancel(client: &mut Client, job: JobId) {
    let _ = client.change(JobCommand::Control { job, control: JobControl::Cancel });
    let _ = jobs::await_summary(client, job);
}

/// Stops `job` from sending further calls, and waits a bounded time for the calls in flight. Errors
/// are ignored, because the caller goes on with the rows that exist.
pub(crate) fn await_calls(client: &mut Client, job: JobId) {
    /// The rows must be written after this wait, and before the process is killed.
    const TIME_MAX: Duration = Duration::from_secs(22);
    const _: () = assert!(is_shorter(TIME_MAX, KILL_GRACE));
    const POLL_PERIOD: Duration = Duration::from_millis(50);
    notice(&format!(
        "waiting up to {} s for the answers that are under way; press Ctrl-C to end at once",
        TIME_MAX.as_secs()
    ));
    let deadline = Instant::now() + TIME_MAX;
    let _ = client.change(JobCommand::Control { job, control: JobControl::Pause });
    while jobs::progress(client, job).is_ok_and(|latest| latest.has_unstored_rows) {
        if deadline <= Instant::now() {
            notice(
                "warning: some answers have not arrived in time, and a server may bill them too",
            );
            return;
        }
        std::thread::sleep(POLL_PERIOD);
    }
}

/// Prints the bottleneck of an ended job, if `--verbose` was given.
pub(crate) fn announce_limit(ended: &JobSummary) {
    if let Some(limit) = stages::describe_limit(ended) {
        detail(&format!("the job was {limit}"));
    }
}

/// Fails if an ended job has failed or was cancelled.
pub(crate) fn check_completed(ended: &JobSummary) -> Result<(), CommandError> {
    let JobStats { job, count: rows, total: inputs, .. } = ended.stats;
    match (ended.info.status, ended.info.problem.clone()) {
        (JobStatus::Failed, Some(reason)) => Err(JobError::Failed { job, reason }.into()),
        (JobStatus::Cancelled, _) => {
            let out = match &ended.info.parts {
                Some((parts, _)) => format!("its run in {}", parts.root),
                None => FileName::for_job_results(job).to_string(),
            };
            Err(JobError::Cancelled { job, out, rows, inputs }.into())
        }
        _ => Ok(()),
    }
}

/// Returns the summary of a completed job. Fails if the job has error rows, or as [`check_table`]
/// does. The summary then goes to standard error.
fn conclude(ended: &JobSummary) -> Result<String, CommandError> {
    let text = summarize(ended);
    if let Err(error) = check_rows(ended) {
        notice(&text);
        return Err(error);
    }
    Ok(text)
}

fn check_rows(ended: &JobSummary) -> Result<(), CommandError> {
    if let Some((parts, _)) = &ended.info.parts {
        check_table(ended.info.run(), &parts.root)?;
    }
    match ended.stats {
        JobStats { errors: 0, .. } => Ok(()),
        JobStats { job, errors, .. } => Err(JobError::ErrorRows { job, errors }.into()),
    }
}

fn summarize(ended: &JobSummary) -> String {
    let JobSummary { info, stats, rows_moved_to, .. } = ended;
    let job = info.job;
    let count = counted(stats.count, "row");
    let mut text = match (&info.parts, rows_moved_to) {
        (Some((parts, _)), _) => {
            let times = Times::of_job(stats.seconds);
            let table = summary::of_parts(ended, &parts.root, times);
            format!("Job {job} has ended. {table}{}", summary::locate_table(ended))
        }
        (None, Some(place)) => format!("Job {job} has ended, and its {count} went to {place}"),
        (None, None) => format!("Job {job} has ended: `results {job} FILE` writes its {count}"),
    };
    if info.parts.is_none() && info.output.calls_endpoint() {
        text += &format!("\nIt has used {}", summary::format_usage(ended.usage));
    }
    text += &summary::name_listers(ended);
    if info.accuracy.is_some() && rows_moved_to.is_none() {
        text += &format!("\n`evaluate {job}` compares the labels with the true ones");
    }
    if let Some(limit) = stages::describe_limit(ended) {
        text += &format!("\nIt was {limit}");
    }
    text
}

/// Returns one line for each cause of error rows, stale results, skipped paths or warnings, below
/// a heading for each kind.
fn describe_omissions(JobSummary { info, omissions, usage, .. }: &JobSummary) -> Vec<String> {
    let job = info.job;
    let Omissions { errors, skipped } = omissions;
    let line = |group: &Group, cause: &str| {
        format!("{:>9}  {cause} (such as {})", HumanCount(group.count).to_string(), group.example)
    };
    let mut lines = Vec::new();
    // The Python package warns of error rows itself. It knows why it has passed an empty file in
    // place of an unusable object, and the job does not.
    if errors.total() > 0 && !parent::is_program() {
        lines.push(format!("job {job} has {}:", counted(errors.total(), "error row")));
        lines.extend(errors.groups().into_iter().map(|group| line(group, &group.cause)));
    }
    if let Some(((parts, _), run)) = info.parts.as_ref().zip(info.run()) {
        if run.stale.total() > 0 {
            lines.push(format!("job {job} has kept {}:", counted(run.stale.total(), "stale row")));
            lines.extend(run.stale.groups().into_iter().map(|group| line(group, &group.cause)));
        }
        // The Python package warns of missing parts itself.
        if run.missing_parts.count > 0 && !parent::is_program() {
            lines.push(format!(
                "{} lacks {} that its manifest has listed. The inputs that the dataset still has \
                 were computed again. To get any other results back, restore from a backup:",
                parts.root,
                counted(run.missing_parts.count, "part"),
            ));
            lines.extend(run.missing_parts.names.iter().map(|name| format!("  {name}")));
        }
    }
    if skipped.total() > 0 {
        lines.push(format!("job {job} skipped {}:", counted(skipped.total(), "path")));
        let files = skipped.files.groups().into_iter();
        lines.extend(files.map(|group| line(group, &format!("not an image: {}", group.cause))));
        lines.extend(skipped.others.groups().into_iter().map(|group| line(group, &group.cause)));
        lines.extend(skipped.shard_hint());
    }
    if usage.lost_calls > 0 {
        let calls = counted(usage.lost_calls, "call");
        lines
            .push(format!("job {job} has got no response to {calls}, which a server may bill too"));
    }
    if info.warnings.total() > 0 {
        lines.push(format!("job {job} has {}:", counted(info.warnings.total(), "warning")));
        lines.extend(info.warnings.groups().into_iter().map(|group| line(group, &group.cause)));
    }
    lines
}

/// Fails if a completed job could not bring its table `out` up to date.
pub(crate) fn check_table(run: Option<&RunSummary>, out: &str) -> Result<(), CommandError> {
    let Some(run) = run else { return Ok(()) };
    let out = out.to_string();
    if let Some(reason) = run.prune_refusal.clone() {
        return Err(JobError::PruneRefused { out, reason }.into());
    }
    if !run.changed.is_empty() {
        let mut names = run.changed.join(", ");
        if run.changed.len() == RunSummary::NAMES_MAX {
            names += ", and perhaps others";
        }
        return Err(JobError::ChangedInputs { out, names }.into());
    }
    match run.stale.total() {
        0 => Ok(()),
        stale => Err(JobError::StaleRows { out, stale }.into()),
    }
}

/// Why an ended job lacks an up-to-date result for some input.
#[derive(Debug, thiserror::Error)]
enum JobError {
    /// The job of `wait` has failed.
    #[error("job {job} has failed: {reason}")]
    Failed { job: JobId, reason: String },
    /// The job of `wait` was cancelled.
    #[error(
        "job {job} was cancelled: {out} has {} of {} rows",
        HumanCount(*.rows), HumanCount(*.inputs)
    )]
    Cancelled { job: JobId, out: String, rows: u64, inputs: u64 },
    /// The job of `wait` has completed, but some of its rows are errors.
    #[error(
        "job {job} has completed, with errors in {}: the column `error` has the reasons",
        counted(*.errors, "row")
    )]
    ErrorRows { job: JobId, errors: u64 },
    /// A job has written its table, and has kept earlier results for inputs that it could not read.
    #[error(
        "{out} has {}, whose {} could not be read. Each keeps its earlier result. Make the \
         inputs readable or remove them from the dataset, and run the same command again",
        counted(*.stale, "stale row"), if *.stale == 1 { "input" } else { "inputs" }
    )]
    StaleRows { out: String, stale: u64 },
    /// A job with `--append` has not computed the files or shards with these `names`.
    #[error(
        "{out} has --append, so these files keep their earlier results although they have changed: \
         {names}. To compute the new images, give them a new path"
    )]
    ChangedInputs { out: String, names: String },
    /// A job with `--prune` has not seen its whole dataset.
    #[error(
        "--prune has removed nothing from {out}, because {reason}. Repair that, and run the same \
         command again"
    )]
    PruneRefused { out: String, reason: String },
}

impl Failure for JobError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }

    fn exit_status(&self) -> u8 {
        match self {
            Self::Failed { .. } | Self::Cancelled { .. } => EXIT_FAILURE,
            Self::ErrorRows { .. }
            | Self::StaleRows { .. }
            | Self::ChangedInputs { .. }
            | Self::PruneRefused { .. } => EXIT_BAD_ROWS,
        }
    }
}
