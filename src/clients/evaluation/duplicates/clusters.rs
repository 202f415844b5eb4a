//! Divides rows into clusters by spherical k-means, so that only nearby rows need to be compared.
//!
//! This follows SemDeDup (Abbas et al., 2023), but a row also visits the next nearest clusters,
//! because a boundary may separate it from its copy.

use dlc_model::vector::normalize;
use dlc_os::progress;
use ndarray::{Array2, ArrayView2, Axis};
use rayon::prelude::*;

use super::links::gather;
use super::{BLOCK_ROWS, Sides, evenly_spaced};

/// The number of clusters with whose members each row is compared.
const VISITS: usize = 4;
/// The number of rows per cluster from which the centroids are learned.
const TRAINING_ROWS: usize = 24;
const ITERATIONS: usize = 3;

/// Sorted rows that are compared with each other.
#[derive(Clone, Default)]
pub(super) struct Cluster {
    /// The targets whose nearest centroid is this cluster's.
    pub(super) members: Vec<u32>,
    /// The queries that have this cluster's centroid among their nearest.
    pub(super) visitors: Vec<u32>,
}

pub(super) fn assign(vectors: ArrayView2<f32>, sides: &Sides) -> Vec<Cluster> {
    // With this count, assigning the rows costs as much as comparing them.
    let count = (VISITS * sides.targets.len()).isqrt().min(sides.targets.len());
    let centroids = learn_centroids(vectors, sides, count);
    let all = Vec::from_iter(0..vectors.nrows() as u32);
    let mut clusters = vec![Cluster::default(); count];
    for (row, nearest) in (0..).zip(find_nearest(vectors, &all, &centroids, "clustering")) {
        if sides.targets.contains(&row) {
            clusters[nearest[0] as usize].members.push(row);
        }
        if sides.queries.contains(&row) {
            for cluster in &nearest[..VISITS.min(count)] {
                clusters[*cluster as usize].visitors.push(row);
            }
        }
    }
    clusters
}

fn learn_centroids(vectors: ArrayView2<f32>, sides: &Sides, count: usize) -> Array2<f32> {
    let sample = evenly_spaced(&sides.targets, count * TRAINING_ROWS);
    let mut centroids = gather(vectors, &evenly_spaced(&sides.targets, count));
    for _ in 0..ITERATIONS {
        let nearest = find_nearest(vectors, &sample, &centroids, "finding clusters");
        // Each sum begins with the old centroid, so that a cluster without rows keeps it.
        for (row, nearest) in sample.iter().zip(nearest) {
            let mut sum = centroids.row_mut(nearest[0] as usize);
            sum += &vectors.index_axis(Axis(0), *row as usize);
        }
        for mut sum in centroids.outer_iter_mut() {
            normalize(sum.as_slice_mut().expect("the matrix is row-major"));
        }
    }
    centroids
}

/// Returns the nearest centroids of each of `rows`, the nearest first.
fn find_nearest(
    vectors: ArrayView2<f32>,
    rows: &[u32],
    centroids: &Array2<f32>,
    action: &'static str,
) -> Vec<[u32; VISITS]> {
    let bar = progress::files(rows.len() as u64, action);
    let of_block = |rows: &[u32]| {
        let cosines = gather(vectors, rows).dot(&centroids.t());
        bar.inc(rows.len() as u64);
        Vec::from_iter(cosines.outer_iter().map(|cosines| highest(cosines.iter().copied())))
    };
    rows.par_chunks(BLOCK_ROWS).flat_map_iter(of_block).collect()
}

/// Returns the positions of the highest `values`, the highest first.
fn highest(values: impl Iterator<Item = f32>) -> [u32; VISITS] {
    let mut best = [(f32::NEG_INFINITY, 0); VISITS];
    for (position, value) in (0..).zip(values) {
        if value > best[VISITS - 1].0 {
            let place = best.partition_point(|(higher, _)| *higher >= value);
            best[place..].rotate_right(1);
            best[place] = (value, position);
        }
    }
    best.map(|(_, position)| position)
}
