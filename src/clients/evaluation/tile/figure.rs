//! Draws a [`Tile`] as HTML.

use std::collections::BTreeMap;

use askama::Template;
use askama::filters::HtmlSafe;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_model::postprocess::maps::{Area, class_color};
use dlc_types::Digest;
use dlc_types::parts::hash;
use dlc_types::source::address::redact;

use super::captions::place_captions;
use super::{Content, Tile};
use crate::detection::{BoxKind, DrawnBox, DrawnImage, Rectangle};
use crate::metrics::percent;

/// Gives each class a color of its own, which the class has in all tiles of a page.
#[derive(Default)]
pub struct Palette {
    colors: BTreeMap<String, String>,
}

impl Palette {
    fn color_of(&mut self, label: &str) -> String {
        let next = self.colors.len();
        self.colors.entry(label.into()).or_insert_with(|| class_color(next)).clone()
    }
}

/// How much room a page gives to each tile.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Size {
    /// Captions would hide the boxes, so they appear only in the enlarged view.
    Small,
    Large,
}

pub(crate) enum Thumbnail {
    /// The page's script loads the image.
    Deferred,
    Jpeg(Vec<u8>),
    /// The image has changed, or cannot be read.
    Missing,
}

/// A line of text below a thumbnail.
#[derive(Clone)]
pub(super) struct Line {
    /// The color in which the thumbnail shows what the line names.
    color: Option<String>,
    name: String,
    value: String,
}

impl Line {
    pub(super) fn new(name: &str, value: String) -> Line {
        Line { color: None, name: name.into(), value }
    }

    pub(super) fn of_area(Area { label, fraction, color }: Area) -> Line {
        Line { color: Some(color), name: label, value: percent(f64::from(fraction)) }
    }
}

/// The HTML of a tile. It has no `style` attribute, which the dashboard's Content Security Policy
/// forbids.
#[derive(Template)]
#[template(path = "tile.html")]
pub(crate) struct Figure {
    file: String,
    error: Option<String>,
    thumbnail: Option<Thumbnail>,
    overlay: Option<Overlay>,
    lines: Vec<Line>,
    /// Whether the lines are an answer, which needs more room than labels.
    is_answer: bool,
    /// The true label, if the best label is wrong.
    correction: Option<String>,
    neighbors: Vec<Figure>,
}

// Its template has escaped it, so another template must not escape it again.
impl HtmlSafe for Figure {}

impl Figure {
    /// Draws `tile` and its neighbors, with the images that `thumbnail_of` returns.
    pub(crate) fn new(
        tile: &Tile,
        thumbnail_of: &mut impl FnMut(&Tile) -> Thumbnail,
        size: Size,
        palette: &mut Palette,
    ) -> Figure {
        let mut figure = Figure {
            file: redact(&tile.image.file),
            error: None,
            thumbnail: tile.has_picture().then(|| thumbnail_of(tile)),
            overlay: None,
            lines: Vec::new(),
            is_answer: tile.is_answer(),
            correction: None,
            neighbors: Vec::new(),
        };
        match &tile.content {
            Content::Error(error) | Content::BadAnswer(error) => figure.error = Some(error.clone()),
            Content::Labels { ranking, correction } => {
                figure.correction = correction.clone();
                for (label, confidence) in ranking {
                    figure.lines.push(Line::new(label, percent(f64::from(*confidence))));
                }
            }
            Content::Detections(drawn) => {
                figure.overlay = Some(Overlay::new(drawn, size, palette));
                figure.lines = count_classes(drawn, palette);
            }
            Content::Verdicts(drawn) => {
                figure.overlay = Some(Overlay::new(drawn, size, palette));
                figure.lines = count_verdicts(drawn);
            }
            Content::Map { lines, .. } | Content::Values(lines) | Content::Answer(lines) => {
                figure.lines = lines.clone();
            }
        }
        figure.lines.extend(tile.values.iter().cloned());
        for neighbor in &tile.neighbors {
            figure.neighbors.push(Figure::new(neighbor, thumbnail_of, size, palette));
        }
        figure
    }

    /// Returns the id of the enlarged view. A notebook joins several galleries in one page, so the
    /// id stands for the content, and two views with one id look the same.
    fn view_id(&self) -> String {
        let lines = Vec::from_iter(self.lines.iter().map(|line| (&line.name, &line.value)));
        let jpeg = if let Some(Thumbnail::Jpeg(jpeg)) = &self.thumbnail { &jpeg[..] } else { &[] };
        format!("view-{:016x}", hash(&(&self.file, lines, &self.correction, Digest::of(jpeg))))
    }
}

/// The boxes of an image, in its pixels.
struct Overlay {
    width: u32,
    height: u32,
    shapes: Vec<Shape>,
}

struct Shape {
    drawn: DrawnBox,
    color: String,
    /// The area of the caption, if there is room for it.
    caption_area: Option<Rectangle>,
}

impl Overlay {
    /// Returns the size of a caption that has no area of its own, in the image's pixels.
    fn font_size(&self) -> u32 {
        self.width.max(self.height).div_ceil(50)
    }

    fn new(image: &DrawnImage, size: Size, palette: &mut Palette) -> Overlay {
        let caption_areas = place_captions(image, size);
        let mut shapes = Vec::new();
        for (drawn, caption_area) in image.boxes.iter().zip(caption_areas) {
            let color = palette.color_of(&drawn.label);
            shapes.push(Shape { drawn: drawn.clone(), color, caption_area });
        }
        // The most confident detection is drawn last, so that it is on top.
        shapes.reverse();
        Overlay { width: image.width, height: image.height, shapes }
    }
}

/// Returns a line for each label, with its number of detections or the confidence of the only one.
fn count_classes(image: &DrawnImage, palette: &mut Palette) -> Vec<Line> {
    let boxes = || image.boxes.iter().chain(&image.undrawn);
    let predictions = Vec::from_iter(boxes().filter_map(DrawnBox::prediction));
    let mut lines: Vec<Line> = Vec::new();
    for (drawn, (label, confidence)) in boxes().zip(&predictions) {
        if lines.iter().any(|line| line.name == *label) {
            continue;
        }
        let value = match predictions.iter().filter(|(other, _)| other == label).count() {
            1 => whole_percent(*confidence),
            count => format!("×{count}"),
        };
        lines.push(Line {
            color: Some(palette.color_of(&drawn.label)),
            name: label.clone(),
            value,
        });
    }
    if !image.undrawn.is_empty() {
        let drawn = format!("{} of {} boxes", image.boxes.len(), predictions.len());
        lines.push(Line::new("drawn:", drawn));
    }
    lines
}

fn count_verdicts(image: &DrawnImage) -> Vec<Line> {
    let kinds = [BoxKind::Correct, BoxKind::Wrong, BoxKind::Missed];
    kinds.map(|kind| Line::new(&image.count(kind).to_string(), kind.name().into())).into()
}

/// Returns the text to draw at a box: its label, and the confidence of a detection.
pub(super) fn caption(drawn: &DrawnBox) -> String {
    match drawn.prediction() {
        Some((label, confidence)) => format!("{label} {}", whole_percent(confidence)),
        None => drawn.label.clone(),
    }
}

fn whole_percent(fraction: f32) -> String {
    format!("{:.0} %", 100.0 * fraction)
}

fn base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}
