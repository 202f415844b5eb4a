//! `classify`: streams one result row per image, in the order of the user's paths.

use dlc_client::images::classifier::Classifier;
use dlc_client::images::files;
use dlc_client::images::run::{CachedRun, FileOutcome, FinishedFile};
use dlc_client::registry::{DEFAULT_MODEL, IMAGENET};
use dlc_client::{Client, ClientError, registry};
use dlc_model::manifest::NOT_SURE;
use dlc_model::postprocess::{self, classification};
use dlc_protocol::client::{PublishedModel, Refusal};
use dlc_protocol::job::{JobSpec, OutputKind, OutputSpec};
use dlc_protocol::outcome::Outcome;
use dlc_table::Schema;
use dlc_util::terminal::counted;
use dlc_util::{progress, terminal};

use super::classified::ClassifiedImage;
use super::output::{Artifacts, OutputOptions, finish_table, open_table};
use crate::command::InferenceOptions;
use crate::error::ImagesError;
use crate::table_output::{IfClosed, RowWriter};
use crate::{Caller, CommandError, CommandOutput};

/// Maximum number of notices about skipped files. The rest are only counted.
const SKIPPED_MAX: usize = 10;

/// Predictions count as collapsed if there are at least this many, all with the same label.
const COLLAPSE_IMAGES_MIN: usize = 5;
/// Their log-odds must also have a standard deviation below this.
const COLLAPSE_STD_MAX: f32 = 0.25;
const COLLAPSE_ADVICE: &str = r#"If they show different things, the model expects another pixel range. Write one of these lines into preprocessor_config.json beside its ONNX file, and use that file again:
  from 0 to 255: {"do_rescale": false, "do_normalize": false}
  from 0 to 1:   {"do_normalize": false}
  from -1 to 1:  {"image_mean": 0.5, "image_std": 0.5}"#;

/// The arguments of `classify`.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct ClassifyArguments {
    /// The name of a model, OWNER/NAME on Hugging Face, a `save_pretrained` directory, or a file
    /// NAME.onnx. `imagenet` gives the 1,000 labels of ImageNet [default: siglip, with 300 common labels]
    #[arg(long)]
    pub(crate) model: Option<String>,
    #[command(flatten)]
    pub(crate) options: InferenceOptions,
    /// Add columns with the model's name and digest
    #[arg(long)]
    pub(crate) provenance: bool,
    /// The input paths and the output options.
    #[command(flatten)]
    pub(crate) output: OutputOptions,
}

/// Runs `classify`.
///
/// # Errors
/// [`ImagesError::ErrorRows`] if all rows were written but some are errors. It also fails if a path
/// or the model is unavailable, there are no images, or an output cannot be written.
pub(crate) fn classify(
    client: &mut Client,
    arguments: &ClassifyArguments,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let paths = &arguments.output.paths;
    let prompts = arguments.options.prompts()?;
    let table_path = arguments.output.table_path(caller)?;
    table_path.check(arguments.options.known_columns())?;
    let artifacts = Artifacts::open(&arguments.output)?;
    let files = artifacts.find_inputs(paths)?;
    let model = find_model(client, arguments)?;
    let mut classifier = Classifier::load(client, &model)?;
    if let Some(prompts) = prompts {
        classifier = classifier.zero_shot(client, prompts)?.with_notices();
    }
    let output = classifier.resolve_output(&arguments.options.request())?;
    if artifacts.are_wanted() && output.kind != OutputKind::Classification {
        return Err(ImagesError::NoLabels(model.model.name).into());
    }
    let schema = Schema { has_provenance: arguments.provenance, ..postprocess::schema(&output) };
    let rows = open_table(table_path, schema, caller)?;
    let computed = classifier.reusable_output(&output);
    let spec = JobSpec::ephemeral(model.model.key(), &files::title(paths), computed);
    let inference = CachedRun::start(client, &model.model, spec, classifier.input(), files)?;
    // The header is written only now, when the run can already fail over to other nodes.
    let if_closed = if artifacts.are_wanted() { IfClosed::Continue } else { IfClosed::Stop };
    let rows = rows.begin(&model.model.key(), if_closed, caller)?;
    let mut run = ClassifyRun {
        inference,
        classifier,
        output,
        predictions: Vec::new(),
        images: 0,
        skipped: 0,
        rows,
    };
    while let Some(batch) = run.inference.next_batch()? {
        run.write_batch(batch)?;
    }
    run.finish(artifacts, model.model.name.as_str(), arguments)
}

/// Resolves `--model`. The default is SigLIP, with `imagenet` as the fallback on a node without it.
fn find_model(
    client: &mut Client,
    arguments: &ClassifyArguments,
) -> Result<PublishedModel, ClientError> {
    let name = arguments.model.as_deref().unwrap_or(DEFAULT_MODEL);
    match registry::find_for(client, name, &arguments.options.request()) {
        Err(ClientError::Refused(Refusal::UnknownModel { .. }))
            if arguments.model.is_none() && arguments.options.labels.is_none() =>
        {
            terminal::notice(&format!(
                "this node does not have {DEFAULT_MODEL}, which `make models` fetches: trying \
                 {IMAGENET}, which knows only the 1,000 labels of ImageNet"
            ));
            registry::find(client, IMAGENET)
        }
        found => found,
    }
}

/// Returns whether a model predicts nearly the same for all images, which usually means that the
/// pixel range differs from the one it was trained on.
fn predictions_collapsed(shown: &[ClassifiedImage]) -> bool {
    let best: Vec<&(String, f32)> = shown.iter().filter_map(|row| row.prediction.ok()).collect();
    let log_odds = best
        .iter()
        .map(|(_, probability)| (probability / (1.0 - probability).max(f32::EPSILON)).ln());
    let mean = log_odds.clone().sum::<f32>() / best.len() as f32;
    let variance = log_odds.map(|odds| (odds - mean).powi(2)).sum::<f32>() / best.len() as f32;
    best.len() >= COLLAPSE_IMAGES_MIN
        && best.iter().all(|prediction| prediction.0 == best[0].0)
        && variance.sqrt() < COLLAPSE_STD_MAX
}

/// Says how to get fewer images that are `not sure`.
fn not_sure_advice(classifier: &Classifier, arguments: &ClassifyArguments) -> &'static str {
    if classifier.calibration().is_none() {
        "if such images belong to a class, add some to its examples and run `train` again"
    } else if arguments.options.labels.is_some() {
        "if such images should have a label, add or reword labels, or give ten examples per class \
         to `train NAME FOLDER`"
    } else {
        "specify labels, as in --labels \"rose, tulip\", or give ten examples per class to `train \
         NAME FOLDER`"
    }
}

/// What the summary, the report and sorting need of a row.
struct TopPrediction {
    /// The index of the file.
    index: usize,
    /// The best label with its probability, or the error.
    best: Result<(String, f32), String>,
}

/// The state of a `classify` command.
struct ClassifyRun<'a, 'b> {
    inference: CachedRun<'a>,
    classifier: Classifier,
    output: OutputSpec,
    /// One for each image so far that has a label or an error.
    predictions: Vec<TopPrediction>,
    /// Number of rows so far.
    images: usize,
    /// Number of files that are not images.
    skipped: usize,
    rows: RowWriter<'b>,
}

impl ClassifyRun<'_, '_> {
    /// Writes the rows of finished files.
    fn write_batch(&mut self, batch: Vec<FinishedFile>) -> Result<(), CommandError> {
        let files = self.inference.files.clone();
        let mut indexes = Vec::new();
        let mut outcomes = Vec::new();
        for FinishedFile { index, outcome } in batch {
            outcomes.push(match outcome {
                FileOutcome::Image { outcome, .. } => outcome,
                FileOutcome::Invalid(reason) => Outcome::Error(reason),
                FileOutcome::NotImage(reason) => {
                    self.skipped += 1;
                    if self.skipped <= SKIPPED_MAX {
                        let path = files[index].path.display();
                        progress::notice(&format!("skipped {path}: {reason}"));
                    }
                    continue;
                }
            });
            indexes.push(index);
        }
        self.images += indexes.len();
        let outcomes = self.classifier.apply_head(&self.output, &outcomes);
        for (index, outcome) in indexes.into_iter().zip(outcomes) {
            self.rows.write(&files[index].path, &outcome)?;
            let has_labels = self.output.kind == OutputKind::Classification;
            let best = classification::prediction(&outcome).map(|best| best.filter(|_| has_labels));
            if let Some(best) = best.transpose() {
                self.predictions.push(TopPrediction { index, best: best.map_err(String::from) });
            }
        }
        self.rows.flush()
    }

    fn finish(
        self,
        mut artifacts: Artifacts,
        model: &str,
        arguments: &ClassifyArguments,
    ) -> Result<CommandOutput, CommandError> {
        if let more @ 1.. = self.skipped.saturating_sub(SKIPPED_MAX) {
            let files =
                if more == 1 { "file that is not an image" } else { "files that are not images" };
            terminal::notice(&format!("skipped {more} more {files}"));
        }
        let shown = self.predictions.iter().map(|TopPrediction { index, best }| ClassifiedImage {
            file: &self.inference.files[*index],
            prediction: best.as_ref().map_err(String::as_str),
            group: best.as_ref().ok().and_then(|(label, _)| self.classifier.group(label)),
        });
        let shown: Vec<ClassifiedImage> = shown.collect();
        if self.images == 0 {
            let paths = files::title(&arguments.output.paths);
            return Err(ImagesError::NoImages(paths).into());
        }
        let summary = finish_table(self.rows)?;
        let interruptible = &self.inference.interruptible;
        artifacts.write_report(model, &shown, interruptible)?;
        let failed = artifacts.sort(&shown, interruptible)?;
        if self.classifier.is_imported() && predictions_collapsed(&shown) {
            terminal::notice(&format!(
                "{model} gives nearly the same prediction for all these images. {COLLAPSE_ADVICE}"
            ));
        }
        let unsure = shown.iter().filter(|row| row.prediction.is_ok_and(|best| best.0 == NOT_SURE));
        if let unsure @ 1.. = unsure.count() {
            let images = counted(shown.len() as u64, "image");
            let verb = if unsure == 1 { "is" } else { "are" };
            let advice = not_sure_advice(&self.classifier, arguments);
            terminal::notice(&format!("{unsure} of {images} {verb} `{NOT_SURE}`: {advice}"));
        }
        if failed > 0 {
            return Err(ImagesError::NotSorted(failed).into());
        }
        match shown.iter().filter(|row| row.prediction.is_err()).count() {
            0 => Ok(summary),
            errors => Err(ImagesError::ErrorRows { errors, images: self.images }.into()),
        }
    }
}
