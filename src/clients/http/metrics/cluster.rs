//! The metrics of the whole cluster: its files and its jobs.

use dlc_messages::client::{JobStatus, JobSummary, UnderReplicated};
use dlc_types::metrics::stages::Stage;

use super::{declare, gauge};

/// Maximum number of ended jobs whose time series `/metrics` still exports.
const ENDED_JOBS_MAX: usize = 20;
const STAGE_TIME: &str = "dlc_job_stage_seconds_total";
const TASK_DURATION: &str = "dlc_job_task_duration_seconds";

/// The coordinator's state at the time of a scrape.
pub(crate) struct ClusterSnapshot {
    pub(crate) files: UnderReplicated,
    /// All jobs, sorted by id.
    pub(crate) jobs: Vec<JobSummary>,
}

/// A metric with one series per job.
struct JobMetric {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
    value: fn(&JobSummary) -> u64,
}

const JOB_METRICS: [JobMetric; 4] = [
    JobMetric {
        name: "dlc_job_done_total",
        kind: "counter",
        help: "Inputs that have a row, including error rows",
        value: |job| job.stats.count,
    },
    JobMetric {
        name: "dlc_job_errors_total",
        kind: "counter",
        help: "Error rows",
        value: |job| job.stats.errors,
    },
    JobMetric {
        name: "dlc_job_backlog",
        kind: "gauge",
        help: "Inputs that are listed and wait for a row",
        value: |job| {
            if job.info.status.has_ended() {
                return 0;
            }
            job.stats.total.saturating_sub(job.stats.count)
        },
    },
    JobMetric {
        name: "dlc_job_running",
        kind: "gauge",
        help: "1 unless the job is paused or has ended",
        value: |job| matches!(job.info.status, JobStatus::Queued | JobStatus::InProgress).into(),
    },
];

pub(super) fn render(ClusterSnapshot { files, jobs }: &ClusterSnapshot) -> String {
    let mut text = gauge("dlc_files", "File versions in SDFS", files.versions as f64);
    let help = "File versions with too few replicas";
    text += &gauge("dlc_under_replicated_files", help, files.total as f64);
    let (ended, active): (Vec<_>, Vec<_>) =
        jobs.iter().partition(|job| job.info.status.has_ended());
    let jobs = [&ended[ended.len().saturating_sub(ENDED_JOBS_MAX)..], &active].concat();
    for JobMetric { name, kind, help, value } in JOB_METRICS {
        text += &declare(name, kind, help);
        text.extend(jobs.iter().map(|job| format!("{name}{{{}}} {}\n", labels(job), value(job))));
    }
    text += &declare(STAGE_TIME, "counter", "Time in reading, decoding, inference and waiting");
    text.extend(jobs.iter().copied().map(render_stages));
    text += &declare(TASK_DURATION, "histogram", "Task latency, from assignment to result");
    text.extend(jobs.into_iter().map(render_task_times));
    text
}

/// Formats the Prometheus labels of a job. The id is `job_id`, because Prometheus itself sets
/// `job`. The name of a model needs no escaping.
fn labels(job: &JobSummary) -> String {
    format!(r#"job_id="{}",model="{}""#, job.info.job, job.info.model)
}

fn render_stages(job: &JobSummary) -> String {
    let labels = labels(job);
    let mut text = String::new();
    for (node, work) in &job.stages.nodes {
        for stage in Stage::ALL {
            let name = stage.name();
            let seconds = work.times.get(stage).as_secs_f64();
            text +=
                &format!("{STAGE_TIME}{{{labels},node=\"{node}\",stage=\"{name}\"}} {seconds}\n");
        }
    }
    text
}

fn render_task_times(job: &JobSummary) -> String {
    let labels = labels(job);
    let times = &job.task_times;
    let buckets = times.buckets().map(|(bound, tasks)| (bound.as_secs_f64().to_string(), tasks));
    let mut text = String::new();
    for (bound, tasks) in buckets.chain([("+Inf".into(), times.count)]) {
        text += &format!("{TASK_DURATION}_bucket{{{labels},le=\"{bound}\"}} {tasks}\n");
    }
    text += &format!("{TASK_DURATION}_sum{{{labels}}} {}\n", times.sum.as_secs_f64());
    text + &format!("{TASK_DURATION}_count{{{labels}}} {}\n", times.count)
}
