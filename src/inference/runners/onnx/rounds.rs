//! Divides a [round](crate::runner) into batches, and spreads them over the compute threads.

use std::ops::{Range, RangeInclusive};

use dlc_image::InputImage;
use dlc_model::backend::BackendError;
use dlc_model::manifest::InputSpec;
use parking_lot::Mutex;
use rayon::prelude::*;

use super::signature::Signature;
use crate::runner::{Images, OutputBatch, Readiness};

/// Lower bound on the preferred number of images per thread in one request. The threads wait for
/// each other at the end of a request, so small requests waste time.
const ROUND_IMAGES_PER_THREAD_MIN: usize = 8;
const ROUND_IMAGES_PER_THREAD_MAX: usize = 128;
/// The preferred size of the decoded images per thread in one request, in bytes.
const ROUND_BYTES_PER_THREAD: usize = 4 << 20;

/// Guided self-scheduling: each batch takes a share of the remaining images. Batches thus shrink,
/// so that all threads finish at about the same time.
pub(super) struct Schedule {
    pub(super) threads: usize,
    /// Each batch takes 1 / `shares` of the remaining images.
    pub(super) shares: usize,
    pub(super) batch_sizes: RangeInclusive<usize>,
}

impl Schedule {
    /// Calls `run_batch` for each batch of `images`, and returns the outputs in the images' order.
    pub(super) fn run(
        &self,
        images: Images,
        run_batch: impl Fn(&[InputImage]) -> Result<OutputBatch, BackendError> + Sync,
    ) -> Result<Vec<OutputBatch>, BackendError> {
        let taken = Mutex::new(0);
        let next_batch = || -> Option<Range<usize>> {
            let mut taken = taken.lock();
            let remaining = images.list.len() - *taken;
            if remaining == 0 {
                return None;
            }
            let (size_min, size_max) = self.batch_sizes.clone().into_inner();
            let batch = images.batch(*taken, (remaining / self.shares).clamp(size_min, size_max));
            *taken = batch.end;
            Some(batch)
        };
        let run = |range: Range<usize>| Ok((range.start, run_batch(&images.list[range])?));
        let compute = |_| std::iter::from_fn(next_batch).map(run).collect();
        let batches: Result<Vec<Vec<_>>, BackendError> =
            (0..self.threads).into_par_iter().with_max_len(1).map(compute).collect();
        let mut batches = Vec::from_iter(batches?.into_iter().flatten());
        batches.sort_by_key(|(start, _)| *start);
        Ok(batches.into_iter().map(|(_, batch)| batch).collect())
    }
}

/// Returns the preferred size of a round for a model on the CPU.
pub(super) fn readiness(input: &InputSpec, signature: &Signature) -> Readiness {
    let by_bytes = ROUND_BYTES_PER_THREAD / InputImage::decoded_bytes_max(input);
    let per_thread = by_bytes.clamp(ROUND_IMAGES_PER_THREAD_MIN, ROUND_IMAGES_PER_THREAD_MAX);
    let per_thread = per_thread.next_multiple_of(signature.fixed_batch.unwrap_or(1));
    Readiness { round_images: per_thread * rayon::current_num_threads(), operators: None }
}
