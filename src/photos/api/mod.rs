//! The sorter's endpoints: `POST /api/examples`, `/api/find`, `/api/train`, `/api/thumbnail` and
//! `/api/photos`.
//!
//! The sorter page uploads each image to `examples` once, which caches its embedding under its
//! content hash. The page can then call `train` repeatedly with zero-shot labels and a few labelled
//! examples, to get predictions for all other images. `find` is a text-to-image search over the
//! same embeddings.

mod error;
mod index;
mod page;
mod thumbnails;
mod train;

use dlc_client::images::files::Image;
use dlc_client::images::search::{Query, sort_by_relevance};
use dlc_http::inference::Inference;
use dlc_http::message::{Request, Response};
use dlc_http::page::Page;
use dlc_http::upload::{self, UploadError};
use dlc_http::{Application, HttpError};
use dlc_model::preprocess::FILE_BYTES_MAX;
use dlc_protocol::scheduler::{JobGroup, Outcome};
use dlc_source::Shares;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use self::error::ApiError;
use self::index::{EmbeddingIndex, IMAGES_MAX};
use self::thumbnails::PhotoDirectories;
use self::train::TrainRequest;

/// The maximum size of a training or search request, in bytes. Each image takes 67 bytes.
const JSON_BYTES_MAX: u64 = 16 << 20;

/// The photo sorter, as an application of the node's web server.
pub struct ImageApi {
    directories: PhotoDirectories,
    /// Serializes training requests.
    training: Mutex<()>,
}

/// The body of `/api/find`: a text query, and the content hashes of the images to search.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SearchRequest {
    text: String,
    images: Vec<String>,
}

impl Application for ImageApi {
    fn page(&self) -> &'static Page {
        &page::SORTER
    }

    fn body_bytes_max(&self, request: &Request) -> u64 {
        match request.path.join("/").as_str() {
            "api/thumbnail" => thumbnails::ORIGINAL_BYTES_MAX,
            "api/train" | "api/find" => JSON_BYTES_MAX,
            _ => FILE_BYTES_MAX,
        }
    }

    fn post(
        &self,
        inference: &Inference,
        request: &Request,
        body: Vec<u8>,
    ) -> Result<Response, HttpError> {
        let json = |json| Response::json(200, &json);
        match request.path.join("/").as_str() {
            "api/examples" => self.embed_images(inference, request, body).map(json),
            "api/train" => self.train(inference, &body).map(json),
            "api/find" => self.find(inference, &body).map(json),
            // For formats that the browser cannot decode itself.
            "api/thumbnail" => thumbnails::thumbnail_response(request, || Ok(body)),
            "api/photos" => self.directories.respond(request),
            _ => Err(ApiError::UnknownEndpoint.into()),
        }
    }
}

impl ImageApi {
    /// Creates the application. Its page may read the photos below `shares`.
    pub fn new(shares: Shares) -> ImageApi {
        ImageApi { directories: PhotoDirectories(shares), training: Mutex::default() }
    }

    /// Embeds an image. Returns its content hash, which `train` and `find` take, and its best
    /// default label.
    ///
    /// With the parameter `sizes`, the body is a concatenation of images with these byte lengths.
    /// The parameter `page` reports the sorter page's progress; see [`parse_group`].
    fn embed_images(
        &self,
        inference: &Inference,
        request: &Request,
        body: Vec<u8>,
    ) -> Result<Value, HttpError> {
        let group = request.parameter("page").and_then(parse_group);
        let Some(sizes) = request.parameter("sizes") else {
            let image = upload::to_image(body)?;
            let index = EmbeddingIndex::open(inference)?;
            let outcome = index.add(inference, group, &[&image])?.swap_remove(0);
            return describe(&index, &image, outcome);
        };
        let files = split_body(&body, sizes).ok_or(ApiError::SizesMismatch)?;
        let images: Vec<_> = files.into_iter().map(upload::to_image).collect();
        let index = EmbeddingIndex::open(inference)?;
        let valid: Vec<&Image> = images.iter().flatten().collect();
        let mut outcomes = index.add(inference, group, &valid)?.into_iter();
        let mut describe_next = |image: Image| {
            describe(&index, &image, outcomes.next().expect("each image has an outcome"))
        };
        let rows = images.into_iter().map(|image| {
            let row = image.map_err(HttpError::from).and_then(&mut describe_next);
            row.unwrap_or_else(|error| error.body)
        });
        Ok(json!({ "images": rows.collect::<Vec<Value>>() }))
    }

    /// Ranks the images by how well they match a text query, best first.
    fn find(&self, inference: &Inference, body: &[u8]) -> Result<Value, HttpError> {
        let SearchRequest { text, images } =
            serde_json::from_slice(body).map_err(ApiError::from)?;
        if images.len() > IMAGES_MAX {
            return Err(ApiError::TooManyImages.into());
        }
        let index = EmbeddingIndex::open(inference)?;
        let outcomes = index.embeddings(images.iter())?;
        let query = Query::text(&mut inference.client(), &index.model.classifier, &text)?;
        let mut ranked: Vec<_> = images.into_iter().zip(query.score(&outcomes)).collect();
        sort_by_relevance(&mut ranked);
        let found = ranked.into_iter().map(|(image, it)| {
            json!({ "image": image, "confidence": it.confidence(), "weak": !it.is_good() })
        });
        let notices: Vec<String> = query.warnings.iter().map(ToString::to_string).collect();
        Ok(json!({ "found": found.collect::<Vec<Value>>(), "notices": notices }))
    }

    fn train(&self, inference: &Inference, body: &[u8]) -> Result<Value, HttpError> {
        let _guard = self.training.lock();
        let request: TrainRequest = serde_json::from_slice(body).map_err(ApiError::from)?;
        let mut client = inference.client();
        request.validate(&mut client)?;
        request.run(&mut client, &EmbeddingIndex::open(inference)?)
    }
}

/// Returns the row of `/api/examples` for an image and its outcome.
fn describe(index: &EmbeddingIndex, image: &Image, outcome: Outcome) -> Result<Value, HttpError> {
    let digest = image.digest.to_string();
    let prediction = index.model.classifier.rank(vec![outcome]).swap_remove(0);
    let (label, probability) = prediction.map_err(UploadError::ErrorRow)?.swap_remove(0);
    Ok(json!({ "image": digest, "label": label, "confidence": probability }))
}

/// Parses the query parameter `page=ID,EARLIER,TOTAL`.
fn parse_group(text: &str) -> Option<JobGroup> {
    let numbers: Option<Vec<u32>> = text.split(',').map(|it| it.parse().ok()).collect();
    let [id, earlier_inputs, total_inputs] = numbers?.try_into().ok()?;
    Some(JobGroup { id, earlier_inputs, total_inputs })
}

/// Splits `body` into parts with the comma-separated byte lengths in `sizes`. Returns `None` unless
/// they cover it exactly.
fn split_body(mut body: &[u8], sizes: &str) -> Option<Vec<Vec<u8>>> {
    let part = |size: &str| Some(body.split_off(..size.parse().ok()?)?.to_vec());
    let parts: Option<Vec<_>> = sizes.split(',').map(part).collect();
    parts.filter(|_| body.is_empty())
}
