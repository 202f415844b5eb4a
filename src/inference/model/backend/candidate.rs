//! The ways in which a node can run one model.

use std::fmt;
use std::sync::{Arc, LazyLock};

use dlc_types::model::precision::Arithmetic;
use serde::{Deserialize, Serialize};

use super::{Backend, BackendError};

/// The kind of hardware that computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Processor {
    /// All compute threads.
    Cpu,
    /// All GPUs of the node, with one runner each.
    Gpu,
}

/// Whether a runner changes a model's graph before it runs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GraphForm {
    /// The graph of the weights file. A GPU computes it without TF32.
    Original,
    /// The graph [rewritten](crate::onnx::rewrite) for a GPU. A GPU may use TF32 for float32, and
    /// put the channels of convolutions last.
    Rewritten,
}

/// One way to run a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Execution {
    /// Where the model runs.
    pub processor: Processor,
    /// The type of the numbers.
    pub arithmetic: Arithmetic,
    /// Which graph runs.
    pub graph: GraphForm,
    /// The largest batch on a GPU. `None` on the CPU, whose runner measures what suits its cache.
    pub batch_size: Option<usize>,
}

impl Execution {
    /// The execution with whose rows all others are compared.
    pub const REFERENCE: Execution = Execution {
        processor: Processor::Cpu,
        arithmetic: Arithmetic::Float32,
        graph: GraphForm::Original,
        batch_size: None,
    };

    /// Returns whether the numbers have 16 bits, which only `--precision half` allows.
    pub fn is_half(&self) -> bool {
        self.arithmetic != Arithmetic::Float32
    }

    /// Returns the next plainer execution on the same processor, against which this one is timed.
    pub fn baseline(self) -> Option<Execution> {
        if self.is_half() {
            return Some(Execution { arithmetic: Arithmetic::Float32, ..self });
        }
        let original = Execution { graph: GraphForm::Original, ..self };
        (self.graph == GraphForm::Rewritten).then_some(original)
    }
}

impl fmt::Display for Execution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.processor, self.graph) {
            _ if self.is_half() => self.arithmetic.fmt(f),
            (Processor::Cpu, _) => f.write_str("float32"),
            (Processor::Gpu, GraphForm::Original) => f.write_str("float32 on the GPU"),
            (Processor::Gpu, GraphForm::Rewritten) => f.write_str("the graph tuned for the GPU"),
        }
    }
}

/// How fast a candidate computes a full batch.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Timing {
    /// How many times as fast as the next plainer execution on the same processor it is.
    pub speedup: f64,
    /// The rate of one GPU on pixels that are in its memory, or the rate of one core.
    pub images_per_second: f64,
}

/// The running processes of a [`Candidate`].
#[derive(Clone)]
pub struct StartedCandidate {
    /// The interface to the processes.
    pub backend: Arc<dyn Backend>,
    /// `None` if no plainer execution could be compared with it, or with `DLC_BFLOAT16=always`.
    pub timing: Option<Timing>,
}

type Start = Box<dyn FnOnce() -> Result<StartedCandidate, Obstacle> + Send>;

/// An execution that is probably faster than the reference. Each job must check its rows before it
/// uses them.
pub struct Candidate {
    /// How the candidate runs the model.
    pub execution: Execution,
    started: LazyLock<Result<StartedCandidate, Obstacle>, Start>,
}

impl Candidate {
    /// Creates a candidate that calls `start` when it is first needed.
    pub fn new(
        execution: Execution,
        start: impl FnOnce() -> Result<StartedCandidate, Obstacle> + Send + 'static,
    ) -> Candidate {
        Candidate { execution, started: LazyLock::new(Box::new(start)) }
    }

    /// Returns the candidate's processes. The first call starts them, which takes seconds.
    ///
    /// # Errors
    ///
    /// The candidate does not work on this machine, or is too slow.
    pub fn start(&self) -> Result<&StartedCandidate, &Obstacle> {
        self.started.as_ref()
    }

    /// Returns the candidate's processes, if they have started.
    pub fn backend(&self) -> Option<&dyn Backend> {
        Some(&*LazyLock::get(&self.started)?.as_ref().ok()?.backend)
    }
}

/// All ways in which a node can run a loaded model.
pub struct Backends {
    /// The model on the CPU in float32.
    pub reference: Arc<dyn Backend>,
    /// The candidates, best first. The loader has started the first one that works.
    pub candidates: Vec<Candidate>,
}

impl Backends {
    /// Returns the backends of a model that has no candidates.
    pub fn only(reference: Arc<dyn Backend>) -> Backends {
        Backends { reference, candidates: Vec::new() }
    }

    /// Returns the backend that runs the model, unless a job rejects it.
    pub fn best(&self) -> &dyn Backend {
        self.candidates.iter().find_map(Candidate::backend).unwrap_or(&*self.reference)
    }
}

/// Why a machine does not use a [`Candidate`]. The message follows the word "because".
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Obstacle {
    /// The processor would have to emulate bfloat16.
    #[error("this processor has no bfloat16 instructions")]
    NoInstructions,
    /// OpenVINO would silently compute in float32, or does not exist for the processor.
    #[error("ONNX models need a processor with AVX-512 for bfloat16")]
    NoAvx512,
    /// The timing has given this speedup, which is too small.
    #[error("{0} is not clearly faster: it is {1:.2} times as fast here")]
    NotFaster(Execution, f64),
    /// The runtime is missing, has rejected the model, or has crashed.
    #[error("the model does not load in {0}: {1}")]
    LoadFailed(Arithmetic, BackendError),
}
