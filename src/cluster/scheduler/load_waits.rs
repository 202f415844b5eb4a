//! Keeps jobs fair while their models load (guarantee P9).
//!
//! A node that had only the fast model of two jobs would compute thousands of that job's rows,
//! while the other job got none. So a node takes no task while it loads the model of a running job.
//! That is a *load wait*. The nodes that have all models go on, and serve all jobs fairly.
//!
//! A load is *overdue* once it has failed, or has taken [`LOAD_WAIT_MAX`]. The node then works for
//! the other jobs, and does not wait again when it retries the load. If a runner dies, the new load
//! gets only what is left of that time, so that a model which keeps crashing cannot starve other
//! jobs.
//!
//! The leader and the node both time the wait. The leader must, because it knows of a job before
//! the node does. The node reports its overdue loads, so that a new leader does not wait for them
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::scheduler::ModelPlacement;
use dlc_types::Time;
use dlc_types::model::ModelKey;

/// The longest load wait. With the delay of a report, other jobs are held up for less than 10 s.
pub(crate) const LOAD_WAIT_MAX: Duration = Duration::from_secs(9);

/// How much longer one node may wait for each model that its jobs need.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadWaits(BTreeMap<ModelKey, Wait>);

#[derive(Clone, Copy, Debug)]
enum Wait {
    /// The model is missing, and its load is overdue from this time on.
    Until(Time),
    /// The model is loaded, and this much time is left for loading it again.
    Left(Duration),
}

impl LoadWaits {
    /// Begins and ends the waits for the `needed` models, and forgets all other models.
    pub(crate) fn update(
        &mut self,
        now: Time,
        needed: BTreeSet<&ModelKey>,
        loaded: &BTreeMap<ModelKey, ModelPlacement>,
    ) {
        self.0.retain(|model, _| needed.contains(model));
        for model in needed {
            let left = match self.0.get(model) {
                Some(Wait::Until(end)) => end.since(now),
                Some(Wait::Left(left)) => *left,
                None => LOAD_WAIT_MAX,
            };
            let wait =
                if loaded.contains_key(model) { Wait::Left(left) } else { Wait::Until(now + left) };
            self.0.insert(model.clone(), wait);
        }
    }

    /// Makes the load of `model` overdue, if the model is missing.
    pub(crate) fn stop_waiting(&mut self, model: &ModelKey) {
        if let Some(Wait::Until(end)) = self.0.get_mut(model) {
            *end = Time(0);
        }
    }

    /// Iterates over the missing models, each with the time from which its load is overdue.
    pub(crate) fn missing(&self) -> impl Iterator<Item = (&ModelKey, Time)> {
        self.0.iter().filter_map(|(model, wait)| match wait {
            Wait::Until(end) => Some((model, *end)),
            Wait::Left(_) => None,
        })
    }

    /// Returns the model whose wait ends last, and the time of that end. Returns `None` if the node
    /// waits for no model.
    pub(crate) fn longest(&self, now: Time) -> Option<(&ModelKey, Time)> {
        self.missing().filter(|(_, end)| now < *end).max_by_key(|(_, end)| *end)
    }

    /// Returns the models whose loads are overdue.
    pub(crate) fn overdue(&self, now: Time) -> BTreeSet<ModelKey> {
        self.missing().filter(|(_, end)| *end <= now).map(|(model, _)| model.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loads_of_a_model_that_keeps_crashing_share_one_wait() {
        let model = test_fixtures::model("fragile").key();
        let at = |seconds| Time(0) + Duration::from_secs(seconds);
        let mut waits = LoadWaits::default();
        // Each load takes 5 s.
        for (start, expected_end) in [(0, Some(9)), (20, Some(24)), (40, None)] {
            waits.update(at(start), [&model].into(), &BTreeMap::new());
            assert_eq!(waits.longest(at(start)).map(|(_, end)| end), expected_end.map(at));
            waits.update(
                at(start + 5),
                [&model].into(),
                &[(model.clone(), ModelPlacement::on("the CPU"))].into(),
            );
        }
        // The job ends, and a later job gets a wait of its own.
        waits.update(at(50), BTreeSet::new(), &BTreeMap::new());
        waits.update(at(200), [&model].into(), &BTreeMap::new());
        assert_eq!(waits.longest(at(200)), Some((&model, at(209))));
    }
}
