//! Puts the evaluation of a detection job into words, for the terminal and for the report.

use dlc_os::terminal::counted;

use super::precision::DETECTIONS_MAX;
use super::{
    Annotations, ClassPrecision, Comparison, Metrics, Mismatches, Overview, Pitfalls, Tally,
    Withheld, drawn_confidence_min,
};
use crate::spelling::list_labels;
use crate::summary::RowsSummary;

const IN_PIXELS: &str = "`bbox` must be [x, y, width, height] in pixels";

/// Says how much a job without annotations has detected.
pub fn overview_headline(summary: &RowsSummary, overview: &Overview) -> String {
    format!(
        "{} with a confidence of at least {} in {}",
        counted(overview.boxes.values().sum(), "detection"),
        drawn_confidence_min(summary),
        counted(summary.rows - overview.errors.count, "image"),
    )
}

/// Returns warnings about what the counts of detections in `overview` leave out: error rows, and
/// the inputs that an incomplete job has not reached.
pub fn overview_warnings(summary: &RowsSummary, overview: &Overview) -> Vec<String> {
    let mut warnings = summary.warnings.clone();
    warnings.extend(describe(&overview.errors, "Not counted", "error row", ""));
    warnings
}

/// Formats an average precision (0 to 1) with three decimals, or as `-` if it is `None`.
pub fn ratio(value: impl Into<Option<f64>>) -> String {
    value.into().map_or("-".into(), |value| format!("{value:.3}"))
}

/// Returns the first line of the evaluation.
pub fn headline(comparison: &Comparison) -> String {
    match (&comparison.withheld, comparison.metrics.map) {
        (Some(Withheld::HighThreshold(threshold)), _) => format!(
            "No mAP: the rows have only boxes with a confidence of at least {threshold}. For the \
             mAP, run `infer` with `--threshold 0 --out FILE.parquet`."
        ),
        (Some(Withheld::UnfitBoxes(reason)), _) => reason.clone(),
        (None, Some(map)) => format!("mAP: {} (COCO, IoU 0.50 to 0.95)", ratio(map)),
        (None, None) => "No mAP: the evaluated images have no annotated objects.".into(),
    }
}

/// Returns the lines that follow the mAP: the AP by IoU threshold and by object size, and the
/// numbers of evaluated images and boxes.
pub fn details(comparison: &Comparison) -> Vec<String> {
    let Metrics { map50, map75, small, medium, large, .. } = comparison.metrics;
    let [map50, map75, small, medium, large] = [map50, map75, small, medium, large].map(ratio);
    let mut lines = Vec::from_iter(match comparison.withheld {
        None => Some(format!(
            "AP50: {map50}, AP75: {map75}; small: {small}, medium: {medium}, large: {large}"
        )),
        Some(Withheld::HighThreshold(_)) => Some("Precision and recall are at IoU 0.50.".into()),
        Some(Withheld::UnfitBoxes(_)) => None,
    });
    lines.push(format!(
        "Evaluated: {} with {} and {}.",
        counted(comparison.images, "image"),
        counted(objects(comparison), "annotated object"),
        counted(comparison.detections, "detection"),
    ));
    lines
}

/// Returns the number of true boxes in the evaluated images, without crowd regions.
pub fn objects(comparison: &Comparison) -> u64 {
    comparison.classes.iter().map(|class| class.support).sum()
}

/// Returns the reasons why the measured mAP may misrepresent the model on this dataset.
pub fn warnings(
    summary: &RowsSummary,
    annotations: &Annotations,
    comparison: &Comparison,
) -> Vec<String> {
    let mut warnings = summary.warnings.clone();
    warnings.extend(pitfall_warnings(&comparison.pitfalls));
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

/// Some images, what they have, and the rule that they break.
type Pitfall<'a> = (&'a Tally, &'a str, &'a str);

/// Returns the signs of boxes in another format, each with whether it is frequent enough to prove
/// that. A single box may well be tiny, or overhang its image.
fn format_pitfalls(pitfalls: &Pitfalls) -> [(Pitfall<'_>, bool); 3] {
    let Pitfalls { fractional_truths, fractional_detections, overhanging, .. } = pitfalls;
    let in_pixels = "a row's `box` must be in pixels";
    [
        (
            (fractional_truths, "true boxes that look like fractions", IN_PIXELS),
            pitfalls.with_truths,
        ),
        ((overhanging, "true boxes far beyond the edge", IN_PIXELS), pitfalls.with_truths),
        (
            (fractional_detections, "detections that look like fractions", in_pixels),
            pitfalls.with_detections,
        ),
    ]
    .map(|(pitfall, total)| (pitfall, 2 * pitfall.0.count >= total))
}

/// Says why the boxes cannot be compared, if they cannot.
pub(super) fn explain_unfit_boxes(pitfalls: &Pitfalls) -> Option<String> {
    let upright = "COCO's metric ignores the rotation, so annotate the upright boxes around them";
    let rotated = ((&pitfalls.rotated, "rotated true boxes", upright), true);
    let mut proven = [rotated].into_iter().chain(format_pitfalls(pitfalls)).filter(|(_, is)| *is);
    proven.find_map(|(pitfall, _)| describe_pitfall("No mAP", pitfall))
}

fn pitfall_warnings(pitfalls: &Pitfalls) -> Vec<String> {
    let limit = format!(
        "COCO's metric counts only {DETECTIONS_MAX} detections per image and class, so cut such \
         images into parts"
    );
    let rare = format_pitfalls(pitfalls).into_iter().filter(|(_, is_proven)| !is_proven);
    let causes =
        rare.map(|(pitfall, _)| pitfall).chain([(&pitfalls.crowded, "too many objects", &*limit)]);
    causes.filter_map(|pitfall| describe_pitfall("The mAP may be wrong", pitfall)).collect()
}

fn describe_pitfall(effect: &str, (tally, cause, remedy): Pitfall) -> Option<String> {
    let images = describe(tally, effect, "image", &format!(" with {cause}"))?;
    Some(format!("{images} Note that {remedy}."))
}

fn image_warnings(mismatches: &Mismatches) -> impl Iterator<Item = String> {
    let Mismatches { missing, unannotated, ambiguous, repeated, errors, resized, .. } = mismatches;
    let warnings = [
        describe(missing, "Not counted", "annotated image", " without a row"),
        describe(unannotated, "Not counted", "row", " without an entry in the annotations"),
        describe(ambiguous, "Not counted", "row", " with another path and a repeated base name"),
        describe(repeated, "Not counted", "row", " of an image that has an earlier row"),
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

fn label_warnings(summary: &RowsSummary, comparison: &Comparison) -> Vec<String> {
    let mut warnings = Vec::new();
    if !summary.output.classes.is_empty() {
        let kept = Vec::from_iter(summary.output.classes.iter().map(String::as_str));
        warnings.push(format!(
            "--classes has kept only {}, so no other class counts.",
            list_labels(&kept, &[])
        ));
    }
    let unknown = unknown_labels(summary, comparison);
    if !unknown.is_empty() {
        warnings.push(format!(
            "{}: {}. Labels must match exactly, so their AP is 0.",
            summary.describe_lack(unknown.len()),
            list_labels(&unknown, summary.classes.labels())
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

/// Returns the labels of the annotated classes that are not among the model's labels.
pub fn unknown_labels<'a>(summary: &RowsSummary, comparison: &'a Comparison) -> Vec<&'a str> {
    let is_unknown = |class: &&ClassPrecision| !summary.classes.labels().contains(&class.label);
    comparison.classes.iter().filter(is_unknown).map(|class| class.label.as_str()).collect()
}
