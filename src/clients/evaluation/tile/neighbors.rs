//! Finds the nearest neighbors and the closest pairs among embeddings, by cosine similarity.
//!
//! The search is exact, so its callers bound it by passing only a sample of a large job.

use dlc_model::postprocess::embedding;
use dlc_model::vector::{normalize, top_k};
use dlc_os::terminal::counted;
use dlc_types::row::{Row, RowImage};
use indicatif::HumanCount;
use ndarray::{Array2, s};

use super::figure::Line;
use super::{Content, Tile};

/// The number of neighbors that are shown beside an image.
const NEIGHBORS: usize = 3;
/// The number of embeddings that one matrix product compares with the others. It bounds the memory
/// for the similarities.
const BLOCK_ROWS: usize = 256;

/// Which rows of a job a [`NeighborSearch`] has got.
#[derive(Clone, Copy)]
pub enum Coverage {
    /// Every row that has a result.
    All,
    /// A uniform sample of the rows.
    Random {
        /// The number of rows that have a result.
        results: u64,
    },
    /// The rows before and after those of a page.
    Nearby,
}

/// The embeddings of some rows. They are compared if they have a direction, and the same length as
/// the first such embedding.
pub struct NeighborSearch {
    /// The position of each compared row among the given rows, in ascending order.
    positions: Vec<usize>,
    images: Vec<RowImage>,
    /// The unit vector of each compared row, with the shape `[images, length]`.
    vectors: Array2<f32>,
    /// The number of results that cannot be compared.
    unusable: u64,
}

impl NeighborSearch {
    /// Copies the embeddings of `rows`. Error rows are ignored.
    pub fn new(rows: &[Row]) -> NeighborSearch {
        let mut positions = Vec::new();
        let mut images = Vec::new();
        let mut values = Vec::new();
        let mut length = None;
        let mut unusable = 0;
        for (position, row) in rows.iter().enumerate() {
            if row.outcome.row().is_err() {
                continue;
            }
            let mut vector = embedding::of_row(&row.outcome).unwrap_or_default();
            if !has_direction(&vector) || *length.get_or_insert(vector.len()) != vector.len() {
                unusable += 1;
                continue;
            }
            normalize(&mut vector);
            values.extend(vector);
            positions.push(position);
            images.push(row.image());
        }
        let vectors = Array2::from_shape_vec((images.len(), length.unwrap_or(0)), values)
            .expect("all vectors have the same length");
        NeighborSearch { positions, images, vectors, unusable }
    }

    /// Gives `tile`, which shows the given row at `position`, the nearest neighbors of that row.
    pub fn add_neighbors(&self, position: usize, tile: &mut Tile) {
        if !tile.has_picture() {
            return;
        }
        let Ok(own) = self.positions.binary_search(&position) else {
            tile.content = Content::Values(vec![Line::new("embedding", "not comparable".into())]);
            return;
        };
        let similarities = self.vectors.dot(&self.vectors.row(own)).to_vec();
        let mut nearest = top_k(&similarities, NEIGHBORS + 1).expect("unit vectors are finite");
        // A row need not be its own best match, because its copies are just as similar.
        nearest.retain(|(other, _)| *other != own);
        nearest.truncate(NEIGHBORS);
        tile.neighbors = Vec::from_iter(
            nearest.into_iter().map(|(other, similarity)| self.neighbor(other, similarity)),
        );
    }

    /// Pairs each image with the most similar earlier image, and returns the `count` closest pairs,
    /// best first. So n copies of an image give n − 1 pairs, instead of n (n − 1) / 2.
    ///
    /// The time is proportional to the number of embeddings times the number of all their values.
    pub(crate) fn closest_pairs(&self, count: usize) -> Vec<Tile> {
        let mut pairs = Vec::new();
        for start in (1..self.images.len()).step_by(BLOCK_ROWS) {
            let end = self.images.len().min(start + BLOCK_ROWS);
            let candidates = self.vectors.slice(s![..end, ..]);
            let block = self.vectors.slice(s![start..end, ..]).dot(&candidates.t());
            for (later, similarities) in (start..end).zip(block.rows()) {
                let mut best = Pair { earlier: 0, later, similarity: f32::MIN };
                for (earlier, &similarity) in similarities.iter().take(later).enumerate() {
                    if similarity > best.similarity {
                        best = Pair { earlier, later, similarity };
                    }
                }
                pairs.push(best);
            }
        }
        pairs.sort_by(|a, b| b.similarity.total_cmp(&a.similarity));
        pairs.truncate(count);
        Vec::from_iter(pairs.into_iter().map(|pair| Tile {
            image: self.images[pair.earlier].clone(),
            content: Content::Values(Vec::new()),
            values: Vec::new(),
            neighbors: vec![self.neighbor(pair.later, pair.similarity)],
        }))
    }

    /// Tells the reader of a page what was compared, and what was not.
    pub fn describe(&self, coverage: Coverage) -> String {
        let scope = match coverage {
            Coverage::All => "all rows".into(),
            Coverage::Random { results } => {
                format!("only a random sample of the {} results", HumanCount(results))
            }
            Coverage::Nearby => "only a sample, the rows around this page".into(),
        };
        let mut text = format!(
            "The search covers {scope}, and compares {} by cosine similarity.",
            counted(self.images.len() as u64, "embedding")
        );
        if !matches!(coverage, Coverage::All) {
            text += " Closer images may exist outside the sample.";
        }
        if self.unusable > 0 {
            text += &format!(
                " The search omits {} whose embedding is zero, is not finite, or differs in \
                 length.",
                counted(self.unusable, "row")
            );
        }
        text
    }

    fn neighbor(&self, index: usize, similarity: f32) -> Tile {
        let line = Line::new(&format!("{:.3}", similarity.clamp(-1.0, 1.0)), String::new());
        Tile::showing(self.images[index].clone(), Content::Values(vec![line]))
    }
}

/// Two compared rows, by their indexes in [`NeighborSearch::images`].
struct Pair {
    earlier: usize,
    later: usize,
    similarity: f32,
}

fn has_direction(vector: &[f32]) -> bool {
    vector.iter().all(|value| value.is_finite()) && vector.iter().any(|value| *value != 0.0)
}
