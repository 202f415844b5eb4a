//! Works on several files at once, and keeps the work that has succeeded if an access fails.

use std::collections::VecDeque;

use crate::environment::{Environment, Task};
use crate::error::WriteError;

/// The environment of one step of a writer, and how many accesses the step may make at once.
#[derive(Clone, Copy)]
pub(crate) struct Batches<'a> {
    environment: &'a dyn Environment,
    size_max: usize,
}

impl<'a> Batches<'a> {
    pub(crate) fn new(environment: &'a dyn Environment, size_max: usize) -> Batches<'a> {
        assert!(size_max > 0, "a step must be able to make progress");
        Batches { environment, size_max }
    }

    pub(crate) fn environment(self) -> &'a dyn Environment {
        self.environment
    }

    pub(crate) fn size_max(self) -> usize {
        self.size_max
    }

    /// Returns batches that have at most `size` items, and at least one item.
    pub(crate) fn limit(self, size: usize) -> Batches<'a> {
        Batches { size_max: size.clamp(1, self.size_max), ..self }
    }

    /// Calls `work` for all `items` at once, and returns the results in order.
    pub(crate) fn map<T: Sync, R: Send>(
        self,
        items: &[T],
        work: impl Fn(&T) -> R + Sync,
    ) -> Vec<R> {
        let mut results = Vec::from_iter(items.iter().map(|_| None));
        let mut tasks: Vec<Task> = Vec::new();
        let work = &work;
        for (item, result) in items.iter().zip(&mut results) {
            tasks.push(Box::new(move || *result = Some(work(item))));
        }
        self.environment.run_concurrently(tasks);
        results.into_iter().map(|result| result.expect("each task has run")).collect()
    }

    /// Calls `access` for the first items of `queue` at once, and moves them to `done` with their
    /// results. The items whose access has failed stay at the front of `queue`.
    pub(crate) fn run<T: Sync, R: Send>(
        self,
        queue: &mut VecDeque<T>,
        done: &mut Vec<(T, R)>,
        access: impl Fn(&T) -> Result<R, WriteError> + Sync,
    ) -> Result<(), WriteError> {
        let batch = Vec::from_iter(queue.drain(..queue.len().min(self.size_max)));
        let results = self.map(&batch, access);
        let mut failed = Vec::new();
        let mut errors = Vec::new();
        for (item, result) in batch.into_iter().zip(results) {
            match result {
                Ok(result) => done.push((item, result)),
                Err(error) => {
                    failed.push(item);
                    errors.push(error);
                }
            }
        }
        for item in failed.into_iter().rev() {
            queue.push_front(item);
        }
        // A lasting error is reported first, because repeating the step would not help.
        errors.into_iter().min_by_key(WriteError::is_transient).map_or(Ok(()), Err)
    }
}
