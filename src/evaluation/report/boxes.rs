//! The report of a detection job: thumbnails with their boxes.

use std::collections::BTreeMap;

use dlc_model::postprocess::maps::class_color;
use dlc_protocol::results::ResultSummary;
use dlc_protocol::source::address::redact;
use dlc_util::progress;
use dlc_util::terminal::counted;
use indicatif::HumanCount;

use super::captions::place_captions;
use super::html::{self, escape, paragraphs, table_row};
use crate::detection::findings::{details, headline, overview_headline, overview_warnings, ratio};
use crate::detection::{
    BoxKind, ClassPrecision, Comparison, DrawnBox, DrawnImage, Gallery, Overview, Rectangle,
    drawn_confidence_min,
};
use crate::job::EndedJob;

/// Maximum length of a thumbnail's longer side, in pixels.
const THUMBNAIL_SIDE: u32 = 640;
const LEGEND: [(BoxKind, &str); 6] = [
    (BoxKind::Correct, "correct detection"),
    (BoxKind::Wrong, "wrong detection"),
    (BoxKind::Detected, "detection that is not counted"),
    (BoxKind::Found, "true box, found"),
    (BoxKind::Missed, "true box, missed"),
    (BoxKind::Crowd, "crowd"),
];

/// Renders the HTML report that compares a job's detections with the ground-truth boxes.
pub fn render_comparison(
    job: &mut impl EndedJob,
    summary: &ResultSummary,
    comparison: &Comparison,
    warnings: &[String],
) -> String {
    let headline = headline(comparison);
    let details = paragraphs("dim", &details(comparison));
    let warnings = paragraphs("warning", warnings);
    let confidence_min = drawn_confidence_min(summary);
    let legend: String = LEGEND.iter().map(|(kind, text)| legend_entry(*kind, text)).collect();
    let cards = cards(job, &comparison.gallery, "by-verdict", |image| {
        let [correct, wrong, missed] =
            [BoxKind::Correct, BoxKind::Wrong, BoxKind::Missed].map(|kind| image.count(kind));
        format!("{correct} correct, {wrong} wrong, {missed} missed")
    });
    let class_row = |ClassPrecision { label, support, ap, ap50 }: &ClassPrecision| {
        table_row(label, &[HumanCount(*support).to_string(), ratio(*ap), ratio(*ap50)])
    };
    let classes: String = comparison.classes.iter().map(class_row).collect();
    let body = format!(
        r#"<p class="accuracy">{headline}</p>
{details}{warnings}<h2>Images with the most mistakes</h2>
<p class="dim">Detections are drawn from a confidence of {confidence_min}. A correct one has the
label of a true box, and an IoU of at least 0.5 with it.</p>
<ul class="legend">{legend}</ul>
{cards}<h2>Classes</h2>
<div class="scroll" tabindex="0"><table class="classes numbers">
<tr><th>Class</th><th>Support</th><th>AP</th><th>AP50</th></tr>
{classes}</table></div>
"#
    );
    html::page(summary, &body)
}

/// Renders the report of a job without annotations.
pub(super) fn render_overview(
    job: &mut impl EndedJob,
    summary: &ResultSummary,
    overview: &Overview,
) -> String {
    let headline = overview_headline(summary, overview);
    let warnings = paragraphs("warning", &overview_warnings(summary, overview));
    let cards = cards(job, &overview.gallery, "by-class", |image| {
        counted(image.boxes.len() as u64, "detection")
    });
    let class_row =
        |(label, count): (&String, &u64)| table_row(label, &[HumanCount(*count).to_string()]);
    let classes: String = overview.boxes.iter().map(class_row).collect();
    let body = format!(
        r#"<p class="accuracy">{headline}</p>
{warnings}<h2>The first images</h2>
<p class="dim">Images with detections come before those without.</p>
{cards}<h2>Classes</h2>
<div class="scroll" tabindex="0"><table class="classes numbers">
<tr><th>Class</th><th>Detections</th></tr>
{classes}</table></div>
"#
    );
    html::page(summary, &body)
}

fn css_class(kind: BoxKind) -> &'static str {
    match kind {
        BoxKind::Detected => "box-detected",
        BoxKind::Correct => "box-correct",
        BoxKind::Wrong => "box-wrong",
        BoxKind::Found => "box-found",
        BoxKind::Missed => "box-missed",
        BoxKind::Crowd => "box-crowd",
    }
}

fn legend_entry(kind: BoxKind, text: &str) -> String {
    format!(
        "<li><svg aria-hidden=\"true\" class=\"{}\"><rect x=\"4\" y=\"4\" width=\"28\" \
         height=\"14\"/></svg>{text}</li>",
        css_class(kind)
    )
}

/// Gives each class in `gallery` a color of its own, which the class has in all images.
fn assign_colors(gallery: &Gallery) -> BTreeMap<&str, String> {
    let mut colors = BTreeMap::new();
    for drawn in gallery.images.iter().flat_map(|image| &image.boxes) {
        let next = colors.len();
        colors.entry(drawn.label.as_str()).or_insert_with(|| class_color(next));
    }
    colors
}

/// Draws the images of `gallery`. `coloring` is the CSS class that chooses the colors of the lines.
fn cards(
    job: &mut impl EndedJob,
    gallery: &Gallery,
    coloring: &str,
    caption: impl Fn(&DrawnImage) -> String,
) -> String {
    let colors = assign_colors(gallery);
    let bar = progress::files(gallery.images.len() as u64, "report");
    let cards = bar.wrap_iter(gallery.images.iter()).map(|image| {
        let DrawnImage { input, width, height, boxes } = image;
        let thumbnail = html::thumbnail(job, input, THUMBNAIL_SIDE);
        // In reverse, so that the most confident detection is on top.
        let placed = boxes.iter().zip(place_captions(image)).rev();
        let shapes: String = placed
            .map(|(drawn, place)| shape(drawn, place, image, &colors[drawn.label.as_str()]))
            .collect();
        format!(
            "<figure><div class=\"frame\" style=\"--ratio:{width}/{height}\">{thumbnail}\
             <svg>{shapes}</svg></div><figcaption><b>{}</b><br><span class=\"dim\">{}</span>\
             </figcaption></figure>\n",
            caption(image),
            escape(&redact(&input.file))
        )
    });
    format!("<div class=\"detections {coloring}\">\n{}</div>\n", cards.collect::<String>())
}

/// Returns the SVG of one box. Coordinates are percentages of the image's size, so that lines and
/// captions keep their size on any screen. `place` is the caption's area in pixels. If it is
/// `None`, the caption appears only as a tooltip.
fn shape(drawn: &DrawnBox, place: Option<Rectangle>, image: &DrawnImage, color: &str) -> String {
    let in_percent = |Rectangle { x, y, width, height }| {
        let [x, width] = [x, width].map(|pixels| 100.0 * pixels / f64::from(image.width));
        let [y, height] = [y, height].map(|pixels| 100.0 * pixels / f64::from(image.height));
        Rectangle { x, y, width, height }
    };
    let text = escape(&drawn.caption());
    let caption = place.map(in_percent).map(|Rectangle { x, y, height, .. }| {
        format!(
            "<text x=\"{x:.2}%\" y=\"{:.2}%\" dx=\"3\" dy=\"4\">{text}</text>",
            y + height / 2.0
        )
    });
    let Rectangle { x, y, width, height } = in_percent(drawn.rectangle);
    // Draw the detection's mask, keypoints or rotated box, whose coordinates are in pixels.
    let detail = drawn.detail.as_ref().map(|detail| {
        format!(
            "<svg viewBox=\"0 0 {} {}\" preserveAspectRatio=\"none\"><path class=\"{}\" d=\"{}\"/></svg>",
            image.width, image.height, detail.field().name(), detail.svg_path(image.width, image.height)
        )
    });
    format!(
        "<g class=\"{}\" style=\"--class-color:{color}\"><title>{text}</title>{}<rect x=\"{x:.2}%\" \
         y=\"{y:.2}%\" width=\"{width:.2}%\" height=\"{height:.2}%\"/>{}</g>",
        css_class(drawn.kind),
        detail.unwrap_or_default(),
        caption.unwrap_or_default()
    )
}
