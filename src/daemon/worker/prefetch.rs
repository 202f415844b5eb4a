//! A bounded cache of inputs that the `preprocess` thread reads and decodes ahead of their tasks.
//!
//! It is driven by the scheduler's hints, which list the inputs that this node is likely to be
//! assigned next.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dlc_protocol::model::ModelKey;
use dlc_protocol::scheduler::{AssignedInput, Assignment};
use dlc_protocol::types::Time;

use super::inputs::{InputId, InputKey, LocatedInput, Prepared};

/// Cache capacity in bytes: at least this much, and this much per compute thread. The inputs that
/// are being read and decoded may exceed it.
const DECODED_BYTES_MIN: usize = 64 << 20;
const DECODED_BYTES_PER_THREAD: usize = 10 << 20;
/// Maximum number of queued inputs. Further hints are ignored.
const PENDING_MAX: usize = 8_192;
/// Limits on one prefetch batch, in inputs and in bytes, to bound memory use. A batch may always
/// hold one input per compute thread.
const BATCH_INPUTS_MAX: usize = 64;
const BATCH_BYTES_MAX: u64 = 64 << 20;
/// When the cache is full, entries older than this are evicted: their job has ended, or other
/// nodes have processed them.
const STALE_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Prefetcher {
    /// Keyed by content, model digest and sequence number, with the time of decoding.
    /// An input hinted by two jobs with the same model is decoded and stored twice.
    decoded: BTreeMap<(InputKey, u64), (Time, Prepared)>,
    next_sequence: u64,
    decoded_bytes: usize,
    pending: VecDeque<(ModelKey, LocatedInput)>,
}

impl Prefetcher {
    /// Returns whether there is nothing to prefetch.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether the next batch is on a share, so that starting it does not block.
    pub(crate) fn is_next_shared(&self) -> bool {
        matches!(self.pending.front(), Some((_, LocatedInput::Shared(_))))
    }

    /// Moves the hints out of a task.
    pub(crate) fn add_hints(&mut self, assignment: &mut Assignment) {
        for hint in std::mem::take(&mut assignment.hints) {
            for input in &hint.inputs {
                if self.pending.len() >= PENDING_MAX {
                    return;
                }
                let input = LocatedInput::new(input, &assignment.holders);
                self.pending.push_back((hint.model.clone(), input));
            }
        }
    }

    /// Removes and returns the cached inputs of a task. Cache misses are dropped from the prefetch
    /// queue, because the task reads and decodes them itself.
    pub(crate) fn take(
        &mut self,
        model: &ModelKey,
        inputs: &[AssignedInput],
    ) -> Vec<Option<Prepared>> {
        let mut missing = BTreeSet::new();
        let take = |input: &AssignedInput| {
            let key = InputKey { id: InputId::from(&input.content), model: model.digest };
            let key_range = (key.clone(), 0)..=(key.clone(), u64::MAX);
            let first_key = self.decoded.range(key_range).next().map(|(key, _)| key.clone());
            let decoded = first_key.and_then(|key| self.decoded.remove(&key));
            let decoded = decoded.map(|(_, decoded)| decoded);
            match &decoded {
                Some(decoded) => self.decoded_bytes -= size_of_val(&decoded.tensor.values[..]),
                None => drop(missing.insert(key.id)),
            }
            decoded
        };
        let taken = inputs.iter().map(take).collect();
        let is_missing = |key: &ModelKey, id| missing.contains(&id) && key == model;
        self.pending.retain(|(model, input)| !is_missing(model, input.id()));
        taken
    }

    /// Returns the next batch to prefetch, and its model. If the cache is full, evicts stale
    /// entries, and clears the queue if that does not free enough space.
    pub(crate) fn next_batch(
        &mut self,
        now: Time,
        compute_threads: usize,
    ) -> Option<(ModelKey, Vec<LocatedInput>)> {
        let capacity = DECODED_BYTES_MIN.max(DECODED_BYTES_PER_THREAD * compute_threads);
        if self.decoded_bytes >= capacity {
            let is_stale =
                |_: &_, (decoded_at, _): &mut (Time, Prepared)| *decoded_at + STALE_AFTER <= now;
            let stale = self.decoded.extract_if(.., is_stale);
            let bytes = stale.map(|(_, (_, decoded))| size_of_val(&decoded.tensor.values[..]));
            self.decoded_bytes -= bytes.sum::<usize>();
        }
        if self.decoded_bytes >= capacity {
            self.pending.clear();
        }
        let model = self.pending.front()?.0.clone();
        let is_shared = self.is_next_shared();
        let mut bytes = 0;
        let fits_batch = |(index, (key, input)): &(usize, &(ModelKey, LocatedInput))| {
            // A staged image is smaller than its tensor, and reads in place have their own limit.
            if let LocatedInput::Stored(file) = input {
                bytes += file.blob.bytes;
            }
            let fits =
                *index < compute_threads || (*index < BATCH_INPUTS_MAX && bytes <= BATCH_BYTES_MAX);
            fits && *key == model && matches!(input, LocatedInput::Shared(_)) == is_shared
        };
        let pending = self.pending.iter().enumerate();
        let count = pending.take_while(fits_batch).count();
        let inputs = self.pending.drain(..count).map(|(_, input)| input);
        Some((model, inputs.collect()))
    }

    /// Returns the unprocessed inputs of a batch to the front of the queue.
    pub(crate) fn requeue(&mut self, model: &ModelKey, inputs: Vec<LocatedInput>) {
        for input in inputs.into_iter().rev() {
            self.pending.push_front((model.clone(), input));
        }
    }

    pub(crate) fn add_decoded(&mut self, key: InputKey, decoded_at: Time, decoded: Prepared) {
        self.decoded_bytes += size_of_val(&decoded.tensor.values[..]);
        self.decoded.insert((key, self.next_sequence), (decoded_at, decoded));
        self.next_sequence += 1;
    }
}

#[cfg(test)]
mod tests {
    use dlc_protocol::scheduler::{AssignmentId, InputRef, PrefetchHint};
    use dlc_protocol::staging::StagedId;
    use dlc_protocol::types::{Digest, JobId, Term};

    use super::*;

    fn input(counter: u64) -> AssignedInput {
        AssignedInput {
            index: counter as u32,
            content: InputRef::Staged(StagedId { job: JobId(0), index: counter as u32 }),
            sources: Vec::new(),
        }
    }

    fn assignment(inputs: std::ops::Range<u64>) -> Assignment {
        let id = AssignmentId { term: Term(1), counter: 1 };
        Assignment {
            id,
            token: 0,
            job: JobId(0),
            model: model(1),
            output: Default::default(),
            parameters: None,
            inputs: Vec::new(),
            hints: vec![PrefetchHint { model: model(1), inputs: inputs.map(input).collect() }],
            holders: Vec::new(),
            isolates_decoder: false,
        }
    }

    fn second(n: u64) -> Time {
        Time(0) + Duration::from_secs(n)
    }

    /// Decodes each input of the next batch to `count` copies of its index.
    fn decode(prefetcher: &mut Prefetcher, now: Time, count: usize) {
        let (model, inputs) = prefetcher.next_batch(now, 1).expect("pending");
        for input in inputs {
            let InputId::Staged(StagedId { index, .. }) = input.id() else { panic!("not staged") };
            let key = InputKey { id: input.id(), model: model.digest };
            let values = vec![index as f32; count];
            let tensor = dlc_model::tensor::InputTensor { height: 1, width: count as u32, values };
            let geometry = dlc_model::preprocess::Geometry::new(1, 1);
            prefetcher.add_decoded(key, now, Prepared { tensor, geometry, digest: None });
        }
    }

    fn model(byte: u8) -> ModelKey {
        ModelKey { name: "lenet".parse().expect("a model name"), digest: Digest([byte; 32]) }
    }

    /// Takes these inputs, and returns the first element of each cache hit.
    fn take(prefetcher: &mut Prefetcher, model: &ModelKey, counters: &[u64]) -> Vec<Option<f32>> {
        let inputs: Vec<AssignedInput> = counters.iter().map(|counter| input(*counter)).collect();
        let taken = prefetcher.take(model, &inputs).into_iter();
        taken.map(|it| it.map(|it| it.tensor.values[0])).collect()
    }

    #[test]
    fn cache_hits_require_the_same_model() {
        let mut prefetcher = Prefetcher::default();
        prefetcher.add_hints(&mut assignment(0..4));
        decode(&mut prefetcher, second(0), 2);
        assert_eq!(take(&mut prefetcher, &model(2), &[0, 1]), [None, None]);
        let taken = take(&mut prefetcher, &model(1), &[3, 9, 0, 2]);
        assert_eq!(taken, [Some(3.0), None, Some(0.0), Some(2.0)]);
        assert_eq!(take(&mut prefetcher, &model(1), &[3, 1]), [None, Some(1.0)]);
        assert_eq!(prefetcher.decoded_bytes, 0);
    }

    #[test]
    fn two_jobs_with_the_same_model_and_inputs_both_get_them() {
        let mut prefetcher = Prefetcher::default();
        prefetcher.add_hints(&mut assignment(0..2));
        prefetcher.add_hints(&mut assignment(0..2));
        decode(&mut prefetcher, second(0), 2);
        for _ in 0..2 {
            let taken = take(&mut prefetcher, &model(1), &[0, 1]);
            assert_eq!(taken, [Some(0.0), Some(1.0)]);
        }
        assert_eq!(prefetcher.decoded_bytes, 0);
    }

    #[test]
    fn cache_miss_cancels_the_pending_prefetch() {
        let mut prefetcher = Prefetcher::default();
        let last = BATCH_INPUTS_MAX as u64;
        prefetcher.add_hints(&mut assignment(0..last + 1));
        decode(&mut prefetcher, second(0), 2);
        let taken = take(&mut prefetcher, &model(1), &[0, last]);
        assert_eq!(taken, [Some(0.0), None]);
        assert!(prefetcher.is_idle());
    }

    #[test]
    fn memory_is_bounded_and_stale_inputs_are_dropped() {
        let mut prefetcher = Prefetcher::default();
        prefetcher.add_hints(&mut assignment(0..PENDING_MAX as u64 + 9));
        assert_eq!(prefetcher.pending.len(), PENDING_MAX);
        decode(&mut prefetcher, second(0), DECODED_BYTES_MIN / 4 / BATCH_INPUTS_MAX);
        assert!(prefetcher.next_batch(second(29), 1).is_none() && prefetcher.is_idle());
        prefetcher.add_hints(&mut assignment(9_000..9_003));
        assert_eq!(prefetcher.next_batch(second(30), 1).expect("room").1.len(), 3);
        assert!(prefetcher.decoded_bytes == 0 && prefetcher.decoded.is_empty());
    }
}
