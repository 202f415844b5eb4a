//! The report of a job that is not a detection job: some results, and the first errors.

use askama::Template;
use dlc_os::terminal::counted;
use dlc_types::model::OutputKind;

use super::embeddings::{EmbeddingSections, RandomSample};
use super::errors::{ErrorRows, ErrorSection};
use super::labels::LabelSections;
use super::page::{self, Head};
use crate::job::EndedJob;
use crate::tile::{Figure, Size, Tile};

const IMAGES_MAX: u64 = 48;

#[derive(Template)]
#[template(path = "sample.html")]
struct SampleReport<'a> {
    head: Head<'a>,
    labels: Option<LabelSections<'a>>,
    /// For a job of embeddings, these sections replace `figures`.
    embeddings: Option<EmbeddingSections>,
    figures: Vec<Figure>,
    errors: ErrorSection,
}

/// Renders evenly spaced rows, because the first rows often come from a single directory.
pub(super) fn render<J: EndedJob>(
    job: &mut J,
    head: Head,
    labels: Option<LabelSections>,
) -> Result<String, J::Error> {
    let summary = head.summary;
    let output = &summary.output;
    let mut embeddings = (output.kind == OutputKind::Embedding).then(RandomSample::default);
    let names = summary.classes.names();
    let mut tiles = Vec::new();
    let mut errors = ErrorRows::default();
    let mut position = 0;
    job.for_each_row("sampling", |row| {
        position += 1;
        if row.outcome.is_error() {
            errors.add(row);
        } else if let Some(embeddings) = &mut embeddings {
            embeddings.add(row);
        } else if (tiles.len() as u64) < position * IMAGES_MAX / summary.rows.max(position) {
            // The sample has fallen behind an even spread of `IMAGES_MAX` rows over the table.
            tiles.push(Tile::new(row, output, &names));
        }
        Ok(())
    })?;
    let embeddings = embeddings.map(|sample| EmbeddingSections::new(job, sample, output));
    let figures = page::draw(job, &tiles, Size::Small);
    let errors = errors.draw(job, summary);
    Ok(page::render(&SampleReport { head, labels, embeddings, figures, errors }))
}
