//! The image endpoints: `POST /api/classify`, `/api/examples`, `/api/find`, `/api/train`,
//! `/api/copy` and `/api/photos`.
//!
//! The sorter page uploads each image to `examples` once, which caches its embedding under its
//! content hash. The page can then call `train` repeatedly with zero-shot labels and a few labelled
//! examples, to get predictions for all other images. `find` is a text-to-image search over the
//! same embeddings.

mod batcher;
mod thumbnails;
mod train;

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use dlc_client::images::batches::{Order, PAGE};
use dlc_client::images::cache::Answers;
use dlc_client::images::classifier::{EASE, Labels, Word};
use dlc_client::images::files::Image;
use dlc_client::images::{classifier, files};
use dlc_client::registry::WORDS;
use dlc_client::{Client, registry};
use dlc_http::Application;
use dlc_http::message::{Refused, Request, Response, refuse};
use dlc_model::manifest::NOT_SURE;
use dlc_model::preprocess::{FILE_BYTES_MAX, Format};
use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Outcome, RANKING_MAX, Wanted};
use dlc_protocol::types::{Digest, ModelName};
use dlc_util::sandbox::Isolated;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::batcher::Waiting;
use crate::api::thumbnails::Folders;
use crate::api::train::Lesson;

/// The maximum number of images in a training or search request.
pub const EXAMPLES_MAX: usize = 100_000;
/// The maximum size of a training or search request, in bytes. Each image takes 67 bytes.
const JSON_BYTES_MAX: usize = 16 << 20;
const TITLE: &str = "images from HTTP";

/// Handles the `POST` requests that work on images.
pub struct Images {
    client: Client,
    /// The client for model lookups. It is locked so that only one request publishes a model.
    finder: Mutex<Client>,
    waiting: Waiting,
    examples: Mutex<Option<Arc<Examples>>>,
    folders: Folders,
    /// Serializes training requests.
    lesson: Mutex<()>,
}

/// The default model, with the image embeddings that it has computed. They are cached on disk, and
/// survive a restart of the node.
pub struct Examples {
    /// The model that computes the embeddings.
    pub network: PublishedModel,
    /// The model's zero-shot classifier for the default labels.
    pub labels: Labels,
    answers: Mutex<Answers>,
}

impl Examples {
    /// Looks up embeddings by content hash (in hexadecimal), and returns them in the same order.
    ///
    /// # Errors
    ///
    /// Fails with 409 if some are not cached. The field `missing` lists them.
    pub fn outcomes<'a>(
        &self,
        images: impl IntoIterator<Item = &'a String>,
    ) -> Result<Vec<Outcome>, Refused> {
        let (known, mut outcomes, mut missing) = (self.answers.lock(), Vec::new(), Vec::new());
        for image in images {
            match Digest::parse(image).and_then(|it| known.get(&it)) {
                Some(outcome) => outcomes.push(outcome),
                None => missing.push(image),
            }
        }
        if !missing.is_empty() {
            let why = "some images are unknown: upload them to /api/examples first";
            return Err(Refused(409, json!({ "error": why, "missing": missing })));
        }
        Ok(outcomes)
    }
}

/// The body of `/api/find`: a text query, and the content hashes of the images to search.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Search {
    text: String,
    images: Vec<String>,
}

impl Application for Images {
    fn page_path(&self) -> &str {
        "teach"
    }

    fn page(&self) -> &str {
        concat!(
            include_str!("../web/sorter.html"),
            "<script>",
            include_str!("../web/storage.js"),
            include_str!("../web/zip.js"),
            include_str!("../web/sorter.js"),
            "</script>"
        )
    }

    fn body_bytes_max(&self, request: &Request) -> u64 {
        if request.path == ["api", "copy"] {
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
            ["api", "examples"] => self.add_examples(request, body).map(json),
            ["api", "train"] => self.train(&body).map(json),
            ["api", "find"] => self.find(&body).map(json),
            // For formats that the browser cannot decode itself.
            ["api", "copy"] => thumbnails::copy(request, || Ok(body)),
            ["api", "photos"] => self.folders.answer(request),
            _ => Err(refuse(
                404,
                "POST is supported only for /api/classify, examples, find, train, copy and photos",
            )),
        };
        answer.unwrap_or_else(|Refused(status, json)| Response::json(status, &json))
    }
}

impl Images {
    /// Creates the handler for the node that `client` is connected to.
    pub fn new(client: Client, directories: Vec<PathBuf>) -> Images {
        let folders = Folders(directories);
        let (finder, waiting, examples, lesson) =
            (Mutex::new(client.clone()), Waiting::default(), Mutex::default(), Mutex::default());
        Images { client, finder, waiting, examples, folders, lesson }
    }

    fn classify(&self, request: &Request, body: Vec<u8>) -> Result<Value, Refused> {
        let parameter = |name| request.query.get(name).map(String::as_str);
        let top = parameter("top").unwrap_or("1").parse().ok();
        let top = top.filter(|top| (1..=RANKING_MAX).contains(top));
        let top = top.ok_or_else(|| {
            refuse(400, format!("top must be an integer from 1 to {RANKING_MAX}"))
        })?;
        let name = parameter("model").unwrap_or(WORDS);
        // An HTTP request must not make the node read a local file or download from Hugging Face.
        if ModelName::resolve(name).is_err() || registry::is_file(name) {
            return Err(refuse(
                400,
                format!("model {name:?} is not published: publish it with `dlc classify --model`"),
            ));
        }
        let image = image(body).map_err(|why| refuse(400, why))?;
        let ask = |network: &PublishedModel, wanted| {
            let order = Order { model: network.model.key(), title: TITLE.into(), wanted };
            let answers = self.waiting.ask(&self.client, order, vec![image.clone()]);
            answers.map(|answers| answers[&image.digest].clone())
        };
        let Some(words) = parameter("labels").map(classifier::list) else {
            let network = registry::find(&mut self.finder.lock(), name)?;
            let ranked = classifier::ranking(ask(&network, Wanted::Ranking)?);
            return Ok(classifier::row_json(None, &ranked, top, &network.model));
        };
        if words.is_empty() {
            return Err(refuse(400, "labels is empty: give a list such as labels=rose,tulip"));
        }
        let Examples { network, labels, .. } = &*self.examples()?;
        let labels = labels.replace(&mut self.client.clone(), network, words, 0.0)?;
        let ranked = labels.rank(vec![ask(network, Wanted::Features)?]).swap_remove(0);
        Ok(classifier::row_json(None, &ranked, top, &network.model))
    }

    /// Embeds an image. Returns its content hash, which `train` and `find` take, and its best
    /// default label.
    ///
    /// With the parameter `sizes`, the body is a concatenation of images with these byte lengths.
    /// The parameter `page` reports the sorter page's progress; see [`PAGE`].
    fn add_examples(&self, request: &Request, body: Vec<u8>) -> Result<Value, Refused> {
        let sizes = request.query.get("sizes");
        let files = match sizes {
            Some(sizes) => split(&body, sizes)
                .ok_or_else(|| refuse(400, "sizes does not add up to the length of the body"))?,
            None => vec![body],
        };
        let images: Vec<Result<Image, String>> = files.into_iter().map(image).collect();
        let examples = self.examples()?;
        let is_new = |image: &&Image| {
            !matches!(examples.answers.lock().get(&image.digest), Some(Outcome::Features(_)))
        };
        let new: Vec<Image> = images.iter().flatten().filter(is_new).cloned().collect();
        let title = request
            .query
            .get("page")
            .filter(|it| it.len() < 40)
            .map_or(TITLE.into(), |it| format!("{PAGE}{it}"));
        let order = Order { model: examples.network.model.key(), title, wanted: Wanted::Features };
        let found = self.waiting.ask(&self.client, order, new)?;
        examples.answers.lock().add(found.iter().map(|(image, it)| (*image, it.clone())).collect());
        let describe = |image: Result<Image, String>| {
            let digest = image?.digest;
            let outcome = examples.answers.lock().get(&digest).expect("it was just cached");
            let (label, share) = examples.labels.rank(vec![outcome]).swap_remove(0)?.swap_remove(0);
            Ok::<_, String>(
                json!({ "image": digest.to_string(), "label": label, "confidence": share }),
            )
        };
        let mut rows =
            images.into_iter().map(|image| describe(image).map_err(|why| refuse(400, why)));
        match sizes {
            Some(_) => Ok(
                json!({ "images": rows.map(|row| row.unwrap_or_else(|it| it.1)).collect::<Vec<_>>() }),
            ),
            None => rows.next().expect("without `sizes` there is exactly one image"),
        }
    }

    /// Returns the images that match a text query, best match first.
    fn find(&self, body: &[u8]) -> Result<Value, Refused> {
        let Search { text, images } = parse(body)?;
        if images.len() > EXAMPLES_MAX {
            return Err(refuse(413, "there are too many images for one search"));
        }
        let examples = self.examples()?;
        let (outcomes, words) = (examples.outcomes(&images)?, vec![Word::new(&text)]);
        let labels =
            examples.labels.replace(&mut self.client.clone(), &examples.network, words, EASE)?;
        let ranked = labels.rank(outcomes).into_iter().zip(images);
        let fitting = ranked.filter_map(|(ranked, image)| {
            let (label, share) = ranked.ok()?.swap_remove(0);
            (label != NOT_SURE).then_some((share, image))
        });
        let mut fitting: Vec<(f32, String)> = fitting.collect();
        fitting.sort_by(|a, b| b.0.total_cmp(&a.0));
        let found = fitting.into_iter();
        let found = found.map(|(share, image)| json!({ "image": image, "confidence": share }));
        Ok(json!({ "found": found.collect::<Vec<Value>>() }))
    }

    fn train(&self, body: &[u8]) -> Result<Value, Refused> {
        let _turn = self.lesson.lock();
        let (lesson, mut client): (Lesson, _) = (parse(body)?, self.client.clone());
        lesson.check(&mut client)?;
        lesson.learn(&mut client, &*self.examples()?)
    }

    /// Returns the index for the currently published default model, reopening it if the model has
    /// changed.
    fn examples(&self) -> Result<Arc<Examples>, Refused> {
        let mut client = self.finder.lock();
        let (network, mut known) = (registry::find(&mut client, WORDS)?, self.examples.lock());
        if let Some(known) = known.as_ref().filter(|it| it.network.model == network.model) {
            return Ok(known.clone());
        }
        let (labels, answers) =
            (Labels::of(&mut client, &network)?, Answers::open(&network, Wanted::Features));
        Ok(known.insert(Arc::new(Examples { network, labels, answers: answers.into() })).clone())
    }
}

fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Refused> {
    if body.len() > JSON_BYTES_MAX {
        return Err(refuse(413, "the request is too large"));
    }
    serde_json::from_slice(body).map_err(|error| refuse(400, error))
}

/// Splits `body` into parts with the comma-separated byte lengths in `sizes`. Returns `None` unless
/// they cover it exactly.
fn split(mut body: &[u8], sizes: &str) -> Option<Vec<Vec<u8>>> {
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
    static HEIF: LazyLock<Isolated> = LazyLock::new(|| Isolated::new(&["heif"]));
    match Format::of(&file).map_err(|why| why.to_string())? {
        Format::Heif => files::image(Format::Jpeg, HEIF.ask(&[&file])?, None),
        format => files::image(format, file, None),
    }
}
