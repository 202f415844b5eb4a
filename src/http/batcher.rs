//! Dynamic batching: concurrent requests with the same key share one computation.
//!
//! There is no timer. Requests that arrive while a batch runs are queued, and form the next batch.

use std::sync::{Arc, Weak};

use crossbeam_channel::{Sender, TryRecvError, bounded};
use parking_lot::Mutex;

/// Batches inputs of type `I` by a key `K`. All requests of a batch receive the same result `R`.
pub(crate) struct Batcher<K, I, R> {
    /// One queue for each key that has requests in flight.
    queues: Mutex<Vec<Weak<Queue<K, I, R>>>>,
}

struct Queue<K, I, R> {
    key: K,
    next_batch: Mutex<Batch<I, R>>,
    /// Held while a batch runs.
    running: Mutex<()>,
}

struct Batch<I, R> {
    inputs: Vec<I>,
    waiters: Vec<Sender<R>>,
}

impl<I, R> Default for Batch<I, R> {
    fn default() -> Self {
        Batch { inputs: Vec::new(), waiters: Vec::new() }
    }
}

impl<K: Clone + PartialEq, I, R: Clone> Batcher<K, I, R> {
    /// Creates a batcher without requests.
    pub(crate) fn new() -> Self {
        Batcher { queues: Mutex::default() }
    }

    /// Blocks until a batch that contains `input` has run, and returns its result. The first
    /// request to acquire the lock calls its `run` on behalf of all queued requests.
    ///
    /// Returns `None` if another request panicked while it ran the batch.
    pub(crate) fn submit(&self, key: &K, input: I, run: impl FnOnce(Vec<I>) -> R) -> Option<R> {
        let queue = self.queue_for(key);
        let (sender, receiver) = bounded(1);
        {
            let mut batch = queue.next_batch.lock();
            batch.inputs.push(input);
            batch.waiters.push(sender);
        }
        let _running = queue.running.lock();
        match receiver.try_recv() {
            Ok(result) => Some(result),
            Err(TryRecvError::Disconnected) => None,
            Err(TryRecvError::Empty) => {
                let batch = std::mem::take(&mut *queue.next_batch.lock());
                let result = run(batch.inputs);
                batch.waiters.iter().for_each(|waiter| drop(waiter.send(result.clone())));
                Some(result)
            }
        }
    }

    fn queue_for(&self, key: &K) -> Arc<Queue<K, I, R>> {
        let mut queues = self.queues.lock();
        queues.retain(|queue| queue.strong_count() > 0);
        let existing = queues.iter().filter_map(Weak::upgrade).find(|queue| queue.key == *key);
        existing.unwrap_or_else(|| {
            let queue = Arc::new(Queue {
                key: key.clone(),
                next_batch: Mutex::default(),
                running: Mutex::default(),
            });
            queues.push(Arc::downgrade(&queue));
            queue
        })
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// Queues two requests while a batch runs, and returns what each of them got.
    fn submit_two(run: fn(Vec<u32>) -> u32) -> [thread::Result<Option<u32>>; 2] {
        let batcher = &Batcher::new();
        let queue = batcher.queue_for(&"key");
        thread::scope(|scope| {
            let running = queue.running.lock();
            let requests =
                [1, 2].map(|input| scope.spawn(move || batcher.submit(&"key", input, run)));
            while queue.next_batch.lock().waiters.len() < 2 {
                thread::yield_now();
            }
            drop(running);
            requests.map(|request| request.join())
        })
    }

    #[test]
    fn queued_requests_share_a_batch() {
        let results = submit_two(|inputs| inputs.iter().sum());
        assert_eq!(results.map(Result::unwrap), [Some(3), Some(3)]);
    }

    #[test]
    fn a_panic_does_not_spread_to_the_other_requests() {
        let results = submit_two(|_| panic!("the batch fails"));
        assert_eq!(results.into_iter().flatten().collect::<Vec<_>>(), [None]);
    }
}
