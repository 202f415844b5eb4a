//! Decodes image files in this process, or in sandboxes once a file may have crashed a process.

use std::panic::catch_unwind;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use dlc_image::convert::{ConvertError, convert};
use dlc_image::isolated::{self, DecodeError};
use dlc_image::{ImageError, InputSpec, View, prepare};
use dlc_protocol::outcome::Outcome;
use dlc_util::compute_threads;
use parking_lot::Mutex;

use crate::model::BatchError;
use crate::pool::{Overdue, Pool, Watch};

/// While this many abandoned threads run, files are decoded in sandboxes, which can be killed.
const ABANDONED_THREADS_MAX: usize = 4;
const WATCHDOG_PERIOD: Duration = Duration::from_millis(500);

static POOL: LazyLock<Pool<Decoded>> = LazyLock::new(|| {
    Pool::start(compute_threads::count(), WATCHDOG_PERIOD).expect("cannot start decoding threads")
});

/// A state of the process, not of a pass: it must also apply to the images that are decoded ahead.
static IS_ISOLATED: AtomicBool = AtomicBool::new(false);

/// Nanoseconds, summed over all threads.
static TOTAL_TIME: AtomicU64 = AtomicU64::new(0);

/// An image that is ready for the model.
pub struct Prepared {
    /// What the model sees of it.
    pub view: View,
    /// How long one thread took to decode it.
    pub(crate) decoding: Duration,
}

impl Prepared {
    pub(crate) fn bytes(&self) -> usize {
        self.view.image.bytes.len()
    }
}

/// An image's pixels, or the outcome that it gets instead of a row.
pub type Decoded = Result<Prepared, Outcome>;

/// Returns for how long this process has decoded so far, summed over all threads.
pub(crate) fn total_time() -> Duration {
    Duration::from_nanos(TOTAL_TIME.load(Ordering::Relaxed))
}

/// Chooses whether this process decodes in sandboxes. That is slower, but a file that crashes its
/// decoder then costs only an error row.
pub fn set_isolated(is_isolated: bool) {
    IS_ISOLATED.store(is_isolated, Ordering::SeqCst);
}

/// Starts the decoding threads now, instead of with the first file.
pub fn start_threads() {
    LazyLock::force(&POOL);
}

/// Decodes image files of any supported format in parallel, each to the size of its input. Does not
/// block, so the caller must bound the number of files under way.
///
/// A file is a function that returns its content, and is called on a decoding thread. `on_done`
/// must not block. It gets, in order, the error of that function or the decoded file. That is an
/// [`Outcome::Error`] if the file is at fault, and [`Outcome::Unavailable`] if this machine lacks
/// its decoder.
pub fn spawn<E: Send + 'static>(
    files: impl IntoIterator<Item = (impl FnOnce() -> Result<Vec<u8>, E> + Send + 'static, InputSpec)>,
    on_done: impl FnOnce(Vec<Result<Decoded, E>>) + Send + 'static,
) {
    let collector = Arc::new(Mutex::new(Collector { results: Vec::new(), on_done }));
    for (index, (read, input)) in files.into_iter().enumerate() {
        let collector = collector.clone();
        let reply = move |result| {
            collector.lock().results.push((index, result));
            Collector::release(collector);
        };
        POOL.spawn(move |watch| match read() {
            Ok(file) => decode_watched(watch, &file, &input, |decoded| reply(Ok(decoded))),
            Err(error) => reply(Err(error)),
        });
    }
    Collector::release(collector);
}

/// Like [`spawn`], but waits for the results.
pub fn decode_all<E: Send + 'static>(
    files: impl IntoIterator<Item = impl FnOnce() -> Result<Vec<u8>, E> + Send + 'static>,
    input: &InputSpec,
) -> Vec<Result<Decoded, E>> {
    let (sender, results) = crossbeam_channel::bounded(1);
    spawn(files.into_iter().map(|file| (file, input.clone())), move |all| drop(sender.send(all)));
    results.recv().expect("every file gets a reply")
}

/// Decodes one file, and waits for it.
///
/// # Errors
///
/// As described for [`spawn`].
pub fn decode(file: Vec<u8>, input: &InputSpec) -> Decoded {
    decode_all([|| Ok(file)], input).remove(0).flatten()
}

/// The results of one call of [`spawn`], each with its position.
struct Collector<T, F> {
    results: Vec<(usize, T)>,
    on_done: F,
}

impl<T, F: FnOnce(Vec<T>)> Collector<T, F> {
    /// The last owner delivers the results.
    fn release(collector: Arc<Mutex<Self>>) {
        if let Some(collector) = Arc::into_inner(collector) {
            let Collector { mut results, on_done } = collector.into_inner();
            results.sort_unstable_by_key(|(index, _)| *index);
            on_done(results.into_iter().map(|(_, result)| result).collect());
        }
    }
}

fn decode_watched(
    watch: Watch<'_, Decoded>,
    file: &[u8],
    input: &InputSpec,
    reply: impl FnOnce(Decoded) + Send + 'static,
) {
    let time_max = dlc_image::decoding_time_max(file);
    #[cfg(test)]
    let time_max = if crate::tests::is_endless(file) { Duration::ZERO } else { time_max };
    let on_panic = |_| Err(Outcome::Error(BatchError::Panic.to_string()));
    let work = || catch_unwind(|| decode_and_time(file, input)).unwrap_or_else(on_panic);
    let on_overdue = |Overdue| Err(Outcome::Error(ImageError::TimeLimit.to_string()));
    watch.run(time_max, work, move |result| reply(result.unwrap_or_else(on_overdue)));
}

fn decode_and_time(file: &[u8], input: &InputSpec) -> Decoded {
    let started = Instant::now();
    let view = convert_and_prepare(file, input);
    let decoding = started.elapsed();
    TOTAL_TIME.fetch_add(decoding.as_nanos() as u64, Ordering::Relaxed);
    match view {
        Ok(view) => Ok(Prepared { view, decoding }),
        Err(DecodeError::NoDecoder(reason)) => Err(Outcome::Unavailable(reason)),
        Err(error) => Err(Outcome::Error(error.to_string())),
    }
}

fn convert_and_prepare(file: &[u8], input: &InputSpec) -> Result<View, DecodeError> {
    #[cfg(test)]
    crate::tests::loop_if_endless(file);
    if IS_ISOLATED.load(Ordering::SeqCst) || POOL.abandoned() >= ABANDONED_THREADS_MAX {
        return isolated::prepare(file, input);
    }
    Ok(prepare(&convert(file)?, input).map_err(ConvertError::from)?)
}
