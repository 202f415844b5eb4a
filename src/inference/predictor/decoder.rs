//! Decodes image files in this process, or in sandboxes once a file may have crashed a process.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use dlc_image::convert::convert;
use dlc_image::isolated::DecodeError;
use dlc_image::metadata::FileMetadata;
use dlc_image::{DecodedImage, Geometry, ImageError, InputSpec, View, isolated};
use dlc_model::postprocess::extras;
use dlc_os::compute_threads;
use dlc_rows::Value;
use dlc_types::input_result::InputFailure;
use dlc_types::parts::ShortDigest;
use parking_lot::Mutex;

use crate::extra_values::ExtraValues;
use crate::pool::{Overdue, Pool, Watch};
use crate::region_input::RegionInput;
use crate::views;
pub use crate::views::DecodeSpec;

/// The message in the row of an image that has caused a panic, which is a bug in dlc.
pub(crate) const PANIC_MESSAGE: &str = "this image caused a panic: report it with the log";

/// Once this many decoding threads are stuck, files are decoded in sandboxed subprocesses instead.
/// Unlike a thread, a subprocess can be killed.
const ABANDONED_THREADS_MAX: usize = 4;
/// How often the decoding threads are checked against their time limits.
const WATCHDOG_PERIOD: Duration = Duration::from_millis(500);

static POOL: LazyLock<Pool> = LazyLock::new(|| {
    Pool::start(compute_threads::count(), WATCHDOG_PERIOD).expect("cannot start decoding threads")
});

/// Whether [`set_isolated`] has asked for decoding in sandboxes. The flag is global, because it
/// must also apply to the images that are decoded ahead of time, for later tasks.
static IS_ISOLATED: AtomicBool = AtomicBool::new(false);
/// The number of [`Isolation`] guards that exist.
static ISOLATIONS: AtomicUsize = AtomicUsize::new(0);

/// The time that this process has spent decoding, in nanoseconds, summed over all threads.
static TOTAL_TIME: AtomicU64 = AtomicU64::new(0);

/// An image that is ready for the model.
#[derive(Default)]
pub struct Prepared {
    /// The whole image, preprocessed for the job's first model. `None` if only tiles or crops are
    /// left.
    pub view: Option<Arc<View>>,
    /// The image, preprocessed for each model of `--also` that has not run yet.
    pub(crate) extra_views: Vec<Arc<View>>,
    /// The values so far of the columns of `--also` and `--metadata`.
    pub(crate) extra_values: ExtraValues,
    /// The progress of the image's tiles and crops, if the job has `--tile` or `--each-box`.
    pub(crate) regions: Option<Box<RegionInput>>,
    /// The time that one thread took to decode the image.
    pub(crate) decoding: Duration,
    /// The digest of the image's file, if its reader has added it.
    pub digest: Option<ShortDigest>,
}

impl Prepared {
    /// Returns how many tiles (`--tile`) or box crops (`--each-box`) of the image still need
    /// inference. The tiles run first, and the crops of their boxes afterwards. The count covers
    /// only the kind that is running, and is 0 before any tiles or crops have been planned.
    pub fn regions_left(&self) -> usize {
        self.regions.as_ref().map_or(0, |input| input.regions_left())
    }

    /// Returns the time that one thread took to decode the image.
    pub fn decoding_time(&self) -> Duration {
        self.decoding
    }

    /// Takes the value of the column `metadata`, if the job has that column and no tiles.
    pub fn take_metadata(&mut self) -> Option<Value> {
        let ExtraValues { metadata, size, .. } = &mut self.extra_values;
        Some(extras::metadata_value((*size)?, *metadata.take()?))
    }

    pub(crate) fn bytes(&self) -> usize {
        // Models with equal inputs share a view, which must count only once.
        let mut views = Vec::from_iter(self.view.iter().chain(&self.extra_views));
        views.sort_by_key(|view| Arc::as_ptr(view));
        views.dedup_by_key(|view| Arc::as_ptr(view));
        let view_bytes: usize = views.iter().map(|view| view.image.bytes.len()).sum();
        view_bytes + self.regions.as_ref().map_or(0, |regions| regions.bytes())
    }
}

/// An image's pixels, or the reason why it could not be read or decoded.
pub type Decoded = Result<Prepared, InputFailure>;

/// Returns for how long this process has decoded so far, summed over all threads.
pub(crate) fn total_time() -> Duration {
    Duration::from_nanos(TOTAL_TIME.load(Ordering::Relaxed))
}

/// Chooses whether this process decodes in sandboxes. That is slower, but a file that crashes its
/// decoder then costs only an error row.
pub fn set_isolated(is_isolated: bool) {
    IS_ISOLATED.store(is_isolated, Ordering::SeqCst);
}

/// A guard that makes this process decode in sandboxes, whatever [`set_isolated`] says.
pub struct Isolation(());

impl Isolation {
    /// Moves all decoding into sandboxes until the guard is dropped.
    pub fn begin() -> Isolation {
        ISOLATIONS.fetch_add(1, Ordering::SeqCst);
        Isolation(())
    }
}

impl Drop for Isolation {
    fn drop(&mut self) {
        ISOLATIONS.fetch_sub(1, Ordering::SeqCst);
        isolated::stop_idle_sandboxes();
    }
}

/// Starts the decoding threads now, instead of with the first file.
pub fn start_threads() {
    LazyLock::force(&POOL);
}

/// Decodes image files of any supported format in parallel, each as its [`DecodeSpec`] says. Does
/// not block, so the caller must bound the number of files in flight.
///
/// Each file is given as a function that reads it on a decoding thread. `on_done` must not block.
/// It gets one result per file, in order: the read error, or a [`Decoded`]. A decoding failure is
/// [`InputFailure::Undecodable`] if the file is certainly at fault, [`InputFailure::Unavailable`]
/// if this machine lacks its decoder, and otherwise [`InputFailure::Error`].
pub fn spawn<E: Send + 'static>(
    files: impl IntoIterator<Item = (impl FnOnce() -> Result<Vec<u8>, E> + Send + 'static, DecodeSpec)>,
    on_done: impl FnOnce(Vec<Result<Decoded, E>>) + Send + 'static,
) {
    let collector = Arc::new(Mutex::new(Collector { results: Vec::new(), on_done }));
    for (index, (read, spec)) in files.into_iter().enumerate() {
        let collector = collector.clone();
        let reply = move |result| {
            collector.lock().results.push((index, result));
            Collector::release(collector);
        };
        POOL.spawn(move |watch| match read() {
            Ok(file) => prepare_watched(watch, file, &spec, |decoded| reply(Ok(decoded))),
            Err(error) => reply(Err(error)),
        });
    }
    Collector::release(collector);
}

/// Decodes `files` in parallel like [`spawn`], and waits for the results.
pub fn decode_all<E: Send + 'static>(
    files: impl IntoIterator<Item = impl FnOnce() -> Result<Vec<u8>, E> + Send + 'static>,
    spec: &DecodeSpec,
) -> Vec<Result<Decoded, E>> {
    let (sender, results) = crossbeam_channel::bounded(1);
    spawn(files.into_iter().map(|file| (file, spec.clone())), move |all| drop(sender.send(all)));
    results.recv().expect("every file gets a reply")
}

/// Decodes one file, and waits for it.
///
/// # Errors
///
/// As described for [`spawn`].
pub fn decode(file: Vec<u8>, spec: &DecodeSpec) -> Decoded {
    decode_all([|| Ok(file)], spec).remove(0).flatten()
}

/// Decodes all pixels of `files` in parallel.
pub(crate) fn decode_fully(files: Vec<Vec<u8>>) -> Vec<Result<DecodedImage, InputFailure>> {
    run_all(files.into_iter().map(|file| {
        let time_max = dlc_image::decoding_time_max(&file);
        let work = move || {
            if is_isolated() {
                isolated::decode(&file)
            } else {
                Ok(dlc_image::decode(&convert(&file)?)?)
            }
        };
        (time_max, work)
    }))
}

/// Crops and resizes `regions` to the model's `input`, in parallel. An inner error is final, and
/// concerns only its region. An outer error, such as a lack of memory, fails the whole image.
pub(crate) fn cut(
    regions: Vec<(Arc<DecodedImage>, Geometry)>,
    input: &InputSpec,
) -> Vec<Result<Result<View, ImageError>, InputFailure>> {
    run_all(regions.into_iter().map(|(image, region)| {
        let input = input.clone();
        let work = move || match image.view(region, &input) {
            Err(error @ ImageError::OutOfMemory(_)) => Err(error.into()),
            view => Ok(view),
        };
        // Unlike decoding, resizing always ends.
        (Duration::MAX, work)
    }))
}

/// Runs closures on the decoding threads, each with its limit of CPU time, and waits for their
/// results.
fn run_all<T: Send + 'static>(
    jobs: impl Iterator<Item = (Duration, impl FnOnce() -> Result<T, DecodeError> + Send + 'static)>,
) -> Vec<Result<T, InputFailure>> {
    let mut replies = Vec::new();
    for (time_max, work) in jobs {
        let (sender, reply) = crossbeam_channel::bounded(1);
        POOL.spawn(move |watch| {
            run_watched(watch, time_max, work, move |result| drop(sender.send(result)));
        });
        replies.push(reply);
    }
    replies.iter().map(|reply| reply.recv().expect("every job gets a reply")).collect()
}

/// The results so far of one call of [`spawn`], each with the index of its file.
struct Collector<T, F> {
    results: Vec<(usize, T)>,
    on_done: F,
}

impl<T, F: FnOnce(Vec<T>)> Collector<T, F> {
    /// Drops one reference to `collector`. The last reference passes the sorted results to
    /// `on_done`.
    fn release(collector: Arc<Mutex<Self>>) {
        if let Some(collector) = Arc::into_inner(collector) {
            let Collector { mut results, on_done } = collector.into_inner();
            results.sort_unstable_by_key(|(index, _)| *index);
            on_done(results.into_iter().map(|(_, result)| result).collect());
        }
    }
}

/// Decodes and preprocesses `file` under the watchdog's time limit, and calls `reply` once.
fn prepare_watched(
    watch: Watch,
    file: Vec<u8>,
    spec: &DecodeSpec,
    reply: impl FnOnce(Decoded) + Send + 'static,
) {
    let time_max = dlc_image::decoding_time_max(&file);
    #[cfg(test)]
    let time_max = if crate::tests::is_endless(&file) { Duration::ZERO } else { time_max };
    // At worst, the file is decoded once for each model.
    let time_max = time_max * spec.views.len().max(1) as u32;
    run_watched(watch, time_max, || prepare(file, spec), reply);
}

fn prepare(file: Vec<u8>, spec: &DecodeSpec) -> Result<Prepared, DecodeError> {
    #[cfg(test)]
    crate::tests::loop_if_endless(&file);
    let started = Instant::now();
    let mut views = views::decode(&file, spec, is_isolated())?;
    let mut extra_values = ExtraValues::default();
    if spec.has_metadata {
        extra_values.metadata = Some(FileMetadata::read(&file)?.into());
        extra_values.size = views.first().map(|view| view.geometry.size());
    }
    let view = if spec.is_tiled { None } else { Some(views.remove(0)) };
    let regions = if spec.has_regions { Some(Box::new(RegionInput::new(file))) } else { None };
    let decoding = started.elapsed();
    Ok(Prepared { view, extra_views: views, extra_values, regions, decoding, digest: None })
}

/// Runs `work` with a limit of `time_max` of CPU time. `reply` gets the value, or the outcome for
/// an error, a panic or a timeout.
fn run_watched<T: 'static>(
    watch: Watch,
    time_max: Duration,
    work: impl FnOnce() -> Result<T, DecodeError>,
    reply: impl FnOnce(Result<T, InputFailure>) + Send + 'static,
) {
    watch.run(
        time_max,
        || run_timed(work),
        move |result| match result {
            Ok(finished) => reply(finished),
            Err(Overdue) => reply(Err(InputFailure::Error(ImageError::TimeLimit.to_string()))),
        },
    );
}

/// Runs `work`, adds its duration to [`TOTAL_TIME`], and turns an error or a panic into the failure
/// that is reported for the image.
fn run_timed<T>(work: impl FnOnce() -> Result<T, DecodeError>) -> Result<T, InputFailure> {
    let started = Instant::now();
    let result = catch_unwind(AssertUnwindSafe(work));
    TOTAL_TIME.fetch_add(started.elapsed().as_nanos() as u64, Ordering::Relaxed);
    match result {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(DecodeError::NoDecoder(reason))) => Err(InputFailure::Unavailable(reason)),
        Ok(Err(DecodeError::Invalid(reason))) => Err(InputFailure::Undecodable(reason)),
        Ok(Err(error)) => Err(InputFailure::Error(error.to_string())),
        Err(_) => Err(InputFailure::Error(PANIC_MESSAGE.into())),
    }
}

fn is_isolated() -> bool {
    IS_ISOLATED.load(Ordering::SeqCst)
        || ISOLATIONS.load(Ordering::SeqCst) > 0
        || POOL.abandoned() >= ABANDONED_THREADS_MAX
}
