//! The commands that control and inspect inference jobs.

pub(crate) mod evaluate;
pub(crate) mod infer;
pub(crate) mod results;
pub(crate) mod wait;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use dlc_client::jobs::stages;
use dlc_client::{Client, ask};
use dlc_messages::client::{JobInfo, JobStatus, JobSummary, ReadRequest, Reply};
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_os::terminal::{counted, notice};
use dlc_types::JobId;
use dlc_types::metrics::accuracy::Accuracy;
use serde_json::{Value, json};

use crate::output::tables;
use crate::{CommandError, CommandOutput, command_output};

/// The heading and the JSON key of each column of `job_info`.
const INFO_COLUMNS: [(&str, &str); 5] = [
    ("Job ID", "job"),
    ("Job Type", "type"),
    ("Job Status", "status"),
    ("Batch_size", "batch_size"),
    ("Dataset", "dataset"),
];
const STATS_COLUMNS: [(&str, &str); 10] = [
    ("Job ID", "job"),
    ("Count", "count"),
    ("mean", "mean"),
    ("std", "std"),
    ("25%", "p25"),
    ("75%", "p75"),
    ("99%", "p99"),
    ("10_sec_rate", "rate_10s"),
    ("total_rate", "rate_total"),
    ("assigned_nodes", "assigned_nodes"),
];

/// How long `pause` and `cancel` wait for the nodes to write the rows that they hold.
const STORING_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Pauses, resumes or cancels a job, or changes its weight.
pub(crate) fn control(
    client: &mut Client,
    job: JobId,
    control: JobControl,
) -> Result<CommandOutput, CommandError> {
    if control == JobControl::Cancel {
        await_calls(client, |other| other == job);
    }
    let change = JobCommand::Control { job, control };
    let status = ask!(client.change(change), Reply::Status)?;
    if let JobControl::Pause | JobControl::Cancel = control {
        await_stored_rows(client, |other| other == job);
    }
    let text = match control {
        JobControl::Weight(weight) => format!("job {job} has weight {weight}"),
        _ => format!("job {job} is {}", tables::cell(&status)),
    };
    command_output(text, json!({ "job": job, "status": status }))
}

/// `cancel all`: cancels every job that has not ended.
pub(crate) fn cancel_all(client: &mut Client) -> Result<CommandOutput, CommandError> {
    await_calls(client, |_| true);
    client.change(JobCommand::CancelAll)?;
    await_stored_rows(client, |_| true);
    let text = "every queued or running job is CANCELLED";
    command_output(text, json!({ "job": "all", "status": JobStatus::Cancelled }))
}

/// Collects the answers that are under way in the jobs that `is_awaited` selects. Cancelling a job
/// drops its calls, although they are paid.
fn await_calls(client: &mut Client, is_awaited: impl Fn(JobId) -> bool) {
    // If this request fails, so does the next, which reports that.
    let Ok(Reply::Jobs(jobs)) = client.request(ReadRequest::Jobs) else { return };
    for JobSummary { info, .. } in jobs {
        if is_awaited(info.job) && info.output.calls_endpoint() && !info.status.has_ended() {
            wait::await_calls(client, info.job);
        }
    }
}

/// Waits until the paused and cancelled jobs that `is_awaited` selects have stored their rows, so
/// that the user can then switch the nodes off.
fn await_stored_rows(client: &mut Client, is_awaited: impl Fn(JobId) -> bool) {
    let deadline = Instant::now() + STORING_TIME_MAX;
    let mut counts = BTreeMap::new();
    // The command has already taken effect, so a failed request here only causes a warning.
    while let Ok(Reply::Jobs(jobs)) = client.request(ReadRequest::Jobs) {
        let mut is_storing = false;
        for JobSummary { info, stats, has_unstored_rows, .. } in jobs {
            let job = info.job;
            if !is_awaited(job) || !matches!(info.status, JobStatus::Paused | JobStatus::Cancelled)
            {
                continue;
            }
            is_storing |= has_unstored_rows;
            // A job's row count falls if rows are lost before they are written.
            if let Some(earlier) = counts.insert(job, stats.count)
                && earlier > stats.count
            {
                let lost = counted(earlier - stats.count, "row");
                notice(&format!("warning: job {job} has lost {lost} that it had not stored yet"));
            }
        }
        if !is_storing {
            return;
        }
        if Instant::now() >= deadline {
            break;
        }
        std::thread::sleep(POLL_PERIOD);
    }
    notice(
        "warning: the last rows are not stored yet: check `status`, and that a node can write the output",
    );
}

/// `job_info`: lists all jobs, with an accuracy column if any has ground truth labels.
pub(crate) fn job_info(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let jobs = ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?;
    let describe = |JobSummary { info: job, .. }: &JobSummary| {
        // Hide the accuracy of a running job, which could be mistaken for the final accuracy.
        // A repeated run has counted only its new rows.
        let is_of_table = job.status.has_ended() && job.has_computed_all_rows();
        let accuracy = job.accuracy.as_ref().filter(|_| is_of_table);
        json!({
            "job": job.job, "type": job.model, "status": job.status, "batch_size": job.batch,
            "dataset": job.dataset, "digest": job.digest.to_string(), "problem": job.problem,
            "skipped": job.skipped,
            "column": job.column,
            "accuracy": accuracy.map(Accuracy::ratio), "labelled": accuracy.map(|accuracy| accuracy.labelled),
        })
    };
    let mut rows: Vec<Value> = jobs.iter().map(describe).collect();
    let json = json!({ "jobs": rows });
    for row in &mut rows {
        let percent = |fraction| format!("{:.2} %", fraction * 100.0);
        row["accuracy"] = json!(row["accuracy"].as_f64().map(percent));
    }
    let mut columns = INFO_COLUMNS.to_vec();
    if rows.iter().any(|row| !row["accuracy"].is_null()) {
        columns.push(("Accuracy", "accuracy"));
    }
    let mut text = tables::from_objects(&rows, &columns);
    for JobSummary { info, .. } in &jobs {
        text += &describe_problem(info, info.problem.as_ref());
    }
    command_output(text, json)
}

/// `job_stats`: lists the latency, throughput and assigned nodes of all jobs, and says why a job
/// waits.
pub(crate) fn job_stats(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let jobs = ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?;
    let mut rows = Vec::new();
    let mut problems = String::new();
    for summary in &jobs {
        let JobSummary { info, stats, loading, .. } = summary;
        let problem = info.problem.as_ref().or(loading.as_ref());
        problems += &describe_problem(info, problem);
        let mut row = json!(stats);
        row["problem"] = json!(problem);
        stages::add_to_json(&mut row, summary);
        rows.push(row);
    }
    command_output(tables::from_objects(&rows, &STATS_COLUMNS) + &problems, json!({ "jobs": rows }))
}

/// Returns the line below a table that says why `job` waits or has failed, after a line break.
/// Returns an empty string if there is no `problem`.
fn describe_problem(job: &JobInfo, problem: Option<&String>) -> String {
    let Some(problem) = problem else { return String::new() };
    let verb = if job.status.has_ended() { "has failed" } else { "waits" };
    format!("\njob {} {verb}: {problem}", job.job)
}
