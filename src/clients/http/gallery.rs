//! `/api/jobs/ID/gallery` and `/api/jobs/ID/images/ROW`: the latest rows of a job, and their
//! images.
//!
//! A request never names a file. `ROW` identifies a row that the gallery has read from the job's
//! results, so no other image can be reached.

mod sample;

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_client::{Client, jobs};
use dlc_evaluation::tile::Palette;
use dlc_os::small_lru::SmallLru;
use dlc_types::JobId;
use parking_lot::Mutex;
use serde_json::Value;

pub(crate) use self::sample::Filter;
use self::sample::Sample;
use crate::HttpError;

/// The number of jobs whose latest rows are cached.
const JOBS_MAX: usize = 8;
/// Minimum time for which a sample of rows is cached. A sample that was slow to read is cached for
/// [`IDLE_FACTOR`] times as long as the read took.
const FRESH_TIME_MIN: Duration = Duration::from_secs(1);
const IDLE_FACTOR: u32 = 10;
/// The longer side of a thumbnail, in pixels. A click enlarges it.
const IMAGE_SIDE: u32 = 640;
/// The number of images that are read and decoded at once.
const DECODERS: usize = 3;

/// A cache of the latest rows (a *sample*) of each job that somebody is viewing.
pub(crate) struct Gallery {
    /// The cached samples, by job. A request holds the job's lock while it refreshes a sample.
    jobs: SmallLru<JobId, Samples, JOBS_MAX>,
    /// A semaphore: it has one message per busy decoder.
    decoders: (Sender<()>, Receiver<()>),
}

#[derive(Default)]
struct Samples {
    latest: Option<Arc<Sample>>,
    /// The sample before the latest, kept because a browser may still be loading its images.
    previous: Option<Arc<Sample>>,
    fresh_until: Option<Instant>,
    /// Outlives the samples, because a page keeps the tiles that it has got from earlier samples.
    palette: Palette,
}

impl Samples {
    fn refresh(&mut self, client: &mut Client, job: JobId) -> Result<Arc<Sample>, HttpError> {
        let started = Instant::now();
        if let Some(latest) = &self.latest
            && Some(started) < self.fresh_until
        {
            return Ok(latest.clone());
        }
        let sample = Arc::new(Sample::read(client, job)?);
        self.previous = self.latest.replace(sample.clone());
        self.fresh_until =
            Some(Instant::now() + FRESH_TIME_MIN.max(IDLE_FACTOR * started.elapsed()));
        Ok(sample)
    }

    fn containing(&self, row: &str) -> Option<Arc<Sample>> {
        self.latest
            .iter()
            .chain(&self.previous)
            .find(|sample| sample.tile_of(row).is_some())
            .cloned()
    }
}

impl Gallery {
    pub(crate) fn new() -> Gallery {
        Gallery { jobs: SmallLru::default(), decoders: bounded(DECODERS) }
    }

    /// Returns the label distribution of the job's latest rows, and the rows that pass `filter`.
    pub(crate) fn describe(
        &self,
        client: &mut Client,
        job: JobId,
        filter: &Filter,
    ) -> Result<Value, HttpError> {
        let samples = self.samples_of(job);
        let sample = samples.lock().refresh(client, job)?;
        let mut description = sample.describe(filter, &mut samples.lock().palette);
        description["images_expired"] = sample.have_images_expired(client).into();
        Ok(description)
    }

    /// Returns a JPEG thumbnail of a row's image, with any segmentation, matte or depth map drawn
    /// on it.
    pub(crate) fn image(
        &self,
        client: &mut Client,
        job: JobId,
        row: &str,
    ) -> Result<Vec<u8>, HttpError> {
        let unknown = || {
            HttpError::new(404, "not_found", format!("the gallery of job {job} has no such row"))
        };
        let sample = self.samples_of(job).lock().containing(row).ok_or_else(unknown)?;
        let tile = sample.tile_of(row).ok_or_else(unknown)?;
        let location = sample.location.as_ref().ok_or_else(unknown)?;
        let (busy, done) = &self.decoders;
        busy.send(()).expect("the gallery has the receiver");
        let jpeg = jobs::thumbnail(client, location, tile.image(), IMAGE_SIDE);
        let jpeg = jpeg.map(|jpeg| tile.paint(jpeg));
        done.recv().expect("the gallery has the sender");
        if jpeg.is_err() && sample.have_images_expired(client) {
            return Err(HttpError::new(
                404,
                "images_expired",
                format!("the uploaded images of job {job} have expired"),
            ));
        }
        jpeg.map_err(|error| HttpError::new(404, "image_unavailable", error))
    }

    fn samples_of(&self, job: JobId) -> Arc<Mutex<Samples>> {
        self.jobs.get_or_insert_with(job, |_| Samples::default())
    }
}
