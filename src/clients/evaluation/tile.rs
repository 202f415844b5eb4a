//! A *tile* shows one row: a thumbnail with its boxes or its map, and the result below it. A
//! [report](crate::report) and a job's page in the dashboard both consist of tiles. The tile of an
//! embedding is followed by the tiles of its nearest neighbors.

mod captions;
mod figure;
mod lines;
mod neighbors;

use dlc_model::postprocess::class_names::ClassNames;
use dlc_model::postprocess::classification::Prediction;
use dlc_model::postprocess::{classification, detection, maps};
use dlc_types::job::OutputSpec;
use dlc_types::model::OutputKind;
use dlc_types::outcome::Outcome;
use dlc_types::row::{Row, RowImage};
use dlc_types::text::shorten;

use self::figure::Line;
pub use self::figure::Palette;
pub(crate) use self::figure::{Figure, Size, Thumbnail};
use self::lines::{ANSWER_CHARS_MAX, answer_fields, extra_results, first_values};
pub use self::neighbors::{Coverage, NeighborSearch};
use crate::detection::{DrawnBox, DrawnImage};
use crate::metrics::{Mistake, percent};

/// The style sheet of tiles. It applies inside an element of the class `tiles`.
pub const STYLE: &str = include_str!("web/tiles.css");

/// The longer side of a thumbnail in which a page of text can be read, in pixels.
pub const READABLE_SIDE: u32 = 1_800;

/// Maximum number of labels below an image.
const LABELS_MAX: usize = 5;
/// Maximum number of boxes that are drawn. All boxes are counted.
const BOXES_MAX: usize = 100;

/// A row, reduced to what a page shows.
pub struct Tile {
    image: RowImage,
    content: Content,
    /// Further lines below the result.
    values: Vec<Line>,
    /// The most similar images, best first, if a [`NeighborSearch`] has added them.
    neighbors: Vec<Tile>,
}

enum Content {
    Error(String),
    /// The error row of a prompt. Its image is shown, because the answer is usually at fault.
    BadAnswer(String),
    /// The most confident labels, best first, and the true label if the best is wrong.
    Labels {
        ranking: Vec<Prediction>,
        correction: Option<String>,
    },
    Detections(DrawnImage),
    /// Detections that were compared with the true boxes.
    Verdicts(DrawnImage),
    /// A segmentation, a matte or a depth map, which is painted on the thumbnail.
    Map {
        kind: OutputKind,
        outcome: Outcome,
        lines: Vec<Line>,
    },
    Values(Vec<Line>),
    /// The fields of an endpoint's answer, which are shown beside the thumbnail.
    Answer(Vec<Line>),
}

impl Tile {
    /// Reduces a row of a job with this `output`. `names` has the classes of its model.
    pub fn new(row: Row, output: &OutputSpec, names: &ClassNames) -> Tile {
        let image = row.image();
        let values = extra_results(output, &row.outcome);
        let content = Content::read(row, output, names).unwrap_or_else(|error| {
            let error = shorten(&error, ANSWER_CHARS_MAX);
            if output.calls_endpoint() { Content::BadAnswer(error) } else { Content::Error(error) }
        });
        Tile { values, ..Tile::showing(image, content) }
    }

    fn showing(image: RowImage, content: Content) -> Tile {
        Tile { image, content, values: Vec::new(), neighbors: Vec::new() }
    }

    /// Shows the names and the `values` of further columns below the result.
    pub fn with_values(self, values: &[(String, String)]) -> Tile {
        let line =
            |(name, value): &(String, String)| Line::new(name, shorten(value, ANSWER_CHARS_MAX));
        Tile { values: values.iter().map(line).collect(), ..self }
    }

    /// Shows an image with only its cosine similarity to something else.
    pub(crate) fn of_similarity(file: &str, cosine: f32) -> Tile {
        let line = Line::new(&format!("{cosine:.3}"), String::new());
        Tile::showing(RowImage::of_dataset(file), Content::Values(vec![line]))
    }

    pub(crate) fn of_mistake(mistake: &Mistake) -> Tile {
        let ranking = vec![(mistake.label.clone(), mistake.confidence)];
        let correction = Some(mistake.truth.clone());
        Tile::showing(mistake.image.clone(), Content::Labels { ranking, correction })
    }

    /// Shows a mistake without calling the dataset's label true.
    pub(crate) fn of_disagreement(Mistake { image, truth, label, confidence }: &Mistake) -> Tile {
        let prediction = format!("{label} ({})", percent(f64::from(*confidence)));
        let lines = vec![Line::new("labelled", truth.clone()), Line::new("predicted", prediction)];
        Tile::showing(image.clone(), Content::Values(lines))
    }

    /// Shows an image with only the label that it has in the dataset.
    pub(crate) fn of_example(file: &str, label: &str) -> Tile {
        let lines = vec![Line::new("labelled", label.into())];
        Tile::showing(RowImage::of_dataset(file), Content::Values(lines))
    }

    pub(crate) fn of_detections(drawn: &DrawnImage) -> Tile {
        Tile::showing(drawn.input.clone(), Content::Detections(drawn.clone()))
    }

    pub(crate) fn of_verdicts(drawn: &DrawnImage) -> Tile {
        Tile::showing(drawn.input.clone(), Content::Verdicts(drawn.clone()))
    }

    /// Returns the name and the version of the row's input.
    pub fn image(&self) -> &RowImage {
        &self.image
    }

    /// Returns the tiles of the most similar images, best first.
    pub fn neighbors(&self) -> &[Tile] {
        &self.neighbors
    }

    /// Returns whether the tile has a thumbnail. Most error rows have none.
    pub fn has_picture(&self) -> bool {
        !matches!(self.content, Content::Error(_))
    }

    /// Returns whether the tile shows the row of a prompt, whose image may be a text to check.
    pub(crate) fn is_answer(&self) -> bool {
        matches!(self.content, Content::Answer(_) | Content::BadAnswer(_))
    }

    /// Returns the tile and its neighbors with only what [`Tile::image`] and [`Tile::paint`] need,
    /// or nothing if the tile has no picture.
    pub fn into_pictures(self) -> Vec<Tile> {
        let content = match self.content {
            Content::Error(_) => return Vec::new(),
            map @ Content::Map { .. } => map,
            _ => Content::Values(Vec::new()),
        };
        let mut pictures = vec![Tile::showing(self.image, content)];
        pictures.extend(self.neighbors.into_iter().flat_map(Tile::into_pictures));
        pictures
    }

    /// Returns the approximate size in bytes of one of [`Tile::into_pictures`].
    pub fn picture_bytes(&self) -> usize {
        let map =
            if let Content::Map { outcome, .. } = &self.content { outcome.bytes() } else { 0 };
        size_of::<Tile>() + self.image.file.len() + map
    }

    /// Paints the row's segmentation, matte or depth map, if any, on its JPEG `thumbnail`.
    pub fn paint(&self, thumbnail: Vec<u8>) -> Vec<u8> {
        match &self.content {
            Content::Map { kind, outcome, .. } => maps::draw(*kind, outcome, thumbnail),
            _ => thumbnail,
        }
    }

    /// Renders the tile for a page whose script loads the thumbnails into the `img` elements: first
    /// the tile's own thumbnail, and then the thumbnails of its [neighbors](Tile::neighbors).
    pub fn to_html(&self, palette: &mut Palette) -> String {
        Figure::new(self, &mut |_| Thumbnail::Deferred, Size::Small, palette).to_string()
    }
}

impl Content {
    /// Returns what to show of a row, or the message of an error row.
    fn read(row: Row, output: &OutputSpec, names: &ClassNames) -> Result<Content, String> {
        row.outcome.row()?;
        let kind = output.kind;
        Ok(match kind {
            OutputKind::Classification | OutputKind::MultiLabel => {
                let mut ranking = classification::ranking(&row.outcome)?;
                if ranking.is_empty() {
                    ranking.extend(classification::prediction(&row.outcome)?);
                }
                ranking.truncate(LABELS_MAX);
                let correction =
                    ranking.first().and_then(|(best, _)| correction(&row, best, names));
                Content::Labels { correction: correction.map(String::from), ranking }
            }
            OutputKind::Detection => {
                let detections = detection::of_row(&row.outcome)?;
                let image = DrawnImage::new(row.image(), &detections, f32::MIN);
                Content::Detections(image.limited_to(BOXES_MAX))
            }
            OutputKind::Segmentation => {
                let lines = maps::legend(&row.outcome).into_iter().map(Line::of_area).collect();
                Content::Map { kind, outcome: row.outcome, lines }
            }
            OutputKind::Matting | OutputKind::Depth => {
                let lines = first_values(output, &row.outcome);
                Content::Map { kind, outcome: row.outcome, lines }
            }
            // The values of an embedding mean nothing to a reader, so its neighbors are shown.
            OutputKind::Embedding => Content::Values(Vec::new()),
            OutputKind::Raw => Content::Values(first_values(output, &row.outcome)),
            OutputKind::Answer => Content::Answer(answer_fields(output, &row.outcome)),
        })
    }
}

/// Returns the best label of a classifier's row, or the label of each box in a detector's row.
pub fn predictions(kind: OutputKind, outcome: &Outcome) -> Vec<Prediction> {
    if kind.is_classifier() {
        return Vec::from_iter(classification::prediction(outcome).ok().flatten());
    }
    if kind != OutputKind::Detection {
        return Vec::new();
    }
    let boxes = detection::of_row(outcome).into_iter().flat_map(|found| found.boxes);
    boxes.filter_map(|found| DrawnBox::new(found).prediction()).collect()
}

/// Returns the model's name for the true label of `row`, if that differs from the `predicted` one.
pub fn correction<'a>(row: &'a Row, predicted: &str, names: &'a ClassNames) -> Option<&'a str> {
    Some(names.translate(row.true_label()?)).filter(|truth| *truth != predicted)
}
