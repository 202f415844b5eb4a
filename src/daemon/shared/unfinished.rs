//! Keeps the images that have more tiles or boxes than fit into one task, until their next task.
//!
//! It is only a cache: an image that is not here is read again, and starts over.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_predictor::decoder::Prepared;
use dlc_protocol::job::OutputSpec;
use dlc_protocol::leases::InputRef;
use dlc_protocol::model::ModelKey;
use dlc_protocol::task::{Task, TaskInput};
use dlc_protocol::types::{JobId, Time};
use parking_lot::Mutex;

/// The next task normally follows within seconds. After this time, the job has ended or is paused.
const LIFETIME: Duration = Duration::from_secs(120);

/// What a task must have in common with an earlier task to continue its images. The job's id would
/// not do, because `rebuild` can give it to another job.
pub(crate) struct Resumption {
    model: ModelKey,
    output: OutputSpec,
    inputs: BTreeMap<u32, InputRef>,
}

impl Resumption {
    /// Returns `None` for a task that has neither tiles nor crops.
    pub(crate) fn of(Task { model, output, inputs, .. }: &Task) -> Option<Resumption> {
        if output.tiling.is_none() && output.each_box.is_none() {
            return None;
        }
        let inputs = inputs.iter().map(|input| (input.index, input.content.clone())).collect();
        Some(Resumption { model: model.clone(), output: output.clone(), inputs })
    }

    fn has(&self, input: &TaskInput) -> bool {
        // A control shows that the source works, so it must be read each time.
        let is_control = matches!(&input.content, InputRef::Shared(file) if file.is_control);
        !is_control && self.inputs.get(&input.index) == Some(&input.content)
    }
}

struct Entry {
    task: Resumption,
    images: BTreeMap<u32, Prepared>,
    expiry: Time,
}

/// The unfinished images of the last task of each job.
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

    /// Removes the inputs from `assignment` that it continues, and returns their images. The job's
    /// other images are dropped.
    pub(crate) fn resume(&self, assignment: &mut Task) -> BTreeMap<u32, Prepared> {
        let entry = self.0.lock().remove(&assignment.job);
        // The images of a cancelled job may have the memory that this task needs.
        self.0.lock().retain(|job, _| assignment.unfinished_jobs.contains(job));
        let Some(Entry { task, mut images, .. }) = entry else { return BTreeMap::new() };
        if task.model != assignment.model || task.output != assignment.output {
            return BTreeMap::new();
        }
        let same = assignment.inputs.iter().filter(|input| task.has(input));
        let resumed =
            BTreeMap::from_iter(same.filter_map(|input| images.remove_entry(&input.index)));
        assignment.inputs.retain(|input| !resumed.contains_key(&input.index));
        resumed
    }

    pub(crate) fn drop_expired(&self, now: Time) {
        self.0.lock().retain(|_, entry| now < entry.expiry);
    }
}
