//! The latest rows of a job, reduced to what a gallery shows.
//!
//! The gallery is the grid of images on a job's page in the dashboard. Filters and label counts
//! apply to a *sample* of the latest rows, which may have more [`Tile`]s than are shown.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dlc_client::{Client, ClientError, jobs};
use dlc_evaluation::tile::{Coverage, NeighborSearch, Palette, Tile};
use dlc_messages::results::FileLocation;
use dlc_types::job::OutputSpec;
use dlc_types::model::OutputKind;
use dlc_types::{Digest, JobId};
use serde_json::{Value, json};

/// Maximum number of rows that the dashboard's gallery shows at once.
const TILES: usize = 24;
/// Maximum number of labels whose counts are sent to the dashboard.
const LABELS_MAX: usize = 1_000;
/// Maximum size of the sampled rows, including the columns that the gallery does not show.
const SAMPLE_BYTES_MAX: usize = 32 << 20;
const ROW_ID_DIGITS: usize = 16;

/// The gallery's filter on predictions. A detection row passes if any of its boxes passes.
#[derive(Default)]
pub(crate) struct Filter {
    pub(crate) label: Option<String>,
    /// The exclusive upper limit on the confidence.
    pub(crate) below: Option<f32>,
    /// Whether only rows with a wrong label pass.
    pub(crate) wants_mistakes: bool,
}

pub(super) struct Sample {
    /// Where the job's input images are, if that is known.
    pub(super) location: Option<FileLocation>,
    /// Whether the job had ended, so that no later sample differs.
    is_final: bool,
    /// One tile per row, newest first.
    tiles: Vec<Tile>,
    /// The position in `tiles` of each row that has an image, by the row's id.
    positions: BTreeMap<String, usize>,
    /// For a job of embeddings, a text that says among which rows the neighbors were sought.
    search_scope: Option<String>,
    /// The warning of results whose inputs have vanished, if the job's table has any.
    warning: Option<String>,
}

impl Sample {
    pub(super) fn read(client: &mut Client, job: JobId) -> Result<Sample, ClientError> {
        let rows = jobs::rows_so_far(client, job)?;
        let location = rows.location.clone();
        let final_count = rows.final_count();
        let warning = rows.vanished.map(|warning| warning.to_string());
        let output = rows.output.clone();
        let limit = jobs::RowLimit::count(sample_size(&output)).within(SAMPLE_BYTES_MAX);
        let mut rows = rows.last_rows(limit)?;
        rows.reverse();
        let is_all = final_count == Some(rows.len() as u64);
        let coverage = if is_all { Coverage::All } else { Coverage::Latest };
        let search = (output.kind == OutputKind::Embedding).then(|| NeighborSearch::new(&rows));
        let mut tiles = Vec::new();
        let mut positions = BTreeMap::new();
        for row in rows {
            let mut tile = Tile::new(row, &output);
            // Embeddings have no labels to filter by, so only the first tiles are ever shown.
            if let Some(search) = &search
                && tiles.len() < TILES
            {
                search.add_neighbors(tiles.len(), &mut tile);
            }
            if !tile.is_error() {
                positions.entry(row_id(&tile)).or_insert(tiles.len());
            }
            tiles.push(tile);
        }
        let search_scope = search.map(|search| search.describe(coverage));
        let is_final = final_count.is_some();
        Ok(Sample { location, is_final, tiles, positions, search_scope, warning })
    }

    /// Returns whether the job's images were a temporary upload, which is gone.
    pub(super) fn have_images_expired(&self, client: &mut Client) -> bool {
        let Some(location) = &self.location else { return false };
        let result = self.tiles.iter().find(|tile| !tile.is_error());
        result.is_some_and(|tile| jobs::has_expired(client, location, &tile.image().file))
    }

    /// Returns the tile of the row with the id `row`, or `None` if that row is an error or is not
    /// in the sample.
    pub(super) fn tile_of(&self, row: &str) -> Option<&Tile> {
        Some(&self.tiles[*self.positions.get(row)?])
    }

    pub(super) fn describe(&self, filter: &Filter, palette: &mut Palette) -> Value {
        let matches = Vec::from_iter(self.tiles.iter().filter(|tile| filter.accepts(tile)));
        let rows = matches.iter().take(TILES).map(|tile| {
            json!({
                "row": row_id(tile),
                "file": tile.image().file,
                "neighbors": Vec::from_iter(tile.neighbors().iter().map(row_id)),
                "html": tile.to_html(palette),
            })
        });
        json!({
            "sampled": self.tiles.len(),
            "final": self.is_final,
            "labels": self.count_labels(),
            "matches": matches.len(),
            "search_scope": self.search_scope,
            "warning": self.warning,
            "rows": Vec::from_iter(rows),
        })
    }

    /// Counts the predictions of each label, and returns the most frequent labels first.
    fn count_labels(&self) -> Vec<Value> {
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for (label, _) in self.tiles.iter().flat_map(Tile::predictions) {
            *counts.entry(label).or_default() += 1;
        }
        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, count)| Reverse(*count));
        counts.truncate(LABELS_MAX);
        counts.into_iter().map(|(label, count)| json!({ "label": label, "count": count })).collect()
    }
}

/// Returns a digest of the row's file name, because the position of a row changes while the job
/// runs.
fn row_id(tile: &Tile) -> String {
    Digest::of(tile.image().file.as_bytes()).to_string()[..ROW_ID_DIGITS].into()
}

/// Returns how many of a job's latest rows to sample. Large rows get a smaller sample. Rows without
/// labels or an embedding are neither filtered nor searched, so only as many are read as are shown.
fn sample_size(output: &OutputSpec) -> usize {
    match output.kind {
        // Such a row can have megabytes.
        OutputKind::Detection if output.has_embedding || output.tiling.is_some() => TILES,
        // Each box also has a mask, keypoints or corners.
        OutputKind::Detection if output.box_field.is_some() => 100,
        OutputKind::Raw | OutputKind::Answer => TILES,
        // The neighbors of the rows that are shown come from this sample.
        OutputKind::Embedding => 2_000,
        OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => TILES,
        // Rows with only labels are the smallest.
        OutputKind::Classification | OutputKind::MultiLabel if !output.has_embedding => 10_000,
        // These rows have an embedding, or plain boxes.
        OutputKind::Classification | OutputKind::MultiLabel | OutputKind::Detection => 2_000,
    }
}

impl Filter {
    fn accepts(&self, tile: &Tile) -> bool {
        if self.wants_mistakes && tile.correction().is_none() {
            return false;
        }
        // Without a condition on them, rows that have no predictions pass too.
        if self.label.is_none() && self.below.is_none() {
            return true;
        }
        tile.predictions().iter().any(|(label, confidence)| {
            self.label.as_ref().is_none_or(|wanted| wanted == label)
                && self.below.is_none_or(|limit| *confidence < limit)
        })
    }
}
