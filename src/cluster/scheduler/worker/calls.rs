//! Remembers for which inputs the driver has [calls](dlc_types::calls), so that a call
//! is given up as soon as its input has left the node's lease. A queued call then costs nothing.

use std::collections::BTreeMap;

use dlc_types::model::ModelKey;
use dlc_types::{InputSet, JobId};

/// The inputs that await their answers on this node. The driver knows a job's calls by the job's
/// model, which no other job has.
#[derive(Clone, Debug, Default)]
pub(super) struct OpenCalls(BTreeMap<(JobId, ModelKey), InputSet>);

impl OpenCalls {
    /// Records that a task has ended the calls of its `inputs`, apart from the `unfinished` ones.
    /// Returns all inputs of the job that now have a call.
    pub(super) fn end_task(
        &mut self,
        job: JobId,
        model: &ModelKey,
        inputs: &InputSet,
        unfinished: &InputSet,
    ) -> InputSet {
        let open = self.0.entry((job, model.clone())).or_default();
        open.subtract(inputs);
        open.add(unfinished);
        open.clone()
    }

    /// Forgets and returns some calls whose inputs the node no longer owns. `owned` returns the
    /// inputs of a job's lease.
    pub(super) fn take_abandoned<'a>(
        &mut self,
        owned: impl Fn(JobId) -> Option<&'a InputSet>,
    ) -> Option<(ModelKey, InputSet)> {
        self.0.retain(|_, open| !open.is_empty());
        for ((job, model), open) in &mut self.0 {
            let abandoned = owned(*job).map_or_else(|| open.clone(), |owned| open.without(owned));
            if !abandoned.is_empty() {
                open.subtract(&abandoned);
                return Some((model.clone(), abandoned));
            }
        }
        None
    }
}
