//! Summarizes which inputs of a task a model has seen as nearly black, for the log.

use std::collections::BTreeSet;

use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::TwelveBitImages;

use crate::Scheduler;
use crate::jobs::Job;

impl Scheduler {
    /// Counts the accepted `rows` of a task whose inputs the worker has `reported`. There is an
    /// example only while `job` has none.
    pub(crate) fn count_twelve_bit(
        &self,
        job: &Job,
        rows: &[(u32, Outcome)],
        reported: &BTreeSet<u32>,
    ) -> TwelveBitImages {
        let rows = Vec::from_iter(rows.iter().filter(|(input, _)| reported.contains(input)));
        let lacks_example = !job.is_ephemeral() && job.twelve_bit_images.example.is_none();
        let example = rows.first().filter(|_| lacks_example).and_then(|(input, outcome)| {
            let pages = &self.files.get(&job.id)?.pages;
            let is_loaded = pages.has(job, &job.page_of(*input));
            is_loaded.then(|| pages.row(job, *input, outcome.clone()).file)
        });
        TwelveBitImages { count: rows.len() as u64, example }
    }
}
