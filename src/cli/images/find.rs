//! `find`: ranks images by the similarity of their embeddings to a text or to an example image.

use std::path::{Path, PathBuf};

use dlc_client::images::classifier::{Classifier, LabelPrompts, SEARCH_MARGIN};
use dlc_client::images::files::{self, InputFile};
use dlc_client::images::run::{CachedRun, FileOutcome, FinishedFile};
use dlc_client::registry::DEFAULT_MODEL;
use dlc_client::table::Columns;
use dlc_client::{Client, registry};
use dlc_model::manifest::NOT_SURE;
use dlc_photos::report::ClassifiedImage;
use dlc_protocol::scheduler::Outcome;
use dlc_protocol::types::Digest;
use dlc_util::terminal;

use super::output::{Destinations, OutputOptions, finish_table};
use crate::command::positive;
use crate::error::ImagesError;
use crate::table_output::IfClosed;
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
    #[arg(long, value_name = "K", default_value_t = 20, value_parser = positive::<u32>)]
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
    let Destinations { rows, artifacts } = Destinations::open(&output, Columns::default(), caller)?;
    // The example is the first file of the same run, so that one model embeds all images.
    let mut inputs = arguments.like.as_deref().map_or(Ok(Vec::new()), find_example)?;
    inputs.extend(files::find(&output.paths)?);
    let model = registry::find(client, DEFAULT_MODEL)?;
    let mut classifier = Classifier::load(client, &model)?;
    if arguments.like.is_none() {
        let prompts = vec![LabelPrompts::new(&text)];
        classifier = classifier.zero_shot(client, &model, prompts, SEARCH_MARGIN)?;
    }
    let spec = classifier.job_spec(&model.model, text.clone());
    let mut run = CachedRun::start(client, &model.model, spec, inputs)?;
    let mut search = Search::new(classifier, arguments.top as usize);
    while let Some(mut batch) = run.next_batch()? {
        if let Some(path) = arguments.like.as_deref().filter(|_| search.example.is_none()) {
            search.set_example(path, &batch.remove(0).outcome)?;
        }
        search.add(batch);
    }
    let matches = search.finish(&output.paths)?;
    let if_closed = if artifacts.are_wanted() { IfClosed::Continue } else { IfClosed::Stop };
    let mut rows = rows.begin(&model.model.key(), if_closed, caller)?;
    for Match { index, best } in &matches {
        rows.write(&run.files[*index].path, &Outcome::Ranking(vec![best.clone()]))?;
    }
    let shown = matches.iter().map(|it| ClassifiedImage {
        file: &run.files[it.index],
        prediction: Ok(&it.best),
        group: None,
    });
    let shown: Vec<ClassifiedImage> = shown.collect();
    if shown.is_empty() {
        terminal::notice(&match arguments.like {
            Some(_) => format!("no other image is similar to {text}"),
            None => format!("no image matches {text:?}: try another query"),
        });
    }
    let summary = finish_table(rows)?;
    match artifacts.write(model.model.name.as_str(), &shown, &run.interruptible)? {
        0 => Ok(summary),
        failed => Err(ImagesError::NotSorted(failed).into()),
    }
}

fn find_example(image: &Path) -> Result<Vec<InputFile>, CommandError> {
    if image.is_dir() {
        return Err(ImagesError::ExampleIsDirectory(image.into()).into());
    }
    Ok(files::find(&[image.into()])?)
}

struct Match {
    /// The index of the file.
    index: usize,
    /// The query and its probability.
    best: (String, f32),
}

/// Keeps the best matches in a stream of embeddings.
struct Search {
    classifier: Classifier,
    /// The digest of the image of `--like`, whose copies do not count as matches.
    example: Option<Digest>,
    matches_max: usize,
    /// Best first.
    matches: Vec<Match>,
    images: usize,
    errors: usize,
}

impl Search {
    fn new(classifier: Classifier, matches_max: usize) -> Search {
        Search { classifier, example: None, matches_max, matches: Vec::new(), images: 0, errors: 0 }
    }

    /// Searches for images like the one at `path` from now on.
    fn set_example(&mut self, path: &Path, outcome: &FileOutcome) -> Result<(), ImagesError> {
        let (digest, embedding) = outcome.embedding().map_err(|reason| {
            ImagesError::UnusableExample { path: path.into(), reason: reason.into() }
        })?;
        self.classifier = self.classifier.similar_to(files::escape_path(path), embedding);
        self.example = Some(digest);
        Ok(())
    }

    fn add(&mut self, batch: Vec<FinishedFile>) {
        let mut indexes = Vec::new();
        let mut embeddings = Vec::new();
        for FinishedFile { index, outcome } in batch {
            match outcome {
                FileOutcome::NotImage(_) => continue,
                FileOutcome::Image { digest, .. } if Some(digest) == self.example => {}
                FileOutcome::Image { outcome: outcome @ Outcome::Embedding(_), .. } => {
                    indexes.push(index);
                    embeddings.push(outcome);
                }
                FileOutcome::Image { .. } | FileOutcome::Invalid(_) => self.errors += 1,
            }
            self.images += 1;
        }
        let predictions = indexes.into_iter().zip(self.classifier.rank(embeddings));
        self.matches.extend(predictions.filter_map(|(index, prediction)| {
            let best = prediction.ok()?.swap_remove(0);
            (best.0 != NOT_SURE).then_some(Match { index, best })
        }));
        self.matches.sort_by(|a, b| b.best.1.total_cmp(&a.best.1));
        self.matches.truncate(self.matches_max);
    }

    /// Returns the matches. Fails if `paths` had no images, which is not the same as no match.
    fn finish(self, paths: &[PathBuf]) -> Result<Vec<Match>, ImagesError> {
        if self.images == 0 {
            return Err(ImagesError::NoImages(files::title(paths)));
        }
        if let errors @ 1.. = self.errors {
            terminal::notice(&format!(
                "{errors} images could not be searched: run `classify` to see why"
            ));
        }
        Ok(self.matches)
    }
}
