//! `find`: ranks images by the similarity of their embeddings to a text or to an example image.

use std::path::PathBuf;

use clap::value_parser;
use dlc_client::images::classifier::{Classifier, LabelPrompts, SEARCH_MARGIN};
use dlc_client::images::files;
use dlc_client::images::run::{CachedRun, FileOutcome};
use dlc_client::registry::DEFAULT_MODEL;
use dlc_client::{Client, registry};
use dlc_model::manifest::NOT_SURE;
use dlc_photos::report::ClassifiedImage;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Outcome, OutputKind};
use dlc_protocol::types::Digest;
use dlc_util::terminal;

use super::output::{Artifacts, OutputOptions, RowOptions, RowWriter};
use crate::error::ImagesError;
use crate::{Caller, CommandError, CommandOutput};

/// The arguments of `find`. Without `like`, the first path is the text.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(override_usage = "find [OPTIONS] <TEXT> <PATH>...\n       find [OPTIONS] --like \
                            <IMAGE> <PATH>...")]
pub struct FindArguments {
    /// Search for images similar to this one, instead of by text
    #[arg(long, value_name = "IMAGE")]
    pub(crate) like: Option<PathBuf>,
    /// The maximum number of results
    #[arg(long, value_name = "K", default_value_t = 20, value_parser = value_parser!(u32).range(1..))]
    pub(crate) top: u32,
    /// The input paths and the output options.
    #[command(flatten)]
    pub(crate) output: OutputOptions,
}

/// Runs `find`, and writes a row per match, best first.
///
/// # Errors
/// A path or the model is unavailable, inference fails, or an output cannot be written.
pub(crate) fn find(
    client: &mut Client,
    arguments: &FindArguments,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let mut output = arguments.output.clone();
    let text = match &arguments.like {
        Some(image) => files::escape_path(image),
        None => files::escape_path(&output.paths.remove(0)),
    };
    if output.paths.is_empty() {
        return Err(ImagesError::NoSearchPath.into());
    }
    let artifacts = Artifacts::open(&output)?;
    let files = files::find(&output.paths)?;
    let model = registry::find(client, DEFAULT_MODEL)?;
    let classifier = Classifier::load(client, &model)?;
    let (classifier, query_digest) = match &arguments.like {
        Some(image) => {
            let (digest, embedding) = embed_image(client, &model, image)?;
            (classifier.similar_to(text.clone(), &embedding), Some(digest))
        }
        None => {
            let prompts = vec![LabelPrompts::new(&text)];
            (classifier.zero_shot(client, &model, prompts, SEARCH_MARGIN)?, None)
        }
    };
    let mut run = CachedRun::start(client, &model, OutputKind::Embedding, files, text.clone())?;
    run.finish()?;
    let images = (0..run.files.len()).filter_map(|index| match run.outcome(index) {
        FileOutcome::Image { digest, .. } if Some(digest) == query_digest => None,
        FileOutcome::Image { outcome, .. } => Some((index, outcome)),
        FileOutcome::Invalid(reason) => Some((index, Outcome::Error(reason.into()))),
        FileOutcome::NotImage(_) => None,
    });
    let (indexes, outcomes): (Vec<usize>, Vec<Outcome>) = images.unzip();
    let is_error = |outcome: &&Outcome| !matches!(outcome, Outcome::Embedding(_));
    if let errors @ 1.. = outcomes.iter().filter(is_error).count() {
        terminal::notice(&format!(
            "{errors} images could not be searched: run `classify` to see why"
        ));
    }
    let predictions = classifier.rank(outcomes).into_iter().zip(indexes);
    let matches = predictions.filter_map(|(predictions, index)| {
        let best = predictions.ok()?.swap_remove(0);
        (best.0 != NOT_SURE).then_some((best, index))
    });
    let mut matches: Vec<_> = matches.collect();
    matches.sort_by(|a, b| b.0.1.total_cmp(&a.0.1));
    matches.truncate(arguments.top as usize);
    let options = RowOptions { top: 1, has_provenance: false, writes_keywords: false };
    let mut rows = RowWriter::new(&output, options, &model.model, caller)?;
    for (best, index) in &matches {
        let line = rows.format_row(&run.files[*index].path, &Ok(vec![best.clone()]));
        rows.write(&line)?;
    }
    let shown = matches
        .iter()
        .map(|(best, index)| ClassifiedImage { file: &run.files[*index], prediction: Ok(best) });
    let shown: Vec<ClassifiedImage> = shown.collect();
    if shown.is_empty() {
        terminal::notice(&match arguments.like {
            Some(_) => format!("no other image is similar to {text}"),
            None => format!("no image matches {text:?}: try another query"),
        });
    }
    let summary = rows.finish(shown.len())?;
    match artifacts.write(model.model.name.as_str(), &shown, &run.interruptible)? {
        0 => Ok(summary),
        failed => Err(ImagesError::NotSorted(failed).into()),
    }
}

/// Returns the digest and the quantized embedding of one image.
fn embed_image(
    client: &mut Client,
    model: &PublishedModel,
    image: &PathBuf,
) -> Result<(Digest, Vec<u8>), CommandError> {
    let title = files::escape_path(image);
    if image.is_dir() {
        return Err(ImagesError::ExampleIsDirectory(image.clone()).into());
    }
    let files = files::find(std::slice::from_ref(image))?;
    let mut run = CachedRun::start(client, model, OutputKind::Embedding, files, title)?;
    run.finish()?;
    match run.outcome(0).embedding() {
        Ok((digest, embedding)) => Ok((digest, embedding.into())),
        Err(reason) => {
            Err(ImagesError::UnusableExample { path: image.clone(), reason: reason.into() }.into())
        }
    }
}
