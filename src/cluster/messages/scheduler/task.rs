//! A task as a node runs it. These types pass between the state machine of a node and its threads,
//! and never leave the node.

use dlc_types::calls::CallReport;
use dlc_types::failure::Failure;
use dlc_types::input_result::InputResult;
use dlc_types::job::{Decoding, OutputSpec};
use dlc_types::metrics::stages::StageTimes;
use dlc_types::model::ModelKey;
use dlc_types::model::precision::ArithmeticChoice;
use dlc_types::parts::ShortDigest;
use dlc_types::source::listing::{ListedPage, Locator};
use dlc_types::{JobId, LocatedBlob, Member};

use crate::scheduler::AssignmentId;
use crate::scheduler::leases::InputRef;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// An [`Assignment`](crate::scheduler::Assignment), with the inputs from the node's lease.
#[derive(Clone, Debug, PartialEq)]
pub struct Task {
    /// The id of the task's assignment, which the result echoes.
    pub id: AssignmentId,
    /// The job that the task belongs to.
    pub job: JobId,
    /// The model to run.
    pub model: ModelKey,
    /// How the model's outputs become rows.
    pub output: OutputSpec,
    /// The SDFS file with the linear head for zero-shot labels ([`OutputSpec::parameters`]), or
    /// `None` if the job has no such labels.
    pub parameters: Option<LocatedBlob>,
    /// The inputs to compute. There is at least one.
    pub inputs: Vec<TaskInput>,
    /// The inputs of later tasks to read and decode while this task runs, in addition to the
    /// prefetches of earlier tasks.
    pub prefetches: Vec<Prefetch>,
    /// Whether the node must decode in subprocesses until its next task, because one of its inputs
    /// may have killed a node.
    pub isolates_decoder: bool,
    /// The jobs whose [unfinished](TaskResult::unfinished) inputs the node must keep.
    pub unfinished_jobs: Vec<JobId>,
    /// The index of the input that only tests the source, if the task has such an input. The node
    /// must not pay for a call for it.
    pub canary: Option<u32>,
    /// See [`Assignment::is_closing`](crate::scheduler::Assignment::is_closing).
    pub is_closing: bool,
}

/// One input of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskInput {
    /// The index of the input in its job.
    pub index: u32,
    /// Where the image is.
    pub content: InputRef,
    /// The live members with a replica, if the input is in SDFS. A node prefers its own replica.
    pub holders: Vec<Member>,
    /// The image itself, if the node has read it together with its shard.
    pub image: Option<EncodedImage>,
    /// For an entry of a list, the [version](dlc_types::parts::Identity::content) that its row will
    /// record, if that is known. The address in `content` has no stamp of its own.
    pub version: Option<u64>,
    /// Whether the input's row records the digest of its file.
    pub needs_digest: bool,
}

/// The bytes of an image file. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedImage(pub Arc<Vec<u8>>);

impl fmt::Debug for EncodedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Inputs of one job that the node reads and decodes in advance for its next tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prefetch {
    /// The model that the inputs are for.
    pub model: ModelKey,
    /// How the job decodes its images.
    pub decoding: Decoding,
    /// The inputs to read and decode.
    pub inputs: Vec<TaskInput>,
}

/// The rows that a node has computed for a [`Task`], with timings and warnings.
#[derive(Clone, Debug, PartialEq)]
pub struct TaskResult {
    /// The id of the task's assignment.
    pub id: AssignmentId,
    /// The results, each with the index of its input in the job. An input has no result if the
    /// runner has broken, or if the task took too long or too much memory. Such an input stays
    /// leased for another attempt.
    pub rows: Vec<(u32, InputResult)>,
    /// The inputs with more tiles or boxes than fit into one task, or that await the answer of an
    /// endpoint. The worker continues where it has stopped if they are in its next task of this
    /// job.
    pub unfinished: Vec<u32>,
    /// The digests of the files that the task has decoded, by input index, where they are
    /// [needed](TaskInput::needs_digest).
    pub digests: Vec<(u32, ShortDigest)>,
    /// How many tiles or boxes the unfinished inputs have left.
    pub regions_left: u32,
    /// How long the task waited for files from other nodes.
    pub waited: Duration,
    /// The time from the task's arrival to its end.
    pub duration: Duration,
    /// The time that the task has spent in each stage.
    pub stages: StageTimes,
    /// Why the row of an input may mislead, and what to do about it, by input index.
    pub warnings: BTreeMap<u32, String>,
    /// Why a runner of the model has broken, if one has. The driver has then unloaded the model.
    pub runner_failure: Option<Failure>,
    /// The arithmetic that the node has chosen for the job.
    pub choice: ArithmeticChoice,
    /// The state of the job's calls, if its model is an endpoint.
    pub calls: CallReport,
}

impl TaskResult {
    /// Creates the result of a task without warnings or times.
    pub fn new(id: AssignmentId, rows: Vec<(u32, InputResult)>, waited: Duration) -> TaskResult {
        TaskResult {
            id,
            rows,
            unfinished: Vec::new(),
            digests: Vec::new(),
            regions_left: 0,
            waited,
            duration: Duration::ZERO,
            stages: StageTimes::default(),
            warnings: BTreeMap::new(),
            runner_failure: None,
            choice: ArithmeticChoice::default(),
            calls: CallReport::default(),
        }
    }

    /// Returns whether the model has computed a row, or some tiles or boxes of an input.
    pub fn has_progress(&self) -> bool {
        !self.unfinished.is_empty() || self.rows.iter().any(|(_, result)| result.is_ok())
    }
}

/// What a node has found in a root, or in a section.
#[derive(Clone, Debug, Default)]
pub struct Listed {
    /// The inputs, and where the listing continues.
    pub page: ListedPage,
    /// The images whose bytes the node has already read while listing, in the order of their
    /// inputs.
    pub images: Vec<(Locator, EncodedImage)>,
}
