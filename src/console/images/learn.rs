//! `train NAME FOLDER`: a network for the classes that are the subfolders of a folder.
//!
//! The cluster computes the features of all images. Only the last layer is trained, here and in seconds. The published network is
//! this layer in a manifest, and the weights of the network for words.

use std::collections::HashMap;
use std::path::Path;
use std::time::Instant;

use serde_json::json;

use super::examples::{self, Examples, Place};
use super::labels;
use super::look::Look;
use super::report::{Image, Report};
use crate::console::client::{Client, ClientError};
use crate::console::networks::{self, WORDS, local_manifests};
use crate::console::{Answer, answer, terminal};
use crate::models::layer::{Layer, Matrix};
use crate::models::manifest::Manifest;
use crate::models::outputs::unpack_features;
use crate::wire::client::{PublishedModel, Refusal};
use crate::wire::schedule::{Outcome, Wanted};

pub fn learn(client: &mut Client, name: &str, folder: &str) -> Result<Answer, ClientError> {
    let started = Instant::now();
    let Examples {
        classes,
        files,
        places,
    } = examples::find(Path::new(folder))?;
    let base = find_base(client, name)?;
    let title = format!("classes of {name}");
    let mut look = Look::start(client, &base, Wanted::Features, files, title)?;
    look.finish()?;
    let (images, samples) = collect_samples(&look, &places, &classes);
    drop(look);
    let places: Vec<Place> = images.iter().map(|image| image.place).collect();
    examples::check_counts(Path::new(folder), &classes, &places)?;
    let texts = read_names(client, &base, &classes, samples.columns);
    let report = Report::new(&images, &samples, &classes, &texts);
    let layer = train(&places, &samples, &texts);
    let source = format!("{}with {folder}", networks::TAUGHT);
    publish(client, name, source, base, classes.clone(), layer)?;
    let seconds = started.elapsed().as_secs_f64();
    let text = format!(
        "{name} is ready. {}\nIt took {seconds:.0} s. `classify --model {name} PATH` uses the network",
        report.text()
    );
    let mut json = report.json();
    json["model"] = json!(name);
    json["labels"] = json!(classes);
    json["images"] = json!(images.len());
    json["seconds"] = json!(seconds);
    answer(text, json)
}

/// The network whose features the new one `name` uses.
///
/// *Errors*: the name cannot be used, or no node has that network.
pub fn find_base(client: &mut Client, name: &str) -> Result<PublishedModel, ClientError> {
    let unusable = |why| ClientError::Other(format!("cannot train {name:?}: {why}"));
    networks::check_name(name).map_err(ClientError::Other)?;
    let mut published = networks::published(client)?.into_iter();
    if published.any(|it| it.model.name == name && !it.model.source.starts_with(networks::TAUGHT)) {
        let why = "a network that was not made by `train` has this name: use another one, or first `models remove` it";
        return Err(unusable(why.into()));
    }
    networks::find(client, WORDS).map_err(|error| match error {
        ClientError::Refused(Refusal::UnknownModel { .. }) => unusable(format!(
            "this node has no network {WORDS}: run `make models` where huggingface.co can be reached, and copy \
             {WORDS}.toml and {WORDS}.onnx to the node's folder `models`"
        )),
        error => error,
    })
}

/// Trains the last layer on the images that are not for judging.
fn train(places: &[Place], samples: &Matrix, texts: &Matrix) -> Layer {
    let learned = (0..places.len()).filter(|image| !places[*image].is_test);
    let learned: Vec<usize> = learned.collect();
    let labels: Vec<usize> = learned.iter().map(|image| places[*image].class).collect();
    Layer::train(&samples.select(&learned), &labels, texts)
}

/// A row for the name of each class, with so many columns. Zeros if the node cannot read texts: then the examples must do.
pub fn read_names(
    client: &mut Client,
    base: &PublishedModel,
    names: &[String],
    columns: usize,
) -> Matrix {
    let texts: Vec<String> = names.iter().map(|name| name.replace('/', " ")).collect();
    let encoded = labels::encode(client, base, &texts).map_err(|why| why.to_string());
    let rows = encoded.and_then(|rows| Ok(Matrix::try_from(rows)?));
    rows.unwrap_or_else(|why| {
        terminal::notice(&format!("the names of the classes do not help: {why}"));
        Matrix::zeros(names.len(), columns)
    })
}

/// Publishes the network `base` with another last layer.
pub fn publish(
    client: &mut Client,
    name: &str,
    source: String,
    base: PublishedModel,
    labels: Vec<String>,
    layer: Layer,
) -> Result<(), ClientError> {
    let manifest = Manifest {
        name: name.into(),
        digest: Some(base.weights.blob.digest.to_string()),
        labels,
        layer: Some(layer),
        ..networks::read_manifest(client, &base)?
    };
    networks::publish(client, &manifest, base.weights, source, false)?;
    local_manifests::keep(&manifest);
    Ok(())
}

/// The images that can be used, with their features. `places` has one for each file. An image that is in the folders of two
/// classes belongs to the first one.
fn collect_samples(look: &Look, places: &[Place], classes: &[String]) -> (Vec<Image>, Matrix) {
    let mut class_of = HashMap::new();
    let (mut images, mut numbers) = (Vec::new(), Vec::new());
    for (index, place) in places.iter().copied().enumerate() {
        let path = &look.files[index].path;
        let why = match look.seen(index) {
            Ok((image, Outcome::Features(features))) => {
                let class = *class_of.entry(image).or_insert(place.class);
                if class == place.class {
                    numbers.extend(unpack_features(&features));
                    let path = path.clone();
                    images.push(Image { path, place });
                    continue;
                }
                format!("the same image is in {}", classes[class])
            }
            Ok((_, other)) => other.label().err().unwrap_or("it has no features").into(),
            Err(why) => why.into(),
        };
        terminal::notice(&format!("skipped {}: {why}", path.display()));
    }
    let samples = Matrix {
        rows: images.len(),
        columns: numbers.len() / images.len().max(1),
        numbers,
    };
    (images, samples)
}
