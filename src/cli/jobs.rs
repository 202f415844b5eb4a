//! The commands that submit, control and inspect inference jobs.
//!
//! The coordinator holds the result rows of a running job. Once the job has ended, they are read
//! from its result file in SDFS.

use std::collections::VecDeque;
use std::io::IsTerminal;

use dlc_client::jobs::{self, JobRequest};
use dlc_client::{Client, ClientError, ask};
use dlc_protocol::client::{JobStats, JobStatus, JobSummary, ROWS_MAX, ReadRequest, Reply, Row};
use dlc_protocol::result_csv;
use dlc_protocol::scheduler::{Accuracy, JobCommand, JobControl};
use dlc_protocol::types::{Digest, FileName, JobId};
use dlc_util::atomic_file;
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

/// `infer`: submits a job, and publishes its model first if necessary.
pub(crate) fn infer(
    client: &mut Client,
    request: JobRequest,
) -> Result<CommandOutput, CommandError> {
    let job = jobs::submit(client, request)?;
    let mut text = format!("Inference job submitted\njob {job}");
    if std::io::stdout().is_terminal() {
        text += &format!("\n`wait {job}` shows its progress, and `cancel {job}` cancels it");
    }
    command_output(text, json!({ "job": job }))
}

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
        json!({
            "job": job.job, "type": job.model, "status": job.status, "batch_size": job.batch,
            "dataset": job.dataset, "digest": job.digest.to_string(),
            "accuracy": job.accuracy.map(Accuracy::ratio), "labelled": job.accuracy.map(|it| it.labelled),
        })
    };
    let mut rows: Vec<Value> = jobs.iter().map(describe).collect();
    let json = json!({ "jobs": rows });
    for row in &mut rows {
        let percent = |fraction| format!("{:.2} %", fraction * 100.0);
        row["accuracy"] = json!(row["accuracy"].as_f64().map(percent));
    }
    let mut columns = INFO_COLUMNS.to_vec();
    if jobs.iter().any(|job| job.info.accuracy.is_some()) {
        columns.push(("Accuracy", "accuracy"));
    }
    command_output(tables::from_objects(&rows, &columns), json)
}

/// `job_stats`: lists the latency, throughput and assigned nodes of all jobs.
pub(crate) fn job_stats(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let jobs = ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?;
    let jobs: Vec<JobStats> = jobs.into_iter().map(|job| job.stats).collect();
    command_output(tables::from_objects(&jobs, &STATS_COLUMNS), json!({ "jobs": jobs }))
}

/// Writes the current rows of a running job to the file `local`. Returns `None` if the job has
/// ended, in which case its result file exists.
pub(crate) fn download_rows(
    client: &mut Client,
    name: &FileName,
    job: JobId,
    inputs: u32,
    local: &str,
) -> Result<Option<CommandOutput>, CommandError> {
    let mut text = String::from(result_csv::HEADER);
    for from in (0..inputs).step_by(ROWS_MAX as usize) {
        let count = ROWS_MAX;
        match client.request(ReadRequest::Rows { job, from, count })? {
            Reply::Rows(rows) => {
                rows.iter().for_each(|row| text.push_str(&result_csv::format_row(row)))
            }
            Reply::RowsInResultFile => return Ok(None),
            _ => return Err(client.unexpected().into()),
        }
    }
    let digest = Digest::of(text.as_bytes());
    atomic_file::write(local, text.as_bytes())?;
    let json = json!({
        "file": name, "version": null, "bytes": text.len(), "digest": digest.to_string(),
    });
    let text = format!("File downloaded successfully (the rows of job {job} so far)");
    command_output(text, json).map(Some)
}

/// `tail`: shows the newest `count` rows, but at most [`ROWS_MAX`] of a running job.
pub(crate) fn tail(
    client: &mut Client,
    job: JobId,
    count: u32,
) -> Result<CommandOutput, CommandError> {
    let (rows, may_lack_rows) = match client.request(ReadRequest::Tail { job, count })? {
        Reply::Rows(rows) => {
            let is_full = rows.len() == ROWS_MAX as usize;
            (rows, is_full && count > ROWS_MAX)
        }
        Reply::RowsInResultFile => (read_last_rows(client, job, count as usize)?, false),
        _ => return Err(client.unexpected().into()),
    };
    let mut text: String = rows.iter().map(result_csv::format_row).collect();
    if rows.is_empty() {
        text = format!("job {job} has no rows yet");
    } else if may_lack_rows {
        text += &format!(
            "These are only the newest {ROWS_MAX} rows: `get {job}.csv LOCAL` fetches all rows so \
             far"
        );
    }
    let describe = |Row { file, outcome }: &Row| {
        let (label, confidence) = outcome.label().ok().unzip();
        json!({ "file": file, "label": label, "confidence": confidence, "error": outcome.label().err() })
    };
    let rows: Vec<Value> = rows.iter().map(describe).collect();
    let json = json!({ "rows": rows, "may_lack_rows": may_lack_rows });
    command_output(text.trim_end(), json)
}

/// Returns the last `count` rows of the job's result file.
fn read_last_rows(client: &mut Client, job: JobId, count: usize) -> Result<Vec<Row>, ClientError> {
    let mut rows = VecDeque::new();
    for row in jobs::results(client, job)? {
        rows.push_back(row?);
        if rows.len() > count {
            rows.pop_front();
        }
    }
    Ok(rows.into())
}
