//! `/api/jobs`: submits, inspects and controls batch jobs, and streams their tables.
//!
//! The module [`openapi`] describes the requests and responses.
//!
//! To *publish* a model is to store it in the cluster, under a name that jobs can use. A job's
//! *sink* is where its rows go: SDFS, or Parquet files (*parts*) in the directory `out`.

use std::collections::BTreeMap;
use std::io::{self, Write};

use dlc_client::jobs::request::{JobRequest, OptionError, PATH_BYTES_MAX};
use dlc_client::jobs::{IfIncomplete, JobResults, stages};
use dlc_client::{Client, ClientError, ask, jobs, registry};
use dlc_messages::client::{JobSummary, ReadRequest, Refusal, Reply};
use dlc_messages::results::ResultSummary;
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_model::postprocess::parse_threshold;
use dlc_rows::{TableError, TableFormat, TableLayout, TableWriter};
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::job::IdempotencyKey;
use dlc_types::source::address::normalize_root;
use dlc_types::source::scheme::{SchemeError, check_scheme};
use dlc_types::{Digest, JobId, ModelName};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::gallery::{Filter, ImageSize, Query};
use crate::message::{Method, Request};
use crate::{HttpError, openapi};

/// The maximum size of a submission, in bytes.
pub(crate) const BODY_BYTES_MAX: u64 = 1 << 20;

/// Serializes the storing of models in the cluster, so that concurrent requests do not upload the
/// same weights.
static PUBLISHING: Mutex<()> = Mutex::new(());

/// Why a request is rejected.
#[derive(Debug, thiserror::Error)]
enum JobsError {
    #[error(
        "not found: use /api/jobs, /api/jobs/ID, or /api/jobs/ID/results.parquet, .jsonl or .csv"
    )]
    UnknownPath,
    #[error("this path does not support the method: /api/openapi.json describes the API")]
    WrongMethod,
    #[error("the request is not valid: {0}")]
    InvalidJson(#[from] serde_json::Error),
    #[error("the request is not valid: missing field `out`")]
    MissingOut,
    #[error("the request is not valid: unknown field `{0}`. /api/openapi.json lists the fields")]
    UnknownField(String),
    #[error("the request is not valid: field `{name}`: {cause}")]
    InvalidField { name: String, cause: serde_json::Error },
    #[error("{name} is out of range: {cause}")]
    OutOfRange { name: String, cause: serde_json::Error },
    #[error("partial must be true or false")]
    InvalidPartial,
    #[error("dataset must have 1 to {PATH_BYTES_MAX} bytes")]
    InvalidDataset,
    #[error("out must be an absolute directory or s3://BUCKET/PREFIX/, with a final slash")]
    InvalidOut,
    #[error(transparent)]
    Scheme(#[from] SchemeError),
    #[error(transparent)]
    Options(OptionError),
    #[error("the Idempotency-Key header is empty: use a unique text, such as a UUID")]
    EmptyKey,
    #[error("below must be a number from 0 to 1")]
    InvalidBelow,
    #[error("{0} must be a number of rows")]
    InvalidCount(&'static str),
    #[error(
        "labels need the model's checkpoint and perhaps Python, which the server never starts: \
         submit the job with `dlc infer --labels`"
    )]
    LabelsNeedPython,
    #[error("model {0:?} is not published: publish it with `dlc models show`, and use its name")]
    NotAModelName(String),
    #[error(
        "CSV cannot hold embeddings, masks or other lists: ask for results.parquet or results.jsonl"
    )]
    Layout(#[from] TableError),
}

impl From<OptionError> for JobsError {
    fn from(error: OptionError) -> JobsError {
        match error {
            OptionError::NeedsTable(_) => JobsError::MissingOut,
            other => JobsError::Options(other),
        }
    }
}

impl From<JobsError> for HttpError {
    fn from(error: JobsError) -> HttpError {
        let (status, code) = match error {
            JobsError::UnknownPath => (404, "not_found"),
            JobsError::WrongMethod => (405, "wrong_method"),
            JobsError::InvalidJson(_)
            | JobsError::MissingOut
            | JobsError::UnknownField(_)
            | JobsError::InvalidField { .. } => (400, "invalid_json"),
            _ => (400, "invalid_parameter"),
        };
        HttpError::new(status, code, error)
    }
}

/// A request below `/api/jobs`.
pub(crate) enum JobRoute {
    List,
    Submit,
    Status(JobId),
    Control(JobId, JobControl),
    Gallery(JobId, Query),
    /// The thumbnail of the gallery's row with this id.
    Image(JobId, String, ImageSize),
    Results(TableRequest),
}

impl JobRoute {
    /// Parses the route of `request`. Returns `None` if the path is not below `/api/jobs`.
    pub(crate) fn of(request: &Request) -> Result<Option<JobRoute>, HttpError> {
        let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
        let ["api", "jobs", rest @ ..] = &path[..] else {
            return Ok(None);
        };
        let id = |text: &str| text.parse().map(JobId).map_err(|_| JobsError::UnknownPath);
        Ok(Some(match (request.method, rest) {
            (Method::Get | Method::Head, []) => JobRoute::List,
            (Method::Post, []) => JobRoute::Submit,
            (Method::Get | Method::Head, [job]) => JobRoute::Status(id(job)?),
            (Method::Delete, [job]) => JobRoute::Control(id(job)?, JobControl::Cancel),
            (Method::Post, [job, "pause"]) => JobRoute::Control(id(job)?, JobControl::Pause),
            (Method::Post, [job, "resume"]) => JobRoute::Control(id(job)?, JobControl::Resume),
            (Method::Get | Method::Head, [job, "gallery"]) => {
                JobRoute::Gallery(id(job)?, gallery_query(request)?)
            }
            (Method::Get | Method::Head, [job, "images", row]) => {
                let size =
                    request.parameter("large").map_or(ImageSize::Tile, |_| ImageSize::Enlarged);
                JobRoute::Image(id(job)?, row.to_string(), size)
            }
            (Method::Get | Method::Head, [job, file]) if file.starts_with("results.") => {
                let format = TableFormat::of_path(file.as_ref());
                let format = format.map_err(|_| JobsError::UnknownPath)?;
                JobRoute::Results(TableRequest {
                    job: id(job)?,
                    format,
                    if_incomplete: if_incomplete(request)?,
                })
            }
            (Method::Get | Method::Head, _) => return Err(JobsError::UnknownPath.into()),
            (Method::Post | Method::Delete, _) => return Err(JobsError::WrongMethod.into()),
        }))
    }
}

fn gallery_query(request: &Request) -> Result<Query, JobsError> {
    let below = request.parameter("below").map(parse_threshold).transpose();
    let below = below.map_err(|_| JobsError::InvalidBelow)?;
    let filter = Filter {
        label: request.parameter("label").map(Into::into),
        below,
        wants_mistakes: request.parameter("mistakes").is_some(),
        wants_errors: request.parameter("errors").is_some(),
    };
    let count = |name| {
        let count = request.parameter(name).map(str::parse).transpose();
        count.map_err(|_| JobsError::InvalidCount(name))
    };
    Ok(Query { filter, skip: count("skip")?.unwrap_or(0), of: count("of")? })
}

fn if_incomplete(request: &Request) -> Result<IfIncomplete, JobsError> {
    match request.parameter("partial") {
        None | Some("false" | "0") => Ok(IfIncomplete::Refuse),
        Some("" | "true" | "1") => Ok(IfIncomplete::Accept),
        Some(_) => Err(JobsError::InvalidPartial),
    }
}

/// `POST /api/jobs`. The body is a [`JobRequest`].
pub(crate) fn submit(
    client: &mut Client,
    request: &Request,
    body: &[u8],
) -> Result<Value, HttpError> {
    let fields = json::parse(body, JsonKind::Message).map_err(JobsError::from)?;
    let idempotency_key =
        request.idempotency_key.as_ref().map(|key| identify(key, &fields)).transpose()?;
    let request = parse_request(fields)?;
    // Check for a retry before resolving the model, which may have been removed since. Concurrent
    // retries are deduplicated when the Raft log is applied.
    if let Some(key) = idempotency_key
        && let Some(job) = jobs::find_submitted(client, key)?
    {
        return Ok(json!({ "job": job }));
    }
    let names = request.rows.models(&request.model);
    names.iter().try_for_each(|name| check_model_name(name))?;
    let model = {
        // Looking up a built-in model first stores it in the cluster.
        let _guard = PUBLISHING.lock();
        let found = names.find(&request.rows.output, |name, _, _| {
            registry::find_by_name(client, &ModelName::resolve(name)?)
        });
        found?.publish(client)?
    };
    let mut job = request.prepare(client, &model, None)?;
    job.spec.idempotency_key = idempotency_key;
    Ok(json!({ "job": job.submit(client)? }))
}

/// Builds an idempotency key from the header value `key` and a digest of the request's `fields`.
/// The order of the fields and the spacing of the JSON do not matter.
fn identify(key: &[u8], fields: &Map<String, Value>) -> Result<IdempotencyKey, JobsError> {
    if key.is_empty() {
        return Err(JobsError::EmptyKey);
    }
    let sorted = serde_json::to_vec(&BTreeMap::from_iter(fields))?;
    Ok(IdempotencyKey { key: Digest::of(key), request: Digest::of(&sorted) })
}

/// Parses a request, and normalizes its `out`. A field that is `null` has its default.
fn parse_request(mut fields: Map<String, Value>) -> Result<JobRequest, JobsError> {
    if fields.remove("labels").is_some_and(|labels| !labels.is_null()) {
        return Err(JobsError::LabelsNeedPython);
    }
    if let Some(name) = fields.keys().find(|name| !openapi::is_request_field(name)) {
        return Err(JobsError::UnknownField(name.clone()));
    }
    fields.retain(|_, value| !value.is_null());
    fields.iter().try_for_each(|(name, value)| check_field(name, value))?;
    let mut request = JobRequest::deserialize(fields)?;
    request.check_options()?;
    check_scheme(&request.dataset)?;
    if !(1..=PATH_BYTES_MAX).contains(&request.dataset.len()) {
        return Err(JobsError::InvalidDataset);
    }
    request.out = request.out.as_deref().map(normalize_out).transpose()?;
    Ok(request)
}

/// Parses a request with only this field, because serde's errors do not name the field.
fn check_field(name: &str, value: &Value) -> Result<(), JobsError> {
    let mut request = json!({ "model": "", "dataset": "" });
    request[name] = value.clone();
    let Err(cause) = JobRequest::deserialize(request) else { return Ok(()) };
    let name = name.to_string();
    // The code of an error is stable, and these two ranges have a different code than the others.
    if (name == "top" && value == 0) || (name == "threshold" && value.is_number()) {
        return Err(JobsError::OutOfRange { name, cause });
    }
    Err(JobsError::InvalidField { name, cause })
}

fn normalize_out(out: &str) -> Result<String, JobsError> {
    check_scheme(out)?;
    if !out.ends_with('/') || out.len() > PATH_BYTES_MAX {
        return Err(JobsError::InvalidOut);
    }
    normalize_root(out).ok_or(JobsError::InvalidOut)
}

/// A request must not make the node read a local file or download from Hugging Face.
fn check_model_name(name: &str) -> Result<(), HttpError> {
    match ModelName::resolve(name) {
        Ok(_) if !registry::is_onnx_path(name) => Ok(()),
        _ => Err(JobsError::NotAModelName(name.into()).into()),
    }
}

/// `GET /api/jobs`: lists all jobs.
pub(crate) fn list(client: &mut Client) -> Result<Value, HttpError> {
    let jobs = ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?;
    Ok(json!({ "jobs": Vec::from_iter(jobs.iter().map(describe)) }))
}

/// `GET /api/jobs/ID`: describes one job, with its errors, skipped paths and stage times.
pub(crate) fn status(client: &mut Client, job: JobId) -> Result<Value, HttpError> {
    match jobs::progress(client, job) {
        // No node can load the model, so the job would wait forever. Answer with 409 and not with a
        // 5xx status, because this server is not at fault.
        Err(error @ ClientError::Refused(Refusal::ModelNotLoaded { .. })) => {
            Err(HttpError::new(409, "model_not_loaded", error))
        }
        summary => {
            let summary = summary?;
            let mut status = describe(&summary);
            status["omissions"] = json!(summary.omissions);
            let stale = summary.info.run().map(|run| run.stale.groups());
            status["omissions"]["stale"] = json!(stale.unwrap_or_default());
            stages::add_to_json(&mut status, &summary);
            Ok(status)
        }
    }
}

fn describe(summary @ JobSummary { info, stats, .. }: &JobSummary) -> Value {
    json!({
        "job": info.job,
        "model": info.model,
        "digest": info.digest.to_string(),
        "dataset": info.dataset,
        "task": info.output.kind.to_string(),
        "status": info.status,
        "batch_size": info.batch,
        "weight": info.weight,
        "listing": info.is_listing,
        "count": stats.count,
        "total": stats.total,
        "estimated_total": stats.estimated_total,
        "eta_s": summary.seconds_left(),
        "errors": stats.errors,
        "skipped": info.skipped,
        "column": info.column,
        "rate_10s": stats.rate_10s,
        "accuracy": summary.accuracy(),
        "problem": info.problem,
        "out": info.parts.as_ref().map(|(parts, _)| &parts.root),
        "moved_to": summary.rows_moved_to,
        "unchanged": info.unchanged(),
        "stale": info.run().map_or(0, |run| run.stale.total()),
        "vanished": info.run().map_or(0, |run| run.vanished),
        "removed": info.run().map_or(0, |run| run.removed),
        "prune_refusal": info.run().and_then(|run| run.prune_refusal.as_ref()),
        "append": info.run().is_some_and(|run| run.is_appending),
        "changed": info.run().map_or(&[][..], |run| &run.changed),
        "missing_parts": info.run().map_or(&[][..], |run| &run.missing_parts.names),
    })
}

/// `DELETE /api/jobs/ID`, and `POST /api/jobs/ID/pause` or `resume`.
pub(crate) fn control(
    client: &mut Client,
    job: JobId,
    control: JobControl,
) -> Result<Value, HttpError> {
    let change = JobCommand::Control { job, control };
    let status = ask!(client.change(change), Reply::Status)?;
    Ok(json!({ "job": job, "status": status }))
}

/// A parsed request for a job's table: `GET /api/jobs/ID/results.FORMAT`.
pub(crate) struct TableRequest {
    job: JobId,
    format: TableFormat,
    if_incomplete: IfIncomplete,
}

/// The rows of an ended job, ready to be streamed in the requested format.
pub(crate) struct Table<'a> {
    results: JobResults<'a>,
    layout: TableLayout,
}

impl TableRequest {
    pub(crate) fn open(self, client: &mut Client) -> Result<Table<'_>, HttpError> {
        let mut results = jobs::results(client, self.job)?;
        results.check_complete(self.if_incomplete)?;
        let layout = TableLayout::new(self.format, results.rows.table_schema()?);
        Ok(Table { results, layout: layout.map_err(JobsError::from)? })
    }
}

impl Table<'_> {
    pub(crate) fn content_type(&self) -> &'static str {
        match self.layout.format() {
            TableFormat::Csv => "text/csv; charset=utf-8",
            TableFormat::JsonLines => "application/jsonl",
            TableFormat::Parquet => "application/vnd.apache.parquet",
        }
    }

    pub(crate) fn summary(&self) -> &ResultSummary {
        &self.results.summary
    }

    /// Writes all rows, and returns the output. After an error, the table is incomplete.
    pub(crate) fn write<W: Write>(self, output: W) -> io::Result<W> {
        let JobResults { summary, mut rows } = self.results;
        let job = summary.job;
        let mut table = TableWriter::new(output, self.layout, &rows.model);
        for row in &mut rows {
            let row = row.inspect_err(|error| log::warn!("cannot send job {job}'s table: {error}"));
            let row = row.map_err(io::Error::other)?;
            table.write_row(&row)?;
        }
        table.record_labels(&summary.labels);
        table.record_options(&summary.spec.output);
        table.record_model(rows.model_record(&summary.spec));
        table.describe_coverage(summary.skipped, summary.is_complete);
        table.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(mut options: Value) -> Result<JobRequest, HttpError> {
        let fields = options.as_object_mut().unwrap();
        fields.entry("model").or_insert("lenet".into());
        fields.entry("dataset").or_insert("digits".into());
        Ok(parse_request(fields.clone())?)
    }

    #[test]
    fn json_has_its_own_forms_of_some_options() {
        let options = json!({
            "output": "logits", "also": { "b": "x", "a": "y" }, "out": "/tables//a/",
            "normalize": null, "labels": null, "threshold": 0.1,
        });
        let request = parse(options).unwrap();
        assert_eq!(request.rows.output.output, ["logits"]);
        assert_eq!(request.rows.output.threshold, Some(0.1));
        assert_eq!(request.rows.also, [("a".into(), "y".into()), ("b".into(), "x".into())]);
        assert_eq!(request.out.as_deref(), Some("/tables/a"));
        assert_eq!(parse(json!({ "output": ["a", "b"] })).unwrap().rows.output.output, ["a", "b"]);
    }

    #[test]
    fn a_refusal_names_the_field_and_has_a_stable_code() {
        for (options, field, code) in [
            (json!({ "model": null }), "model", "invalid_json"),
            (json!({ "embedings": null }), "embedings", "invalid_json"),
            (json!({ "report": "/tmp/page.html" }), "report", "invalid_json"),
            (json!({ "normalize": 1 }), "normalize", "invalid_json"),
            (json!({ "batch_size": 0 }), "batch_size", "invalid_json"),
            (json!({ "top": "many" }), "top", "invalid_json"),
            (json!({ "top": -1 }), "top", "invalid_json"),
            (json!({ "append": true }), "out", "invalid_json"),
            (json!({ "top": 0 }), "top", "invalid_parameter"),
            (json!({ "threshold": 50 }), "threshold", "invalid_parameter"),
            (json!({ "dataset": "a".repeat(4_097) }), "dataset", "invalid_parameter"),
            (json!({ "labels": "/etc/labels.txt" }), "labels", "invalid_parameter"),
            (json!({ "out": "/tmp/rows.csv" }), "out", "invalid_parameter"),
            (json!({ "out": "tables/" }), "out", "invalid_parameter"),
            (json!({ "out": "/tables/", "limit": 1 }), "limit", "invalid_parameter"),
        ] {
            let HttpError { status, body } = parse(options).expect_err(field);
            assert_eq!((status, &body["code"]), (400, &json!(code)), "{body}");
            assert!(body["error"].as_str().unwrap().contains(field), "{body}");
        }
    }
}
