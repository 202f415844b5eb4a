//! `wait`: shows a job's progress until it ends.

use dlc_client::{Client, jobs};
use dlc_protocol::client::{JobStats, JobStatus, JobSummary};
use dlc_protocol::types::{FileName, JobId};
use dlc_util::progress;
use dlc_util::signals::Interruptible;
use dlc_util::terminal::notice;
use indicatif::HumanCount;
use serde_json::json;

use crate::{CommandError, CommandOutput, command_output};

/// Blocks until the result file of `job` is complete.
///
/// # Errors
/// The job is cancelled, no node can run its model, or no node is reachable.
pub(crate) fn wait(client: &mut Client, job: JobId) -> Result<CommandOutput, CommandError> {
    let interruptible = Interruptible::begin();
    let mut was_paused = false;
    let mut bar = None;
    let ended = jobs::watch(client, job, |latest| {
        if let Some(JobSummary { info, stats }) = latest {
            let bar = bar.get_or_insert_with(|| {
                let bar = progress::files(stats.total, "classifying");
                progress::resume_at(&bar, stats.count);
                bar
            });
            bar.set_message("classifying");
            bar.set_position(stats.count);
            if info.status == JobStatus::Paused && !std::mem::replace(&mut was_paused, true) {
                let text = format!("job {job} is paused: `resume {job}` continues it");
                bar.suspend(|| notice(&text));
            }
        } else if let Some(bar) = &bar {
            bar.set_message("no coordinator");
        }
        Ok(interruptible.check()?)
    })?;
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    summarize(ended.info.status, &ended.stats)
}

fn summarize(status: JobStatus, stats: &JobStats) -> Result<CommandOutput, CommandError> {
    let job = stats.job;
    let count = HumanCount(stats.count);
    let file = FileName::for_job_results(job);
    if status == JobStatus::Cancelled {
        return Err(CommandError::JobCancelled { job, rows: stats.count, inputs: stats.total });
    }
    let errors = match stats.errors {
        0 => String::new(),
        errors => format!(", {} of them errors", HumanCount(errors)),
    };
    let text =
        format!("Job {job} has ended: `get {file} LOCAL` downloads its {count} rows{errors}");
    let json =
        json!({ "job": job, "status": status, "count": stats.count, "errors": stats.errors });
    command_output(text, json)
}
