//! `evaluate` for a detection job: COCO's mean average precision (mAP), as text and JSON.

use dlc_evaluation::detection::findings::{
    self, details, headline, objects, ratio, unknown_labels, warnings,
};
use dlc_evaluation::detection::{self, Annotations, ClassPrecision, Comparison};
use dlc_evaluation::{EndedJob, RowsSummary, report};
use dlc_os::terminal::notice;
use indicatif::HumanCount;
use serde_json::{Value, json};

use super::text::{LABEL_CHARS_MAX, shorten};
use super::with_origin;
use crate::output::report::ReportFile;
use crate::output::tables;
use crate::{Caller, CommandError, CommandOutput, command_output};

/// Maximum number of classes in the table, which leaves room for the 80 of COCO.
const CLASSES_SHOWN_MAX: usize = 100;

/// Compares the job with the COCO file at `path`, and writes the `report` if there is one.
///
/// # Errors
/// The annotations are unusable or name none of the job's images, the rows are unreadable, or the
/// report cannot be written.
pub(super) fn compare(
    job: &mut impl EndedJob<Error = CommandError>,
    summary: &RowsSummary,
    path: &str,
    report: Option<ReportFile>,
    caller: &Caller,
) -> Result<CommandOutput, CommandError> {
    let annotations = Annotations::read(path.as_ref())?;
    let comparison = detection::compare(job, summary, &annotations)?;
    let warnings = warnings(summary, &annotations, &comparison);
    if let Some(target) = report {
        target.write(&report::render_comparison(job, summary, &comparison, &warnings)?)?;
    }
    // The warnings are part of the text, but not of the JSON, so print them separately.
    if caller.wants_json {
        let withheld = comparison.withheld.as_ref().map(|_| headline(&comparison));
        withheld.iter().chain(&warnings).for_each(|warning| notice(warning));
    }
    let overview = [vec![headline(&comparison)], details(&comparison), warnings].concat();
    let text = format!("{}\n\n{}", overview.join("\n"), class_table(&comparison));
    command_output(text, with_origin(summary, to_json(summary, &comparison)))
}

/// Reports how many boxes a detection job has found, for use when there is no ground truth.
///
/// # Errors
/// The rows are unreadable.
pub(super) fn survey(
    job: &mut impl EndedJob<Error = CommandError>,
    summary: &RowsSummary,
) -> Result<CommandOutput, CommandError> {
    let overview = detection::survey(job, summary)?;
    let boxes: u64 = overview.boxes.values().sum();
    let confidence_min = detection::drawn_confidence_min(summary);
    let headline = findings::overview_headline(summary, &overview);
    let warnings = findings::overview_warnings(summary, &overview);
    let advice = "For the mAP, give the true boxes with --annotations FILE.json".into();
    let json = json!({
        "complete": summary.is_complete, "rows": summary.rows,
        "errors": overview.errors.count, "detections": boxes, "threshold": decimal(confidence_min),
    });
    let text = [vec![headline], warnings, vec![advice]].concat().join("\n");
    command_output(text, with_origin(summary, json))
}

/// Renders the figures of each class, or of the weakest classes if there are many.
fn class_table(comparison: &Comparison) -> String {
    let classes = &comparison.classes;
    let ([first, second], select) = comparison.class_figures();
    let mut shown = Vec::from_iter(classes);
    let mut title = String::new();
    if classes.len() > CLASSES_SHOWN_MAX {
        let key = |class| select(class)[0].unwrap_or(0.0);
        shown.sort_by(|left, right| key(left).total_cmp(&key(right)));
        shown.truncate(CLASSES_SHOWN_MAX);
        let count = HumanCount(classes.len() as u64);
        title = format!("The {CLASSES_SHOWN_MAX} of {count} classes with the lowest {first}:\n");
    }
    let rows = shown.into_iter().map(|class| {
        let name = [shorten(&class.label, LABEL_CHARS_MAX), class.support.to_string()];
        [name, select(class).map(ratio)].concat()
    });
    title + &tables::table(&["Class", "Support", first, second], rows)
}

/// Converts an `f32` to `f64` through decimal text, so that 0.3 does not become
/// 0.30000001192092896.
fn decimal(number: f32) -> Option<f64> {
    number.to_string().parse().ok()
}

fn class_json(class: &ClassPrecision) -> Value {
    let ClassPrecision { label, support, ap, ap50, precision, recall } = class;
    json!({
        "label": label, "ap": ap, "ap50": ap50, "support": support,
        "precision": precision, "recall": recall,
    })
}

fn to_json(summary: &RowsSummary, comparison: &Comparison) -> Value {
    let Comparison { images, detections, metrics, classes, mismatches, .. } = comparison;
    json!({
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
        "ambiguous": mismatches.ambiguous.count + mismatches.repeated.count,
        "errors": mismatches.errors.count,
        "resized": mismatches.resized.count,
        "unknown_labels": unknown_labels(summary, comparison),
        "unannotated_labels": Vec::from_iter(mismatches.foreign_labels.keys()),
    })
}
