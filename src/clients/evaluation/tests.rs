//! Hand-computed cases. `tests/cluster/evaluation.rs` has the comparison with scikit-learn.

use dlc_messages::results::{FileLocation, ResultSummary};
use dlc_model::postprocess::class_names::ClassNames;
use dlc_model::postprocess::detection::Detections;
use dlc_model::postprocess::{classification, detection};
use dlc_types::job::{JobSpec, OutputSpec};
use dlc_types::model::{ModelKey, OutputKind};
use dlc_types::outcome::Outcome;
use dlc_types::row::{Row, RowImage};
use dlc_types::{Digest, JobId, ModelName};

use crate::classification::{evaluate, explain_absence, unknown_labels};
use crate::metrics::{CLASSES_MAX, Evaluation, Evaluator, Prediction};
use crate::spelling::similar_label;
use crate::tile::{Palette, Tile};
use crate::{Classes, EndedJob, EvaluationError, RowsSummary, report};

impl EndedJob for Vec<Row> {
    type Error = EvaluationError;

    fn for_each_row(
        &mut self,
        _: &'static str,
        visit: impl FnMut(Row) -> Result<(), EvaluationError>,
    ) -> Result<(), EvaluationError> {
        self.iter().cloned().try_for_each(visit)
    }
}

impl crate::Thumbnails for Vec<Row> {
    fn picture(&mut self, _: &RowImage, _: u32) -> Option<crate::Picture> {
        Some(crate::Picture::Thumbnail(Vec::new()))
    }
}

pub(crate) fn summary(rows: usize) -> RowsSummary {
    let model = ModelKey::new(ModelName::new("pets").unwrap(), Digest::of(b""));
    RowsSummary::of_job(&ResultSummary {
        job: JobId(3),
        spec: JobSpec::new(model, "val"),
        labels: Vec::new(),
        labelled_files: 0,
        location: FileLocation::Stored("val/".into()),
        rows: rows as u64,
        table: None,
        skipped: 0,
        is_complete: true,
    })
}

/// Builds a row. A `truth` of `-` means no true label, and a `label` of `!` gives an error row.
fn row(truth: &str, label: &str) -> Row {
    let outcome = match label {
        "!" => Outcome::Error("not an image".into()),
        label => classification::row(&OutputSpec::default(), vec![(label.into(), 0.5)], None),
    };
    Row {
        index: 0,
        file: "a.png".into(),
        truth: (truth != "-").then(|| truth.into()),
        kept: None,
        identity: None,
        outcome,
    }
}

fn evaluate_pairs(pairs: &[(&str, &str)]) -> Option<Evaluation> {
    let mut rows = Vec::from_iter(pairs.iter().map(|(truth, label)| row(truth, label)));
    evaluate(&mut rows, &summary(pairs.len())).unwrap()
}

fn strings(labels: &[&str]) -> Vec<String> {
    labels.iter().map(|label| label.to_string()).collect()
}

/// Errors, and predicted labels that are no row's true label, count as wrong. They share the last
/// column of the confusion matrix.
#[test]
fn everything_but_a_true_class_is_wrong_in_the_last_column() {
    let evaluation = evaluate_pairs(&[
        ("dog", "dog"),
        ("dog", "cat"),
        ("dog", "wolf"),
        ("dog", "wolf"),
        ("cat", "cat"),
        ("cat", "cat"),
        ("cat", "!"),
        ("cat", "!"),
        ("owl", "cat"),
        ("-", "owl"),
        ("", "cat"),
        (" ", "!"),
    ]);
    let evaluation = evaluation.unwrap();
    assert_eq!((evaluation.correct(), evaluation.labelled()), (3, 9));
    assert_eq!(evaluation.accuracy(), 3.0 / 9.0);
    let classes = &evaluation.classes;
    let metrics = classes
        .iter()
        .map(|class| (&class.label[..], class.support, class.precision(), class.recall()));
    let expected = [("cat", 4, Some(0.5), 0.5), ("dog", 4, Some(1.0), 0.25), ("owl", 1, None, 0.0)];
    assert_eq!(metrics.collect::<Vec<_>>(), expected);
    let matrix: Vec<_> = classes.iter().map(|class| evaluation.confusion_row(class)).collect();
    // The columns are cat, dog, owl, and one for errors and for all other predictions.
    assert_eq!(matrix, [[2, 0, 0, 2], [1, 1, 0, 2], [1, 0, 0, 0]]);
    assert_eq!(classes[0].errors, 2);
    let confused: Vec<_> = classes.iter().map(|class| class.confused_with.as_deref()).collect();
    assert_eq!(confused, [None, Some("wolf"), Some("cat")]);
    assert_eq!(evaluation.mistakes.len(), 4);
    assert_eq!(evaluation.weakest_first(), [&classes[2], &classes[1], &classes[0]]);
}

#[test]
fn the_directories_of_imagenet_get_an_accuracy() {
    let labels = ["tench, Tinca tinca", "goldfish, Carassius auratus"];
    for [tench, goldfish] in [["n01440764", "n01443537"], ["tench", "goldfish"]] {
        let mut rows = vec![row(tench, labels[0]), row(goldfish, labels[1]), row(tench, labels[1])];
        let summary = RowsSummary { classes: Classes::Recorded(strings(&labels)), ..summary(3) };
        let evaluation = evaluate(&mut rows, &summary).unwrap().unwrap();
        assert_eq!(crate::classification::accuracy(&summary, &evaluation), Some(2.0 / 3.0));
        let counted = classification::accuracy(&summary.output, &rows, &strings(&labels));
        assert_eq!(counted.ratio(), Some(2.0 / 3.0));
        let tile = |row| Tile::new(row, &summary.output, &summary.classes.names());
        let is_wrong = |row| tile(row).to_html(&mut Palette::default()).contains("true:");
        assert_eq!(Vec::from_iter(rows.into_iter().map(is_wrong)), [false, false, true]);
    }
}

#[test]
fn only_the_most_confident_mistakes_are_kept() {
    let mut evaluator = Evaluator::new(3);
    for number in 0..1000 {
        let confidence = (number % 400) as f32 / 400.0;
        let wrong = Prediction::Label { label: "dog", confidence };
        evaluator.add(RowImage::of_dataset(&number.to_string()), "cat", wrong).unwrap();
        evaluator
            .add(RowImage::default(), "cat", Prediction::Label { label: "cat", confidence: 1.0 })
            .unwrap();
        assert!(evaluator.mistakes.len() <= 8);
    }
    let files: Vec<String> =
        evaluator.finish().mistakes.into_iter().map(|mistake| mistake.image.file).collect();
    assert_eq!(files, ["399", "799", "398"]);
}

#[test]
fn the_number_of_classes_is_bounded() {
    let mut evaluator = Evaluator::new(0);
    let mut add =
        |class: usize| evaluator.add(RowImage::default(), &class.to_string(), Prediction::Error);
    (0..CLASSES_MAX).try_for_each(&mut add).unwrap();
    assert!(add(CLASSES_MAX).is_err());
    assert!(add(0).is_ok());
}

#[test]
fn a_job_that_cannot_be_evaluated_says_why() {
    assert_eq!(evaluate_pairs(&[("-", "cat"), ("", "cat")]), None);
    assert!(explain_absence(&summary(2)).to_string().contains("labels.csv"));
    let mut embeddings = summary(1);
    embeddings.output = OutputSpec::embedding();
    assert_eq!(evaluate(&mut vec![row("cat", "!")], &embeddings).unwrap(), None);
    assert!(explain_absence(&embeddings).to_string().contains("only embeddings"));
}

#[test]
fn the_sample_of_a_report_spans_the_job_and_does_not_hide_a_rare_error() {
    let mut rows = vec![row("-", "first"); 900];
    rows.extend(vec![row("-", "<last>"); 100]);
    rows[7] = row("-", "!");
    let html = report::render(&mut rows, &summary(1000)).unwrap();
    assert_eq!(html.matches("<img ").count(), 48);
    assert_eq!(html.matches("<b>&#60;last&#62;</b>").count(), 5);
    assert!(html.contains("not an image") && !html.contains("Accuracy"), "{html}");
}

#[test]
fn hostile_names_and_labels_stay_text_in_a_report_and_in_a_tile() {
    const MARKUP: &str = "\"'><hr>\x1b";
    let other = format!("{MARKUP}2");
    let mut rows = vec![row(MARKUP, &other), row(&other, MARKUP), row(MARKUP, "!")];
    rows.iter_mut().for_each(|row| row.file = MARKUP.into());
    rows[2].outcome = Outcome::Error(MARKUP.into());
    let mut summary = summary(rows.len());
    summary.dataset = Some(MARKUP.into());
    summary.classes = Classes::Recorded(strings(&[MARKUP, &other]));
    let mut pages = vec![report::render(&mut rows, &summary).unwrap()];
    assert!(pages[0].contains("Confusion matrix") && !pages[0].contains('\x1b'));
    for row in rows {
        pages.push(
            Tile::new(row, &summary.output, &ClassNames::new([])).to_html(&mut Palette::default()),
        );
    }
    for html in pages {
        assert!(html.contains("&#34;&#39;&#62;&#60;hr&#62;") && !html.contains("<hr"), "{html}");
    }
}

#[test]
fn true_labels_that_the_model_lacks_are_named() {
    let truths = ["07", "7", "Daisy", "rose"];
    let evaluation = evaluate_pairs(&truths.map(|truth| (truth, "!"))).unwrap();
    let labels = Classes::Recorded(strings(&["daisy", "rose"]));
    assert_eq!(unknown_labels(&evaluation, &labels), ["07", "7", "Daisy"]);
    // A model without class names predicts class numbers, such as "7".
    let numbers = Classes::Recorded(Vec::new());
    assert_eq!(unknown_labels(&evaluation, &numbers), ["07", "Daisy", "rose"]);
}

#[test]
fn another_spelling_gets_a_hint_and_another_word_does_not() {
    let labels = strings(&["daisy", "roses", "sea lion", "café", "car", "7", "n01440764", "?"]);
    for (label, expected) in [
        ("Daisy", Some("daisy")),
        ("daisies", Some("daisy")),
        ("dasiy", Some("daisy")),
        ("rose", Some("roses")),
        ("Sea_Lion ", Some("sea lion")),
        ("cafe", Some("café")),
        ("7.0", Some("7")),
        ("cat", None),
        ("8", None),
        ("n01440765", None),
        ("!", None),
    ] {
        assert_eq!(similar_label(label, &labels), expected, "{label}");
    }
}

#[test]
fn a_tile_counts_the_boxes_that_it_does_not_draw() {
    let person = detection::Detection {
        label: "person".into(),
        confidence: 0.9,
        bounds: [0.0; 4],
        detail: None,
        crop: None,
    };
    let outcome = detection::row(Detections { width: 9, height: 9, boxes: vec![person; 321] });
    let output = OutputSpec { kind: OutputKind::Detection, ..OutputSpec::default() };
    let tile = Tile::new(Row { outcome, ..row("-", "!") }, &output, &ClassNames::new([]));
    let html = tile.to_html(&mut Palette::default());
    assert_eq!(html.matches("<rect ").count(), 100);
    assert!(html.contains("<b>person</b> ×321") && html.contains("100 of 321 boxes"), "{html}");
}

#[test]
fn a_report_says_how_many_errors_it_does_not_list() {
    let html = report::render(&mut vec![row("-", "!"); 50], &summary(50)).unwrap();
    assert_eq!(html.matches(">not an image<").count(), 48);
    assert!(html.contains(">50 error rows<") && html.contains("And 2 more."), "{html}");
}
