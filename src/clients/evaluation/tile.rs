//! A *tile* shows one row: a thumbnail with its boxes or its map, and the result below it. A
//! [report](crate::report) and a job's page in the dashboard both consist of tiles. The tile of an
//! embedding is followed by the tiles of its nearest neighbors.

mod captions;
mod figure;
mod neighbors;

use dlc_model::postprocess;
use dlc_model::postprocess::class_names::ClassNames;
use dlc_model::postprocess::classification::Prediction;
use dlc_model::postprocess::{classification, detection, maps};
use dlc_rows::ColumnType;
use dlc_types::job::OutputSpec;
use dlc_types::model::OutputKind;
use dlc_types::outcome::Outcome;
use dlc_types::row::{Row, RowImage};

use self::figure::Line;
pub use self::figure::Palette;
pub(crate) use self::figure::{Figure, Size, Thumbnail};
pub use self::neighbors::{Coverage, NeighborSearch};
use crate::detection::{DrawnBox, DrawnImage};
use crate::metrics::{Mistake, percent};

/// The style sheet of tiles. It applies inside an element of the class `tiles`.
pub const STYLE: &str = include_str!("web/tiles.css");

/// Maximum number of labels below an image.
const LABELS_MAX: usize = 5;
/// Maximum number of boxes of a row. The most confident boxes are kept.
const BOXES_MAX: usize = 30;
/// Maximum length of a value below an image. Longer values, such as raw outputs, are truncated.
const VALUE_CHARS_MAX: usize = 48;
/// Maximum length of a field of an answer, which may be the text of a whole page.
const ANSWER_CHARS_MAX: usize = 4_000;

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
    /// The most confident labels, best first, and the true label if the dataset has labels.
    Labels {
        ranking: Vec<Prediction>,
        truth: Option<String>,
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
    /// Reduces a row of a job with this `output`.
    pub fn new(row: Row, output: &OutputSpec) -> Tile {
        let image = row.image();
        let content = Content::read(row, output).unwrap_or_else(Content::Error);
        Tile::showing(image, content)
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
        let truth = Some(mistake.truth.clone());
        Tile::showing(mistake.image.clone(), Content::Labels { ranking, truth })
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

    /// Returns whether the tile shows an error instead of a thumbnail.
    pub fn is_error(&self) -> bool {
        matches!(self.content, Content::Error(_))
    }

    /// Returns the best label of the image, or the label of each detection.
    pub fn predictions(&self) -> Vec<Prediction> {
        match &self.content {
            Content::Labels { ranking, .. } => Vec::from_iter(ranking.first().cloned()),
            Content::Detections(drawn) | Content::Verdicts(drawn) => {
                drawn.boxes.iter().filter_map(DrawnBox::prediction).collect()
            }
            Content::Error(_) | Content::Map { .. } | Content::Values(_) | Content::Answer(_) => {
                Vec::new()
            }
        }
    }

    /// Returns the true label, if the best label is wrong.
    pub fn correction(&self) -> Option<&str> {
        let Content::Labels { ranking, truth: Some(truth) } = &self.content else { return None };
        let (best, _) = ranking.first()?;
        (truth != best).then_some(truth)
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
    fn read(row: Row, output: &OutputSpec) -> Result<Content, String> {
        row.outcome.row()?;
        let kind = output.kind;
        Ok(match kind {
            OutputKind::Classification | OutputKind::MultiLabel => {
                let mut ranking = classification::ranking(&row.outcome)?;
                if ranking.is_empty() {
                    ranking.extend(classification::prediction(&row.outcome)?);
                }
                ranking.truncate(LABELS_MAX);
                let names = ClassNames::new(ranking.iter().map(|(label, _)| label));
                let truth = row.truth.filter(|truth| !truth.trim().is_empty());
                let truth = truth.map(|truth| names.translate(&truth).into());
                Content::Labels { ranking, truth }
            }
            OutputKind::Detection => {
                let mut detections = detection::of_row(&row.outcome)?;
                detections.boxes.truncate(BOXES_MAX);
                Content::Detections(DrawnImage::new(row.image(), &detections, f32::MIN))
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

/// Returns the start of the JSON value of each column, except for PNG and struct columns.
fn first_values(output: &OutputSpec, outcome: &Outcome) -> Vec<Line> {
    let schema = postprocess::schema(output);
    let row = dlc_rows::row_json("", outcome, None, &schema).unwrap_or_default();
    let mut lines = Vec::new();
    for column in &schema.columns {
        if matches!(column.kind, ColumnType::Png | ColumnType::Struct(_)) {
            continue;
        }
        lines.push(Line::new(
            &column.name,
            shorten(&row[&column.name].to_string(), VALUE_CHARS_MAX),
        ));
    }
    lines
}

/// Returns each field of an answer. Texts are shown as they are, and other values as JSON.
fn answer_fields(output: &OutputSpec, outcome: &Outcome) -> Vec<Line> {
    let row =
        dlc_rows::row_json("", outcome, None, &postprocess::schema(output)).unwrap_or_default();
    let mut lines = Vec::new();
    for (name, _) in &output.answer {
        let text = row[name].as_str().map_or_else(|| row[name].to_string(), String::from);
        lines.push(Line::new(name, shorten(&text, ANSWER_CHARS_MAX)));
    }
    lines
}

fn shorten(text: &str, chars_max: usize) -> String {
    let start = String::from_iter(text.chars().take(chars_max));
    if start == text { start } else { start + "…" }
}
