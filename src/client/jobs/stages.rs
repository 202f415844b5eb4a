//! Reports how long a job has spent in each pipeline stage, and which stage was the bottleneck.

use dlc_protocol::job::OutputSpec;
use dlc_protocol::stages::{JobStages, NodeWork, Stage, StageTimes};
use serde_json::{Map, Value, json};

/// Returns a phrase such as "limited by decoding: the GPU was 40 % busy", or `None` if no task has
/// finished yet.
pub fn describe_limit(times: &StageTimes) -> Option<String> {
    let stage = match times.bottleneck()? {
        Stage::Waiting => "waiting for tasks",
        stage => stage.name(),
    };
    let device = if times.is_on_gpu { "GPU" } else { "model" };
    let percent = 100.0 * times.share(Stage::Inference);
    Some(format!("limited by {stage}: the {device} was {percent:.0} % busy"))
}

/// Adds `stages`, `limited_by` and `nodes` to the JSON object of a job with this `output`. A job
/// with the extra models of `--also` also gets `models`, with the seconds of inference for each
/// column.
pub fn add_to_json(job: &mut Value, stages: &JobStages, output: &OutputSpec) {
    add_times(job, &stages.total);
    if !output.also.is_empty() {
        // Each extra model fills one column. The main model comes first, and may fill several, so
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
