//! Non-maximum suppression (NMS), which drops each box that overlaps a more confident box too much.

use super::bounds::iou;
use super::layouts::{Candidate, Proposals};
use super::rotated::{Gaussian, RotatedBox};
use crate::manifest::{Detector, YoloHead};
use crate::postprocess::OutputError;
use crate::postprocess::budget::Budget;

/// The maximum number of candidates that enter suppression, as in Ultralytics.
const CANDIDATES_MAX: usize = 30_000;
/// The cost of computing the overlap of two rotated boxes, in comparisons of axis-aligned boxes.
const STEPS_PER_ROTATED_OVERLAP: usize = 4;

/// Returns the boxes that remain after any non-maximum suppression and the detector's limit on
/// their number, most confident first.
pub(super) fn select(
    proposals: &Proposals,
    detector: &Detector,
    budget: &mut Budget,
) -> Result<Vec<Candidate>, OutputError> {
    let count_max = detector.boxes_max.map_or(proposals.row_count(), |count| count as usize);
    let Some(iou_max) = detector.iou else {
        return Ok(proposals.candidates.iter().copied().take(count_max).collect());
    };
    let suppression =
        Suppression { iou_max, is_across_classes: detector.suppresses_across_classes, count_max };
    match detector.head {
        Some(YoloHead::Obb) => suppression.select_rotated(proposals, budget),
        _ => suppression.select_upright(proposals, budget),
    }
}

struct Suppression {
    iou_max: f32,
    is_across_classes: bool,
    count_max: usize,
}

impl Suppression {
    /// Returns whether the classes of two candidates allow either to suppress the other.
    fn compete(&self, a: &Candidate, b: &Candidate) -> bool {
        self.is_across_classes || a.class == b.class
    }

    /// Greedy NMS for axis-aligned boxes: only a box that is kept suppresses other boxes.
    fn select_upright(
        &self,
        proposals: &Proposals,
        budget: &mut Budget,
    ) -> Result<Vec<Candidate>, OutputError> {
        let mut kept: Vec<Candidate> = Vec::new();
        for candidate in proposals.candidates.iter().take(CANDIDATES_MAX) {
            if kept.len() == self.count_max {
                break;
            }
            budget.spend(kept.len())?;
            let is_repeated = kept.iter().any(|better| {
                self.compete(better, candidate)
                    && iou(better.bounds, candidate.bounds) > self.iou_max
            });
            if !is_repeated {
                kept.push(*candidate);
            }
        }
        Ok(kept)
    }

    /// Fast NMS, which Ultralytics uses for rotated boxes: a box that is dropped still suppresses
    /// other boxes (Bolya et al., "YOLACT", 2019).
    fn select_rotated(
        &self,
        proposals: &Proposals,
        budget: &mut Budget,
    ) -> Result<Vec<Candidate>, OutputError> {
        let mut kept = Vec::new();
        let mut seen: Vec<(&Candidate, Gaussian)> = Vec::new();
        for candidate in proposals.candidates.iter().take(CANDIDATES_MAX) {
            if kept.len() == self.count_max {
                break;
            }
            let angle = proposals.appended_values(candidate)[0];
            let own = RotatedBox::new(candidate.bounds, angle).to_gaussian();
            let repeated = seen.iter().position(|(better, gaussian)| {
                self.compete(better, candidate) && gaussian.probabilistic_iou(&own) > self.iou_max
            });
            budget.spend(STEPS_PER_ROTATED_OVERLAP * repeated.unwrap_or(seen.len()))?;
            if repeated.is_none() {
                kept.push(*candidate);
            }
            seen.push((candidate, own));
        }
        Ok(kept)
    }
}
