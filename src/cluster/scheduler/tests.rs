//! Tests of the scheduler. Most scenarios are text files in `tests/scripts`, which [`runner`] runs
//! on a [`cluster`]. The tests in Rust are those that a script cannot show well.

mod cluster;
mod costs;
mod dataset;
mod estimates;
mod jobs;
mod log;
mod machine;
mod random;
mod rare_states;
mod runner;
mod transcript;
mod worker;

use dlc_messages::scheduler::{SchedulerMessage, WorkerReport};
use dlc_types::job::JobSpec;
use dlc_types::outcome::Outcome;
use dlc_types::{JobId, NodeId, Time, WallTime};
use test_fixtures::{inputs, model, row};

pub(crate) use self::log::{Log, shards_of};
use crate::leader::{JobFile, JobFileContent, PartRequest};
use crate::state::{BATCH_MAX, Inputs, Job, Jobs};
use crate::worker::row_store::OrderAction;
use crate::worker::{Worker, WorkerOutput};
use crate::{Scheduler, SchedulerOutput};

fn prediction(label: &str) -> Outcome {
    row(format!("{label} 0.25"))
}

pub(crate) fn one_job(count: u32, batch: u32) -> Jobs {
    let mut jobs = Jobs::default();
    jobs.publish(model("lenet"));
    start(&mut jobs, JobSpec { batch_size: Some(batch), ..spec("lenet") }, inputs(count).into());
    jobs
}

/// Describes an ordinary job of the model `name`.
pub(crate) fn spec(name: &str) -> JobSpec {
    JobSpec::new(model(name).key(), "")
}

/// Starts a job of the model that `spec` names.
pub(crate) fn start(jobs: &mut Jobs, spec: JobSpec, inputs: Inputs) -> JobId {
    let model = model(spec.model.name.as_str());
    jobs.submit(spec, model, inputs, WallTime(0))
}

/// Returns the next report of `worker` with its receiver, if a report is due.
pub(crate) fn poll_report(worker: &mut Worker, now: Time) -> Option<(NodeId, WorkerReport)> {
    match worker.poll_output(now)? {
        WorkerOutput::Send(to, SchedulerMessage::WorkerReport(report)) => Some((to, *report)),
        other => panic!("{other:?}"),
    }
}
