//! Cuts an image into tiles, and merges the boxes that a detector finds in them.
//!
//! Both follow the defaults of `get_sliced_prediction` in SAHI 0.12 (Akyon et al., "Slicing Aided
//! Hyper Inference and Fine-tuning for Small Object Detection", 2022).

use std::collections::BTreeMap;

use dlc_image::Geometry;
use dlc_types::job::Tiling;

use super::bounds::{area, clip, enclose, intersection, iou};
use super::{Detection, Detections};
use crate::postprocess::budget::Budget;
use crate::postprocess::{OutputError, StopSignal};

/// The minimum overlap at which two boxes of one class count as the same object.
const MATCH_MIN: f32 = 0.5;
/// The lowest confidence threshold of a job at which matching boxes are merged. With a lower
/// threshold, the best box suppresses its matches instead, because merging the many poor boxes
/// would inflate the good ones.
const MERGING_THRESHOLD_MIN: f32 = 0.1;
/// The approximate maximum number of cells of a [`BoxIndex`] along each side of the image.
const INDEX_CELLS: u32 = 64;
/// The memory of one cell of a [`BoxIndex`], apart from its boxes, in bytes.
const CELL_BYTES: usize = 256;
/// The number of comparisons that each box of the merged result adds to the image's limit on
/// computation. A detector returns at most a few hundred boxes per tile, and a box touches up to
/// four cells.
const STEPS_PER_BOX: usize = 4_096;
/// The cost of computing the overlap of two boxes, where testing whether they touch costs 1.
const STEPS_PER_OVERLAP: usize = 16;

/// The tiles of one image, and the boxes that have been found in them so far.
pub struct Tiles {
    image: Geometry,
    size: u32,
    lefts: Vec<u32>,
    tops: Vec<u32>,
    done: usize,
    boxes: Vec<Detection>,
}

impl Tiles {
    /// Plans the tiles of a whole `image`.
    pub fn new(image: Geometry, Tiling { size, overlap }: Tiling) -> Tiles {
        let step = size.saturating_sub(overlap).max(1) as usize;
        // The last tile moves back to end at the edge, so that it needs no padding.
        let [lefts, tops] = [image.width, image.height].map(|extent| {
            let last = extent.saturating_sub(size);
            (0..last).step_by(step).chain([last]).collect()
        });
        Tiles { image, size, lefts, tops, done: 0, boxes: Vec::new() }
    }

    /// Iterates over the unprocessed regions, row by row. If there are several tiles, the last
    /// region is the whole image, to find objects that are larger than a tile.
    pub fn remaining(&self) -> impl ExactSizeIterator<Item = Geometry> {
        let columns = self.lefts.len();
        let count = columns * self.tops.len();
        let width = self.size.min(self.image.width);
        let height = self.size.min(self.image.height);
        let region = move |index: usize| match self.tops.get(index / columns) {
            Some(&top) => Geometry { left: self.lefts[index % columns], top, width, height },
            None => self.image,
        };
        (self.done..count + usize::from(count > 1)).map(region)
    }

    /// Records the `boxes` of the next region, in pixels of the image.
    pub fn add(&mut self, boxes: Vec<Detection>) {
        let region = self.remaining().next().unwrap_or(self.image);
        for found in boxes {
            let bounds = clip(found.bounds, region);
            if area(bounds) > 0.0 {
                self.boxes.push(Detection { bounds, ..found });
            }
        }
        self.done += 1;
    }

    /// Returns the number of boxes so far.
    pub fn box_count(&self) -> usize {
        self.boxes.len()
    }

    /// Greedy non-maximum merging: each box, best first, absorbs the remaining boxes of its class
    /// that match it. `threshold` is the confidence that all boxes exceed.
    ///
    /// # Errors
    /// So many boxes lie near each other that merging them takes too much time or memory, or `stop`
    /// is raised.
    pub fn merge(&mut self, threshold: f32, stop: &StopSignal) -> Result<Detections, OutputError> {
        let budget = &mut Budget::new(stop);
        let mut boxes = std::mem::take(&mut self.boxes);
        // Break ties in confidence by position. Non-negative floats sort like their bit patterns.
        boxes.sort_by_key(|found| found.bounds.map(f32::to_bits));
        boxes.sort_by(|a, b| b.confidence.total_cmp(&a.confidence));
        let is_merging = threshold >= MERGING_THRESHOLD_MIN;
        let overlap = if is_merging { intersection_over_smaller } else { iou };
        let cell_side = self.size.max(self.image.width.max(self.image.height) / INDEX_CELLS);
        let mut remaining = BoxIndex::new(&boxes, cell_side, budget)?;
        let mut merged = Vec::new();
        for (rank, best) in boxes.iter().enumerate() {
            if !remaining.take(rank) {
                continue;
            }
            let mut bounds = best.bounds;
            budget.grant(STEPS_PER_BOX);
            let matches = |other| overlap(best.bounds, other) >= MATCH_MIN;
            for other in remaining.take_near(best, matches, budget)? {
                // A box that no longer matches the grown box is dropped all the same.
                if is_merging && overlap(bounds, other) >= MATCH_MIN {
                    bounds = enclose(bounds, other);
                }
            }
            merged.push(Detection { bounds, ..best.clone() });
        }
        Ok(Detections { width: self.image.width, height: self.image.height, boxes: merged })
    }
}

fn intersection_over_smaller(a: [f32; 4], b: [f32; 4]) -> f32 {
    intersection(a, b) / area(a).min(area(b))
}

fn touch(a: [f32; 4], b: [f32; 4]) -> bool {
    a[0] <= b[2] && b[0] <= a[2] && a[1] <= b[3] && b[1] <= a[3]
}

/// A key of the spatial index of boxes: a class label, and the column and the row of a grid cell.
type Cell<'a> = (&'a str, u32, u32);

/// A spatial index that finds the neighbors of a box. Comparing all pairs would take minutes for a
/// dense image, such as an aerial photograph of a forest.
struct BoxIndex<'a> {
    boxes: &'a [Detection],
    is_taken: Vec<bool>,
    cell_side: u32,
    cells: BTreeMap<Cell<'a>, Vec<IndexedBox>>,
}

/// An entry in a grid cell of the spatial index: a box's rank by confidence, and its bounds. The
/// bounds are copied for cache locality.
type IndexedBox = (usize, [f32; 4]);

impl<'a> BoxIndex<'a> {
    fn new(
        boxes: &'a [Detection],
        cell_side: u32,
        budget: &mut Budget,
    ) -> Result<BoxIndex<'a>, OutputError> {
        let mut cells: BTreeMap<Cell, Vec<IndexedBox>> = BTreeMap::new();
        for (rank, found) in boxes.iter().enumerate() {
            for cell in cells_of(found, cell_side) {
                let neighbors = cells.entry(cell).or_default();
                // A vector that grows by doubling takes up to twice the size of its elements.
                let bytes =
                    if neighbors.is_empty() { CELL_BYTES } else { 2 * size_of::<IndexedBox>() };
                budget.reserve(1, bytes)?;
                neighbors.push((rank, found.bounds));
            }
        }
        Ok(BoxIndex { boxes, is_taken: vec![false; boxes.len()], cell_side, cells })
    }

    /// Removes a box, and returns whether it was still there.
    fn take(&mut self, rank: usize) -> bool {
        !std::mem::replace(&mut self.is_taken[rank], true)
    }

    /// Removes the boxes that have the label of `found`, touch it, and satisfy `matches`. Returns
    /// their bounds by descending confidence.
    fn take_near(
        &mut self,
        found: &'a Detection,
        matches: impl Fn([f32; 4]) -> bool,
        budget: &mut Budget,
    ) -> Result<Vec<[f32; 4]>, OutputError> {
        let mut ranks = Vec::new();
        for cell in cells_of(found, self.cell_side) {
            let neighbors = &self.cells[&cell];
            budget.spend(neighbors.len())?;
            for &(rank, bounds) in neighbors {
                if !touch(found.bounds, bounds) || self.is_taken[rank] {
                    continue;
                }
                budget.spend(STEPS_PER_OVERLAP)?;
                if matches(bounds) {
                    self.is_taken[rank] = true;
                    ranks.push(rank);
                }
            }
        }
        ranks.sort_unstable();
        Ok(ranks.into_iter().map(|rank| self.boxes[rank].bounds).collect())
    }
}

fn cells_of(found: &Detection, side: u32) -> impl Iterator<Item = Cell<'_>> {
    let [left, top, right, bottom] = found.bounds.map(|edge| edge as u32 / side.max(1));
    let label = found.label.as_str();
    (top..=bottom).flat_map(move |row| (left..=right).map(move |column| (label, column, row)))
}
