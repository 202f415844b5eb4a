//! `evaluate` for a detection job: COCO's mean average precision (mAP), as text and JSON.

use dlc_client::evaluation::detection::{
    self, Annotations, ClassPrecision, Comparison, Metrics, Mismatches, THRESHOLD_MAX, Tally,
};
use dlc_client::{Client, ClientError};
use dlc_protocol::results::ResultSummary;
use dlc_util::atomic_file::AtomicFile;
use dlc_util::terminal::{counted, notice};
use indicatif::HumanCount;
use serde_json::{Value, json};

use super::text::{LABEL_CHARS_MAX, shorten};
use super::{boxes_report, incomplete_warning, list_labels};
use crate::{Caller, CommandError, CommandOutput, command_output, tables};

/// Maximum number of classes in the table, which leaves room for the 80 of COCO.
const CLASSES_SHOWN_MAX: usize = 100;

/// Compares the job with the COCO file at `path`, and writes the `report` if there is one.
///
/// # Errors
/// The annotations are unusable or name none of the job's images, the rows are unreadable, or the
/// report cannot be written.
pub(super) fn compare(
    client: &mut Client,
    summary: &ResultSummary,
    path: &str,
    report: Option<AtomicFile>,
    caller: &Caller,
) -> Result<CommandOutput, CommandError> {
    let annotations = Annotations::read(path.as_ref()).map_err(ClientError::from)?;
    let comparison = detection::compare(client, summary, &annotations)?;
    let warnings = warnings(summary, &annotations, &comparison);
    if let Some(target) = report {
        boxes_report::write_comparison(client, &target, summary, &comparison, &warnings)?;
    }
    if caller.wants_json {
        warnings.iter().for_each(|warning| notice(warning));
    }
    let overview = [vec![headline(&comparison)], details(&comparison), warnings].concat();
    let text = format!("{}\n\n{}", overview.join("\n"), class_table(&comparison.classes));
    command_output(text, to_json(summary, &comparison))
}

/// Writes a report that draws the boxes of the job, without true ones.
///
/// # Errors
/// The rows are unreadable, or the report cannot be written.
pub(super) fn draw(
    client: &mut Client,
    summary: &ResultSummary,
    report: &AtomicFile,
) -> Result<CommandOutput, CommandError> {
    let overview = detection::survey(client, summary)?;
    let boxes: u64 = overview.boxes.values().sum();
    let confidence_min = detection::drawn_confidence_min(summary);
    let headline = format!(
        "{} with a confidence of at least {confidence_min} in {}",
        counted(boxes, "detection"),
        counted(summary.rows - overview.errors.count, "image"),
    );
    let mut warnings = Vec::from_iter(incomplete_warning(summary));
    warnings.extend(describe(&overview.errors, "Not shown", "error row", ""));
    boxes_report::write_overview(client, report, summary, &overview, &headline, &warnings)?;
    let advice = "For the mAP, give the true boxes with --annotations FILE.json".into();
    let json = json!({
        "job": summary.job, "complete": summary.is_complete, "rows": summary.rows,
        "errors": overview.errors.count, "detections": boxes, "threshold": decimal(confidence_min),
    });
    command_output([vec![headline], warnings, vec![advice]].concat().join("\n"), json)
}

/// Formats an average precision from 0 to 1, which may be undefined.
pub(super) fn ratio(value: impl Into<Option<f64>>) -> String {
    value.into().map_or("-".into(), |value| format!("{value:.3}"))
}

pub(super) fn headline(comparison: &Comparison) -> String {
    match comparison.metrics.map {
        Some(map) => format!("mAP: {} (COCO, IoU 0.50 to 0.95)", ratio(map)),
        None => "No mAP: the images of this job have no annotated objects.".into(),
    }
}

/// Returns the lines below the headline.
pub(super) fn details(comparison: &Comparison) -> Vec<String> {
    let Metrics { map50, map75, small, medium, large, .. } = comparison.metrics;
    let [map50, map75, small, medium, large] = [map50, map75, small, medium, large].map(ratio);
    vec![
        format!("AP50: {map50}, AP75: {map75}; small: {small}, medium: {medium}, large: {large}"),
        format!(
            "Evaluated: {} with {} and {}.",
            counted(comparison.images, "image"),
            counted(objects(comparison), "annotated object"),
            counted(comparison.detections, "detection"),
        ),
    ]
}

fn objects(comparison: &Comparison) -> u64 {
    comparison.classes.iter().map(|class| class.support).sum()
}

/// Says why the mAP may not be that of the model on the dataset.
fn warnings(
    summary: &ResultSummary,
    annotations: &Annotations,
    comparison: &Comparison,
) -> Vec<String> {
    let mut warnings = Vec::from_iter(incomplete_warning(summary));
    let threshold = detection::threshold(summary);
    if threshold > THRESHOLD_MAX {
        warnings.push(format!(
            "The mAP is understated, because the job kept only boxes with a confidence of at least \
             {threshold}: run `infer` with --threshold 0."
        ));
    }
    warnings.extend(image_warnings(&comparison.mismatches));
    if annotations.orphans > 0 {
        warnings.push(format!(
            "Not counted: {} whose image_id or category_id the file does not list.",
            counted(annotations.orphans, "annotation")
        ));
    }
    warnings.extend(label_warnings(summary, comparison));
    warnings
}

fn image_warnings(mismatches: &Mismatches) -> impl Iterator<Item = String> {
    let Mismatches { missing, unannotated, ambiguous, errors, resized, .. } = mismatches;
    let warnings = [
        describe(missing, "Not counted", "annotated image", " without a row"),
        describe(unannotated, "Not counted", "row", " without an entry in the annotations"),
        describe(ambiguous, "Not counted", "row", " with another path and a repeated base name"),
        describe(errors, "Counted as no detections", "error row", ""),
        describe(resized, "Possibly resized or rotated", "image", " not of the annotated size"),
    ];
    warnings.into_iter().flatten()
}

fn describe(tally: &Tally, effect: &str, noun: &str, cause: &str) -> Option<String> {
    let Tally { count, example } = tally;
    (*count > 0)
        .then(|| format!("{effect}: {}{cause}, such as {example:?}.", counted(*count, noun)))
}

fn label_warnings(summary: &ResultSummary, comparison: &Comparison) -> Vec<String> {
    let mut warnings = Vec::new();
    let unknown = unknown_labels(summary, comparison);
    if !unknown.is_empty() {
        warnings.push(format!(
            "The model {} lacks {}: {}. Labels must match exactly, so their AP is 0.",
            summary.spec.model.name,
            counted(unknown.len() as u64, "true label"),
            list_labels(&unknown, &summary.labels)
        ));
    }
    let foreign = &comparison.mismatches.foreign_labels;
    if !foreign.is_empty() {
        warnings.push(format!(
            "Not counted: {} with a label that is no category of the annotations: {}.",
            counted(foreign.values().sum(), "detection"),
            list_labels(&Vec::from_iter(foreign.keys().map(String::as_str)), &[])
        ));
    }
    warnings
}

/// Returns the classes with true boxes that the model cannot predict.
fn unknown_labels<'a>(summary: &ResultSummary, comparison: &'a Comparison) -> Vec<&'a str> {
    let is_unknown = |class: &&ClassPrecision| !summary.labels.contains(&class.label);
    comparison.classes.iter().filter(is_unknown).map(|class| class.label.as_str()).collect()
}

/// Renders the AP of each class, or of the weakest ones if there are many.
fn class_table(classes: &[ClassPrecision]) -> String {
    let mut shown = Vec::from_iter(classes);
    let mut title = String::new();
    if classes.len() > CLASSES_SHOWN_MAX {
        shown.sort_by(|left, right| left.ap.total_cmp(&right.ap));
        shown.truncate(CLASSES_SHOWN_MAX);
        let count = HumanCount(classes.len() as u64);
        title = format!("The {CLASSES_SHOWN_MAX} of {count} classes with the lowest AP:\n");
    }
    let rows = shown.into_iter().map(|ClassPrecision { label, support, ap, ap50 }| {
        vec![shorten(label, LABEL_CHARS_MAX), support.to_string(), ratio(*ap), ratio(*ap50)]
    });
    title + &tables::table(&["Class", "Support", "AP", "AP50"], rows)
}

/// Widens a number without the digits that would turn 0.3 into 0.30000001192092896.
fn decimal(number: f32) -> Option<f64> {
    number.to_string().parse().ok()
}

fn class_json(ClassPrecision { label, support, ap, ap50 }: &ClassPrecision) -> Value {
    json!({ "label": label, "ap": ap, "ap50": ap50, "support": support })
}

fn to_json(summary: &ResultSummary, comparison: &Comparison) -> Value {
    let Comparison { images, detections, metrics, classes, mismatches, .. } = comparison;
    json!({
        "job": summary.job,
        "complete": summary.is_complete,
        "threshold": decimal(detection::threshold(summary)),
        "map": metrics.map,
        "map50": metrics.map50,
        "map75": metrics.map75,
        "map_small": metrics.small,
        "map_medium": metrics.medium,
        "map_large": metrics.large,
        "classes": classes.iter().map(class_json).collect::<Value>(),
        "images": images,
        "objects": objects(comparison),
        "detections": detections,
        "missing": mismatches.missing.count,
        "unannotated": mismatches.unannotated.count,
        "ambiguous": mismatches.ambiguous.count,
        "errors": mismatches.errors.count,
        "resized": mismatches.resized.count,
        "unknown_labels": unknown_labels(summary, comparison),
        "unannotated_labels": Vec::from_iter(mismatches.foreign_labels.keys()),
    })
}
