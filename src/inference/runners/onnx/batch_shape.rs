//! Chooses the size of each batch on a GPU.
//!
//! cuDNN plans all its kernels again whenever the size changes, which takes far longer than a
//! batch. So a smaller batch is padded to the size of the one before. The size shrinks once the
//! padding has wasted more time than a new plan takes, as in the ski rental problem.

use std::time::{Duration, Instant};

/// The size shrinks after the small batches in a row have wasted this much time.
const WASTE_MAX: Duration = Duration::from_secs(1);
/// How long a shortage of memory limits the batches. Another process may have caused it.
const SHORTAGE_TIME: Duration = Duration::from_secs(30);

pub(super) struct BatchShape {
    size_max: usize,
    /// The size for which the kernels are planned.
    planned: usize,
    waste: Duration,
    /// The limit after a batch has run out of memory, and when that limit ends.
    shortage: Option<(usize, Instant)>,
}

impl BatchShape {
    pub(super) fn new(size_max: usize) -> BatchShape {
        BatchShape { size_max, planned: size_max, waste: Duration::ZERO, shortage: None }
    }

    /// Returns the most images that a batch may have.
    pub(super) fn limit(&self, now: Instant) -> usize {
        self.shortage.filter(|(_, end)| now < *end).map_or(self.size_max, |(limit, _)| limit)
    }

    /// Returns the size to which a batch of `count` images is padded.
    pub(super) fn pad(&mut self, count: usize, now: Instant) -> usize {
        if count > self.planned || self.waste > WASTE_MAX {
            self.planned = count.next_power_of_two();
            self.waste = Duration::ZERO;
        }
        self.planned = self.planned.min(self.limit(now)).max(count);
        self.planned
    }

    /// Records that a batch of `count` images, padded to `size`, has taken this `time`.
    pub(super) fn record(&mut self, count: usize, size: usize, time: Duration) {
        match size.saturating_sub(count.next_power_of_two()) {
            0 => self.waste = Duration::ZERO,
            needless => self.waste += time.mul_f64(needless as f64 / size as f64),
        }
    }

    /// Records that a batch of this `size` has run out of memory.
    pub(super) fn record_shortage(&mut self, size: usize, now: Instant) {
        self.shortage = Some((self.limit(now).min(size / 2).max(1), now + SHORTAGE_TIME));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs batches of these `counts`, each for 300 ms, and returns their padded sizes.
    fn run(shape: &mut BatchShape, counts: &[usize], now: Instant) -> Vec<usize> {
        let mut sizes = Vec::new();
        for &count in counts {
            let size = shape.pad(count, now);
            shape.record(count, size, Duration::from_millis(300));
            sizes.push(size);
        }
        sizes
    }

    #[test]
    fn only_many_small_batches_in_a_row_change_the_size() {
        let now = Instant::now();
        let mut shape = BatchShape::new(256);
        assert_eq!(run(&mut shape, &[3, 3, 3, 200, 3, 3, 3, 256], now), [256; 8]);
        assert_eq!(run(&mut shape, &[3, 3, 3, 3, 3, 4, 100], now), [256, 256, 256, 256, 4, 4, 128]);
    }

    #[test]
    fn batches_grow_again_after_a_shortage_of_memory() {
        let now = Instant::now();
        let mut shape = BatchShape::new(256);
        shape.record_shortage(256, now);
        assert_eq!((shape.limit(now), shape.pad(5, now)), (128, 128));
        let later = now + SHORTAGE_TIME;
        assert_eq!((shape.limit(later), shape.pad(256, later)), (256, 256));
    }
}
