//! `find`: ranks images by the similarity of their embeddings to a text or to an example image.

use std::path::PathBuf;

use clap::value_parser;
use dlc_client::images::classifier::{EASE, Labels, Word};
use dlc_client::images::files;
use dlc_client::images::run::Look;
use dlc_client::registry::WORDS;
use dlc_client::{Client, ClientError, registry};
use dlc_model::manifest::NOT_SURE;
use dlc_photos::report::Shown;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Outcome, Wanted};
use dlc_protocol::types::Digest;
use dlc_util::terminal;

use super::rows::{Output, Results, Rows};
use crate::{Answer, Caller};

/// The arguments of `find`. Without `like`, the first path is the text.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(
    override_usage = "find [OPTIONS] <TEXT> <PATH>...\n       find [OPTIONS] --like <IMAGE> <PATH>..."
)]
pub struct FindArguments {
    /// Search for images similar to this one, instead of by text
    #[arg(long, value_name = "IMAGE")]
    pub like: Option<PathBuf>,
    /// The maximum number of results
    #[arg(long, value_name = "K", default_value_t = 20, value_parser = value_parser!(u32).range(1..))]
    pub top: u32,
    /// The input paths and the output options.
    #[command(flatten)]
    pub output: Output,
}

/// Runs `find`, and writes a row per match, best first.
///
/// # Errors
/// A path or the model is unavailable, inference fails, or an output cannot be written.
pub fn find(
    client: &mut Client,
    arguments: &FindArguments,
    caller: &mut Caller,
) -> Result<Answer, ClientError> {
    let mut output = arguments.output.clone();
    let text = match &arguments.like {
        Some(image) => files::readable(image),
        None => files::readable(&output.paths.remove(0)),
    };
    if output.paths.is_empty() {
        let why = "name the directory too, as in: find \"a dog on a beach\" ~/photos";
        return Err(ClientError::Other(why.into()));
    }
    let results = Results::open(&output)?;
    let files = files::find(&output.paths)?;
    let model = registry::find(client, WORDS)?;
    let labels = Labels::of(client, &model)?;
    let (labels, known) = match &arguments.like {
        Some(image) => {
            let (digest, numbers) = look_at(client, &model, image)?;
            (labels.like(text.clone(), &numbers), Some(digest))
        }
        None => {
            let words = vec![Word::new(&text)];
            (labels.replace(client, &model, words, EASE)?, None)
        }
    };
    let mut look = Look::start(client, &model, Wanted::Features, files, text.clone())?;
    look.finish()?;
    let images = (0..look.files.len()).filter_map(|index| {
        let (image, outcome) = look.seen(index).ok()?;
        (known.is_none() || image != known).then_some((index, outcome))
    });
    let (indexes, outcomes): (Vec<usize>, Vec<Outcome>) = images.unzip();
    let is_unread = |outcome: &&Outcome| !matches!(outcome, Outcome::Features(_));
    if let unread @ 1.. = outcomes.iter().filter(is_unread).count() {
        terminal::notice(&format!(
            "{unread} images could not be searched: run `classify` to see why"
        ));
    }
    let ranked = labels.rank(outcomes).into_iter().zip(indexes);
    let fitting = ranked.filter_map(|(ranked, index)| {
        let best = ranked.ok()?.swap_remove(0);
        (best.0 != NOT_SURE).then_some((best, index))
    });
    let mut fitting: Vec<_> = fitting.collect();
    fitting.sort_by(|a, b| b.0.1.total_cmp(&a.0.1));
    fitting.truncate(arguments.top as usize);
    let mut rows = Rows::new(&output, (1, false, false), &model.model, caller)?;
    for (best, index) in &fitting {
        let line = rows.line(&look.files[*index].path, &Ok(vec![best.clone()]));
        rows.write(&line)?;
    }
    let shown =
        fitting.iter().map(|(best, index)| Shown { file: &look.files[*index], best: Ok(best) });
    let shown: Vec<Shown> = shown.collect();
    if shown.is_empty() {
        terminal::notice(&match arguments.like {
            Some(_) => format!("no other image is similar to {text}"),
            None => format!("no image matches {text:?}: try another query"),
        });
    }
    let answer = rows.finish(shown.len())?;
    match results.write(&model.model.name, &shown, &look.interruptible)? {
        0 => Ok(answer),
        failed => {
            Err(ClientError::Other(format!("{failed} images could not be sorted: see above")))
        }
    }
}

/// Returns the digest and the quantized embedding of one image.
fn look_at(
    client: &mut Client,
    model: &PublishedModel,
    image: &PathBuf,
) -> Result<(Digest, Vec<u8>), ClientError> {
    let title = files::readable(image);
    if image.is_dir() {
        let why = "is a directory: --like takes a single image";
        return Err(ClientError::local(title, why));
    }
    let files = files::find(std::slice::from_ref(image))?;
    let mut look = Look::start(client, model, Wanted::Features, files, title.clone())?;
    look.finish()?;
    let why = match look.seen(0) {
        Ok((Some(digest), Outcome::Features(numbers))) => return Ok((digest, numbers)),
        Ok((_, outcome)) => {
            outcome.label().err().unwrap_or("the model returned no embedding").into()
        }
        Err(why) => String::from(why),
    };
    Err(ClientError::local(title, why))
}
