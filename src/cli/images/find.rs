//! `find`: ranks images by the similarity of their embeddings to a text or to an example image.

use std::path::{Path, PathBuf};

use dlc_client::images::classifier::Classifier;
use dlc_client::images::files::{self, InputFile};
use dlc_client::images::run::{CachedRun, FileOutcome, FinishedFile};
use dlc_client::images::search::{Query, Relevance, sort_by_relevance};
use dlc_client::registry::DEFAULT_MODEL;
use dlc_client::{Client, registry};
use dlc_model::postprocess::{self, classification};
use dlc_protocol::client::PublishedModel;
use dlc_protocol::job::{JobSpec, OutputSpec};
use dlc_protocol::types::Digest;
use dlc_util::terminal::counted;
use dlc_util::{progress, terminal};

use super::classified::ClassifiedImage;
use super::output::{Artifacts, OutputOptions, finish_table, open_table};
use crate::command::positive;
use crate::error::{ImagesError, UsageError};
use crate::table_output::{IfClosed, TableOutput};
use crate::{Caller, CommandError, CommandOutput};

/// The number of rows without `--top`.
const DEFAULT_ROWS: usize = 20;
/// The label of a row that is listed only because it is among the nearest.
const WEAK_MATCH: &str = "weak match";

/// The arguments of `find`. Without `like`, the first path is the text.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(override_usage = "find [OPTIONS] <TEXT> <PATH>...\n       find [OPTIONS] --like \
                            <IMAGE> <PATH>...")]
pub struct FindArguments {
    /// Search for images similar to this one, instead of by text
    #[arg(long, value_name = "IMAGE")]
    pub(crate) like: Option<PathBuf>,
    /// The maximum number of results [default: 20 rows, and all good matches for --sort-into]
    #[arg(long, value_name = "K", value_parser = positive::<u32>)]
    pub(crate) top: Option<u32>,
    /// The input paths and the output options.
    #[command(flatten)]
    pub(crate) output: OutputOptions,
}

impl FindArguments {
    /// Checks that there is a text and a path, unless `--like` replaces the text.
    pub(crate) fn check_usage(&self) -> Result<(), UsageError> {
        match (&self.like, &self.output.paths[..]) {
            (None, [text, ..]) if text.as_os_str().is_empty() => Err(UsageError::EmptyText),
            (None, [_]) => Err(UsageError::NoSearchPath),
            _ => Ok(()),
        }
    }
}

/// Runs `find`, and writes a row for each of the nearest images, best first.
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
    let schema = postprocess::schema(&OutputSpec::default());
    let rows = open_table(output.table_path(caller)?, schema, caller)?;
    let destinations = Destinations { rows, artifacts: Artifacts::open(&output)? };
    // The example is the first file of the same run, so that one model embeds all images.
    let mut inputs = arguments.like.as_deref().map_or(Ok(Vec::new()), find_example)?;
    inputs.extend(destinations.artifacts.find_inputs(&output.paths)?);
    let model = registry::find(client, DEFAULT_MODEL)?;
    let classifier = Classifier::load(client, &model)?;
    let target = match &arguments.like {
        Some(image) => Target::Image(image),
        None => Target::Text(Query::text(client, &classifier, &text)?),
    };
    let spec = JobSpec::ephemeral(model.model.key(), &text, OutputSpec::embedding());
    let mut run = CachedRun::start(client, &model.model, spec, classifier.input(), inputs)?;
    let ranked = rank(&mut run, target, &output.paths)?;
    let top = arguments.top.map(|top| top as usize);
    write_results(&run, &ranked, &text, top, destinations, &model, caller)
}

/// Where the results go.
struct Destinations {
    rows: TableOutput,
    artifacts: Artifacts,
}

/// Writes the rows and the report, and sorts the good matches. `ranked` has file indexes.
fn write_results(
    run: &CachedRun,
    ranked: &[(usize, Relevance)],
    text: &str,
    top: Option<usize>,
    Destinations { rows, mut artifacts }: Destinations,
    model: &PublishedModel,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let good = ranked.partition_point(|(_, relevance)| relevance.is_good());
    let listed = ranked.len().min(top.unwrap_or(DEFAULT_ROWS));
    let sorted = good.min(top.unwrap_or(good));
    let predictions = ranked[..listed.max(sorted)].iter().map(|(_, relevance)| {
        let label = if relevance.is_good() { text } else { WEAK_MATCH };
        (label.to_string(), relevance.confidence())
    });
    let predictions: Vec<(String, f32)> = predictions.collect();
    let if_closed = if artifacts.are_wanted() { IfClosed::Continue } else { IfClosed::Stop };
    let mut rows = rows.begin(&model.model.key(), if_closed, caller)?;
    for ((index, _), prediction) in ranked.iter().zip(&predictions[..listed]) {
        let row = classification::row(&OutputSpec::default(), vec![prediction.clone()], None);
        rows.write(&run.files[*index].path, &row)?;
    }
    let summary = finish_table(rows)?;
    terminal::notice(&describe(ranked.len(), good, listed));
    let images = ranked.iter().zip(&predictions).map(|((index, _), prediction)| ClassifiedImage {
        file: &run.files[*index],
        prediction: Ok(prediction),
        group: None,
    });
    let images: Vec<ClassifiedImage> = images.collect();
    artifacts.write_report(model.model.name.as_str(), &images, &run.interruptible)?;
    match artifacts.sort(&images[..sorted], &run.interruptible)? {
        0 => Ok(summary),
        failed => Err(ImagesError::NotSorted(failed).into()),
    }
}

/// Says how many of the `searched` images are `good` matches, and what the `listed` rows leave out.
fn describe(searched: usize, good: usize, listed: usize) -> String {
    let found = match good {
        0 => "no good match".into(),
        1 => "1 good match".into(),
        _ => format!("{good} good matches"),
    };
    let images = if searched == 1 { "image" } else { "images" };
    let mut text = format!("{found} among {searched} {images}");
    if good > listed {
        text += &format!(": {} more than are listed. --top {good} lists them all", good - listed);
        return text;
    }
    if listed > good {
        text += &format!("; rows labeled `{WEAK_MATCH}` are only the nearest of the rest");
    }
    if searched > listed {
        text += &format!(". --top lists up to {} more", searched - listed);
    }
    text
}

fn find_example(image: &Path) -> Result<Vec<InputFile>, CommandError> {
    if image.is_dir() {
        return Err(ImagesError::ExampleIsDirectory(image.into()).into());
    }
    Ok(files::find(&[image.into()])?)
}

/// What the user searches for.
enum Target<'a> {
    Text(Query),
    /// The image of `--like`, which is the first file of the run.
    Image(&'a Path),
}

/// Returns the index of each image of the run with its relevance, best first.
///
/// Fails if `paths` had no usable images, which is not the same as no match.
fn rank(
    run: &mut CachedRun,
    target: Target,
    paths: &[PathBuf],
) -> Result<Vec<(usize, Relevance)>, CommandError> {
    let mut batch = run.next_batch()?.unwrap_or_default();
    let mut search = match target {
        Target::Text(query) => Search::new(query, None),
        Target::Image(path) => Search::like(path, &batch.remove(0).outcome)?,
    };
    search.query.warnings.iter().for_each(|warning| progress::notice(&warning.to_string()));
    search.add(batch, &run.files);
    while let Some(batch) = run.next_batch()? {
        search.add(batch, &run.files);
    }
    if search.images == 0 {
        return Err(ImagesError::NoImages(files::title(paths)).into());
    }
    if let errors @ 1.. = search.errors {
        if search.scored.is_empty() {
            return Err(ImagesError::NothingSearched(files::title(paths)).into());
        }
        let images = counted(errors as u64, "image");
        terminal::notice(&format!("{images} could not be searched: run `classify` to see why"));
    }
    sort_by_relevance(&mut search.scored);
    Ok(search.scored)
}

/// The file of `--like`. It is no result, but its copies are.
struct Example {
    digest: Digest,
    canonical_path: Option<PathBuf>,
}

impl Example {
    fn is(&self, file: &InputFile, digest: Digest) -> bool {
        digest == self.digest && file.path.canonicalize().ok() == self.canonical_path
    }
}

/// Scores a stream of embeddings.
struct Search {
    query: Query,
    example: Option<Example>,
    scored: Vec<(usize, Relevance)>,
    images: usize,
    errors: usize,
}

impl Search {
    fn new(query: Query, example: Option<Example>) -> Search {
        Search { query, example, scored: Vec::new(), images: 0, errors: 0 }
    }

    fn like(path: &Path, outcome: &FileOutcome) -> Result<Search, ImagesError> {
        let (digest, embedding) = outcome.embedding().map_err(|reason| {
            ImagesError::UnusableExample { path: path.into(), reason: reason.into() }
        })?;
        let example = Example { digest, canonical_path: path.canonicalize().ok() };
        Ok(Search::new(Query::image(&embedding), Some(example)))
    }

    fn add(&mut self, batch: Vec<FinishedFile>, files: &[InputFile]) {
        for FinishedFile { index, outcome } in batch {
            let is_example = |digest| {
                self.example.as_ref().is_some_and(|example| example.is(&files[index], digest))
            };
            match outcome {
                FileOutcome::NotImage(_) => continue,
                FileOutcome::Image { digest, .. } if is_example(digest) => {}
                FileOutcome::Image { .. } | FileOutcome::Invalid(_) => {
                    let embedding = outcome.embedding().ok();
                    match embedding.and_then(|(_, embedding)| self.query.score(&embedding)) {
                        Some(relevance) => self.scored.push((index, relevance)),
                        None => self.errors += 1,
                    }
                }
            }
            self.images += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_says_what_the_rows_leave_out() {
        assert_eq!(describe(1, 1, 1), "1 good match among 1 image");
        assert_eq!(
            describe(90, 23, 20),
            "23 good matches among 90 images: 3 more than are listed. --top 23 lists them all"
        );
        assert_eq!(
            describe(90, 0, 20),
            "no good match among 90 images; rows labeled `weak match` are only the nearest of the \
             rest. --top lists up to 70 more"
        );
    }
}
