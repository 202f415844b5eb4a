//! The *feed*: the bounded queue through which images get from the decoder to the model. Each
//! `Pass` has its own feed.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use dlc_os::compute_threads;
use dlc_types::input_result::InputFailure;
use parking_lot::{Condvar, Mutex};

use crate::decoder::{Decoded, Prepared};

/// The minimum capacity of the queue of decoded images, in bytes.
const BYTES_MIN: usize = 48 << 20;
/// The capacity of the queue of decoded images per compute thread, in bytes.
const BYTES_PER_THREAD: usize = 10 << 20;
/// GPUs stay busy across tasks if the node can hold the next two rounds of each of two jobs.
const ROUNDS_AHEAD: usize = 4;
/// The limit on the memory for those rounds, in bytes.
const ROUNDS_BYTES_MAX: usize = 1 << 30;

/// Decoded images, each with its index.
pub type Batch = Vec<(u32, Prepared)>;

/// The failures and the timing that remain once the model has taken all decoded images.
#[derive(Default)]
pub(crate) struct Remainder {
    /// The indices and errors of the images that could not be read or decoded.
    pub(crate) failures: Vec<(u32, InputFailure)>,
    /// The time from the creation of the image queue until it was closed.
    pub(crate) open_time: Duration,
}

#[derive(Default)]
struct State {
    images: VecDeque<(u32, Prepared)>,
    bytes: usize,
    is_closed: bool,
    is_abandoned: bool,
    remainder: Remainder,
}

/// Collects decoded images in any order, and hands them to a [`Pass`](crate::Pass) in batches.
pub struct Feed {
    batch_size: usize,
    /// How many bytes of decoded images may wait for the model.
    capacity: usize,
    opened: Instant,
    state: Mutex<State>,
    has_batch: Condvar,
    /// Tells the producer that there may be room again.
    drained: Sender<()>,
}

impl Feed {
    /// Creates an open feed. `drained` needs a capacity of 1, and gets a message whenever the feed
    /// may have [room](Feed::room) again.
    pub fn new(batch_size: usize, drained: Sender<()>) -> Feed {
        Feed {
            batch_size,
            capacity: BYTES_MIN.max(BYTES_PER_THREAD * compute_threads::count()),
            opened: Instant::now(),
            state: Mutex::default(),
            has_batch: Condvar::new(),
            drained,
        }
    }

    /// Makes room for [`ROUNDS_AHEAD`] rounds of `round_bytes`. A round is one batch for each GPU.
    pub(crate) fn with_room_for_rounds(self, round_bytes: usize) -> Feed {
        let wanted = round_bytes.saturating_mul(ROUNDS_AHEAD).min(ROUNDS_BYTES_MAX);
        Feed { capacity: self.capacity.max(wanted), ..self }
    }

    /// Returns the number of images for which the model waits before it starts.
    pub fn batch_size(&self) -> usize {
        self.batch_size
    }

    /// Returns how many more bytes of decoded images may wait. The producer must pause at 0.
    pub fn room(&self) -> usize {
        self.capacity.saturating_sub(self.state.lock().bytes)
    }

    /// Adds a decoded image, or its failure. `index` identifies the image in the results. Does not
    /// block.
    pub fn push(&self, index: u32, decoded: Decoded) {
        let mut state = self.state.lock();
        match decoded {
            Ok(prepared) => {
                state.bytes += prepared.bytes();
                state.images.push_back((index, prepared));
            }
            Err(failure) => state.remainder.failures.push((index, failure)),
        }
        if self.is_ready(&state) {
            self.has_batch.notify_one();
        }
    }

    /// Tells the producer that further images would be dropped.
    pub(crate) fn abandon(&self) {
        self.state.lock().is_abandoned = true;
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.state.lock().is_abandoned
    }

    /// Declares that nothing more is pushed.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.remainder.open_time = self.opened.elapsed();
        self.has_batch.notify_all();
    }

    /// Returns whether [`Feed::take`] can return. A full feed gives a partial batch, because its
    /// producer has paused.
    fn is_ready(&self, state: &State) -> bool {
        state.is_closed || state.images.len() >= self.batch_size || state.bytes >= self.capacity
    }

    /// Blocks until a batch is ready, and removes it. Returns `None` once the feed is closed and
    /// empty.
    pub fn take(&self) -> Option<Batch> {
        let mut state = self.state.lock();
        self.has_batch.wait_while(&mut state, |state| !self.is_ready(state));
        let count = self.batch_size.min(state.images.len());
        let batch = Batch::from_iter(state.images.drain(..count));
        state.bytes -= batch.iter().map(|(_, prepared)| prepared.bytes()).sum::<usize>();
        if batch.is_empty() {
            return None;
        }
        // Tell the producer that there is room. If the channel is full, a wake-up is pending
        // already.
        let _ = self.drained.try_send(());
        Some(batch)
    }

    /// Takes the indices and errors of the images that could not be read or decoded. Call it once
    /// [`Feed::take`] has returned `None`.
    pub fn take_failures(&self) -> Vec<(u32, InputFailure)> {
        self.take_remainder().failures
    }

    /// Takes the failed images and the feed's timing. Call it once [`Feed::take`] has returned
    /// `None`.
    pub(crate) fn take_remainder(&self) -> Remainder {
        std::mem::take(&mut self.state.lock().remainder)
    }
}
