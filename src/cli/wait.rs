//! `wait`: shows a job's progress until it ends.

use dlc_client::{Client, jobs};
use dlc_protocol::client::{JobInfo, JobStats, JobStatus, JobSummary};
use dlc_protocol::omissions::{Group, Omissions};
use dlc_protocol::scheduler::TwelveBitImages;
use dlc_protocol::types::JobId;
use dlc_util::progress;
use dlc_util::signals::Interruptible;
use dlc_util::terminal::{counted, notice};
use indicatif::HumanCount;
use serde_json::{Value, json};

use crate::{Caller, CommandError, CommandOutput, command_output};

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
    let interruptible = Interruptible::begin();
    let mut last_notice = None;
    let mut bar = None;
    let ended = jobs::watch(client, job, |latest| {
        if let Some(JobSummary { info, stats, .. }) = latest {
            // Large rows count only once they are sealed, which would make the bar jump.
            let bar = bar.get_or_insert_with(|| {
                let bar = progress::files(stats.total, "classifying");
                progress::resume_at(&bar, stats.served);
                bar
            });
            bar.set_message(if info.is_listing { "listing, classifying" } else { "classifying" });
            bar.set_length(stats.total);
            bar.set_position(stats.served);
            let text = explain_wait(info);
            if let Some(text) = text.as_ref().filter(|_| text != last_notice) {
                bar.suspend(|| notice(text));
            }
            last_notice = text;
        } else if let Some(bar) = &bar {
            bar.set_message("no coordinator");
        }
        Ok(interruptible.check()?)
    })?;
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    describe_account(&ended).iter().for_each(|line| notice(line));
    let json = describe(&ended);
    let text = conclude(ended);
    // A script needs the counts most when something is missing.
    if text.is_err() && caller.wants_json {
        (caller.print)(format!("{json}\n").as_bytes()).map_err(CommandError::Stdout)?;
    }
    command_output(text?, json)
}

fn explain_wait(info: &JobInfo) -> Option<String> {
    let job = info.job;
    if info.status == JobStatus::Paused {
        return Some(format!("job {job} is paused: `resume {job}` continues it"));
    }
    info.problem.as_ref().map(|problem| format!("job {job} waits: {problem}"))
}

fn describe(JobSummary { info, stats, omissions, .. }: &JobSummary) -> Value {
    json!({
        "job": info.job, "status": info.status, "count": stats.count, "errors": stats.errors,
        "skipped": info.skipped, "problem": info.problem, "omissions": omissions,
    })
}

fn conclude(JobSummary { info, stats, .. }: JobSummary) -> Result<String, CommandError> {
    let JobStats { job, count: rows, errors, total: inputs, .. } = stats;
    match (info.status, info.problem) {
        (JobStatus::Failed, Some(reason)) => return Err(CommandError::JobFailed { job, reason }),
        (JobStatus::Cancelled, _) => return Err(CommandError::JobCancelled { job, rows, inputs }),
        _ if errors > 0 => return Err(CommandError::JobErrorRows { job, errors, rows }),
        _ => {}
    }
    let noun = if rows == 1 { "row" } else { "rows" };
    let count = HumanCount(rows);
    let mut text = format!("Job {job} has ended: `results {job} FILE` writes its {count} {noun}");
    if info.accuracy.is_some() {
        text += &format!("\n`evaluate {job}` compares the labels with the true ones");
    }
    Ok(text)
}

/// Returns one line for each cause of error rows or of skipped paths, below a heading for each kind,
/// and the notice about images that are nearly black.
fn describe_account(JobSummary { info, stats, omissions, .. }: &JobSummary) -> Vec<String> {
    let job = info.job;
    let Omissions { errors, skipped } = omissions;
    let line = |group: &Group, cause: &str| {
        format!("{:>9}  {cause} (such as {})", HumanCount(group.count).to_string(), group.example)
    };
    let mut lines = Vec::new();
    if errors.total() > 0 {
        lines.push(format!("job {job} has {}:", counted(errors.total(), "error row")));
        lines.extend(errors.groups().into_iter().map(|group| line(group, &group.cause)));
    }
    if skipped.total() > 0 {
        lines.push(format!("job {job} skipped {}:", counted(skipped.total(), "path")));
        let files = skipped.files.groups().into_iter();
        lines.extend(files.map(|group| line(group, &format!("not an image: {}", group.cause))));
        lines.extend(skipped.others.groups().into_iter().map(|group| line(group, &group.cause)));
    }
    if let TwelveBitImages { count: count @ 1.., example } = &info.twelve_bit_images {
        let images = counted(stats.count.min(*count), "16-bit image");
        let example = example.as_ref().map_or(String::new(), |file| format!(" (such as {file})"));
        lines.push(format!(
            "job {job} has {images} with at most 12 bits in use{example}. The model sees such \
             images as nearly black: scale their values to the full range"
        ));
    }
    lines
}
