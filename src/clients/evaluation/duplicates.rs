//! Groups the rows whose embeddings are nearly the same, and finds each row's nearest other row.
//!
//! Two rows are *linked* if their cosine reaches a threshold, and a *group* is a connected set of
//! linked rows. Up to [`EXACT_PAIRS_MAX`], all pairs are compared. Above that, only the rows in
//! nearby [`clusters`] are.
//!
//! The vectors are not whitened. That would halve the false links at a recall of 95 % in a table of
//! 2,000 rows, but the right threshold would then depend on the table's size.

mod clusters;
mod links;
#[cfg(test)]
mod tests;

use std::ops::Range;

use dlc_os::progress;
use ndarray::ArrayView2;
use rayon::prelude::*;

use self::links::Links;
pub use self::links::Nearest;

/// The number of pairs among 50,000 rows.
pub const EXACT_PAIRS_MAX: u64 = 50_000 * 50_000 / 2;
/// The number of rows on each side of one matrix product, whose result then fits a core's cache.
const BLOCK_ROWS: usize = 512;
/// The number of rows that are also searched exactly, to measure the recall of the clusters.
const SAMPLE_ROWS: usize = 1_000;

/// Which rows are compared.
#[derive(Clone, Copy)]
pub enum Scope {
    /// Each row with each other row.
    Within,
    /// Each of this many first rows with each later row.
    Against(usize),
}

/// What a search has found, by row.
pub struct Duplicates {
    /// The lowest row of the row's group, or `None` if the row has no link.
    pub groups: Vec<Option<u32>>,
    /// The most similar row among those with which the row was compared.
    pub nearest: Vec<Option<Nearest>>,
    /// `None` if the search was exact.
    pub recall: Option<Recall>,
}

/// How many rows of a sample have a link, and for how many of those the search has found any.
#[derive(Clone, Copy, Debug)]
pub struct Recall {
    /// The rows for which the search has found a link.
    pub found: usize,
    /// The rows for which an exact search finds a link.
    pub linked: usize,
}

/// The rows that look for links, and the rows among which they look.
#[derive(Clone)]
struct Sides {
    queries: Range<u32>,
    targets: Range<u32>,
}

impl Sides {
    fn new(rows: usize, scope: Scope) -> Sides {
        let rows = u32::try_from(rows).expect("so many vectors fit no memory");
        match scope {
            Scope::Within => Sides { queries: 0..rows, targets: 0..rows },
            Scope::Against(own) => Sides { queries: 0..own as u32, targets: own as u32..rows },
        }
    }

    fn is_symmetric(&self) -> bool {
        self.queries == self.targets
    }

    fn pairs(&self) -> u64 {
        let pairs = self.queries.len() as u64 * self.targets.len() as u64;
        if self.is_symmetric() { pairs / 2 } else { pairs }
    }
}

/// Searches `vectors`, whose rows have the length 1, on all cores.
pub fn find(vectors: ArrayView2<f32>, scope: Scope, threshold: f32) -> Duplicates {
    let sides = Sides::new(vectors.nrows(), scope);
    if sides.pairs() <= EXACT_PAIRS_MAX {
        find_exactly(vectors, &sides, threshold)
    } else {
        find_in_clusters(vectors, &sides, threshold)
    }
}

fn find_exactly(vectors: ArrayView2<f32>, sides: &Sides, threshold: f32) -> Duplicates {
    let links = Links::new(vectors, threshold);
    let [queries, targets] =
        [&sides.queries, &sides.targets].map(|rows| Vec::from_iter(rows.clone()));
    let bar = progress::files(queries.len() as u64, "comparing");
    queries.par_chunks(BLOCK_ROWS).enumerate().for_each(|(index, block)| {
        let first = if sides.is_symmetric() { index * BLOCK_ROWS } else { 0 };
        links.compare(block, &targets[first..]);
        bar.inc(block.len() as u64);
    });
    links.finish()
}

fn find_in_clusters(vectors: ArrayView2<f32>, sides: &Sides, threshold: f32) -> Duplicates {
    let links = Links::new(vectors, threshold);
    let clusters = clusters::assign(vectors, sides);
    let bar = progress::files(sides.targets.len() as u64, "comparing");
    clusters.par_iter().for_each(|cluster| {
        links.compare(&cluster.visitors, &cluster.members);
        bar.inc(cluster.members.len() as u64);
    });
    let mut found = links.finish();
    found.recall = Some(measure_recall(vectors, sides, threshold, &found));
    found
}

fn measure_recall(
    vectors: ArrayView2<f32>,
    sides: &Sides,
    threshold: f32,
    found: &Duplicates,
) -> Recall {
    let sample = evenly_spaced(&sides.queries, SAMPLE_ROWS);
    let links = Links::new(vectors, threshold);
    links.compare(&sample, &Vec::from_iter(sides.targets.clone()));
    let exact = links.finish();
    let count_linked = |search: &Duplicates| {
        sample.iter().filter(|row| search.groups[**row as usize].is_some()).count()
    };
    Recall { found: count_linked(found), linked: count_linked(&exact) }
}

/// Returns `count` of `rows`, or all if there are fewer.
fn evenly_spaced(rows: &Range<u32>, count: usize) -> Vec<u32> {
    let count = count.min(rows.len());
    (0..count).map(|index| rows.start + (index * rows.len() / count) as u32).collect()
}
