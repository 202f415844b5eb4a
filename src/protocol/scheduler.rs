//! Inference jobs: the commands that change them, and the messages between the leader and the
//! workers. Every node is a worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::sdfs::{Located, UploadedFile};
use crate::types::{Blob, BlobId, Digest, FileName, JobId, Member, NodeId, Term, WallTime};

/// Name and digest of a model.
pub type ModelKey = (String, Digest);

/// A published network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Model {
    pub name: String,
    /// The SDFS file of the manifest, and the blob of the published version.
    pub manifest: (FileName, BlobId),
    /// The SDFS file of the weights, and the blob of the published version.
    pub weights: (FileName, BlobId),
    /// See [`Model::digest_of`]. When it changes, the nodes load the model again.
    pub digest: Digest,
    /// Equal for models that compute the same embeddings.
    pub embedding_digest: Digest,
    /// Where it comes from, for people.
    pub source: String,
    /// The number of its labels. 0 if its answers are numbers.
    pub labels: u32,
}

impl Model {
    pub fn key(&self) -> ModelKey {
        (self.name.clone(), self.digest)
    }

    /// The digest of a model covers its manifest and its weights.
    pub fn digest_of(manifest: Digest, weights: Digest) -> Digest {
        Digest::of(&[manifest.0, weights.0].concat())
    }
}

/// Longest label or error text from a worker, in bytes. Longer text is cut.
pub const TEXT_MAX: usize = 1_024;
/// How many bytes an [`Outcome::Features`] has at most: two for each dimension.
pub const FEATURES_MAX: usize = 4 * TEXT_MAX;
/// How many labels an [`Outcome::Ranking`] has at most.
pub const RANKING_MAX: usize = 5;

/// The row of an input in the result file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    Label {
        label: String,
        /// Softmax probability of the label, 0 to 1.
        confidence: f32,
    },
    /// Why there is no label.
    Error(String),
    /// Why no copy of the input could be read. It is never a row: the coordinator has the input tried
    /// again, and makes it an `Error` if that fails for too long.
    Unread(String),
    /// The best labels with their confidences, best first.
    Ranking(Vec<(String, f32)>),
    /// The numbers before the network's last layer.
    Features(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// What a job wants to know of each input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wanted {
    Label,
    /// Only attended jobs may want this or `Features`.
    Ranking,
    Features,
}

impl Outcome {
    /// The best label and its confidence, or why there is none.
    pub fn label(&self) -> Result<(&str, f32), &str> {
        match self {
            Outcome::Label { label, confidence } => Ok((label, *confidence)),
            Outcome::Ranking(labels) => match labels.first() {
                Some((label, confidence)) => Ok((label, *confidence)),
                None => Err("the network has no labels"),
            },
            Outcome::Features(_) => Ok(("features", 1.0)),
            Outcome::Error(why) | Outcome::Unread(why) => Err(why),
        }
    }

    /// The largest number of bytes that it takes, in units of [`TEXT_MAX`].
    pub fn size(&self) -> usize {
        match self {
            Outcome::Ranking(labels) => labels.len(),
            Outcome::Features(numbers) => numbers.len().div_ceil(TEXT_MAX),
            Outcome::Label { .. } | Outcome::Error(_) | Outcome::Unread(_) => 1,
        }
    }
}

/// The rows of a finished task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FinishedTask {
    pub job: JobId,
    /// The node that ran the task.
    pub node: NodeId,
    /// Nanoseconds from dispatch to result, by the leader's clock.
    pub elapsed: u64,
    /// By the inputs' indices in the job. A row for an input that has one already is ignored.
    pub rows: Vec<(u32, Outcome)>,
}

/// A change of the jobs. Every member applies it in the order of the log. `at` is the leader's wall
/// clock, whatever a client has written there.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JobCommand {
    /// Replaces an earlier network with the same name, unless it must be new.
    Publish {
        model: Model,
        is_new: bool,
    },
    /// Removes the network with this name.
    Remove(String),
    /// Starts a job. Its inputs are the files that match `dataset` when this is applied.
    Submit {
        model: String,
        /// Pattern for file names, as the user typed it.
        dataset: String,
        /// Inputs in one task.
        batch: u32,
        /// Share of the cluster relative to other jobs. The default is 1.
        weight: u32,
        at: WallTime,
    },
    Finished(Vec<FinishedTask>),
    Control {
        job: JobId,
        control: JobControl,
    },
    /// The job has ended. Its result file is committed, unless it was an attended job, which has none.
    Completed {
        job: JobId,
        at: WallTime,
        /// `None` if the data set has no labels.
        accuracy: Option<Accuracy>,
    },
    /// Starts an attended job: a client waits for the rows, and the inputs go with the job.
    Attend {
        /// All rows of a client must come from the same network.
        model: ModelKey,
        wanted: Wanted,
        /// What `job_info` shows as its data set.
        title: String,
        inputs: Vec<UploadedFile>,
        /// The coordinator chooses it.
        batch: u32,
        at: WallTime,
    },
    /// The client of an attended job needs it no more.
    Finish(JobId),
    CancelAll,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accuracy {
    /// Rows with the right label.
    pub right: u64,
    /// Rows whose right label is known. Rows with an error count too.
    pub labelled: u64,
}

impl Accuracy {
    /// The share of right answers, 0 to 1. `None` if no right label is known.
    pub fn share(self) -> Option<f64> {
        (self.labelled > 0).then(|| self.right as f64 / self.labelled as f64)
    }
}

/// What a user may do with a job that has not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobControl {
    /// Assigns no more of its tasks. Running tasks are finished.
    Pause,
    Resume,
    /// Ends the job. Its result file has the rows that exist.
    Cancel,
    /// Changes the job's share of the cluster.
    Weight(u32),
}

/// Identifies one assignment of a task to a node. It is unique in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AssignmentId {
    /// Term of the leader that made it. A worker refuses a lower term than it knows.
    pub term: Term,
    pub counter: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedInput {
    /// Index of the input in the job.
    pub index: u32,
    pub blob: Blob,
    /// Live members that hold the blob, as indices into [`Assignment::holders`]. The worker reads
    /// from its own disk first.
    pub sources: Vec<u16>,
}

/// Inputs that the worker will probably get as its next task, so that it can prefetch them. Another
/// node may get them instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hint {
    pub model: ModelKey,
    pub inputs: Vec<AssignedInput>,
}

/// The end of a task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskResult {
    pub id: AssignmentId,
    /// One for each input of the assignment, by the inputs' indices in the job.
    pub rows: Vec<(u32, Outcome)>,
    /// How long the task waited for files from other nodes.
    pub waited: Duration,
}

/// A task for one node. The node accepts it only while it is idle, and only with its current token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub id: AssignmentId,
    /// From [`WorkerStatus::token`].
    pub token: u64,
    pub job: JobId,
    pub model: ModelKey,
    pub wanted: Wanted,
    /// At most the job's batch size.
    pub inputs: Vec<AssignedInput>,
    /// Only hints that the worker has not got before.
    pub hints: Vec<Hint>,
    /// The members that hold the inputs and those of the hints.
    pub holders: Vec<Member>,
}

/// The state of a worker. The leader gets it when it changes, and every half second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    /// The highest leader's term that the worker has seen.
    pub term: Term,
    /// The next assignment must have this number. It grows with each result, so that a late or
    /// repeated assignment is refused.
    pub token: u64,
    /// The running task: its assignment, its job and the indices of its inputs.
    pub running: Option<(AssignmentId, JobId, Vec<u32>)>,
    /// The loaded models.
    pub models: BTreeSet<ModelKey>,
    pub failed_models: BTreeMap<ModelKey, LoadFailure>,
    /// Images that the node computes at once. A smaller task leaves a part of the machine idle.
    pub images: u16,
}

/// Why a node has not loaded a model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoadFailure {
    /// Its files could not be read now. Their holders may come back.
    Unread(String),
    /// The model was refused, and probably will be again.
    Refused(String),
}

impl LoadFailure {
    pub fn reason(&self) -> &str {
        match self {
            LoadFailure::Unread(reason) | LoadFailure::Refused(reason) => reason,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub status: WorkerStatus,
    /// Of the task that has ended since the last report.
    pub result: Option<TaskResult>,
}

/// Messages between the leader and the workers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ScheduleMessage {
    /// To a worker. Repeated until the worker's status shows the task.
    Assign(Assignment),
    /// To the leader.
    Report(Report),
}

/// A published model, and where a node can read its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelFiles {
    pub name: String,
    pub digest: Digest,
    pub manifest: Located,
    pub weights: Located,
}

impl ModelFiles {
    pub fn key(&self) -> ModelKey {
        (self.name.clone(), self.digest)
    }
}
