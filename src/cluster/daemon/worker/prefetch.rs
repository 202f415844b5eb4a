//! A bounded cache of inputs that the `preprocess` thread reads and decodes ahead of their tasks.
//!
//! Each task names the inputs that this node is likely to get next: see [`Task::prefetches`].

use std::collections::VecDeque;
use std::time::Duration;

use dlc_messages::scheduler::leases::InputRef;
use dlc_messages::scheduler::task::{Task, TaskInput};
use dlc_predictor::Lookahead;
use dlc_predictor::decoder::Prepared;
use dlc_types::Time;

use super::inputs::{InputKey, Preparation, batch_length};

/// Maximum number of queued inputs. Further inputs are ignored.
const PENDING_MAX: usize = 8_192;
/// When the cache is full, decoded and queued inputs older than this are dropped: their job has
/// ended, or other nodes have processed them. With two jobs, an input may wait for four tasks of a
/// second each.
const STALE_AFTER: Duration = Duration::from_secs(6);

#[derive(Default)]
pub(crate) struct Prefetcher {
    decoded: Lookahead<InputKey>,
    pending: VecDeque<QueuedInput>,
}

struct QueuedInput {
    preparation: Preparation,
    input: TaskInput,
    received: Time,
}

impl QueuedInput {
    fn is_shared(&self) -> bool {
        matches!(self.input.content, InputRef::Shared(_))
    }
}

impl Prefetcher {
    /// Returns whether there is nothing to prefetch.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether the next batch is in a share. Such reads are asynchronous, whereas reads
    /// from SDFS block the caller.
    pub(crate) fn is_next_shared(&self) -> bool {
        self.pending.front().is_some_and(QueuedInput::is_shared)
    }

    /// Moves the prefetch requests of `assignment` into the queue, up to [`PENDING_MAX`] inputs.
    pub(crate) fn enqueue(&mut self, assignment: &mut Task, now: Time) {
        for queued in std::mem::take(&mut assignment.prefetches) {
            let preparation = Preparation { model: queued.model, decoding: queued.decoding };
            for input in queued.inputs {
                if self.pending.len() >= PENDING_MAX {
                    return;
                }
                self.pending.push_back(QueuedInput {
                    preparation: preparation.clone(),
                    input,
                    received: now,
                });
            }
        }
    }

    /// Removes and returns a cached input.
    pub(crate) fn take(&mut self, key: &InputKey) -> Option<Prepared> {
        self.decoded.take(key)
    }

    /// Drops the queued inputs that the current task reads itself, so that they are not read twice.
    pub(crate) fn cancel(&mut self, is_read: impl Fn(&InputKey) -> bool) {
        self.pending.retain(|queued| !is_read(&queued.preparation.key(&queued.input)));
    }

    /// Dequeues the next batch to prefetch. Returns `None` if the queue is empty, or the cache
    /// holds at least `capacity` bytes. Inputs that are still being read or decoded are not
    /// counted.
    pub(crate) fn next_batch(
        &mut self,
        now: Time,
        capacity: usize,
    ) -> Option<(Preparation, Vec<TaskInput>)> {
        if self.decoded.bytes() >= capacity && !self.is_idle() {
            self.drop_stale(now);
        }
        if self.decoded.bytes() >= capacity {
            return None;
        }
        let first = self.pending.front()?;
        let preparation = first.preparation.clone();
        let is_alike = |queued: &&QueuedInput| {
            queued.preparation == preparation && queued.is_shared() == first.is_shared()
        };
        let count =
            batch_length(self.pending.iter().take_while(is_alike).map(|queued| &queued.input));
        Some((preparation, self.pending.drain(..count).map(|queued| queued.input).collect()))
    }

    fn drop_stale(&mut self, now: Time) {
        self.decoded.drop_expired(now);
        while self.pending.pop_front_if(|queued| queued.received + STALE_AFTER <= now).is_some() {}
    }

    /// Returns the unprocessed inputs of a batch to the front of the queue.
    pub(crate) fn requeue(&mut self, preparation: &Preparation, inputs: Vec<TaskInput>, now: Time) {
        for input in inputs.into_iter().rev() {
            self.pending.push_front(QueuedInput {
                preparation: preparation.clone(),
                input,
                received: now,
            });
        }
    }

    pub(crate) fn add_decoded(&mut self, key: InputKey, decoded_at: Time, decoded: Prepared) {
        self.decoded.insert(key, decoded, decoded_at + STALE_AFTER);
    }
}

#[cfg(test)]
mod tests {
    use dlc_image::InputSpec;
    use dlc_messages::scheduler::AssignmentId;
    use dlc_messages::scheduler::task::Prefetch;
    use dlc_types::job::Decoding;
    use dlc_types::model::ModelKey;
    use dlc_types::{Blob, Digest, JobId, Term};

    use super::*;
    use crate::worker::inputs::{BATCH_INPUTS_MAX, InputId};

    const CAPACITY: usize = 1 << 20;

    fn input(counter: u64) -> TaskInput {
        TaskInput {
            index: counter as u32,
            content: InputRef::Stored(Blob {
                id: test_fixtures::blob(1, counter),
                ..test_fixtures::inputs(1).remove(0)
            }),
            image: None,
            version: None,
            needs_digest: false,
            holders: Vec::new(),
        }
    }

    fn assignment(inputs: std::ops::Range<u64>) -> Task {
        let id = AssignmentId { term: Term(1), counter: 1 };
        Task {
            id,
            job: JobId(0),
            model: model(1),
            output: Default::default(),
            parameters: None,
            inputs: Vec::new(),
            prefetches: vec![Prefetch {
                model: model(1),
                decoding: Decoding::default(),
                inputs: inputs.map(input).collect(),
            }],
            isolates_decoder: false,
            unfinished_jobs: Vec::new(),
            canary: None,
            is_closing: false,
        }
    }

    fn second(n: u64) -> Time {
        Time(0) + Duration::from_secs(n)
    }

    /// Decodes each input of the next batch to `count` copies of its index.
    fn decode(prefetcher: &mut Prefetcher, now: Time, count: usize) {
        let (preparation, inputs) = prefetcher.next_batch(now, CAPACITY).expect("pending");
        for input in inputs {
            let InputId::Stored(blob) = InputId::from(&input) else { panic!("not stored") };
            let key = preparation.key(&input);
            let file = crate::tests::png(blob.counter as u8);
            let row =
                InputSpec { channels: 1, height: 1, width: count as u32, ..Default::default() };
            let prepared =
                dlc_predictor::decoder::decode(file, &row.clone().into()).expect("an image");
            prefetcher.add_decoded(key, now, prepared);
        }
    }

    fn model(byte: u8) -> ModelKey {
        ModelKey::new("lenet".parse().expect("a model name"), Digest([byte; 32]))
    }

    /// Takes these inputs, and returns the first element of each cache hit.
    fn take(prefetcher: &mut Prefetcher, model: &ModelKey, counters: &[u64]) -> Vec<Option<f32>> {
        let preparation = Preparation { model: model.clone(), decoding: Decoding::default() };
        let key = |counter: &u64| preparation.key(&input(*counter));
        let taken = counters.iter().map(|counter| prefetcher.take(&key(counter)));
        taken.map(|entry| Some(entry?.view?.image.bytes[0].into())).collect()
    }

    #[test]
    fn cache_hits_require_the_same_model() {
        let mut prefetcher = Prefetcher::default();
        prefetcher.enqueue(&mut assignment(0..4), second(0));
        decode(&mut prefetcher, second(0), 2);
        assert_eq!(take(&mut prefetcher, &model(2), &[0, 1]), [None, None]);
        let taken = take(&mut prefetcher, &model(1), &[3, 9, 0, 2]);
        assert_eq!(taken, [Some(3.0), None, Some(0.0), Some(2.0)]);
        assert_eq!(take(&mut prefetcher, &model(1), &[3, 1]), [None, Some(1.0)]);
        assert_eq!(prefetcher.decoded.bytes(), 0);
    }

    #[test]
    fn two_jobs_with_the_same_model_and_inputs_both_get_them() {
        let mut prefetcher = Prefetcher::default();
        prefetcher.enqueue(&mut assignment(0..2), second(0));
        prefetcher.enqueue(&mut assignment(0..2), second(0));
        decode(&mut prefetcher, second(0), 2);
        for _ in 0..2 {
            let taken = take(&mut prefetcher, &model(1), &[0, 1]);
            assert_eq!(taken, [Some(0.0), Some(1.0)]);
        }
        assert_eq!(prefetcher.decoded.bytes(), 0);
    }

    #[test]
    fn cache_miss_cancels_the_pending_prefetch() {
        let mut prefetcher = Prefetcher::default();
        let last = BATCH_INPUTS_MAX as u64;
        prefetcher.enqueue(&mut assignment(0..last + 1), second(0));
        decode(&mut prefetcher, second(0), 2);
        let taken = take(&mut prefetcher, &model(1), &[0, last]);
        assert_eq!(taken, [Some(0.0), None]);
        prefetcher.cancel(|key| key.id == InputId::from(&input(last)));
        assert!(prefetcher.is_idle());
    }

    #[test]
    fn memory_is_bounded_and_stale_inputs_are_dropped() {
        let mut prefetcher = Prefetcher::default();
        prefetcher.enqueue(&mut assignment(0..PENDING_MAX as u64 + 9), second(0));
        assert_eq!(prefetcher.pending.len(), PENDING_MAX);
        decode(&mut prefetcher, second(0), CAPACITY / BATCH_INPUTS_MAX);
        assert!(prefetcher.next_batch(second(5), CAPACITY).is_none() && !prefetcher.is_idle());
        prefetcher.enqueue(&mut assignment(9_000..9_003), second(5));
        assert_eq!(prefetcher.next_batch(second(6), CAPACITY).expect("room").1.len(), 3);
        assert_eq!(prefetcher.decoded.bytes(), 0);
        assert_eq!(take(&mut prefetcher, &model(1), &[0]), [None]);
    }
}
