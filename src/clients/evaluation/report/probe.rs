//! The report of `train`: the accuracy of a linear probe, and the suspected label errors.

use askama::Template;
use dlc_os::terminal::counted;

use super::labels::LabelSections;
use super::page::{self, Head};
use crate::job::Thumbnails;
use crate::linear_probe::Validation;
use crate::metrics::Mistake;
use crate::summary::RowsSummary;
use crate::tile::{Figure, Size, Tile};

/// The maximum number of suspected label errors. Their thumbnails take about 10 MB.
const SUSPECTS_MAX: usize = 500;
/// The maximum number of the other mistakes.
const MISTAKES_MAX: usize = 48;

#[derive(Template)]
#[template(path = "probe.html")]
struct ProbeReport<'a> {
    head: Head<'a>,
    validation: &'a Validation,
    conflicts: Vec<Figure>,
    suspects: Vec<Figure>,
    other_mistakes: Vec<Figure>,
    labels: LabelSections<'a>,
}

/// Renders the report of a linear probe. The title names the model and the dataset of `summary`.
pub fn render_probe(
    images: &mut impl Thumbnails,
    summary: &RowsSummary,
    validation: &Validation,
) -> String {
    let headline = Some(validation.describe_accuracy());
    let warnings = Vec::from_iter(validation.warning());
    let conflicts = validation.conflicts.iter().take(SUSPECTS_MAX);
    let conflicts = Vec::from_iter(conflicts.map(|copy| Tile::of_example(&copy.file, &copy.truth)));
    page::render(&ProbeReport {
        head: Head { summary, headline, remarks: Vec::new(), warnings },
        validation,
        conflicts: page::draw(images, &conflicts, Size::Small),
        suspects: draw(images, &validation.suspects, SUSPECTS_MAX),
        other_mistakes: draw(images, &validation.other_mistakes, MISTAKES_MAX),
        labels: LabelSections::without_mistakes(&validation.evaluation),
    })
}

fn draw(images: &mut impl Thumbnails, mistakes: &[Mistake], count_max: usize) -> Vec<Figure> {
    let tiles = Vec::from_iter(mistakes.iter().take(count_max).map(Tile::of_disagreement));
    page::draw(images, &tiles, Size::Small)
}

/// Says how many of the `mistakes` the `figures` show.
fn describe_count(figures: &[Figure], mistakes: &[Mistake]) -> String {
    let total = counted(mistakes.len() as u64, "image");
    if figures.len() < mistakes.len() {
        return format!("the {} most confident of {total}", figures.len());
    }
    total
}

#[cfg(test)]
mod tests {
    use dlc_types::row::RowImage;

    use super::*;
    use crate::metrics::Evaluator;

    #[test]
    fn a_report_says_that_it_omits_suspects() {
        let image = RowImage::default();
        let suspect = Mistake { image, truth: "cat".into(), label: "dog".into(), confidence: 0.9 };
        for (count, title) in [(500, ": 500 images<"), (501, "500 most confident of 501 images<")] {
            let validation = Validation {
                evaluation: Evaluator::new(0).finish(),
                has_test_split: false,
                has_only_copies: false,
                omitted_copies: 0,
                conflicts: Vec::new(),
                suspects: vec![suspect.clone(); count],
                other_mistakes: Vec::new(),
            };
            let html = render_probe(&mut Vec::new(), &crate::tests::summary(count), &validation);
            assert_eq!(html.matches("<img ").count(), SUSPECTS_MAX);
            assert!(html.contains(title), "{title}");
        }
    }
}
