//! The commands that control and inspect inference jobs.

use dlc_client::jobs::stages;
use dlc_client::{Client, ask};
use dlc_protocol::accuracy::Accuracy;
use dlc_protocol::client::{JobStatus, JobSummary, ReadRequest, Reply};
use dlc_protocol::scheduler::{JobCommand, JobControl};
use dlc_protocol::types::JobId;
use serde_json::{Value, json};

use crate::{CommandError, CommandOutput, command_output, tables};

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

/// Pauses, resumes or cancels a job, or changes its weight.
pub(crate) fn control(
    client: &mut Client,
    job: JobId,
    control: JobControl,
) -> Result<CommandOutput, CommandError> {
    let change = JobCommand::Control { job, control };
    let status = ask!(client.change(change), Reply::Status)?;
    let text = match control {
        JobControl::Weight(weight) => format!("job {job} has weight {weight}"),
        _ => format!("job {job} is {}", tables::cell(&status)),
    };
    command_output(text, json!({ "job": job, "status": status }))
}

/// `cancel all`.
pub(crate) fn cancel_all(client: &mut Client) -> Result<CommandOutput, CommandError> {
    client.change(JobCommand::CancelAll)?;
    let text = "every queued or running job is CANCELLED";
    command_output(text, json!({ "job": "all", "status": JobStatus::Cancelled }))
}

/// `job_info`: lists all jobs, with an accuracy column if any has ground truth labels.
pub(crate) fn job_info(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let jobs = ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?;
    let describe = |JobSummary { info: job, .. }: &JobSummary| {
        // A partial value could be taken for the final one.
        let accuracy = job.accuracy.as_ref().filter(|_| job.status.has_ended());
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
        let verb = if info.status.has_ended() { "has failed" } else { "waits" };
        text.extend(
            info.problem.iter().map(|problem| format!("\njob {} {verb}: {problem}", info.job)),
        );
    }
    command_output(text, json)
}

/// `job_stats`: lists the latency, throughput and assigned nodes of all jobs.
pub(crate) fn job_stats(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let jobs = ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?;
    let describe = |JobSummary { stats, stages, .. }| {
        let mut job = json!(stats);
        stages::add_to_json(&mut job, &stages);
        job
    };
    let jobs = Vec::from_iter(jobs.into_iter().map(describe));
    command_output(tables::from_objects(&jobs, &STATS_COLUMNS), json!({ "jobs": jobs }))
}
