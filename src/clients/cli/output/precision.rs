//! Tells the user which arithmetic the nodes have chosen, and when `--precision half` would help.

use std::collections::BTreeSet;

use dlc_messages::client::{JobStatus, JobSummary};
use dlc_types::metrics::stages::Stage;
use dlc_types::model::precision::Precision;

use crate::NodeKind;

/// The duration from which a job is worth starting again with `--precision half`.
const LONG_JOB_SECONDS: f64 = 60.0;
/// How long the model must have run before its rate predicts the job's duration.
const MEASURED_SECONDS_MIN: f64 = 2.0;

/// What a command may suggest while it waits for its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Suggestion {
    /// The user has chosen a precision, or the table already has one.
    None,
    HalfPrecision,
}

/// The lines about precision that a command prints while it waits for one job.
pub(crate) struct PrecisionNotices {
    suggestion: Suggestion,
    printed: BTreeSet<String>,
}

impl PrecisionNotices {
    pub(crate) fn new(suggestion: Suggestion) -> PrecisionNotices {
        PrecisionNotices { suggestion, printed: BTreeSet::new() }
    }

    /// Returns the lines about `job` that no earlier call has returned.
    pub(crate) fn take_new(&mut self, job: &JobSummary, kind: NodeKind) -> Vec<String> {
        let is_alone = kind == NodeKind::Temporary && job.stages.nodes.len() == 1;
        let mut lines = Vec::new();
        for (node, choice) in job.choices.iter() {
            for reason in &choice.reasons {
                lines.push(if is_alone { reason.clone() } else { format!("{node}: {reason}") });
            }
        }
        lines.extend(self.remark(job));
        lines.retain(|line| self.printed.insert(line.clone()));
        lines
    }

    fn remark(&self, job: &JobSummary) -> Option<String> {
        if self.suggestion == Suggestion::HalfPrecision && would_gain_from_half(job) {
            // The table has recorded its precision by now.
            let place = if job.info.parts.is_some() { " and a new --out" } else { "" };
            let hardware = if job.stages.total.is_on_gpu {
                "the model runs on a GPU"
            } else {
                "the processor has AMX"
            };
            return Some(format!(
                "{hardware}: with `--precision half`{place}, this job may run several times as fast"
            ));
        }
        let has_results =
            job.info.status == JobStatus::Completed && job.stats.count > job.stats.errors;
        if job.info.precision == Precision::Half && has_results && job.choices.iter().count() == 0 {
            return Some("using float32, because too few images could test 16 bits".into());
        }
        None
    }
}

/// Returns whether `job` is a long job on a new table, whose model leaves units for 16 bits idle.
fn would_gain_from_half(JobSummary { info, stats, stages, choices, .. }: &JobSummary) -> bool {
    let has_earlier_rows =
        info.parts.as_ref().is_some_and(|(_, progress)| progress.kept_rows() > 0);
    let is_limited_by_model = stages.total.bottleneck() == Some(Stage::Inference)
        && stages.total.get(Stage::Inference).as_secs_f64() >= MEASURED_SECONDS_MIN;
    !has_earlier_rows
        && is_limited_by_model
        && choices.iter().any(|(_, choice)| choice.could_gain_from_half)
        && stats.total as f64 > LONG_JOB_SECONDS * stages.rate()
}
