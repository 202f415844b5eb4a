//! Keeps jobs fair while their models load (guarantee P9).
//!
//! A node that had only the fast model of two jobs would compute thousands of that job's rows, while
//! the other job got none. So a node takes no task while it loads the model of a running job. That
//! is a *load wait*. The nodes that have all models go on, and serve all jobs fairly.
//!
//! A load is *overdue* once it has failed, or has taken [`LOAD_WAIT_MAX`]. The node then works for
//! the other jobs, and does not wait again when it retries the load.
//!
//! The leader and the node both time the wait. The leader must, because it knows of a job before the
//! node does. The node reports its overdue loads, so that a new leader does not wait for them again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::model::ModelKey;
use dlc_protocol::types::Time;

/// The longest load wait. With the delay of a report, other jobs are held up for less than 10 s.
pub(crate) const LOAD_WAIT_MAX: Duration = Duration::from_secs(9);

/// The models that one node needs and lacks, each with the time at which its load is overdue.
#[derive(Clone, Debug, Default)]
pub(crate) struct MissingModels(BTreeMap<ModelKey, Time>);

impl MissingModels {
    /// Replaces the missing models. The wait for a model that was missing before does not restart.
    pub(crate) fn update(&mut self, now: Time, models: impl Iterator<Item = ModelKey>) {
        let earlier = std::mem::take(&mut self.0);
        for model in models {
            let deadline = earlier.get(&model).copied().unwrap_or(now + LOAD_WAIT_MAX);
            self.0.insert(model, deadline);
        }
    }

    /// Makes the load of `model` overdue, if the model is missing.
    pub(crate) fn stop_waiting(&mut self, model: &ModelKey) {
        if let Some(deadline) = self.0.get_mut(model) {
            *deadline = Time(0);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the model whose wait ends last, and the time of that end. Returns `None` if the node
    /// waits for no model.
    pub(crate) fn longest_wait(&self, now: Time) -> Option<(&ModelKey, Time)> {
        let (model, deadline) = self.0.iter().max_by_key(|(_, deadline)| **deadline)?;
        (now < *deadline).then_some((model, *deadline))
    }

    /// Returns the models whose loads are overdue.
    pub(crate) fn overdue(&self, now: Time) -> BTreeSet<ModelKey> {
        let overdue = self.0.iter().filter(|(_, deadline)| **deadline <= now);
        overdue.map(|(model, _)| model.clone()).collect()
    }
}
