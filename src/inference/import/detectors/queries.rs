//! Recognizes the detectors that give each *query* a box and a vector of logits, as DETR does.
//!
//! The outputs of these detectors have the same shapes, but their logits follow two conventions.
//! Most queries find nothing in a test image, and the logits show how the model says so. DETR has a
//! last class "no object", which then wins the softmax. Its successors judge each class with a
//! sigmoid, so all their logits are then negative.

use dlc_model::manifest::{Detector, Layout, Role};

use super::error::DetectorError;
use super::evidence::{Evidence, Found, ObservedOutput};
use crate::exporters::ExportMetadata;
use crate::roles::prefer;

/// Each `model_type` that is decoded like RT-DETR, but returns fewer boxes per image. A box is one
/// of the highest-scoring pairs of an object query and a class.
const FEWER_PAIRS: [&str; 3] = ["conditional_detr", "deformable_detr", "dab-detr"];
/// The maximum number of boxes per image for the model types in `FEWER_PAIRS`.
const FEWER_PAIRS_MAX: u32 = 100;
/// The minimum number of DETR queries that is needed to infer anything from their values for the
/// test image.
const QUERIES_MIN: usize = 5;
/// The smallest difference in logits that counts as evidence for a variant of DETR. A query
/// suggests a softmax with a "no object" class if its last logit is positive and leads by this
/// margin, and sigmoids if all its logits are this far below zero.
const LOGIT_MARGIN: f32 = 1.0;
/// The normalized position beyond which a box that fits in the image has a size smaller than its
/// center coordinate. Boxes there distinguish the center-and-size format from corners.
const FAR_POSITION: f32 = 2.0 / 3.0;

/// Two outputs that may be the boxes and the logits of the same queries.
struct Pair<'a> {
    boxes: &'a ObservedOutput,
    logits: &'a ObservedOutput,
}

/// How the class logits of a DETR-like model show that an object query has found no object.
#[derive(Clone, Copy, PartialEq)]
enum Behavior {
    LastClassWins,
    AllNegative,
    /// The model has not run, or has random weights.
    Unclear,
}

/// Returns whether the model looks like a DETR-like detector, judging by its outputs and its
/// metadata.
pub(super) fn is_likely(evidence: &Evidence) -> bool {
    find_pairs(evidence).iter().any(|pair| pair.boxes.shape.last() == Some(&4))
        || declared_layout(evidence.metadata).is_some()
            && evidence.outputs.iter().any(|output| output.is_named_like("box"))
}

/// Returns how to decode the detector, or `None` if no two outputs look like the boxes and the
/// logits of a DETR-like model.
pub(super) fn find(evidence: &Evidence) -> Result<Option<Found>, DetectorError> {
    let metadata = evidence.metadata;
    let mut pairs = find_pairs(evidence);
    prefer(&mut pairs, |pair| pair.has_labels(metadata, 0) || pair.has_labels(metadata, 1));
    prefer(&mut pairs, |pair| pair.boxes.is_named_like("box"));
    prefer(&mut pairs, |pair| pair.logits.is_named_like("logit"));
    // transformers may also return the proposals of its encoder.
    prefer(&mut pairs, Pair::has_names_of_transformers);
    let Some(pair @ Pair { boxes, logits }) = pairs.first() else { return Ok(None) };
    if pairs.len() > 1 {
        return Err(DetectorError::Roles(vec![
            ("boxes", boxes.name.clone()),
            ("scores", logits.name.clone()),
        ]));
    }

    let layout = evidence.settings.layout.or(declared_layout(metadata));
    let Some(layout) = layout.or_else(|| pair.infer_layout(metadata)) else {
        // Advice about the layout would mislead, because the labels fit none of the layouts.
        if let (Some(logits), Some(labels)) = (pair.columns(), metadata.labels(None))
            && !pair.has_labels(metadata, 0)
            && !pair.has_labels(metadata, 1)
        {
            return Err(DetectorError::LabelCount { logits, labels: labels.value.len() });
        }
        let likeliest = match pair.behavior() {
            Behavior::LastClassWins => "detr",
            _ if pair.has_labels(metadata, 1) => "rf-detr",
            _ => "rt-detr",
        };
        return Err(DetectorError::LastClass { logits: logits.name.clone(), likeliest });
    };
    let boxes_max = match metadata.rf_detr["num_select"].as_u64() {
        Some(count) => count.try_into().ok(),
        None => FEWER_PAIRS.contains(&metadata.model_type()).then_some(FEWER_PAIRS_MAX),
    };
    let detector = Detector { boxes_max, ..layout.into() };
    Ok(Some(Found::new(detector, &[(logits, Role::Scores), (boxes, Role::Boxes)])))
}

/// Returns the detector's output format, if metadata from transformers or RF-DETR names its family.
pub(super) fn declared_layout(metadata: &ExportMetadata) -> Option<Layout> {
    if metadata.rf_detr.is_object() {
        return Some(Layout::RfDetr);
    }
    match metadata.model_type() {
        "detr" | "yolos" | "table-transformer" => Some(Layout::Detr),
        "rt_detr" | "rt_detr_v2" | "d_fine" => Some(Layout::RtDetr),
        model_type if FEWER_PAIRS.contains(&model_type) => Some(Layout::RtDetr),
        _ => None,
    }
}

fn find_pairs<'a>(evidence: &'a Evidence) -> Vec<Pair<'a>> {
    let settings = evidence.settings;
    let all_logits = evidence.candidates(&settings.scores, may_be_logits);
    let mut pairs = Vec::new();
    for boxes in evidence.candidates(&settings.boxes, may_be_boxes) {
        for &logits in &all_logits {
            let has_same_queries = match (boxes.shape.first(), logits.shape.first()) {
                // A negative size is unknown, and matches any number of queries.
                (Some(a @ 0..), Some(b @ 0..)) => a == b,
                _ => true,
            };
            if boxes.name != logits.name && has_same_queries {
                pairs.push(Pair { boxes, logits });
            }
        }
    }
    pairs
}

/// Returns whether `output` may hold boxes, each as a center and a size in fractions of the image.
fn may_be_boxes(output: &ObservedOutput) -> bool {
    if !matches!(output.shape[..], [_, 4 | -1]) || output.is_integer || !output.may_be_fractions() {
        return false;
    }
    // The raw head of RetinaNet returns offsets from its anchors, of which about half are negative.
    let negative = output.values.iter().filter(|value| **value < 0.0).count();
    if negative > output.values.len() / 10 {
        return false;
    }
    // A box that is centered far to the right cannot be wider than its x. So if the third value
    // still exceeds the first value there, the values are corners.
    let boxes = output.values.as_chunks().0.iter();
    let far_boxes = boxes.filter(|[x, y, _, _]| x.max(*y) > FAR_POSITION).count();
    far_boxes < QUERIES_MIN || !output.may_be_corners()
}

fn may_be_logits(output: &ObservedOutput) -> bool {
    let has_probabilities = output.may_be_probabilities() && !output.may_be_whole_numbers();
    output.shape.len() == 2 && !output.is_integer && !has_probabilities
}

impl Pair<'_> {
    fn has_names_of_transformers(&self) -> bool {
        self.boxes.name == "pred_boxes" && self.logits.name == "logits"
    }

    /// Returns the number of logits per query, if that number is known.
    fn columns(&self) -> Option<usize> {
        usize::try_from(*self.logits.shape.last()?).ok().filter(|columns| *columns > 0)
    }

    /// Returns whether the model has a label for each logit, apart from this many `unlabeled`
    /// logits.
    fn has_labels(&self, metadata: &ExportMetadata, unlabeled: usize) -> bool {
        self.columns().is_some_and(|columns| metadata.has_labels((columns - unlabeled) as u64))
    }

    /// Returns the logits of each query for the test image.
    fn queries(&self) -> Vec<&[f32]> {
        self.columns().map_or(Vec::new(), |columns| self.logits.values.chunks(columns).collect())
    }

    fn behavior(&self) -> Behavior {
        let queries = self.queries();
        let mut last_wins = 0;
        let mut all_negative = 0;
        for logits in &queries {
            let (last, others) = logits.split_last().expect("a chunk is not empty");
            if !others.is_empty() && others.iter().all(|logit| logit + LOGIT_MARGIN < *last) {
                // A softmax ignores a common shift, so a negative winner fits a softmax as well as
                // a sigmoid, and is not counted.
                last_wins += usize::from(*last > 0.0);
            } else if logits.iter().all(|logit| *logit < -LOGIT_MARGIN) {
                all_negative += 1;
            }
        }
        if queries.len() < QUERIES_MIN {
            Behavior::Unclear
        } else if 2 * last_wins > queries.len() {
            Behavior::LastClassWins
        } else if 2 * all_negative > queries.len() {
            Behavior::AllNegative
        } else {
            Behavior::Unclear
        }
    }

    /// Returns whether the last class has clearly lower logits than the first class, which suggests
    /// that the last class is unused and has no label. In datasets that number their classes from
    /// 1, the first class is unused instead, and a wrong guess would shift every label.
    fn has_unused_last_class(&self) -> bool {
        let queries = self.queries();
        let mut lead_of_first = 0.0;
        for logits in &queries {
            lead_of_first += (logits[0] - logits[logits.len() - 1]) / queries.len() as f32;
        }
        lead_of_first > LOGIT_MARGIN
    }

    /// Returns the variant of DETR that fits both the number of labels and the logits for the test
    /// image, or `None` if that is unclear.
    fn infer_layout(&self, metadata: &ExportMetadata) -> Option<Layout> {
        let lacks_labels = metadata.labels(None).is_none();
        let labels_each_logit = self.has_labels(metadata, 0);
        let labels_all_but_one = self.has_labels(metadata, 1);
        match self.behavior() {
            Behavior::LastClassWins if lacks_labels || labels_all_but_one => Some(Layout::Detr),
            // Without labels, only this name tells RF-DETR from RT-DETR.
            Behavior::AllNegative if lacks_labels && self.boxes.name == "dets" => {
                Some(Layout::RfDetr)
            }
            Behavior::AllNegative if lacks_labels || labels_each_logit => Some(Layout::RtDetr),
            Behavior::AllNegative if labels_all_but_one && self.has_unused_last_class() => {
                Some(Layout::RfDetr)
            }
            // In transformers, only a softmax has an unlabeled logit. In other exports, the
            // unlabeled logit could be RF-DETR's.
            Behavior::Unclear if labels_all_but_one && self.has_names_of_transformers() => {
                Some(Layout::Detr)
            }
            Behavior::Unclear if labels_each_logit => Some(Layout::RtDetr),
            _ => None,
        }
    }
}
