//! `search`: the rows of a table of embeddings that are most similar to a text or to an image.
//!
//! The search is exact, and has no index. Rows with the same cosine keep the table's order.

use std::fs::File;
use std::io::{self, Read};
use std::num::NonZero;
use std::path::Path;

use clap::builder::NonEmptyStringValueParser;
use dlc_client::registry::ModelCopy;
use dlc_client::{Client, ErrorKind, jobs};
use dlc_evaluation::report::{Hit, render_hits};
use dlc_image::convert::UNCONVERTED_BYTES_MAX;
use dlc_model::linear::LinearHead;
use dlc_model::postprocess::embedding;
use dlc_predictor::RowSpec;
use dlc_rows::EmbeddingRow;
use dlc_storage::FileError;
use dlc_types::parts::Identity;
use dlc_types::source::address::redact_url;
use dlc_types::text::positive;
use serde_json::{Value, json};

use super::{EmbeddingTable, ModelHint, TableError};
use crate::error::Failure;
use crate::local::{embed_text, predictor};
use crate::output::report::ReportFile;
use crate::{CommandError, CommandOutput, command_output};

/// The arguments of `search`.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct SearchArguments {
    /// A Parquet file or a directory of embeddings, which `infer --out` has written
    table: String,
    /// What to look for. The table's model must be CLIP or SigLIP
    #[arg(required_unless_present = "like", value_parser = NonEmptyStringValueParser::new())]
    text: Option<String>,
    /// Look for images like this one, which works with any model
    #[arg(long, value_name = "IMAGE", conflicts_with = "text")]
    like: Option<String>,
    /// The number of files to print
    #[arg(long, value_name = "K", default_value = "10", value_parser = positive::<NonZero<usize>>)]
    top: NonZero<usize>,
    /// Also write a page that shows those images
    #[arg(long, value_name = "PAGE.html")]
    report: Option<String>,
    /// The images for the page [default: those from which a directory was computed]
    #[arg(long, requires = "report")]
    dataset: Option<String>,
    /// The dataset's column of images or addresses, as for `infer`
    #[arg(long, value_name = "NAME", requires = "dataset")]
    column: Option<String>,
    /// The table's model, if it has moved or the table has lost its record
    #[arg(long)]
    model: Option<String>,
}

impl SearchArguments {
    /// Searches by a text in this process. Returns `None` if a node must resolve the model.
    pub fn run_without_node(&self) -> Option<Result<CommandOutput, CommandError>> {
        let text = self.text.as_ref().filter(|_| self.model.is_none())?;
        Some(self.search(|table| embed(&table.name, None, text)))
    }

    /// Searches by a text or by an image.
    ///
    /// # Errors
    /// The table is unusable, its model cannot embed the query, or the report cannot be written.
    pub(crate) fn run(&self, client: &mut Client) -> Result<CommandOutput, CommandError> {
        let model = self.model.as_deref();
        self.search(|table| {
            let Some(text) = &self.text else { return self.embed_image(client, table) };
            // The table's own name for its model also pins the commit.
            let model = model.filter(|model| !table.model.is_recorded_as(model));
            if model.is_some() {
                table.find_model(client, model)?;
            }
            embed(&table.name, model, text)
        })
    }

    fn embed_image(
        &self,
        client: &mut Client,
        table: &EmbeddingTable,
    ) -> Result<Vec<f32>, CommandError> {
        let path = self.like.as_ref().expect("clap requires a text or an image");
        let unusable = |cause: &str| UnusableImage { path: path.clone(), cause: cause.into() };
        let image = read_image(path.as_ref()).map_err(|error| unusable(&error.to_string()))?;
        let found = table.find_model(client, self.model.as_deref())?;
        let model = ModelCopy::of_published(client, found)?;
        let (output, _) =
            jobs::choose_rows(&model.origin, &model.manifest, &table.model.request(), None)?;
        let row = predictor::predict_one(model, &RowSpec { output, labels: None }, image)?;
        Ok(embedding::of_row(&row).map_err(unusable)?)
    }

    fn search(
        &self,
        embed_query: impl FnOnce(&EmbeddingTable) -> Result<Vec<f32>, CommandError>,
    ) -> Result<CommandOutput, CommandError> {
        let report = self.report.as_deref().map(ReportFile::open).transpose()?;
        let table = EmbeddingTable::open(&self.table, ModelHint::of(&self.model, ModelHint::None))?;
        table.check_current()?;
        table.warn_if_unfinished();
        self.report.iter().try_for_each(|path| table.check_output(path))?;
        let head = LinearHead::of_query(embed_query(&table)?);
        let (hits, identities): (Vec<_>, Vec<_>) =
            find_hits(&table, &head, self.top.get())?.into_iter().unzip();
        if let Some(report) = report {
            let versions = hits.iter().zip(identities);
            let versions = versions.filter_map(|(hit, found)| Some((hit.file.clone(), found?)));
            let mut images = table.open_images(
                self.dataset.as_deref(),
                self.column.as_deref(),
                versions.collect(),
            )?;
            let summary = table.summary(table.model.recorded().name());
            let query = self.text.as_ref().or(self.like.as_ref()).expect("clap requires a query");
            report.write(&render_hits(&mut images, &summary, query, &hits))?;
        }
        let lines = hits.iter().map(|hit| format!("{:.3}  {}", hit.cosine, redact_url(&hit.file)));
        let rows = hits.iter().map(|hit| json!({ "file": hit.file, "cosine": hit.cosine }));
        command_output(Vec::from_iter(lines).join("\n"), json!({ "rows": rows.collect::<Value>() }))
    }
}

/// Reads an image with the limits that a job has. `path` may be a pipe.
fn read_image(path: &Path) -> io::Result<Vec<u8>> {
    let too_large = || io::Error::other(FileError::TooLarge(UNCONVERTED_BYTES_MAX));
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    if bytes > UNCONVERTED_BYTES_MAX {
        return Err(too_large());
    }
    dlc_image::check_memory(bytes).map_err(io::Error::other)?;
    let mut image = Vec::new();
    let mut limited = file.take(UNCONVERTED_BYTES_MAX + 1);
    limited.read_to_end(&mut image)?;
    if limited.limit() == 0 { Err(too_large()) } else { Ok(image) }
}

/// Embeds `text` with `model`, or else with the model that `table` records.
fn embed(table: &str, model: Option<&str>, text: &str) -> Result<Vec<f32>, CommandError> {
    let texts = [text.into()];
    let mut embeddings = match model {
        Some(model) => embed_text::embed_for_model(model, &texts)?,
        None => embed_text::embed_for_table(table, &texts)?,
    };
    Ok(embeddings.remove(0))
}

/// A hit, and the identity of its image if the table records that.
type FoundRow = (Hit, Option<Identity>);

/// Returns the `count` results of `table` to which `head` gives the highest cosines, best first.
fn find_hits(
    table: &EmbeddingTable,
    head: &LinearHead,
    count: usize,
) -> Result<Vec<FoundRow>, CommandError> {
    let score = |rows: Vec<EmbeddingRow>| {
        let results = rows
            .into_iter()
            .filter_map(|row| Some(((row.file, row.identity), row.embedding.ok()?)));
        let (files, embeddings): (Vec<_>, Vec<_>) = results.unzip();
        let cosines = head.apply(&Vec::from_iter(embeddings.iter().map(Vec::as_slice)));
        let mut hits = Vec::new();
        for (((file, identity), embedding), cosine) in
            files.into_iter().zip(&embeddings).zip(cosines)
        {
            let Some(cosine) = cosine else {
                let actual = embedding.len();
                let expected = head.weights.ncols();
                return Err(TableError::Length { table: table.name.clone(), actual, expected });
            };
            hits.push((Hit { file, cosine: cosine[0].clamp(-1.0, 1.0) }, identity));
        }
        keep_best(&mut hits, count);
        Ok(hits)
    };
    let mut best = Vec::new();
    table.scan("searching", score, |hits| {
        best.extend(hits?);
        // Let the list grow to twice its limit, so that it is rarely sorted.
        if best.len() / 2 > count {
            keep_best(&mut best, count);
        }
        Ok(())
    })?;
    keep_best(&mut best, count);
    Ok(best)
}

fn keep_best(hits: &mut Vec<FoundRow>, count: usize) {
    // The sort is stable, so ties keep their order.
    hits.sort_by(|(a, _), (b, _)| b.cosine.total_cmp(&a.cosine));
    hits.truncate(count);
}

/// The image of `--like` cannot be read or decoded.
#[derive(Debug, thiserror::Error)]
#[error("cannot search for images like {path}: {cause}")]
struct UnusableImage {
    path: String,
    cause: String,
}

impl Failure for UnusableImage {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
