//! Keeps partly processed images between two tasks of a job. An image can have more tiles or crops
//! than the model can process within one task's time slice.
//!
//! This is only a cache: an image that is missing from it is read again, and starts over.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::scheduler::leases::InputRef;
use dlc_messages::scheduler::task::{Task, TaskInput};
use dlc_predictor::decoder::Prepared;
use dlc_types::job::OutputSpec;
use dlc_types::model::ModelKey;
use dlc_types::{JobId, Time};
use parking_lot::Mutex;

/// How long an image with unprocessed tiles or crops stays in memory. The next task normally
/// follows within seconds, so after this time the job has probably ended or is paused.
const LIFETIME: Duration = Duration::from_secs(120);

/// The properties of a task that a later task must share to continue with the remaining tiles or
/// crops of its images. Comparing job ids is not enough, because an id can be reused after the
/// `rebuild` command.
pub(crate) struct Resumption {
    model: ModelKey,
    output: OutputSpec,
    inputs: BTreeMap<u32, InputRef>,
}

impl Resumption {
    /// Captures the properties of a task. Returns `None` if the task has neither tiles nor crops,
    /// and so never leaves an image unfinished.
    pub(crate) fn of(Task { model, output, inputs, .. }: &Task) -> Option<Resumption> {
        if output.tiling.is_none() && output.each_box.is_none() {
            return None;
        }
        let inputs = inputs.iter().map(|input| (input.index, input.content.clone())).collect();
        Some(Resumption { model: model.clone(), output: output.clone(), inputs })
    }

    fn can_resume(&self, input: &TaskInput) -> bool {
        // A canary is reread to test that the storage works, so it must bypass the cache.
        let is_canary = matches!(&input.content, InputRef::Shared(file) if file.is_canary);
        !is_canary && self.inputs.get(&input.index) == Some(&input.content)
    }
}

struct Entry {
    task: Resumption,
    images: BTreeMap<u32, Prepared>,
    expiry: Time,
}

/// For each job, the images that still had tiles or crops left after its most recent task on this
/// node.
#[derive(Default)]
pub(crate) struct UnfinishedImages(Mutex<BTreeMap<JobId, Entry>>);

impl UnfinishedImages {
    pub(crate) fn keep(
        &self,
        now: Time,
        job: JobId,
        task: Resumption,
        images: Vec<(u32, Prepared)>,
    ) {
        let entry = Entry { task, images: images.into_iter().collect(), expiry: now + LIFETIME };
        self.0.lock().insert(job, entry);
    }

    /// Returns the images of `assignment` whose tiles or crops an earlier task has left unfinished,
    /// by input index. Removes their inputs from `assignment`, so that they are not read again. The
    /// job's other cached images are dropped.
    pub(crate) fn resume(&self, assignment: &mut Task) -> BTreeMap<u32, Prepared> {
        let entry = self.0.lock().remove(&assignment.job);
        // Drop the images of ended jobs now, because this task may need their memory.
        self.0.lock().retain(|job, _| assignment.unfinished_jobs.contains(job));
        let Some(Entry { task, mut images, .. }) = entry else { return BTreeMap::new() };
        if task.model != assignment.model || task.output != assignment.output {
            return BTreeMap::new();
        }
        let mut resumed = BTreeMap::new();
        for input in assignment.inputs.iter().filter(|input| task.can_resume(input)) {
            if let Some(image) = images.remove(&input.index) {
                resumed.insert(input.index, image);
            }
        }
        assignment.inputs.retain(|input| !resumed.contains_key(&input.index));
        resumed
    }

    pub(crate) fn drop_expired(&self, now: Time) {
        self.0.lock().retain(|_, entry| now < entry.expiry);
    }
}
