//! The average precision (AP) of one class over all images.

use super::matching::{
    AREA_RANGES, IOU_THRESHOLDS, Matcher, Rectangle, TrueBox, Verdict, iou_threshold,
};

/// Maximum number of detections that count per image and class, most confident first (COCO's
/// `maxDets`).
pub(super) const DETECTIONS_MAX: usize = 100;
/// Precision is sampled at the recalls 0, 0.01, … 1.
const RECALL_POINTS: usize = 101;

/// A box that a model has predicted.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScoredBox {
    pub(super) confidence: f32,
    pub(super) rectangle: Rectangle,
}

/// A detection after matching, reduced to the 24 bytes that the precision-recall curve needs.
#[derive(Clone, Copy)]
struct JudgedBox {
    confidence: f32,
    /// The index of the detection's image in the annotations.
    image: u32,
    /// Whether the detection is a true positive: for each area range, one bit per IoU threshold.
    true_positive: [u16; AREA_RANGES.len()],
    /// Whether the detection is a false positive: for each area range, one bit per IoU threshold.
    false_positive: [u16; AREA_RANGES.len()],
}

/// The AP at each IoU threshold.
pub(super) type Precisions = [f64; IOU_THRESHOLDS];

/// Collects the detections of one class.
#[derive(Clone, Default)]
pub(super) struct ClassAccumulator {
    detections: Vec<JudgedBox>,
    /// For each of COCO's ranges of object sizes, the number of true boxes without crowd regions.
    support: [u64; AREA_RANGES.len()],
}

impl ClassAccumulator {
    /// Adds an image. `detections` must be in the order of descending confidence.
    pub(super) fn add(&mut self, image: u32, truths: &[TrueBox], detections: &[ScoredBox]) {
        let detections = &detections[..detections.len().min(DETECTIONS_MAX)];
        let matcher = Matcher::new(truths, detections.iter().map(|scored| scored.rectangle));
        let first = self.detections.len();
        self.detections.extend(detections.iter().map(|scored| JudgedBox {
            confidence: scored.confidence,
            image,
            true_positive: Default::default(),
            false_positive: Default::default(),
        }));
        for (range, areas) in AREA_RANGES.iter().enumerate() {
            let required = truths.iter().filter(|truth| truth.is_required(areas));
            self.support[range] += required.count() as u64;
            for threshold in 0..IOU_THRESHOLDS {
                let verdicts = matcher.judge(iou_threshold(threshold), areas);
                for (judged, verdict) in self.detections[first..].iter_mut().zip(verdicts) {
                    match verdict {
                        Verdict::TruePositive(_) => judged.true_positive[range] |= 1 << threshold,
                        Verdict::FalsePositive => judged.false_positive[range] |= 1 << threshold,
                        Verdict::Ignored => {}
                    }
                }
            }
        }
    }

    /// Returns the number of ground-truth boxes of all sizes, not counting COCO's crowd regions.
    pub(super) fn support(&self) -> u64 {
        self.support[0]
    }

    /// Returns the precision and the recall of all detections, at the IoU threshold 0.50. Each is
    /// `None` if it has no denominator.
    pub(super) fn precision_and_recall(&self) -> (Option<f64>, Option<f64>) {
        let found = self.detections.iter().filter(|it| it.true_positive[0] & 1 == 1).count() as u64;
        let wrong =
            self.detections.iter().filter(|it| it.false_positive[0] & 1 == 1).count() as u64;
        let share_of = |total: u64| (total > 0).then(|| found as f64 / total as f64);
        (share_of(found + wrong), share_of(self.support()))
    }

    /// Returns the average precisions for all, small, medium and large objects, in that order. An
    /// entry is `None` if no ground-truth box has such a size.
    pub(super) fn finish(mut self) -> [Option<Precisions>; AREA_RANGES.len()] {
        // The sort is stable, so ties within an image keep the order of its row.
        self.detections.sort_by(|left, right| {
            right.confidence.total_cmp(&left.confidence).then(left.image.cmp(&right.image))
        });
        std::array::from_fn(|range| {
            let at_threshold = |threshold| self.average_precision(range, threshold);
            (self.support[range] > 0).then(|| std::array::from_fn(at_threshold))
        })
    }

    /// Computes the average precision from the sorted detections. `range` is an index into
    /// `AREA_RANGES`, and `threshold` is the index of an IoU threshold.
    fn average_precision(&self, range: usize, threshold: usize) -> f64 {
        // The precision at each true positive. No other detection can be a maximum of the curve.
        let mut precisions = Vec::new();
        let mut counted = 0u64;
        for judged in &self.detections {
            let is_true = judged.true_positive[range] >> threshold & 1 == 1;
            let is_false = judged.false_positive[range] >> threshold & 1 == 1;
            counted += u64::from(is_true || is_false);
            if is_true {
                precisions.push((precisions.len() + 1) as f64 / counted as f64);
            }
        }
        // The interpolated precision at a recall is the maximum precision at that recall or above.
        let recall = |found: usize| found as f64 / self.support[range] as f64;
        let mut best = 0.0f64;
        let mut sum = 0.0;
        for point in (0..RECALL_POINTS).rev() {
            // Round exactly as `numpy.linspace` does, so that a recall right on the point counts as
            // it does in pycocotools.
            let recall_min = point as f64 * (1.0 / (RECALL_POINTS - 1) as f64);
            while recall(precisions.len()) >= recall_min
                && let Some(precision) = precisions.pop()
            {
                best = best.max(precision);
            }
            sum += best;
        }
        sum / RECALL_POINTS as f64
    }
}
