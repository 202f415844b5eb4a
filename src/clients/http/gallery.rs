//! `/api/jobs/ID/gallery` and `/api/jobs/ID/images/ROW`: a page of a job's rows, the figures of all
//! its rows, and the images of those that were shown.
//!
//! The rows are read one part at a time, newest first. A request reads for a bounded time, and the
//! next one continues. The counts of each part are remembered, so paging reads only the parts that
//! have the page's rows.
//!
//! A request never names a file. `ROW` identifies a row that the gallery has read from the job's
//! results, so no other image can be reached.

mod census;
mod filter;
mod page;
mod pictures;
mod source;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_client::{Client, jobs};
use dlc_evaluation::tile::READABLE_SIDE;
use dlc_os::small_lru::SmallLru;
use dlc_types::JobId;
use serde_json::Value;

pub(crate) use self::filter::Filter;
use self::page::JobPages;
pub(crate) use self::page::Query;
use self::pictures::Pictures;
use crate::HttpError;

/// The number of jobs whose counts and pictures are remembered.
const JOBS_MAX: usize = 8;
/// The longer side of the thumbnail in a tile, in pixels.
const TILE_SIDE: u32 = 640;
/// The number of images that are read and decoded at once.
const DECODERS: usize = 3;

/// Where a page shows an image.
#[derive(Clone, Copy)]
pub(crate) enum ImageSize {
    Tile,
    Enlarged,
}

/// What the server knows of the jobs that somebody is viewing.
pub(crate) struct Gallery {
    /// A request holds the job's lock while it reads rows.
    pages: SmallLru<JobId, JobPages, JOBS_MAX>,
    pictures: SmallLru<JobId, Pictures, JOBS_MAX>,
    /// A semaphore: it has one message per busy decoder.
    decoders: (Sender<()>, Receiver<()>),
}

impl Gallery {
    pub(crate) fn new() -> Gallery {
        let decoders = bounded(DECODERS);
        Gallery { pages: SmallLru::default(), pictures: SmallLru::default(), decoders }
    }

    /// Returns the figures of the job's rows, and the page of them that `query` asks for.
    pub(crate) fn describe(
        &self,
        client: &mut Client,
        job: JobId,
        query: &Query,
    ) -> Result<Value, HttpError> {
        let pages = self.pages.get_or_insert_with(job, |_| JobPages::default());
        let mut page = pages.lock().read(client, job, query)?;
        let pictured = page.tiles.iter().find(|tile| tile.has_picture());
        let is_expired = pictured.zip(page.location.as_ref()).is_some_and(|(tile, location)| {
            jobs::has_expired(client, location, &tile.image().file)
        });
        page.json["images_expired"] = is_expired.into();
        let pictures = self.pictures.get_or_insert_with(job, |_| Pictures::default());
        pictures.lock().add(page.location, page.tiles);
        Ok(page.json)
    }

    /// Returns a JPEG thumbnail of a row's image, with any segmentation, matte or depth map drawn
    /// on it.
    pub(crate) fn image(
        &self,
        client: &mut Client,
        job: JobId,
        row: &str,
        size: ImageSize,
    ) -> Result<Vec<u8>, HttpError> {
        let pictures = self.pictures.get_or_insert_with(job, |_| Pictures::default());
        let Some((location, tile)) = pictures.lock().find(row) else {
            let reason = format!("the gallery of job {job} has shown no such row: reload the page");
            return Err(HttpError::new(404, "not_found", reason));
        };
        let side = match size {
            ImageSize::Tile => TILE_SIDE,
            ImageSize::Enlarged => READABLE_SIDE,
        };
        let (busy, done) = &self.decoders;
        busy.send(()).expect("the gallery has the receiver");
        let jpeg = jobs::thumbnail(client, &location, tile.image(), side);
        let jpeg = jpeg.map(|jpeg| tile.paint(jpeg));
        done.recv().expect("the gallery has the sender");
        if jpeg.is_err() && jobs::has_expired(client, &location, &tile.image().file) {
            return Err(HttpError::new(
                404,
                "images_expired",
                format!("the uploaded images of job {job} have expired"),
            ));
        }
        jpeg.map_err(|error| HttpError::new(404, "image_unavailable", error))
    }
}
