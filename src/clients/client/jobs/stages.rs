//! Reports how long a job has spent in each pipeline stage, and which stage was the bottleneck.

use std::collections::BTreeMap;

use dlc_messages::client::JobSummary;
use dlc_types::NodeId;
use dlc_types::metrics::stages::{NodeWork, Stage, StageTimes};
use dlc_types::model::precision::Arithmetic;
use serde_json::{Map, Value, json};

/// Returns a phrase such as "limited by decoding: the GPU was 40 % busy", or `None` if no task has
/// finished yet.
pub fn describe_limit(summary: &JobSummary) -> Option<String> {
    if let Some(phrase) = describe_fair_share(summary) {
        return Some(phrase);
    }
    let times = &summary.stages.total;
    if summary.info.output.calls_endpoint() {
        return Some(match times.bottleneck()? {
            Stage::Waiting => "limited by its server".into(),
            stage => format!("limited by {}", stage.name()),
        });
    }
    let stage = match times.bottleneck()? {
        Stage::Waiting => "waiting for tasks",
        stage => stage.name(),
    };
    let device = if times.is_on_gpu { "GPU" } else { "model" };
    let percent = 100.0 * times.share(Stage::Inference);
    Some(format!("limited by {stage}: the {device} was {percent:.0} % busy"))
}

/// Returns a phrase that begins with "held to the rate of job 3", if fairness holds the job back.
pub fn describe_fair_share(summary: &JobSummary) -> Option<String> {
    Some(format!(
        "held to the rate of job {}, because jobs get rates in proportion to their weights: \
         `weight {} W` gives a running job more",
        summary.held_back_by?, summary.info.job
    ))
}

/// Returns the arithmetic of each node that has worked on a job.
pub fn arithmetic_by_node(summary: &JobSummary) -> BTreeMap<&NodeId, Arithmetic> {
    // Only the owner of a server knows its arithmetic.
    if summary.info.output.calls_endpoint() {
        return BTreeMap::new();
    }
    let nodes = summary.stages.nodes.keys().chain(summary.choices.iter().map(|(node, _)| node));
    nodes.map(|node| (node, summary.choices.of(node))).collect()
}

/// Returns what limits a job: the name of a [`Stage`], `fairness` or `server`. Returns `None` if no
/// task has finished yet.
pub fn limited_by(summary: &JobSummary) -> Option<&'static str> {
    match summary.stages.total.bottleneck() {
        Some(Stage::Waiting) if summary.info.output.calls_endpoint() => Some("server"),
        _ if summary.held_back_by.is_some() => Some("fairness"),
        stage => stage.map(Stage::name),
    }
}

/// Returns where and how `node` has run a job's model, as in "CPU, float32".
pub fn describe_device(summary: &JobSummary, node: &NodeId) -> String {
    if summary.info.output.calls_endpoint() {
        return "a server".into();
    }
    let is_on_gpu = summary.stages.nodes.get(node).is_some_and(|work| work.times.is_on_gpu);
    let device = summary.choices.gpu_of(node).unwrap_or(if is_on_gpu { "GPU" } else { "CPU" });
    format!("{device}, {}", summary.choices.of(node))
}

/// Adds `precision`, `arithmetic`, `arithmetic_reasons`, `stages`, `limited_by`, `held_back_by` and
/// `nodes` to the JSON object of a job. A job with the extra models of `--also` also gets `models`, with the
/// seconds of inference for each column. A job with an endpoint gets `input_tokens`,
/// `output_tokens` and `lost_calls`.
pub fn add_to_json(job: &mut Value, summary: &JobSummary) {
    let JobSummary { info, stages, choices, .. } = summary;
    let output = &info.output;
    let reasons = choices.iter().map(|(node, choice)| (node, &choice.reasons));
    let reasons = BTreeMap::from_iter(reasons.filter(|(_, reasons)| !reasons.is_empty()));
    job["listed_by"] = json!(info.listers);
    job["precision"] = json!(info.precision);
    job["arithmetic"] = json!(arithmetic_by_node(summary));
    job["arithmetic_reasons"] = json!(reasons);
    add_times(job, &stages.total);
    job["held_back_by"] = json!(summary.held_back_by);
    job["limited_by"] = json!(limited_by(summary));
    if output.calls_endpoint() {
        job["input_tokens"] = json!(summary.usage.input_tokens);
        job["output_tokens"] = json!(summary.usage.output_tokens);
        job["lost_calls"] = json!(summary.usage.lost_calls);
    }
    if !output.also.is_empty() {
        // Each extra model fills one column. The first model comes first, and may fill several, so
        // its `column` is null.
        let columns =
            std::iter::once(None).chain(output.also.iter().map(|extra| Some(&extra.name)));
        let mut models = Vec::new();
        for (column, time) in columns.zip(stages.total.by_model()) {
            models.push(json!({ "column": column, "seconds": time.as_secs_f64() }));
        }
        job["models"] = models.into();
    }
    let nodes = stages.nodes.iter().map(|(name, NodeWork { images, times })| {
        let rate = *images as f64 / times.total().as_secs_f64();
        let mut node =
            json!({ "name": name, "images": images, "rate": rate, "gpu": times.is_on_gpu });
        node["busy"] = json!(times.busy().div_duration_f64(times.total()));
        node["gpu_busy"] = json!(times.is_on_gpu.then(|| times.share(Stage::Inference)));
        node["device"] = json!(describe_device(summary, name));
        add_times(&mut node, times);
        node
    });
    job["nodes"] = nodes.collect();
}

fn add_times(object: &mut Value, times: &StageTimes) {
    let seconds = |stage: Stage| (stage.name().into(), times.get(stage).as_secs_f64().into());
    object["stages"] = Map::from_iter(Stage::ALL.map(seconds)).into();
    object["limited_by"] = json!(times.bottleneck().map(Stage::name));
}
