//! The image endpoints: `POST /api/classify`, `/api/examples`, `/api/find`, `/api/train`,
//! `/api/thumbnail` and `/api/photos`.
//!
//! The sorter page uploads each image to `examples` once, which caches its embedding under its
//! content hash. The page can then call `train` repeatedly with zero-shot labels and a few labelled
//! examples, to get predictions for all other images. `find` is a text-to-image search over the
//! same embeddings.

mod batcher;
mod page;
mod thumbnails;
mod train;

use std::path::PathBuf;
use std::sync::Arc;

use dlc_client::images::cache::ResultCache;
use dlc_client::images::classifier::{Classifier, LabelPrompts, SEARCH_MARGIN};
use dlc_client::images::files::Image;
use dlc_client::images::pipeline::{JobSpec, PAGE_TITLE_PREFIX};
use dlc_client::images::{classifier, files};
use dlc_client::registry::DEFAULT_MODEL;
use dlc_client::{Client, registry};
use dlc_http::Application;
use dlc_http::message::{HttpError, Request, Response, http_error};
use dlc_http::page::Page;
use dlc_model::heif;
use dlc_model::manifest::NOT_SURE;
use dlc_model::preprocess::{FILE_BYTES_MAX, Format};
use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Outcome, OutputKind, RANKING_MAX};
use dlc_protocol::types::{Digest, ModelName};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::batcher::Batcher;
use crate::api::thumbnails::PhotoDirectories;
use crate::api::train::TrainRequest;

/// The maximum number of images in a training or search request.
pub const IMAGES_MAX: usize = 100_000;
/// The maximum size of a training or search request, in bytes. Each image takes 67 bytes.
const JSON_BYTES_MAX: usize = 16 << 20;
const JOB_TITLE: &str = "images from HTTP";

/// Handles the `POST` requests that work on images.
pub struct ImageApi {
    client: Client,
    /// The client for model lookups. It is locked so that only one request publishes a model.
    registry_client: Mutex<Client>,
    batcher: Batcher,
    index: Mutex<Option<Arc<EmbeddingIndex>>>,
    folders: PhotoDirectories,
    /// Serializes training requests.
    training: Mutex<()>,
}

/// The default model, with the image embeddings that it has computed. They are cached on disk, and
/// survive a restart of the node.
pub struct EmbeddingIndex {
    /// The model that computes the embeddings.
    pub backbone: PublishedModel,
    /// The model's zero-shot classifier for the default labels.
    pub classifier: Classifier,
    cache: Mutex<ResultCache>,
}

impl EmbeddingIndex {
    /// Looks up embeddings by content hash (in hexadecimal), and returns them in the same order.
    ///
    /// # Errors
    ///
    /// Fails with 409 if some are not cached. The field `missing` lists them.
    pub fn embeddings<'a>(
        &self,
        images: impl IntoIterator<Item = &'a String>,
    ) -> Result<Vec<Outcome>, HttpError> {
        let cache = self.cache.lock();
        let mut outcomes = Vec::new();
        let mut missing = Vec::new();
        for image in images {
            match Digest::parse(image).and_then(|it| cache.get(&it)) {
                Some(outcome) => outcomes.push(outcome),
                None => missing.push(image),
            }
        }
        if !missing.is_empty() {
            let reason = "some images are unknown: upload them to /api/examples first";
            return Err(HttpError(409, json!({ "error": reason, "missing": missing })));
        }
        Ok(outcomes)
    }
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
        if request.path == ["api", "thumbnail"] {
            thumbnails::ORIGINAL_BYTES_MAX
        } else {
            FILE_BYTES_MAX
        }
    }

    fn post(&self, request: &Request, body: Vec<u8>) -> Response {
        let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
        let json = |json| Response::json(200, &json);
        let answer = match path[..] {
            ["api", "classify"] => self.classify(request, body).map(json),
            ["api", "examples"] => self.embed_images(request, body).map(json),
            ["api", "train"] => self.train(&body).map(json),
            ["api", "find"] => self.find(&body).map(json),
            // For formats that the browser cannot decode itself.
            ["api", "thumbnail"] => thumbnails::thumbnail_response(request, || Ok(body)),
            ["api", "photos"] => self.folders.respond(request),
            _ => Err(http_error(
                404,
                "POST is supported only for /api/classify, examples, find, train, thumbnail and photos",
            )),
        };
        answer.unwrap_or_else(|HttpError(status, json)| Response::json(status, &json))
    }
}

impl ImageApi {
    /// Creates the handler for the node that `client` is connected to.
    pub fn new(client: Client, directories: Vec<PathBuf>) -> ImageApi {
        let folders = PhotoDirectories(directories);
        let registry_client = Mutex::new(client.clone());
        let batcher = Batcher::default();
        let index = Mutex::default();
        let training = Mutex::default();
        ImageApi { client, registry_client, batcher, index, folders, training }
    }

    fn classify(&self, request: &Request, body: Vec<u8>) -> Result<Value, HttpError> {
        let parameter = |name| request.query.get(name).map(String::as_str);
        let top = parameter("top").unwrap_or("1").parse().ok();
        let top = top.filter(|top| (1..=RANKING_MAX).contains(top));
        let top = top.ok_or_else(|| {
            http_error(400, format!("top must be an integer from 1 to {RANKING_MAX}"))
        })?;
        let name = parameter("model").unwrap_or(DEFAULT_MODEL);
        // An HTTP request must not make the node read a local file or download from Hugging Face.
        if ModelName::resolve(name).is_err() || registry::is_onnx_path(name) {
            return Err(http_error(
                400,
                format!("model {name:?} is not published: publish it with `dlc classify --model`"),
            ));
        }
        let image = image(body).map_err(|reason| http_error(400, reason))?;
        let infer = |published: &PublishedModel, output_kind| {
            let spec =
                JobSpec { model: published.model.key(), title: JOB_TITLE.into(), output_kind };
            let outcomes = self.batcher.infer(&self.client, spec, vec![image.clone()]);
            outcomes.map(|outcomes| outcomes[&image.digest].clone())
        };
        let Some(prompts) = parameter("labels").map(classifier::parse_label_list) else {
            let published = registry::find(&mut self.registry_client.lock(), name)?;
            let ranked = classifier::into_prediction(infer(&published, OutputKind::Ranking)?);
            return Ok(classifier::row_json(None, &ranked, top, &published.model));
        };
        if prompts.is_empty() {
            return Err(http_error(400, "labels is empty: give a list such as labels=rose,tulip"));
        }
        let EmbeddingIndex { backbone: published, classifier, .. } = &*self.index()?;
        let classifier = classifier.zero_shot(&mut self.client.clone(), published, prompts, 0.0)?;
        let ranked = classifier.rank(vec![infer(published, OutputKind::Embedding)?]).swap_remove(0);
        Ok(classifier::row_json(None, &ranked, top, &published.model))
    }

    /// Embeds an image. Returns its content hash, which `train` and `find` take, and its best
    /// default label.
    ///
    /// With the parameter `sizes`, the body is a concatenation of images with these byte lengths.
    /// The parameter `page` reports the sorter page's progress; see [`PAGE_TITLE_PREFIX`].
    fn embed_images(&self, request: &Request, body: Vec<u8>) -> Result<Value, HttpError> {
        let sizes = request.query.get("sizes");
        let files = match sizes {
            Some(sizes) => split_body(&body, sizes).ok_or_else(|| {
                http_error(400, "sizes does not add up to the length of the body")
            })?,
            None => vec![body],
        };
        let images: Vec<Result<Image, String>> = files.into_iter().map(image).collect();
        let index = self.index()?;
        let is_new = |image: &&Image| {
            !matches!(index.cache.lock().get(&image.digest), Some(Outcome::Embedding(_)))
        };
        let uncached: Vec<Image> = images.iter().flatten().filter(is_new).cloned().collect();
        let title = request
            .query
            .get("page")
            .filter(|it| it.len() < 40)
            .map_or(JOB_TITLE.into(), |it| format!("{PAGE_TITLE_PREFIX}{it}"));
        let spec = JobSpec {
            model: index.backbone.model.key(),
            title,
            output_kind: OutputKind::Embedding,
        };
        let outcomes = self.batcher.infer(&self.client, spec, uncached)?;
        index
            .cache
            .lock()
            .insert(outcomes.iter().map(|(image, it)| (*image, it.clone())).collect());
        let describe = |image: Result<Image, String>| {
            let digest = image?.digest;
            let outcome = index.cache.lock().get(&digest).expect("it was just cached");
            let (label, probability) =
                index.classifier.rank(vec![outcome]).swap_remove(0)?.swap_remove(0);
            Ok::<_, String>(
                json!({ "image": digest.to_string(), "label": label, "confidence": probability }),
            )
        };
        let mut rows = images
            .into_iter()
            .map(|image| describe(image).map_err(|reason| http_error(400, reason)));
        match sizes {
            Some(_) => Ok(
                json!({ "images": rows.map(|row| row.unwrap_or_else(|it| it.1)).collect::<Vec<_>>() }),
            ),
            None => rows.next().expect("without `sizes` there is exactly one image"),
        }
    }

    /// Returns the images that match a text query, best match first.
    fn find(&self, body: &[u8]) -> Result<Value, HttpError> {
        let SearchRequest { text, images } = parse_json(body)?;
        if images.len() > IMAGES_MAX {
            return Err(http_error(413, "there are too many images for one search"));
        }
        let index = self.index()?;
        let outcomes = index.embeddings(&images)?;
        let prompts = vec![LabelPrompts::new(&text)];
        let classifier = index.classifier.zero_shot(
            &mut self.client.clone(),
            &index.backbone,
            prompts,
            SEARCH_MARGIN,
        )?;
        let ranked = classifier.rank(outcomes).into_iter().zip(images);
        let hits = ranked.filter_map(|(ranked, image)| {
            let (label, probability) = ranked.ok()?.swap_remove(0);
            (label != NOT_SURE).then_some((probability, image))
        });
        let mut hits: Vec<(f32, String)> = hits.collect();
        hits.sort_by(|a, b| b.0.total_cmp(&a.0));
        let found = hits.into_iter();
        let found =
            found.map(|(probability, image)| json!({ "image": image, "confidence": probability }));
        Ok(json!({ "found": found.collect::<Vec<Value>>() }))
    }

    fn train(&self, body: &[u8]) -> Result<Value, HttpError> {
        let _guard = self.training.lock();
        let request: TrainRequest = parse_json(body)?;
        let mut client = self.client.clone();
        request.validate(&mut client)?;
        request.run(&mut client, &*self.index()?)
    }

    /// Returns the index for the currently published default model, reopening it if the model has
    /// changed.
    fn index(&self) -> Result<Arc<EmbeddingIndex>, HttpError> {
        let mut client = self.registry_client.lock();
        let published = registry::find(&mut client, DEFAULT_MODEL)?;
        let mut current = self.index.lock();
        if let Some(current) = current.as_ref().filter(|it| it.backbone.model == published.model) {
            return Ok(current.clone());
        }
        let labels = Classifier::load(&mut client, &published)?;
        let cache = ResultCache::open(&published, OutputKind::Embedding);
        Ok(current
            .insert(Arc::new(EmbeddingIndex {
                backbone: published,
                classifier: labels,
                cache: cache.into(),
            }))
            .clone())
    }
}

fn parse_json<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, HttpError> {
    if body.len() > JSON_BYTES_MAX {
        return Err(http_error(413, "the request is too large"));
    }
    serde_json::from_slice(body).map_err(|error| http_error(400, error))
}

/// Splits `body` into parts with the comma-separated byte lengths in `sizes`. Returns `None` unless
/// they cover it exactly.
fn split_body(mut body: &[u8], sizes: &str) -> Option<Vec<Vec<u8>>> {
    let part = |size: &str| Some(body.split_off(..size.parse().ok()?)?.to_vec());
    let parts: Option<Vec<_>> = sizes.split(',').map(part).collect();
    parts.filter(|_| body.is_empty())
}

/// Validates an uploaded image. HEIF is converted to JPEG in a sandboxed subprocess.
///
/// # Errors
///
/// Returns the reason why nodes cannot process the file.
pub fn image(file: Vec<u8>) -> Result<Image, String> {
    match Format::detect(&file).map_err(|reason| reason.to_string())? {
        Format::Heif => files::image(
            Format::Jpeg,
            heif::to_jpeg_sandboxed(&file).map_err(|error| error.to_string())?,
            None,
        ),
        format => files::image(format, file, None),
    }
}
