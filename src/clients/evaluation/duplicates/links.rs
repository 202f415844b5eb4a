//! Compares blocks of rows, and records their links and nearest rows from several threads.
//!
//! The result does not depend on the order of the comparisons.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use ndarray::{Array2, ArrayView2, Axis};
use rayon::prelude::*;

use super::{BLOCK_ROWS, Duplicates};

/// The most similar other row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Nearest {
    /// Its index.
    pub row: u32,
    /// The cosine between the two rows.
    pub cosine: f32,
}

impl Nearest {
    const NONE: Nearest = Nearest { row: u32::MAX, cosine: f32::NEG_INFINITY };

    /// Returns a number that is higher for a higher cosine, and then for a lower row.
    fn rank(self) -> u64 {
        let bits = self.cosine.to_bits();
        let ordered = if bits >> 31 == 0 { bits | 1 << 31 } else { !bits };
        u64::from(ordered) << 32 | u64::from(!self.row)
    }

    fn of_rank(rank: u64) -> Nearest {
        let ordered = (rank >> 32) as u32;
        let bits = if ordered >> 31 == 1 { ordered & !(1 << 31) } else { !ordered };
        Nearest { row: !(rank as u32), cosine: f32::from_bits(bits) }
    }
}

/// Copies the `rows` of `vectors` into a matrix.
pub(super) fn gather(vectors: ArrayView2<f32>, rows: &[u32]) -> Array2<f32> {
    let mut values = Vec::with_capacity(rows.len() * vectors.ncols());
    for row in rows {
        let vector = vectors.index_axis(Axis(0), *row as usize);
        values.extend_from_slice(vector.as_slice().expect("the matrix is row-major"));
    }
    Array2::from_shape_vec((rows.len(), vectors.ncols()), values).expect("each row is complete")
}

pub(super) struct Links<'a> {
    vectors: ArrayView2<'a, f32>,
    threshold: f32,
    /// The [rank](Nearest::rank) of each row's nearest row so far.
    nearest: Vec<AtomicU64>,
    /// A union-find forest, in which a parent is never a higher row than its child.
    parents: Vec<AtomicU32>,
}

impl<'a> Links<'a> {
    pub(super) fn new(vectors: ArrayView2<'a, f32>, threshold: f32) -> Links<'a> {
        let rows = 0..vectors.nrows() as u32;
        let nearest = rows.clone().map(|_| AtomicU64::new(Nearest::NONE.rank())).collect();
        Links { vectors, threshold, nearest, parents: rows.map(AtomicU32::new).collect() }
    }

    /// Compares each of the `left` rows with each other of the `right` rows. Both are sorted.
    pub(super) fn compare(&self, left: &[u32], right: &[u32]) {
        left.par_chunks(BLOCK_ROWS).for_each(|left| {
            let left_vectors = gather(self.vectors, left);
            right.par_chunks(BLOCK_ROWS).for_each(|right| {
                let cosines = left_vectors.dot(&gather(self.vectors, right).t());
                self.record(left, right, cosines.as_standard_layout().view());
            });
        });
    }

    fn record(&self, left: &[u32], right: &[u32], cosines: ArrayView2<f32>) {
        let mut of_right = vec![Nearest::NONE; right.len()];
        for (&row, cosines) in left.iter().zip(cosines.outer_iter()) {
            let cosines = cosines.to_slice().expect("the matrix is row-major");
            let mut own = Nearest::NONE;
            for ((&other, &cosine), others) in right.iter().zip(cosines).zip(&mut of_right) {
                if other == row {
                    continue;
                }
                if cosine > own.cosine {
                    own = Nearest { row: other, cosine };
                }
                if cosine > others.cosine {
                    *others = Nearest { row, cosine };
                }
                if cosine >= self.threshold {
                    self.link(row, other);
                }
            }
            self.nearest[row as usize].fetch_max(own.rank(), Relaxed);
        }
        for (row, nearest) in right.iter().zip(of_right) {
            self.nearest[*row as usize].fetch_max(nearest.rank(), Relaxed);
        }
    }

    fn link(&self, mut first: u32, mut second: u32) {
        loop {
            (first, second) = (self.root(first), self.root(second));
            let (low, high) = (first.min(second), first.max(second));
            // This fails if another thread has given `high` a parent meanwhile.
            let parent = &self.parents[high as usize];
            if low == high || parent.compare_exchange(high, low, Relaxed, Relaxed).is_ok() {
                return;
            }
        }
    }

    fn root(&self, mut row: u32) -> u32 {
        loop {
            let parent = self.parents[row as usize].load(Relaxed);
            let grandparent = self.parents[parent as usize].load(Relaxed);
            if parent == grandparent {
                return parent;
            }
            self.parents[row as usize].fetch_min(grandparent, Relaxed);
            row = grandparent;
        }
    }

    pub(super) fn finish(self) -> Duplicates {
        let mut groups = Vec::with_capacity(self.nearest.len());
        let mut nearest = Vec::with_capacity(self.nearest.len());
        for (row, rank) in (0..).zip(&self.nearest) {
            let found = Nearest::of_rank(rank.load(Relaxed));
            groups.push((found.cosine >= self.threshold).then(|| self.root(row)));
            // Rounding can give copies a cosine above 1.
            let clamped = Nearest { cosine: found.cosine.clamp(-1.0, 1.0), ..found };
            nearest.push((found != Nearest::NONE).then_some(clamped));
        }
        Duplicates { groups, nearest, recall: None }
    }
}
