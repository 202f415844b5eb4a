//! Requests about images: `POST /api/classify`, `/api/examples`, `/api/find`, `/api/train`, `/api/copy` and `/api/photos`.
//!
//! A page teaches a network like this: it sends each image to `examples`, and then as often as it likes the names of a few
//! to `train`, which proposes names for all others. `find` searches them.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::folders::{self, Folders};
use super::message::{Request, Response};
use super::sessions::{self, Sessions};
use crate::client::images::answers::Answers;
use crate::client::images::files::{self, Image};
use crate::client::images::labels::{self, EASE, Labels, Word};
use crate::client::networks::{self, FEATURES, WORDS, taught};
use crate::client::{Client, ClientError};
use crate::isolated::Isolated;
use crate::models::layer::Layer;
use crate::models::manifest::{self, NOT_SURE};
use crate::models::prepare::Format;
use crate::types::Digest;
use crate::wire::client::PublishedModel;
use crate::wire::schedule::{Model, Outcome, RANKING_MAX, Wanted};

/// Images of a lesson.
pub const EXAMPLES_MAX: usize = 100_000;
/// Bytes of a lesson. It names each image with 67 bytes.
const LESSON_BYTES_MAX: usize = 16 << 20;
/// Labels of a lesson, times its images. So a lesson takes seconds at most.
const LESSON_MAX: usize = 1_000_000;

/// The status and the answer of a refusal.
pub type Refused = (u16, Value);

pub struct Images {
    client: Client,
    /// Only one request at a time publishes a network.
    finder: Mutex<Client>,
    sessions: Arc<Sessions>,
    examples: Mutex<Option<Examples>>,
    folders: Folders,
    /// Held while somebody's lesson is computed.
    lesson: Mutex<()>,
}

/// What the cluster knows about images, also from before this node has started.
struct Examples {
    network: PublishedModel,
    labels: Labels,
    answers: Answers,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Lesson {
    /// For each label, images that have it.
    labels: BTreeMap<String, Vec<String>>,
    /// Images that want a proposal.
    #[serde(default)]
    images: Vec<String>,
    /// Publishes the network under this name.
    name: Option<String>,
    /// Whether it may replace a network with this name.
    #[serde(default)]
    replace: bool,
}

/// A search among images that the cluster knows.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Search {
    text: String,
    images: Vec<String>,
}

impl Images {
    pub fn new(client: Client, folders: Folders) -> Images {
        Images {
            folders,
            sessions: Sessions::new(client.clone()),
            finder: Mutex::new(client.clone()),
            client,
            examples: Mutex::default(),
            lesson: Mutex::default(),
        }
    }

    pub fn answer(&self, request: &Request, body: Vec<u8>) -> Response {
        let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
        let json = |json| Response::json(200, &json);
        let answer = match path[..] {
            ["api", "classify"] => self.classify(request, body).map(json),
            ["api", "examples"] => self.add_example(body).map(json),
            ["api", "train"] => self.train(&body).map(json),
            ["api", "find"] => self.find(&body).map(json),
            // A browser asks for a copy if it cannot decode the image itself.
            ["api", "copy"] => folders::copy(body),
            ["api", "photos"] => self.folders.answer(request.query.get("path")),
            _ => {
                let why =
                    "POST works only for /api/classify, examples, find, train, copy and photos";
                Err(refuse(404, why))
            }
        };
        answer.unwrap_or_else(|(status, json)| Response::json(status, &json))
    }

    fn classify(&self, request: &Request, body: Vec<u8>) -> Result<Value, Refused> {
        let parameter = |name| request.query.get(name).map(String::as_str);
        let top = parameter("top").unwrap_or("1").parse().ok();
        let top = top.filter(|top| (1..=RANKING_MAX).contains(top));
        let top =
            top.ok_or_else(|| refuse(400, &format!("top is a number from 1 to {RANKING_MAX}")))?;
        let name = parameter("model").unwrap_or(WORDS);
        if manifest::check_name(manifest::resolve_alias(name)).is_err()
            || networks::is_elsewhere(name)
        {
            let why = format!("{name:?} is not published: `dlc classify --model` does that");
            return Err(refuse(400, &why));
        }
        let Some(words) = parameter("labels") else {
            let (model, outcome) = self.ask(name, Wanted::Ranking, image(body)?)?;
            return Ok(labels::row_json(None, &labels::ranking(outcome), top, &model));
        };
        let words = labels::list(words);
        if words.is_empty() {
            return Err(refuse(400, "name some labels, as in labels=rose,tulip"));
        }
        let (model, outcome) = self.ask(WORDS, Wanted::Features, image(body)?)?;
        let labels = self.replace_labels(&model, words, 0.0)?;
        let ranked = labels.rank(vec![outcome]).swap_remove(0);
        Ok(labels::row_json(None, &ranked, top, &model))
    }

    /// The network that has this name now, and its answer.
    fn ask(&self, name: &str, wanted: Wanted, image: Image) -> Result<(Model, Outcome), Refused> {
        let model = networks::find(&mut self.finder.lock(), name).map_err(failed)?.model;
        let outcome = self.sessions.ask(&model, wanted, image);
        Ok((model, outcome.map_err(|(status, why)| refuse(status, &why))?))
    }

    /// Computes the features of an image. Returns its name for `train`, and its label in everyday words.
    fn add_example(&self, body: Vec<u8>) -> Result<Value, Refused> {
        let image = image(body)?;
        let digest = image.digest;
        let (network, outcome) = self.ask(WORDS, Wanted::Features, image)?;
        let mut examples = self.examples.lock();
        let known = self.known(&mut examples, &network)?;
        let ranked = known.labels.rank(vec![outcome.clone()]).swap_remove(0);
        let best = &ranked.map_err(|why| refuse(400, &why))?[0];
        if !known.answers.has(&digest) {
            known.answers.add(vec![(digest, outcome)]);
        }
        Ok(json!({ "image": digest.to_string(), "label": best.0, "confidence": best.1 }))
    }

    /// The images that show what a text says, the best first.
    fn find(&self, body: &[u8]) -> Result<Value, Refused> {
        let search = serde_json::from_slice(body);
        let Search { text, images } = search.map_err(|error| refuse(400, &error.to_string()))?;
        if images.len() > EXAMPLES_MAX {
            return Err(refuse(413, "these are too many images for one search"));
        }
        let mut client = self.client.clone();
        let network = networks::find(&mut client, WORDS).map_err(failed)?.model;
        let outcomes = self.outcomes(&network, &images)?;
        let labels = self.replace_labels(&network, vec![Word::new(&text)], EASE)?;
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

    fn replace_labels(
        &self,
        network: &Model,
        words: Vec<Word>,
        ease: f32,
    ) -> Result<Labels, Refused> {
        let mut client = self.client.clone();
        let mut examples = self.examples.lock();
        let known = self.known(&mut examples, network)?;
        let replaced = known.labels.replace(&mut client, &known.network, words, ease);
        replaced.map_err(failed)
    }

    fn known<'a>(
        &self,
        examples: &'a mut Option<Examples>,
        network: &Model,
    ) -> Result<&'a mut Examples, Refused> {
        let known = match examples.take().filter(|it| it.network.model == *network) {
            Some(known) => known,
            None => {
                let mut client = self.client.clone();
                let found = networks::find(&mut client, WORDS).map_err(failed)?;
                Examples {
                    labels: Labels::of(&mut client, &found).map_err(failed)?,
                    answers: Answers::open(&found, Wanted::Features),
                    network: found,
                }
            }
        };
        Ok(examples.insert(known))
    }

    fn train(&self, body: &[u8]) -> Result<Value, Refused> {
        if body.len() > LESSON_BYTES_MAX {
            return Err(refuse(413, "this lesson is too long"));
        }
        let _turn = self.lesson.lock();
        let lesson = serde_json::from_slice(body);
        let lesson: Lesson = lesson.map_err(|error| refuse(400, &error.to_string()))?;
        let labels: Vec<String> = lesson.labels.keys().cloned().collect();
        let learned = lesson.labels.values().enumerate();
        let learned = learned.flat_map(|(label, images)| images.iter().map(move |it| (label, it)));
        let (classes, learned): (Vec<usize>, Vec<&String>) = learned.unzip();
        let has_none = lesson.labels.values().any(Vec::is_empty);
        if labels.len() < 2 || has_none {
            return Err(refuse(400, "name at least two labels, and an image for each"));
        }
        let images = learned.len() + lesson.images.len();
        if images > EXAMPLES_MAX || images * labels.len() > LESSON_MAX {
            return Err(refuse(
                413,
                "these are too many images or labels for a page: use `dlc train NAME FOLDER`",
            ));
        }
        let odd = labels
            .iter()
            .map(|it| manifest::check_label(it))
            .chain(lesson.name.as_deref().map(networks::check_name));
        odd.collect::<Result<(), _>>().map_err(|why| refuse(400, &why))?;
        let mut client = self.client.clone();
        if let Some(name) = lesson.name.as_ref().filter(|_| !lesson.replace)
            && taught::is_taken(&mut client, name).map_err(failed)?
        {
            let why = format!(
                "a network has the name {name}: use another one, or send \"replace\": true"
            );
            return Err((409, json!({ "error": why, "taken": name })));
        }
        let base = match &lesson.name {
            Some(name) => taught::find_base(&mut client, name),
            None => networks::find(&mut client, WORDS),
        };
        let base = base.map_err(failed)?;
        let outcomes = self.outcomes(&base.model, learned.into_iter().chain(&lesson.images))?;
        let samples = labels::samples(&outcomes, FEATURES);
        let rows: Vec<usize> = (0..images).collect();
        let (learned, others) = rows.split_at(classes.len());
        let names = taught::read_names(&mut client, &base, &labels, samples.columns);
        let layer = Layer::train(&samples.select(learned), &classes, &names);
        let shares = layer.probabilities(&samples.select(others));
        let proposals = lesson.images.iter().enumerate().map(|(number, image)| {
            let shares = shares.row(number).iter().enumerate();
            let best = shares.max_by(|a, b| a.1.total_cmp(b.1)).expect("two labels");
            json!({ "image": image, "label": labels[best.0], "confidence": best.1 })
        });
        let proposals: Vec<Value> = proposals.collect();
        if let Some(name) = &lesson.name {
            let source = format!("{}on a page", networks::TAUGHT);
            let published = taught::publish(&mut client, name, source, base, labels.clone(), layer);
            published.map_err(failed)?;
        }
        Ok(json!({ "labels": labels, "proposals": proposals, "model": lesson.name }))
    }

    /// What the cluster has found out about these images.
    fn outcomes<'a>(
        &self,
        network: &Model,
        images: impl IntoIterator<Item = &'a String>,
    ) -> Result<Vec<Outcome>, Refused> {
        let mut examples = self.examples.lock();
        let known = &self.known(&mut examples, network)?.answers;
        let (mut outcomes, mut missing) = (Vec::new(), Vec::new());
        for image in images {
            match Digest::parse(image).and_then(|it| known.get(&it)) {
                Some(outcome) => outcomes.push(outcome),
                None => missing.push(image),
            }
        }
        if !missing.is_empty() {
            let why = "some images are not known: send them to /api/examples";
            return Err((409, json!({ "error": why, "missing": missing })));
        }
        Ok(outcomes)
    }
}

fn failed(error: ClientError) -> Refused {
    let (status, why) = sessions::failure(&error);
    refuse(status, &why)
}

pub fn refuse(status: u16, why: &str) -> Refused {
    (status, json!({ "error": why }))
}

pub fn image(body: Vec<u8>) -> Result<Image, Refused> {
    static HEIF: LazyLock<Isolated> = LazyLock::new(|| Isolated::new(&["heif"]));
    let image = match Format::of(&body) {
        Ok(Format::Heif) => {
            HEIF.ask(&[&body]).and_then(|jpeg| files::image(Format::Jpeg, jpeg, None))
        }
        Ok(format) => files::image(format, body, None),
        Err(why) => Err(why.to_string()),
    };
    image.map_err(|why| refuse(400, &why))
}
