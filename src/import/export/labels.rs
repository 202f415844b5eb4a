//! Builds the zero-shot head of an exported CLIP or SigLIP model. Its text tower runs in Python,
//! once per list of labels.

use std::fs;
use std::path::Path;

use dlc_model::linear::{LinearHead, stack_rows};
use dlc_protocol::json::{self, JsonKind};
use dlc_protocol::model::ModelOrigin;
use dlc_util::progress::StepClock;
use serde::Deserialize;

use super::cache::Entry;
use super::checkpoint::Checkpoint;
use super::error::{ExportError, invalid};
use super::{checkpoint, python};
use crate::hub::Repository;

const INPUT_FILE: &str = "labels.json";
const OUTPUT_FILE: &str = "embeddings.json";
/// The size limit of the file with the label embeddings, enough for 1,000 labels with 8,192
/// dimensions.
const OUTPUT_BYTES_MAX: u64 = 256 << 20;

/// The label embeddings that the text tower has computed in Python. A logit is
/// `scale * cosine + bias`.
#[derive(Deserialize)]
struct TextEmbeddings {
    /// One unit vector per label.
    embeddings: Vec<Vec<f32>>,
    scale: f32,
    bias: f32,
}

/// Returns the linear layer that computes the logits of `labels` from L2-normalized image
/// embeddings. `revision` is the commit or digest of the checkpoint that was exported.
pub(crate) fn head(
    origin: &ModelOrigin,
    revision: &str,
    labels: &[String],
) -> Result<LinearHead, ExportError> {
    let request = serde_json::json!(labels).to_string();
    let entry = Entry::new("labels", "list", &[revision, &python::exporter_version(), &request])?;
    entry.ensure(|out| embed(origin, revision, &request, out))?;
    let directory = checkpoint::open_directory(entry.path())?;
    let bytes =
        directory.read(OUTPUT_FILE, OUTPUT_BYTES_MAX).map_err(ExportError::file(OUTPUT_FILE))?;
    let invalid = |reason: String| invalid(OUTPUT_FILE, reason);
    let TextEmbeddings { embeddings, scale, bias } =
        json::parse(&bytes, JsonKind::Embeddings).map_err(|error| invalid(error.to_string()))?;
    if embeddings.len() != labels.len() {
        return Err(invalid("it has another number of labels".into()));
    }
    let embeddings = stack_rows(&embeddings).map_err(|error| invalid(error.to_string()))?;
    let weights = embeddings * scale;
    Ok(LinearHead { weights, biases: vec![bias; labels.len()] })
}

/// Writes the embeddings of the labels in `request`, a JSON array, into the directory `out`.
fn embed(
    origin: &ModelOrigin,
    revision: &str,
    request: &str,
    out: &Path,
) -> Result<(), ExportError> {
    let display_name = origin.to_string();
    let checkpoint = match origin {
        ModelOrigin::Hub(name) if let Some(repository) = Repository::parse(name) => {
            Checkpoint::open_downloaded(checkpoint::download(repository.at(revision))?.path())?
        }
        ModelOrigin::Checkpoint(path) => match Checkpoint::open(path.as_ref()) {
            Ok(checkpoint) if checkpoint.digest == revision => checkpoint,
            _ => return Err(ExportError::Changed),
        },
        _ => return Err(ExportError::Changed),
    };
    let mut clock = StepClock::new(format!("embedding the new labels with {display_name}"), 1);
    let work = tempfile::tempdir_in(out).map_err(ExportError::io(out))?;
    let work = work.path();
    fs::write(work.join(INPUT_FILE), request).map_err(ExportError::io(work))?;
    python::run(python::Task::EmbedLabels, &display_name, &checkpoint, work, &mut clock)?;
    checkpoint.check_unchanged()?;
    fs::rename(work.join(OUTPUT_FILE), out.join(OUTPUT_FILE)).map_err(ExportError::io(work))
}
