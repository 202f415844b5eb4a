//! The part of a report that shows which images have similar embeddings.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use askama::Template;
use askama::filters::HtmlSafe;
use dlc_model::postprocess::class_names::ClassNames;
use dlc_types::Digest;
use dlc_types::job::OutputSpec;
use dlc_types::row::Row;

use super::page;
use crate::job::EndedJob;
use crate::tile::{Coverage, Figure, NeighborSearch, Size, Tile};

/// Maximum number of sampled rows. Together with [`SAMPLE_BYTES_MAX`], it limits the search for
/// pairs to about 4 × 10¹⁰ multiplications, for embeddings of any length.
const SAMPLE_ROWS_MAX: usize = 10_000;
const SAMPLE_BYTES_MAX: usize = 32 << 20;
const PAIRS_MAX: usize = 24;
/// Maximum number of images that are shown with their neighbors.
const IMAGES_MAX: usize = 24;

/// A uniform sample of results, which is the same each time: those whose positions have the lowest
/// hashes (bottom-k sampling). Evenly spaced rows would never include both a file and the copy that
/// follows it.
#[derive(Default)]
pub(super) struct RandomSample {
    /// The sampled rows, by the hash of their position and that position.
    rows: BTreeMap<(Digest, u64), Row>,
    bytes: usize,
    results: u64,
}

impl RandomSample {
    /// Offers the next row that is not an error row.
    pub(super) fn add(&mut self, row: Row) {
        let row = Row { kept: None, ..row };
        self.bytes += row.bytes();
        self.rows.insert((Digest::of(&self.results.to_le_bytes()), self.results), row);
        self.results += 1;
        while (self.rows.len() > SAMPLE_ROWS_MAX || self.bytes > SAMPLE_BYTES_MAX)
            && let Some((_, dropped)) = self.rows.pop_last()
        {
            self.bytes -= dropped.bytes();
        }
    }

    fn coverage(&self) -> Coverage {
        if self.rows.len() as u64 == self.results {
            return Coverage::All;
        }
        Coverage::Random { results: self.results }
    }

    /// Returns the sampled rows in their original order.
    fn into_rows(self) -> Vec<Row> {
        let mut rows = Vec::from_iter(self.rows);
        rows.sort_by_key(|((_, position), _)| *position);
        rows.into_iter().map(|(_, row)| row).collect()
    }
}

/// The closest pairs, and some images with their nearest neighbors.
#[derive(Template)]
#[template(path = "embeddings.html")]
pub(super) struct EmbeddingSections {
    scope: String,
    pairs: Vec<Figure>,
    figures: Vec<Figure>,
}

// Its template has escaped it, so another template must not escape it again.
impl HtmlSafe for EmbeddingSections {}

impl EmbeddingSections {
    pub(super) fn new(
        job: &mut impl EndedJob,
        sample: RandomSample,
        output: &OutputSpec,
    ) -> EmbeddingSections {
        let coverage = sample.coverage();
        let rows = sample.into_rows();
        let search = NeighborSearch::new(&rows);
        let shown = rows.len().min(IMAGES_MAX);
        let mut tiles = Vec::new();
        for position in (0..shown).map(|number| number * rows.len() / shown) {
            let mut tile = Tile::new(rows[position].clone(), output, &ClassNames::new([]));
            search.add_neighbors(position, &mut tile);
            tiles.push(tile);
        }
        EmbeddingSections {
            scope: search.describe(coverage),
            pairs: page::draw(job, &search.closest_pairs(PAIRS_MAX), Size::Small),
            figures: page::draw(job, &tiles, Size::Small),
        }
    }
}
