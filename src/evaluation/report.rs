//! A self-contained HTML page with a sample of a job's results, and its accuracy or mAP if the
//! truth is known.

mod boxes;
mod captions;
mod html;
mod labels;
mod sample;

use dlc_protocol::model::OutputKind;
use dlc_protocol::results::ResultSummary;

pub use self::boxes::render_comparison;
pub use self::html::SIGNATURE;
use crate::job::{EndedJob, incomplete_warning};
use crate::{classification, detection};

/// Renders the report of a job of any task. An image that cannot be read is shown by its name
/// alone.
///
/// # Errors
/// The rows cannot be read, or have too many distinct ground-truth labels.
pub fn render<J: EndedJob>(job: &mut J, summary: &ResultSummary) -> Result<String, J::Error> {
    if summary.spec.output.kind == OutputKind::Detection {
        let overview = detection::survey(job, summary)?;
        return Ok(boxes::render_overview(job, summary, &overview));
    }
    let comparison = match classification::evaluate(job, summary)? {
        Some(evaluation) if classification::accuracy(summary, &evaluation).is_some() => {
            labels::render(job, summary, &evaluation)
        }
        // The model lacks most of the true classes, so most images would be listed as mistakes.
        Some(evaluation) => {
            html::paragraphs("dim", &[classification::headline(summary, &evaluation)])
                + &html::paragraphs("warning", &classification::warnings(summary, &evaluation))
        }
        None => html::paragraphs("warning", incomplete_warning(summary).as_slice()),
    };
    Ok(html::page(summary, &(comparison + &sample::render(job, summary)?)))
}
