//! The commands that submit, control and inspect inference jobs.

use std::io::{BufWriter, IsTerminal, Write as _};

use dlc_client::error::JobError;
use dlc_client::jobs::{self, JobRequest};
use dlc_client::{Client, ClientError, ask};
use dlc_protocol::client::{JobStats, JobStatus, JobSummary, ReadRequest, Reply};
use dlc_protocol::result_csv;
use dlc_protocol::results::Row;
use dlc_protocol::scheduler::{Accuracy, JobCommand, JobControl};
use dlc_protocol::types::{FileName, JobId};
use dlc_util::atomic_file::AtomicFile;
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
            "dataset": job.dataset, "digest": job.digest.to_string(), "problem": job.problem,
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

/// `get JOB.csv`: writes the rows of a job, or those so far if it is running.
pub(crate) fn download_csv(
    client: &mut Client,
    job: JobId,
    local: &str,
) -> Result<CommandOutput, CommandError> {
    let mut text = "File downloaded successfully".to_string();
    let mut json = match jobs::results(client, job) {
        Err(ClientError::Job(JobError::NotEnded(_))) => {
            text += &format!(" (the rows of job {job} so far)");
            write_csv(jobs::rows_so_far(client, job)?, None, local)?
        }
        results => write_csv(results?, Some(0), local)?,
    };
    json["file"] = json!(FileName::for_job_results(job));
    command_output(text, json)
}

/// `get-versions JOB.csv`: an ended job has one version.
pub(crate) fn download_csv_version(
    client: &mut Client,
    job: JobId,
    path: &str,
) -> Result<CommandOutput, CommandError> {
    let mut version = write_csv(jobs::results(client, job)?, Some(0), path)?;
    version["path"] = json!(path);
    let json = json!({ "file": FileName::for_job_results(job), "versions": [version] });
    command_output(format!("File downloaded successfully\nversion 0: {path}"), json)
}

/// Writes `rows` to the file `local`, and describes it as `get` does.
fn write_csv(
    rows: impl Iterator<Item = Result<Row, ClientError>>,
    version: Option<u64>,
    local: &str,
) -> Result<Value, CommandError> {
    let target = AtomicFile::new(local)?;
    let mut file = BufWriter::new(target.create()?);
    let mut hasher = blake3::Hasher::new();
    let lines = rows.map(|row| row.map(|row| result_csv::format_row(&row)));
    for line in std::iter::once(Ok(result_csv::HEADER.into())).chain(lines) {
        let line = line?;
        hasher.update(line.as_bytes());
        file.write_all(line.as_bytes()).map_err(|error| target.error(error))?;
    }
    file.flush().map_err(|error| target.error(error))?;
    target.commit()?;
    let digest = hasher.finalize().to_string();
    Ok(json!({ "version": version, "bytes": hasher.count(), "digest": digest }))
}

/// `tail`: shows the last `count` rows so far, in input order.
pub(crate) fn tail(
    client: &mut Client,
    job: JobId,
    count: u32,
) -> Result<CommandOutput, CommandError> {
    let rows = jobs::rows_so_far(client, job)?.last_rows(count as usize)?;
    let mut text: String = rows.iter().map(result_csv::format_row).collect();
    if rows.is_empty() {
        text = format!("job {job} has no rows yet");
    }
    let describe = |Row { file, outcome, .. }: &Row| {
        let (label, confidence) = outcome.label().ok().unzip();
        json!({ "file": file, "label": label, "confidence": confidence, "error": outcome.label().err() })
    };
    let rows: Vec<Value> = rows.iter().map(describe).collect();
    command_output(text.trim_end(), json!({ "rows": rows, "may_lack_rows": false }))
}
