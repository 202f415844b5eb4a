//! Holds the images of this node's clients in memory, for workers to read.
//!
//! An image is dropped once the log shows that its row was delivered, or that its job is over. See
//! [`dlc_protocol::staging`] for the whole data path.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::client::{LEASE_TTL, Refusal};
use dlc_protocol::staging::{Exchange, StagedId, StagedImage};
use dlc_protocol::types::{JobId, Time};
use dlc_scheduler::jobs::Jobs;

/// Limits over all jobs. Further images are refused as busy (backpressure).
const BYTES_MAX: usize = 2 << 30;
const IMAGES_MAX: usize = 100_000;
/// A job's images are dropped after this long without an exchange, in case this node is cut off
/// from the log and never learns that the lease has expired.
const IDLE_MAX: Duration = LEASE_TTL.saturating_mul(2);

#[derive(Default)]
struct StagedJob {
    /// The number of images that were ever staged.
    count: u32,
    images: BTreeMap<u32, StagedImage>,
    /// The total size of `images`.
    bytes: usize,
    /// The job's row count when `images` was last pruned.
    row_count: u64,
    expires: Time,
}

/// The staged images of all jobs.
#[derive(Default)]
pub(crate) struct Staging {
    jobs: BTreeMap<JobId, StagedJob>,
}

impl Staging {
    /// Keeps the images of `exchange`, and returns the request to forward to the coordinator.
    ///
    /// # Errors
    /// [`Refusal::InputsLost`] if the job's earlier images were not staged in this process, or
    /// [`Refusal::Busy`] if there is no room for the new ones.
    pub(crate) fn add(&mut self, now: Time, exchange: Exchange) -> Result<Exchange, Refusal> {
        let Exchange { job, staged, images, cursor } = exchange;
        let known = self.jobs.get(&job).map_or(0, |staged| staged.count);
        let total = u32::try_from(staged as usize + images.len()).ok();
        let total = total.filter(|_| staged <= known).ok_or(Refusal::InputsLost(job))?;
        // A repeated request contains images that are already here.
        let new = images.get((known - staged) as usize..).unwrap_or_default();
        let new_bytes: usize = new.iter().map(|image| image.bytes.len()).sum();
        let held = || self.jobs.values();
        if held().map(|staged| staged.bytes).sum::<usize>() + new_bytes > BYTES_MAX
            || held().map(|staged| staged.images.len()).sum::<usize>() + new.len() > IMAGES_MAX
        {
            return Err(Refusal::Busy);
        }
        let record = self.jobs.entry(job).or_default();
        record.images.extend((known..total).zip(new.iter().cloned()));
        record.count = known.max(total);
        record.bytes += new_bytes;
        record.expires = now + IDLE_MAX;
        Ok(Exchange { job, staged: total, images: Vec::new(), cursor })
    }

    pub(crate) fn get(&self, id: StagedId) -> Option<&StagedImage> {
        self.jobs.get(&id.job)?.images.get(&id.index)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Drops the images that no task can need any more.
    pub(crate) fn prune(&mut self, now: Time, jobs: &Jobs) {
        self.jobs.retain(|id, record| now < record.expires && !jobs.is_over(*id));
        for (id, record) in &mut self.jobs {
            if let Some(job) = jobs.job(*id).filter(|job| job.row_count != record.row_count) {
                record.row_count = job.row_count;
                let done = record.images.extract_if(.., |index, _| job.has_row(*index));
                record.bytes -= done.map(|(_, image)| image.bytes.len()).sum::<usize>();
            }
        }
    }

    /// Returns when to call [`Staging::prune`] even if the log has not changed.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.jobs.values().map(|record| record.expires).min()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use dlc_protocol::job::{JobSpec, OutputSpec};
    use dlc_protocol::scheduler::{FinishedTask, JobControl, LoggedRow};
    use dlc_protocol::staging::{ImageEncoding, RowCursor};
    use dlc_protocol::types::WallTime;
    use dlc_scheduler::jobs::Inputs;
    use test_fixtures::{model, server};

    use super::*;

    const JOB: JobId = JobId(0);

    fn image(index: u32) -> StagedImage {
        StagedImage::new(ImageEncoding::File, &index.to_le_bytes())
    }

    /// Stages these inputs, and returns the number of inputs that the coordinator is told.
    fn add(staging: &mut Staging, inputs: Range<u32>) -> Result<u32, Refusal> {
        let staged = inputs.start;
        let images = inputs.map(image).collect();
        let exchange = Exchange { job: JOB, staged, images, cursor: RowCursor::default() };
        let forwarded = staging.add(Time(0), exchange)?;
        assert_eq!(forwarded.images, []);
        Ok(forwarded.staged)
    }

    fn held(staging: &Staging) -> Vec<u32> {
        let is_held =
            |&index: &u32| staging.get(StagedId { job: JOB, index }) == Some(&image(index));
        (0..9).filter(is_held).collect()
    }

    #[test]
    fn repeated_images_are_ignored_and_a_gap_is_refused() {
        let mut staging = Staging::default();
        assert_eq!(add(&mut staging, 2..2), Err(Refusal::InputsLost(JOB)), "after a restart");
        assert_eq!(add(&mut staging, 0..3), Ok(3));
        assert_eq!(add(&mut staging, 0..1), Ok(1));
        assert_eq!(add(&mut staging, 1..5), Ok(5));
        assert_eq!(add(&mut staging, 6..7), Err(Refusal::InputsLost(JOB)));
        assert_eq!(held(&staging), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn images_are_kept_until_their_rows_are_delivered_or_the_job_is_over() {
        let mut staging = Staging::default();
        let mut jobs = Jobs::default();
        add(&mut staging, 0..3).unwrap();
        staging.prune(Time(0), &jobs);
        assert_eq!(held(&staging), [0, 1, 2], "this node's log may lag");
        let inputs = Inputs::Staged { holder: None };
        let spec = JobSpec::ephemeral(model("lenet").key(), "", OutputSpec::default());
        jobs.submit(spec, model("lenet"), inputs, WallTime(0));
        jobs.add_inputs(JOB, &server(0), 3);
        let rows = vec![(1, LoggedRow::Delivered { is_error: false })];
        jobs.record_rows(&FinishedTask {
            job: JOB,
            node: server(0).node,
            elapsed: 0,
            stages: Default::default(),
            rows,
            twelve_bit_images: Default::default(),
            controls: Vec::new(),
        });
        staging.prune(Time(0), &jobs);
        assert_eq!(held(&staging), [0, 2]);
        jobs.control(JOB, JobControl::Cancel).unwrap();
        staging.prune(Time(0), &jobs);
        assert!(staging.is_empty());
    }

    #[test]
    fn a_full_node_takes_no_images_until_idle_ones_expire() {
        let mut staging = Staging::default();
        let full = IMAGES_MAX as u32;
        assert_eq!(add(&mut staging, 0..full), Ok(full));
        assert_eq!(add(&mut staging, full..full + 1), Err(Refusal::Busy));
        assert_eq!(add(&mut staging, full..full), Ok(full), "the client can still take rows");
        staging.prune(staging.poll_timeout().unwrap(), &Jobs::default());
        assert!(staging.is_empty());
    }
}
