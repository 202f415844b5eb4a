//! `train NAME FOLDER`: a linear probe with one class for each subdirectory of FOLDER.
//!
//! The cluster computes the backbone's embeddings of all images. The client then fits a linear head
//! to them, which takes seconds, and publishes it with the backbone's weights.

use std::collections::HashMap;
use std::path::Path;
use std::time::Instant;

use dlc_client::images::run::Look;
use dlc_client::probe::evaluation::{Image, Report};
use dlc_client::probe::examples;
use dlc_client::probe::examples::{Examples, Place};
use dlc_client::registry::TAUGHT;
use dlc_client::registry::probes::{embed_class_names, find_backbone, publish};
use dlc_client::{Client, ClientError};
use dlc_model::linear::{Layer, Matrix};
use dlc_model::outputs::unpack_features;
use dlc_protocol::scheduler::{Outcome, Wanted};
use dlc_protocol::types::ModelName;
use dlc_util::terminal;
use serde_json::json;

use crate::{Answer, answer};

/// Trains, evaluates and publishes the probe `name` on `backbone`, or on the default model.
///
/// # Errors
/// The name is invalid or taken, there are too few examples, or inference or publishing fails.
pub fn learn(
    client: &mut Client,
    name: &str,
    folder: &str,
    backbone: Option<&str>,
) -> Result<Answer, ClientError> {
    let started = Instant::now();
    let name = &ModelName::for_user_model(name)?;
    let Examples { classes, files, places } = examples::find(Path::new(folder))?;
    let base = find_backbone(client, name, backbone)?;
    let title = format!("classes of {name}");
    let mut look = Look::start(client, &base, Wanted::Features, files, title)?;
    look.finish()?;
    let (images, samples) = collect_samples(&look, &places, &classes);
    drop(look);
    let places: Vec<Place> = images.iter().map(|image| image.place).collect();
    examples::check_counts(Path::new(folder), &classes, &places)?;
    let texts = embed_class_names(client, &base, &classes, samples.columns);
    let report = Report::new(&images, &samples, &classes, &texts);
    let layer = train(&places, &samples, &texts);
    let source = format!("{}on {folder}", TAUGHT);
    publish(client, name, source, base, classes.clone(), layer)?;
    let seconds = started.elapsed().as_secs_f64();
    let text = format!(
        "{name} is ready. {}\nTraining took {seconds:.0} s. Use it with `classify --model {name} \
         PATH`",
        report.text()
    );
    let mut json = report.json();
    json["model"] = json!(name);
    json["labels"] = json!(classes);
    json["images"] = json!(images.len());
    json["seconds"] = json!(seconds);
    answer(text, json)
}

/// Fits the linear head to the training split.
fn train(places: &[Place], samples: &Matrix, texts: &Matrix) -> Layer {
    let learned = (0..places.len()).filter(|image| !places[*image].is_test);
    let learned: Vec<usize> = learned.collect();
    let labels: Vec<usize> = learned.iter().map(|image| places[*image].class).collect();
    Layer::train(&samples.select(&learned), &labels, texts)
}

/// Returns the usable images and their embeddings. `assignments` has one entry per file. An image
/// that occurs in several classes counts only for the first.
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
            Ok((_, other)) => {
                other.label().err().unwrap_or("the model returned no embedding").into()
            }
            Err(why) => why.into(),
        };
        terminal::notice(&format!("skipped {}: {why}", path.display()));
    }
    let samples =
        Matrix { rows: images.len(), columns: numbers.len() / images.len().max(1), numbers };
    (images, samples)
}
