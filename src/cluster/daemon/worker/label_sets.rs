//! Caches the zero-shot labels of the jobs that this node has worked on recently.

use std::collections::VecDeque;
use std::sync::Arc;

use dlc_messages::scheduler::task::Task;
use dlc_model::postprocess::classification::LabelSet;
use dlc_types::{BlobId, FileName};

use crate::storage::reader::{ReadError, ReplicaReader};

/// Size limit of one label file, and of the whole cache, in bytes. 1,000 labels take 4 MiB.
const BYTES_MAX: u64 = 64 << 20;

/// Why a task cannot get the labels of its job.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LabelSetError {
    #[error("the labels of this job are no longer in SDFS ({0}): submit it again")]
    Missing(FileName),
    #[error("the labels of this job cannot be read: {0}")]
    Unreadable(#[from] ReadError),
    #[error("the labels of this job are invalid ({0}): submit it again")]
    Invalid(FileName),
}

struct Entry {
    blob: BlobId,
    bytes: u64,
    labels: Arc<LabelSet>,
}

/// A FIFO cache of parsed zero-shot label sets.
#[derive(Default)]
pub(crate) struct LabelSets(VecDeque<Entry>);

impl LabelSets {
    /// Returns the zero-shot labels of a task, reading them from SDFS unless they are cached.
    /// Returns `None` if the job uses the model's own classes.
    pub(crate) fn get(
        &mut self,
        reader: &mut ReplicaReader,
        assignment: &Task,
    ) -> Result<Option<Arc<LabelSet>>, LabelSetError> {
        // `parameters` names the SDFS file with the job's zero-shot labels and their linear head.
        let Some(file) = &assignment.output.parameters else {
            return Ok(None);
        };
        if let Some(entry) = self.0.iter().find(|entry| entry.blob == file.blob) {
            return Ok(Some(entry.labels.clone()));
        }
        let located = assignment.parameters.as_ref();
        let located = located.ok_or_else(|| LabelSetError::Missing(file.name.clone()))?;
        let labels = LabelSet::parse(&reader.read(located, BYTES_MAX)?);
        let labels = Arc::new(labels.ok_or_else(|| LabelSetError::Invalid(file.name.clone()))?);
        let bytes = located.blob.bytes;
        self.0.push_back(Entry { blob: file.blob, bytes, labels: labels.clone() });
        while self.0.iter().map(|entry| entry.bytes).sum::<u64>() > BYTES_MAX {
            self.0.pop_front();
        }
        Ok(Some(labels))
    }
}
