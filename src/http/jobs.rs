//! `/api/jobs`: submits, inspects and controls batch jobs, and streams their tables.
//!
//! `openapi.json` describes the requests and responses.
//!
//! To *publish* a model is to store it in the cluster, under a name that jobs can use. A job's
//! *sink* is where its rows go: SDFS, or Parquet files (*parts*) in the directory `out`.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::num::NonZero;

use dlc_client::jobs::{self, IfIncomplete, JobResults, PreparedJob, stages};
use dlc_client::{Client, ClientError, ask, registry};
use dlc_model::postprocess::{OutputRequest, parse_threshold};
use dlc_protocol::client::{JobSummary, ReadRequest, Refusal, Reply};
use dlc_protocol::encoding::json::{self, JsonKind};
use dlc_protocol::job::{IdempotencyKey, JobSpec, SinkSpec};
use dlc_protocol::metrics::accuracy::Accuracy;
use dlc_protocol::scheduler::{JobCommand, JobControl};
use dlc_protocol::source::address::normalize_root;
use dlc_protocol::source::scheme::{SchemeError, check_scheme};
use dlc_protocol::types::{Digest, JobId, ModelName, NameError};
use dlc_table::{TableError, TableFormat, TableLayout, TableWriter};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::HttpError;
use crate::gallery::Filter;
use crate::message::{Method, Request};

/// The maximum size of a submission, in bytes.
pub(crate) const BODY_BYTES_MAX: u64 = 1 << 20;
/// The maximum length of a dataset's name, in bytes. Equals Linux's limit for a path.
const DATASET_BYTES_MAX: usize = 4_096;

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
    #[error("the request is not valid: missing field `{0}`")]
    MissingField(&'static str),
    #[error("the request is not valid: unknown field `{0}`. /api/openapi.json lists the fields")]
    UnknownField(String),
    #[error("the request is not valid: field `{name}`: {cause}")]
    InvalidField { name: &'static str, cause: serde_json::Error },
    #[error("partial must be true or false")]
    InvalidPartial,
    #[error("dataset must have 1 to {DATASET_BYTES_MAX} bytes")]
    InvalidDataset,
    #[error("out must be an absolute directory or s3://BUCKET/PREFIX/, with a final slash")]
    InvalidOut,
    #[error(transparent)]
    Scheme(#[from] SchemeError),
    #[error("limit cannot be used with out, whose table would lose all other rows: omit out")]
    LimitedParts,
    #[error("the Idempotency-Key header is empty: use a unique text, such as a UUID")]
    EmptyKey,
    #[error("top must be a positive integer")]
    InvalidTop,
    #[error("threshold must be a number from 0 to 1")]
    InvalidThreshold,
    #[error("below must be a number from 0 to 1")]
    InvalidBelow,
    #[error(
        "labels need the model's checkpoint and perhaps Python, which the server never starts: \
         submit the job with `dlc infer --labels`"
    )]
    LabelsNeedPython,
    #[error("model {0:?} is not published: publish it with `dlc models show`, and use its name")]
    NotAModelName(String),
    #[error(
        "CSV cannot hold embeddings, boxes, masks or other lists: ask for results.parquet or results.jsonl"
    )]
    Layout(#[from] TableError),
}

impl From<JobsError> for HttpError {
    fn from(error: JobsError) -> HttpError {
        let (status, code) = match error {
            JobsError::UnknownPath => (404, "not_found"),
            JobsError::WrongMethod => (405, "wrong_method"),
            JobsError::InvalidJson(_)
            | JobsError::MissingField(_)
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
    Gallery(JobId, Filter),
    /// The thumbnail of the gallery's row with this id.
    Image(JobId, String),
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
                JobRoute::Gallery(id(job)?, gallery_filter(request)?)
            }
            (Method::Get | Method::Head, [job, "images", row]) => {
                JobRoute::Image(id(job)?, row.to_string())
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

fn gallery_filter(request: &Request) -> Result<Filter, JobsError> {
    let below = request.parameter("below").map(parse_threshold).transpose();
    let below = below.map_err(|_| JobsError::InvalidBelow)?;
    Ok(Filter { label: request.parameter("label").map(Into::into), below })
}

fn if_incomplete(request: &Request) -> Result<IfIncomplete, JobsError> {
    match request.parameter("partial") {
        None | Some("false" | "0") => Ok(IfIncomplete::Refuse),
        Some("" | "true" | "1") => Ok(IfIncomplete::Accept),
        Some(_) => Err(JobsError::InvalidPartial),
    }
}

/// The fields of a JSON object that have not been read yet.
struct Fields(Map<String, Value>);

impl Fields {
    fn optional<T: DeserializeOwned>(
        &mut self,
        name: &'static str,
    ) -> Result<Option<T>, JobsError> {
        let value = self.0.remove(name).unwrap_or_default();
        serde_json::from_value(value).map_err(|cause| JobsError::InvalidField { name, cause })
    }

    fn required<T: DeserializeOwned>(&mut self, name: &'static str) -> Result<T, JobsError> {
        self.optional(name)?.ok_or(JobsError::MissingField(name))
    }

    /// Builds an idempotency key from the header value `key` and a digest of the request's fields.
    /// Call it first, because reading a field removes that field. The order of the fields and the
    /// spacing of the JSON do not matter.
    fn identify(&self, key: &[u8]) -> Result<IdempotencyKey, JobsError> {
        if key.is_empty() {
            return Err(JobsError::EmptyKey);
        }
        let sorted = serde_json::to_vec(&BTreeMap::from_iter(&self.0))?;
        Ok(IdempotencyKey { key: Digest::of(key), request: Digest::of(&sorted) })
    }

    /// Fails if a field is left unread, because the API does not know that field.
    fn finish(self) -> Result<(), JobsError> {
        self.0.into_iter().next().map_or(Ok(()), |(name, _)| Err(JobsError::UnknownField(name)))
    }
}

/// The request's field `output`, which names the model's output tensors to use, like `--output`.
#[derive(Deserialize)]
#[serde(untagged, expecting = "output must be a name, or a list of names")]
enum OutputNames {
    One(String),
    Several(Vec<String>),
}

impl OutputNames {
    fn into_vec(self) -> Vec<String> {
        match self {
            OutputNames::One(name) => vec![name],
            OutputNames::Several(names) => names,
        }
    }
}

/// `POST /api/jobs`. The body has the arguments of `infer`.
pub(crate) fn submit(
    client: &mut Client,
    request: &Request,
    body: &[u8],
) -> Result<Value, HttpError> {
    let mut fields = Fields(json::parse(body, JsonKind::Message).map_err(JobsError::from)?);
    let idempotency_key =
        request.idempotency_key.as_ref().map(|key| fields.identify(key)).transpose()?;
    let model: String = fields.required("model")?;
    let dataset: String = fields.required("dataset")?;
    let batch_size = fields.optional("batch_size")?.or(fields.optional("batch")?).map(NonZero::get);
    let weight = fields.optional("weight")?.map_or(1, NonZero::get);
    if fields.optional::<Value>("labels")?.is_some() {
        return Err(JobsError::LabelsNeedPython.into());
    }
    let output = read_output_request(&mut fields)?;
    let each_box: Option<String> = fields.optional("each_box")?;
    let also: BTreeMap<String, String> = fields.optional("also")?.unwrap_or_default();
    let column = fields.optional("column")?;
    let keep: Vec<String> = fields.optional("keep")?.unwrap_or_default();
    let sink = read_sink(&mut fields)?;
    let limit = fields.optional("limit")?;
    let precision = fields.optional("precision")?.unwrap_or_default();
    fields.finish()?;
    if limit.is_some() && sink != SinkSpec::Sdfs {
        return Err(JobsError::LimitedParts.into());
    }
    check_scheme(&dataset).map_err(JobsError::from)?;
    if !(1..=DATASET_BYTES_MAX).contains(&dataset.len()) {
        return Err(JobsError::InvalidDataset.into());
    }
    // Check for a retry before resolving the model, which may have been removed since. Concurrent
    // retries are deduplicated when the Raft log is applied.
    if let Some(key) = idempotency_key
        && let Some(job) = jobs::find_submitted(client, key)?
    {
        return Ok(json!({ "job": job }));
    }
    let names = registry::JobModels { first: model, each_box, also: Vec::from_iter(also) };
    names.iter().try_for_each(|name| check_model_name(name))?;
    let model = {
        // Looking up a built-in model first stores it in the cluster.
        let _guard = PUBLISHING.lock();
        let found = names
            .find(&output, |name, _, _| registry::find_by_name(client, &ModelName::resolve(name)?));
        found?.publish(client)?
    };
    let spec = JobSpec {
        batch_size,
        weight,
        idempotency_key,
        sink,
        limit,
        ..JobSpec::new(model.model.key().at(precision), &dataset).with_columns(column, &keep)
    };
    let job = PreparedJob::new(client, &model, spec, &output, None)?;
    Ok(json!({ "job": job.submit(client)? }))
}

/// A request must not make the node read a local file or download from Hugging Face.
fn check_model_name(name: &str) -> Result<(), HttpError> {
    match ModelName::resolve(name) {
        Ok(_) if !registry::is_onnx_path(name) => Ok(()),
        Err(error @ NameError::RetiredModel) => Err(ClientError::from(error).into()),
        _ => Err(JobsError::NotAModelName(name.into()).into()),
    }
}

fn read_sink(fields: &mut Fields) -> Result<SinkSpec, JobsError> {
    let is_appending = fields.optional("append")?.unwrap_or(false);
    let allowed_changes: Vec<_> = fields.optional("allow_change")?.unwrap_or_default();
    let out: String = match fields.optional("out")? {
        Some(out) => out,
        None if is_appending || !allowed_changes.is_empty() => {
            return Err(JobsError::MissingField("out"));
        }
        None => return Ok(SinkSpec::Sdfs),
    };
    check_scheme(&out)?;
    if !out.ends_with('/') || out.len() > DATASET_BYTES_MAX {
        return Err(JobsError::InvalidOut);
    }
    let root = normalize_root(&out).ok_or(JobsError::InvalidOut)?;
    Ok(jobs::parts_sink(root, is_appending, allowed_changes))
}

fn read_output_request(fields: &mut Fields) -> Result<OutputRequest, JobsError> {
    let request = OutputRequest {
        task: fields.optional("task")?,
        outputs: fields.optional("output")?.map_or(Vec::new(), OutputNames::into_vec),
        top: fields.optional("top")?,
        threshold: fields.optional("threshold")?,
        has_metadata: fields.optional("metadata")?.unwrap_or(false),
        has_embedding: fields.optional("embeddings")?.unwrap_or(false),
        is_normalized: fields.optional("normalize")?.unwrap_or(false),
        is_full_decode: fields.optional("full_decode")?.unwrap_or(false),
        tile: fields.optional("tile")?,
        overlap: fields.optional("overlap")?,
    };
    if request.top == Some(0) {
        return Err(JobsError::InvalidTop);
    }
    if request.threshold.is_some_and(|threshold| !(0.0..=1.0).contains(&threshold)) {
        return Err(JobsError::InvalidThreshold);
    }
    Ok(request)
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
            stages::add_to_json(&mut status, &summary);
            Ok(status)
        }
    }
}

fn describe(summary @ JobSummary { info, stats, .. }: &JobSummary) -> Value {
    let progress = info.parts.as_ref().map(|(_, progress)| progress);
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
        "accuracy": info.accuracy.as_ref().and_then(Accuracy::ratio),
        "problem": info.problem,
        "out": info.parts.as_ref().map(|(parts, _)| &parts.root),
        "unchanged": progress.map_or(0, |progress| progress.unchanged),
        "stale": info.run().map_or(0, |run| run.stale.total()),
        "removed": info.run().map_or(0, |run| run.removed),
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

    /// Returns whether every input has a row.
    pub(crate) fn is_complete(&self) -> bool {
        self.results.summary.is_complete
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
        table.record_model(rows.model_record(&summary.spec));
        table.describe_coverage(summary.skipped, summary.is_complete);
        table.finish()
    }
}
