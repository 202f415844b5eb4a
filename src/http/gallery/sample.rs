//! The latest rows of a job, reduced to what a gallery shows.
//!
//! The gallery is the grid of images on a job's page in the dashboard. Each *tile* of it shows one
//! row. Filters and label counts apply to a *sample* of the latest rows, which may have more rows
//! than are shown.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dlc_client::{Client, ClientError, jobs};
use dlc_model::postprocess::{classification, detection, maps};
use dlc_protocol::job::{BoxField, OutputSpec};
use dlc_protocol::model::OutputKind;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::results::{FileLocation, Row, RowImage};
use dlc_protocol::types::{Digest, JobId};
use serde::Serialize;
use serde_json::{Value, json};

/// Maximum number of rows that the dashboard's gallery shows at once.
const TILES: usize = 24;
/// Maximum number of labels whose counts are sent to the dashboard.
const LABELS_MAX: usize = 1_000;
/// Maximum number of boxes per row. The most confident boxes are kept.
const BOXES_MAX: usize = 30;
/// Maximum size of the sampled rows, including the columns that the gallery does not show.
const SAMPLE_BYTES_MAX: usize = 32 << 20;
const ROW_ID_DIGITS: usize = 16;

/// The gallery's filter on predictions. A detection row passes if any of its boxes passes.
#[derive(Default)]
pub(crate) struct Filter {
    pub(crate) label: Option<String>,
    /// The exclusive upper limit on the confidence.
    pub(crate) below: Option<f32>,
}

/// The label of an image, or of one of its boxes.
#[derive(Serialize)]
struct Prediction {
    label: String,
    confidence: f32,
    #[serde(rename = "box", skip_serializing_if = "Option::is_none")]
    bounds: Option<[f32; 4]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    drawing: Option<Drawing>,
}

/// The mask, the keypoints or the corners of a box.
#[derive(Serialize)]
struct Drawing {
    field: BoxField,
    /// An SVG path, in pixels of the image.
    path: String,
}

#[derive(Default, Serialize)]
struct Tile {
    /// The row's id: a digest of `file`, because the position of a row changes while the job runs.
    row: String,
    file: String,
    #[serde(skip)]
    image: RowImage,
    error: Option<String>,
    /// The image's true label, if the dataset has labels.
    truth: Option<String>,
    /// The width and the height that boxes refer to.
    size: Option<[u32; 2]>,
    predictions: Vec<Prediction>,
    /// The legend of a segmentation: the classes that are colored in the image.
    areas: Vec<maps::Area>,
    /// The row's full result, if it has a segmentation, matte or depth map to draw.
    #[serde(skip)]
    map_row: Option<Outcome>,
}

pub(super) struct Sample {
    /// Where the job's input images are, if that is known.
    pub(super) location: Option<FileLocation>,
    /// Whether the job had ended, so that no later sample differs.
    is_final: bool,
    kind: OutputKind,
    /// One gallery tile per row, newest first.
    tiles: Vec<Tile>,
}

impl Sample {
    pub(super) fn read(client: &mut Client, job: JobId) -> Result<Sample, ClientError> {
        let rows = jobs::rows_so_far(client, job)?;
        let location = rows.location.clone();
        let is_final = rows.is_final();
        let kind = rows.output.kind;
        let limit = jobs::RowLimit::count(sample_size(&rows.output)).within(SAMPLE_BYTES_MAX);
        let tiles = rows.last_rows(limit)?.into_iter().rev().map(|row| Tile::new(row, kind));
        Ok(Sample { location, is_final, kind, tiles: tiles.collect() })
    }

    /// Returns whether the job's images were a temporary upload, which is gone.
    pub(super) fn have_images_expired(&self, client: &mut Client) -> bool {
        let Some(location) = &self.location else { return false };
        let mut results = self.tiles.iter().filter(|tile| tile.error.is_none());
        results.next().is_some_and(|tile| jobs::has_expired(client, location, &tile.file))
    }

    /// Returns the image of the row with the id `row`, or `None` if that row is an error or is
    /// not in the sample.
    pub(super) fn image_of(&self, row: &str) -> Option<&RowImage> {
        Some(&self.tile_of(row)?.image)
    }

    fn tile_of(&self, row: &str) -> Option<&Tile> {
        self.tiles.iter().find(|tile| tile.row == row && tile.error.is_none())
    }

    /// Draws the segmentation, matte or depth map of a row, if any, on its JPEG `thumbnail`.
    pub(super) fn draw_map(&self, row: &str, thumbnail: Vec<u8>) -> Vec<u8> {
        match self.tile_of(row).and_then(|tile| tile.map_row.as_ref()) {
            Some(outcome) => maps::draw(self.kind, outcome, thumbnail),
            None => thumbnail,
        }
    }

    pub(super) fn describe(&self, filter: &Filter) -> Value {
        let matches = Vec::from_iter(self.tiles.iter().filter(|tile| filter.accepts(tile)));
        json!({
            "sampled": self.tiles.len(),
            "final": self.is_final,
            "labels": self.count_labels(),
            "matches": matches.len(),
            "rows": matches[..matches.len().min(TILES)],
        })
    }

    /// Counts the predictions of each label, and returns the most frequent labels first.
    fn count_labels(&self) -> Vec<Value> {
        let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
        for prediction in self.tiles.iter().flat_map(|tile| &tile.predictions) {
            *counts.entry(&prediction.label).or_default() += 1;
        }
        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, count)| Reverse(*count));
        counts.truncate(LABELS_MAX);
        counts.into_iter().map(|(label, count)| json!({ "label": label, "count": count })).collect()
    }
}

/// Returns how many of a job's latest rows to sample. Large rows get a smaller sample. Rows without
/// labels cannot be filtered, so only as many are read as are shown.
fn sample_size(output: &OutputSpec) -> usize {
    match output.kind {
        // Such a row can have megabytes.
        OutputKind::Detection if output.has_embedding || output.tiling.is_some() => TILES,
        // Each box also has a mask, keypoints or corners.
        OutputKind::Detection if output.box_field.is_some() => 100,
        OutputKind::Embedding | OutputKind::Raw => TILES,
        OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => TILES,
        // Rows with only labels are the smallest.
        OutputKind::Classification | OutputKind::MultiLabel if !output.has_embedding => 10_000,
        // These rows have an embedding, or plain boxes.
        OutputKind::Classification | OutputKind::MultiLabel | OutputKind::Detection => 2_000,
    }
}

impl Filter {
    fn accepts(&self, tile: &Tile) -> bool {
        // Without any condition, rows that have no predictions pass too.
        if self.label.is_none() && self.below.is_none() {
            return true;
        }
        tile.predictions.iter().any(|prediction| {
            self.label.as_ref().is_none_or(|label| *label == prediction.label)
                && self.below.is_none_or(|limit| prediction.confidence < limit)
        })
    }
}

impl Tile {
    fn new(row: Row, kind: OutputKind) -> Tile {
        let image = row.image();
        let Row { file, truth, outcome, .. } = row;
        let row = Digest::of(file.as_bytes()).to_string()[..ROW_ID_DIGITS].into();
        let tile = Tile { row, file, image, truth, ..Tile::default() };
        let completed = match kind {
            _ if let Err(error) = outcome.row() => Err(error.to_string()),
            OutputKind::Classification | OutputKind::MultiLabel => {
                label_of(&outcome).map(|label| (None, label))
            }
            OutputKind::Detection => boxes_of(&outcome),
            OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => {
                return Tile { areas: maps::legend(&outcome), map_row: Some(outcome), ..tile };
            }
            OutputKind::Embedding | OutputKind::Raw => Ok((None, Vec::new())),
        };
        match completed {
            Ok((size, predictions)) => Tile { size, predictions, ..tile },
            Err(error) => Tile { error: Some(error), ..tile },
        }
    }
}

fn label_of(outcome: &Outcome) -> Result<Vec<Prediction>, String> {
    let best = classification::prediction(outcome).map_err(|error| error.to_string())?;
    let describe =
        |(label, confidence)| Prediction { label, confidence, bounds: None, drawing: None };
    Ok(best.into_iter().map(describe).collect())
}

/// Returns the image's width and height, and its most confident boxes.
fn boxes_of(outcome: &Outcome) -> Result<(Option<[u32; 2]>, Vec<Prediction>), String> {
    let found = detection::of_row(outcome).map_err(|error| error.to_string())?;
    let detection::Detections { width, height, .. } = found;
    let boxes = found.boxes.into_iter().take(BOXES_MAX).map(|found| {
        let (label, confidence) = match found.crop_prediction() {
            Some((label, confidence)) => (format!("{}: {label}", found.label), confidence),
            None => (found.label, found.confidence),
        };
        let drawing = found
            .detail
            .map(|detail| Drawing { field: detail.field(), path: detail.svg_path(width, height) });
        Prediction { label, confidence, bounds: Some(found.bounds), drawing }
    });
    Ok((Some([width, height]), boxes.collect()))
}
