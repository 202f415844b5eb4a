//! The report of a detection job: thumbnails with their boxes.

use std::cmp::Reverse;

use askama::Template;

use super::errors::{ErrorRows, ErrorSection};
use super::page::{self, Head};
use crate::detection::findings::{details, headline, overview_headline, overview_warnings, ratio};
use crate::detection::{BoxKind, ClassPrecision, Comparison, Overview, drawn_confidence_min};
use crate::job::EndedJob;
use crate::summary::RowsSummary;
use crate::tile::{Figure, Size, Tile};

const LEGEND: [(BoxKind, &str); 6] = [
    (BoxKind::Correct, "correct detection"),
    (BoxKind::Wrong, "wrong detection"),
    (BoxKind::Detected, "detection that is not counted"),
    (BoxKind::Found, "true box, found"),
    (BoxKind::Missed, "true box, missed"),
    (BoxKind::Crowd, "crowd"),
];

#[derive(Template)]
#[template(path = "comparison.html")]
struct ComparisonReport<'a> {
    head: Head<'a>,
    figures: Vec<Figure>,
    errors: ErrorSection,
    /// The titles of the two figures that each class has.
    titles: [&'static str; 2],
    classes: Vec<(&'a ClassPrecision, [String; 2])>,
}

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewReport<'a> {
    head: Head<'a>,
    figures: Vec<Figure>,
    errors: ErrorSection,
    /// The number of detections of each label, the most frequent label first.
    counts: Vec<(String, u64)>,
}

/// Renders the HTML report that compares a job's detections with the ground-truth boxes.
///
/// # Errors
/// The job's rows cannot be read.
pub fn render_comparison<J: EndedJob>(
    job: &mut J,
    summary: &RowsSummary,
    comparison: &Comparison,
    warnings: &[String],
) -> Result<String, J::Error> {
    let head = Head {
        summary,
        headline: Some(headline(comparison)),
        remarks: details(comparison),
        warnings: warnings.to_vec(),
    };
    let tiles = Vec::from_iter(comparison.gallery.images.iter().map(Tile::of_verdicts));
    let figures = page::draw(job, &tiles, Size::Large);
    let (titles, select) = comparison.class_figures();
    let classes = comparison.classes.iter().map(|class| (class, select(class).map(ratio)));
    let errors = ErrorRows::read(job, comparison.mismatches.errors.count > 0)?.draw(job, summary);
    Ok(page::render(&ComparisonReport {
        head,
        figures,
        errors,
        titles,
        classes: classes.collect(),
    }))
}

/// Renders the report of a job without annotations.
pub(super) fn render_overview<J: EndedJob>(
    job: &mut J,
    summary: &RowsSummary,
    overview: &Overview,
) -> Result<String, J::Error> {
    let head = Head {
        summary,
        headline: Some(overview_headline(summary, overview)),
        remarks: Vec::new(),
        warnings: overview_warnings(summary, overview),
    };
    let tiles = Vec::from_iter(overview.gallery.images.iter().map(Tile::of_detections));
    let figures = page::draw(job, &tiles, Size::Large);
    let mut counts = Vec::from_iter(overview.boxes.clone());
    counts.sort_by_key(|(_, count)| Reverse(*count));
    let errors = ErrorRows::read(job, overview.errors.count > 0)?.draw(job, summary);
    Ok(page::render(&OverviewReport { head, figures, errors, counts }))
}
