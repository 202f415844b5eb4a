//! Chooses the [candidate](Candidate) that computes each batch of a job, and remembers why.
//!
//! The *reference*, float32 on the CPU, computes the job's first images. A candidate computes them
//! too, as a [`Sample`] whose rows are only compared. Later images go to the best candidate whose
//! sample agrees, or else to the reference.
//!
//! ```text
//! Sampling ── agrees ──► Accepted
//!    │                      │ fails where a plainer execution does not
//!    └── anything else ─────┴──► Rejected, for the rest of the job
//! ```
//!
//! Float32 on a GPU also computes while its sample is incomplete, because the CPU would take too
//! long. Until the job has a suitable image, it is checked on a generated one.
//!
//! Only the reference can blame an image: see [`fallback`].

mod breaks;
mod fallback;
mod reference;
mod sample;
mod selection;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};

use dlc_model::backend::{Candidate, Execution, Processor, Timing};
use dlc_model::manifest::Architecture;
use dlc_os::processor::Bfloat16Support;
use dlc_types::failure::{Failure, Fault};
use dlc_types::model::precision::{Arithmetic, ArithmeticChoice, Precision};
use parking_lot::Mutex;

use self::breaks::Breaks;
use self::sample::{SAMPLE_IMAGES, Sample};
use crate::model::{LoadedModel, PassContext, RowSpec};

/// The longest reason in a job's record. A reason may quote the error of an untrusted runner.
const REASON_BYTES_MAX: usize = 400;

/// What one job, or one predictor, has found out about the candidates on this machine.
#[derive(Default)]
pub struct CandidateChecks {
    /// The verdicts on the candidates of each model, by its name and task.
    models: Mutex<BTreeMap<(String, &'static str), Verdicts>>,
    /// Whether a runner in 16 bits has broken since [`CandidateChecks::take_runner_failure`].
    has_broken_runner: AtomicBool,
}

/// The candidates of one model, best first.
struct Verdicts(Vec<Standing>);

/// What a job knows about one candidate.
struct Standing {
    execution: Execution,
    verdict: Verdict,
    breaks: Breaks,
}

enum Verdict {
    Sampling(Sample),
    /// Holds how fast the candidate is and how closely it agrees, as a line for the user.
    Accepted(String),
    /// Holds the cause, which follows the word "because".
    Rejected(String),
}

impl Verdict {
    fn accepted(execution: Execution, timing: Option<Timing>, sample: &Sample) -> Verdict {
        let speed = match (timing, execution.processor) {
            (Some(Timing { speedup, .. }), Processor::Cpu) => {
                format!("{execution} is {speedup:.1} times as fast here")
            }
            (Some(Timing { speedup, images_per_second }), Processor::Gpu) => format!(
                "{execution} is {speedup:.1} times as fast here ({images_per_second:.0} images/s \
                 per GPU)"
            ),
            (None, Processor::Cpu) => {
                format!("using {execution} without timing it (DLC_BFLOAT16=always)")
            }
            (None, Processor::Gpu) => {
                format!("using {execution}, because the GPU has no room for float32 beside it")
            }
        };
        Verdict::Accepted(format!("{speed}; on {SAMPLE_IMAGES} of your images, {sample}"))
    }

    /// Rejects the candidate, unless an earlier cause has, which then explains the later ones.
    fn reject(&mut self, cause: impl Display) {
        if !self.is_rejected() {
            *self = Verdict::Rejected(cause.to_string());
        }
    }

    fn is_rejected(&self) -> bool {
        matches!(self, Verdict::Rejected(_))
    }
}

impl Verdicts {
    fn new(candidates: &[Candidate]) -> Verdicts {
        let unchecked = |Candidate { execution, .. }: &Candidate| Standing {
            execution: *execution,
            verdict: Verdict::Sampling(Sample::new(*execution)),
            breaks: Breaks::default(),
        };
        Verdicts(candidates.iter().map(unchecked).collect())
    }

    /// Returns the execution that computes the next rows.
    fn current(&self) -> Execution {
        for Standing { execution, verdict, .. } in &self.0 {
            match verdict {
                Verdict::Accepted(_) => return *execution,
                Verdict::Sampling(_) if !execution.is_half() => return *execution,
                Verdict::Sampling(_) | Verdict::Rejected(_) => {}
            }
        }
        Execution::REFERENCE
    }

    /// Returns a line for the user, unless the model runs as expected in float32.
    fn reason(&self) -> Option<String> {
        let Standing { execution: best, verdict, .. } = self.0.first()?;
        let cause = match verdict {
            Verdict::Accepted(line) if best.is_half() => return Some(line.clone()),
            Verdict::Accepted(_) | Verdict::Sampling(_) => return None,
            Verdict::Rejected(cause) => cause,
        };
        let current = self.current();
        let mut reason = match (best.processor, current.processor, &self.0.last()?.verdict) {
            (Processor::Gpu, Processor::Cpu, Verdict::Rejected(last_cause)) => {
                format!("using the CPU, because {last_cause}")
            }
            _ if best.is_half() => format!("using float32, because {cause}"),
            _ => format!("using {current} without TF32, because {cause}"),
        };
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        Some(reason.replace(char::is_control, " "))
    }
}

impl CandidateChecks {
    /// Returns the arithmetic in which `model` computes its next rows.
    pub fn choice(&self, model: &LoadedModel) -> ArithmeticChoice {
        let mut arithmetic = Arithmetic::Float32;
        let mut reasons = Vec::new();
        for ((name, _), verdicts) in self.models.lock().iter() {
            if verdicts.current().is_half() {
                arithmetic = verdicts.current().arithmetic;
            }
            match verdicts.reason() {
                Some(reason) if model.manifest.is_composite() => {
                    reasons.push(format!("{name}: {reason}"));
                }
                reason => reasons.extend(reason),
            }
        }
        let has_matrix_units =
            self.is_on_gpu(model) || Bfloat16Support::of_this_machine() == Bfloat16Support::Matrix;
        let could_gain_from_half = model.precision == Precision::Full
            && has_matrix_units
            // LeNet's matrices are too small for them.
            && model.manifest.architecture != Architecture::Lenet;
        let gpu = self.is_on_gpu(model).then(|| model.placement().description.clone());
        ArithmeticChoice { arithmetic, reasons, could_gain_from_half, gpu }
    }

    /// Returns whether `model` has started on GPUs, and this job has not turned to the CPU.
    pub(crate) fn is_on_gpu(&self, model: &LoadedModel) -> bool {
        let models = self.models.lock();
        let mut own = models.iter().filter(|((name, _), _)| *name == model.name);
        model.placement().is_on_gpu
            && own.all(|(_, verdicts)| verdicts.current().processor == Processor::Gpu)
    }

    /// Returns a failure if a runner in 16 bits has broken, so that the node replaces it for other
    /// jobs. This job no longer uses that runner, and so causes no further restart.
    pub(crate) fn take_runner_failure(&self) -> Option<Failure> {
        let has_broken = self.has_broken_runner.swap(false, Ordering::SeqCst);
        let reason = "its runner in 16 bits has ended";
        has_broken.then(|| Failure { fault: Fault::Transient, reason: reason.into() })
    }
}

/// Runs the batches of one model that has candidates.
#[derive(Clone, Copy)]
pub(crate) struct CheckedModel<'a> {
    pub(crate) model: &'a LoadedModel,
    pub(crate) spec: &'a RowSpec,
    pub(crate) context: PassContext<'a>,
}

impl CheckedModel<'_> {
    /// Calls `work` under a lock, which makes a concurrent batch wait for a verdict.
    fn with_verdicts<T>(&self, work: impl FnOnce(&mut Verdicts) -> T) -> T {
        let key = (self.model.name.clone(), self.spec.output.kind.name());
        let mut models = self.context.checks.models.lock();
        work(models.entry(key).or_insert_with(|| Verdicts::new(&self.model.backends.candidates)))
    }

    /// Returns the rejection of a `candidate` that has failed for this `reason`.
    fn failure_of(&self, candidate: &Candidate, reason: &str) -> Rejection {
        let has_exited = candidate.backend().is_some_and(|backend| backend.has_exited());
        if has_exited && candidate.execution.is_half() {
            self.context.checks.has_broken_runner.store(true, Ordering::SeqCst);
        }
        // A long error must leave room for the remark that earlier rows used 16 bits.
        let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX / 2)];
        Rejection::Failed(candidate.execution, reason.into())
    }
}

/// Why a job does not use a candidate that has started.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("{0} changes the rows of your images too much: {1}")]
    Disagrees(Execution, dlc_model::compare::Mismatch),
    #[error("{0} has failed: {1}")]
    Failed(Execution, String),
    #[error("too many results are empty, uniform or errors to test {0}")]
    Untestable(Execution),
    /// OpenVINO narrows integers to 32 bits, and float16 rounds those above 2,048. A sample need
    /// not reveal that.
    #[error("the raw outputs include integers, which must be exact")]
    HasIntegers,
}

#[cfg(test)]
mod tests;
