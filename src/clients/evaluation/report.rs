//! A self-contained HTML page with a sample of a job's results, and its accuracy or mAP if the
//! truth is known.

mod boxes;
mod duplicates;
mod embeddings;
mod errors;
mod gallery;
mod hits;
mod labels;
mod page;
mod probe;
mod sample;

use dlc_types::model::OutputKind;

pub use self::boxes::render_comparison;
pub use self::duplicates::{
    GROUPS_SHOWN_MAX, MEMBERS_SHOWN_MAX, NEAR_PAIRS_SHOWN, OUTLIERS_SHOWN, ShownGroup,
    render_duplicates,
};
pub use self::gallery::render_gallery;
pub use self::hits::{Hit, render_hits};
use self::labels::LabelSections;
use self::page::Head;
pub use self::probe::render_probe;
use crate::job::EndedJob;
use crate::summary::RowsSummary;
use crate::{classification, detection};

/// Renders the report of a job of any task. An image that cannot be read is shown by its name
/// alone.
///
/// # Errors
/// The rows cannot be read, or have too many distinct ground-truth labels.
pub fn render<J: EndedJob>(job: &mut J, summary: &RowsSummary) -> Result<String, J::Error> {
    if summary.output.kind == OutputKind::Detection {
        let overview = detection::survey(job, summary)?;
        return boxes::render_overview(job, summary, &overview);
    }
    let Some(evaluation) = classification::evaluate(job, summary)? else {
        let warnings = summary.warnings.clone();
        let obstacle = summary.obstacle.filter(|_| summary.output.kind.is_classifier());
        let remarks = Vec::from_iter(obstacle.map(|cause| format!("No accuracy: {cause}.")));
        let head = Head { summary, headline: None, remarks, warnings };
        return sample::render(job, head, None);
    };
    let headline = classification::headline(summary, &evaluation);
    let warnings = classification::warnings(summary, &evaluation);
    if classification::accuracy(summary, &evaluation).is_none() {
        // The model lacks most of the true classes, so most images would be listed as mistakes.
        let head = Head { summary, headline: None, remarks: vec![headline], warnings };
        return sample::render(job, head, None);
    }
    let remarks = classification::remarks(summary, &evaluation);
    let head = Head { summary, headline: Some(headline), remarks, warnings };
    let labels = LabelSections::new(job, &evaluation);
    sample::render(job, head, Some(labels))
}
