//! `wait`: shows a job's progress until it ends.

use std::time::Duration;

use dlc_client::failover::Failover;
use dlc_client::{Client, ClientError, ask};
use dlc_protocol::client::{JobStats, JobStatus, JobSummary, ReadRequest, Refusal, Reply};
use dlc_protocol::types::{FileName, JobId};
use dlc_util::progress;
use dlc_util::signals::Interruptible;
use dlc_util::terminal::notice;
use indicatif::HumanCount;
use serde_json::json;

use crate::{CommandOutput, command_output};

const POLL_PERIOD: Duration = Duration::from_millis(500);

/// Blocks until the result file of `job` is complete.
///
/// Fails over to another node if necessary, and keeps waiting while there is no coordinator.
///
/// # Errors
/// The job is cancelled, no node can run its model, or no node is reachable.
pub fn wait(client: &mut Client, job: JobId) -> Result<CommandOutput, ClientError> {
    let interruptible = Interruptible::begin();
    let mut failover = Failover::discover(client)?;
    let fetch_progress = |client: &mut Client| {
        let mut jobs = ask!(client.request(ReadRequest::Progress(job)), Reply::Jobs)?;
        let JobSummary { info, stats } = jobs.pop().ok_or_else(|| client.unexpected())?;
        Ok((info.status, stats))
    };
    let (mut status, mut stats) = failover.run(client, fetch_progress)?;
    let mut was_paused = false;
    let bar = progress::files(stats.total, "classifying");
    progress::resume_at(&bar, stats.count);
    while !status.has_ended() {
        if status == JobStatus::Paused && !std::mem::replace(&mut was_paused, true) {
            bar.suspend(|| notice(&format!("job {job} is paused: `resume {job}` continues it")));
        }
        interruptible.check()?;
        std::thread::sleep(POLL_PERIOD);
        match failover.run(client, fetch_progress) {
            Err(ClientError::Refused(Refusal::NoQuorum(_))) => bar.set_message("no coordinator"),
            result => {
                (status, stats) = result?;
                bar.set_message("classifying");
                bar.set_position(stats.count);
            }
        }
    }
    bar.finish_and_clear();
    summarize(status, &stats)
}

fn summarize(status: JobStatus, stats: &JobStats) -> Result<CommandOutput, ClientError> {
    let job = stats.job;
    let count = HumanCount(stats.count);
    let total = HumanCount(stats.total);
    let file = FileName::for_job_results(job);
    if status == JobStatus::Cancelled {
        let reason = format!("job {job} was cancelled: {file} has {count} of {total} rows");
        return Err(ClientError::Other(reason));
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
