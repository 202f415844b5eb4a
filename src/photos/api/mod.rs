//! Requests about images: `POST /api/classify`, `/api/examples`, `/api/find`, `/api/train`, `/api/copy` and `/api/photos`.
//!
//! A page sends its images to `examples`, which computes their features once. Then it sends words and the names of a few to
//! `train` as often as it likes, which proposes names for all others. `find` searches them.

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

/// Images of a lesson or a search.
pub const EXAMPLES_MAX: usize = 100_000;
/// Bytes of a lesson or a search. It names each image with 67 bytes.
const JSON_BYTES_MAX: usize = 16 << 20;
const TITLE: &str = "images from HTTP";

pub struct Images {
    client: Client,
    /// Only one request at a time publishes a network.
    finder: Mutex<Client>,
    waiting: Waiting,
    examples: Mutex<Option<Arc<Examples>>>,
    folders: Folders,
    /// Held while somebody's lesson is computed.
    lesson: Mutex<()>,
}

/// What the cluster knows about images, also from before this node has started.
pub struct Examples {
    pub network: PublishedModel,
    pub labels: Labels,
    answers: Mutex<Answers>,
}

impl Examples {
    /// The features of the images with these names.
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
            let why = "some images are not known: send them to /api/examples";
            return Err(Refused(409, json!({ "error": why, "missing": missing })));
        }
        Ok(outcomes)
    }
}

/// A search among images that the cluster knows.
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
            // A browser asks for a copy if it cannot decode the image itself.
            ["api", "copy"] => thumbnails::copy(request, || Ok(body)),
            ["api", "photos"] => self.folders.answer(request),
            _ => Err(refuse(
                404,
                "POST works only for /api/classify, examples, find, train, copy and photos",
            )),
        };
        answer.unwrap_or_else(|Refused(status, json)| Response::json(status, &json))
    }
}

impl Images {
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
        let top =
            top.ok_or_else(|| refuse(400, format!("top is a number from 1 to {RANKING_MAX}")))?;
        let name = parameter("model").unwrap_or(WORDS);
        // A request must not make this node read a file or download a repository.
        if ModelName::resolve(name).is_err() || registry::is_file(name) {
            return Err(refuse(
                400,
                format!("{name:?} is not published: `dlc classify --model` does that"),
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
            return Err(refuse(400, "name some labels, as in labels=rose,tulip"));
        }
        let Examples { network, labels, .. } = &*self.examples()?;
        let labels = labels.replace(&mut self.client.clone(), network, words, 0.0)?;
        let ranked = labels.rank(vec![ask(network, Wanted::Features)?]).swap_remove(0);
        Ok(classifier::row_json(None, &ranked, top, &network.model))
    }

    /// Computes the features of an image. Returns its name for `train`, and its label in everyday words. With `sizes`, the body
    /// has several images of so many bytes. `page` says how far a page is: see [`PAGE`].
    fn add_examples(&self, request: &Request, body: Vec<u8>) -> Result<Value, Refused> {
        let sizes = request.query.get("sizes");
        let files = match sizes {
            Some(sizes) => split(&body, sizes)
                .ok_or_else(|| refuse(400, "the sizes are not those of the body"))?,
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
            let outcome = examples.answers.lock().get(&digest).expect("it is known by now");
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
            None => rows.next().expect("one image"),
        }
    }

    /// The images that show what a text says, the best first.
    fn find(&self, body: &[u8]) -> Result<Value, Refused> {
        let Search { text, images } = parse(body)?;
        if images.len() > EXAMPLES_MAX {
            return Err(refuse(413, "these are too many images for one search"));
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

    /// Those of the network for words that is published now.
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
        return Err(refuse(413, "this request is too long"));
    }
    serde_json::from_slice(body).map_err(|error| refuse(400, error))
}

/// Cuts the body into parts of these sizes, between which there are commas.
fn split(mut body: &[u8], sizes: &str) -> Option<Vec<Vec<u8>>> {
    let part = |size: &str| Some(body.split_off(..size.parse().ok()?)?.to_vec());
    let parts: Option<Vec<_>> = sizes.split(',').map(part).collect();
    parts.filter(|_| body.is_empty())
}

/// *Errors*: say why nodes cannot use the file.
pub fn image(file: Vec<u8>) -> Result<Image, String> {
    static HEIF: LazyLock<Isolated> = LazyLock::new(|| Isolated::new(&["heif"]));
    match Format::of(&file).map_err(|why| why.to_string())? {
        Format::Heif => files::image(Format::Jpeg, HEIF.ask(&[&file])?, None),
        format => files::image(format, file, None),
    }
}
