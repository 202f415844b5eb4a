//! Where the time of a job goes.
//!
//! Decoding and inference overlap, so each is measured separately, and only the longer time counts
//! toward the total. Reading and waiting are the times in which neither could proceed.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::encoding::stored::since;
use serde::{Deserialize, Serialize};

use crate::NodeId;
use crate::job::EXTRA_MODELS_MAX;

/// A job is limited by decoding or inference if one of them runs for this share of its time.
const BUSY_SHARE_MIN: f64 = 0.75;
/// The maximum number of nodes whose times a job records individually.
const NODES_MAX: usize = 128;

/// A part of a node's work on a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Inputs were needed, but not yet listed or read.
    Reading,
    /// Decoding and resizing, averaged over the compute threads.
    Decoding,
    /// Running the model. The time is averaged over the model's subprocesses.
    Inference,
    /// The node waited for its next task: for the coordinator, the client, or the job's output.
    Waiting,
}

impl Stage {
    /// All stages, in pipeline order.
    pub const ALL: [Stage; 4] = [Stage::Reading, Stage::Decoding, Stage::Inference, Stage::Waiting];

    /// Returns the stage's name in JSON, in metrics and in messages.
    pub fn name(self) -> &'static str {
        ["reading", "decoding", "inference", "waiting"][self as usize]
    }
}

/// The time in each [`Stage`], of one task or of several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageTimes {
    /// The time per stage in microseconds, indexed by [`Stage`].
    micros: [u64; Stage::ALL.len()],
    /// Whether a model ran on a GPU.
    pub is_on_gpu: bool,
    /// The part of [`Stage::Inference`] that each extra model has taken, in microseconds.
    /// `None` if no time of such a model was recorded.
    #[serde(deserialize_with = "since::<3, _, _>")]
    extra_micros: Option<[u64; EXTRA_MODELS_MAX]>,
}

impl StageTimes {
    /// Returns the time in `stage`.
    pub fn get(&self, stage: Stage) -> Duration {
        Duration::from_micros(self.micros[stage as usize])
    }

    /// Adds to the time in `stage`.
    pub fn add(&mut self, stage: Stage, time: Duration) {
        let micros = &mut self.micros[stage as usize];
        *micros = micros.saturating_add(time.as_micros() as u64);
    }

    /// Adds all times of `other`.
    pub fn merge(&mut self, other: &StageTimes) {
        for stage in Stage::ALL {
            self.add(stage, other.get(stage));
        }
        self.is_on_gpu |= other.is_on_gpu;
        for (model, micros) in other.extra_micros.into_iter().flatten().enumerate() {
            self.attribute_to_extra_model(model, Duration::from_micros(micros));
        }
    }

    /// Records that the extra model (`--also`) with this `index` has taken a part of the inference
    /// time.
    ///
    /// # Panics
    /// If `index` is not below [`EXTRA_MODELS_MAX`].
    pub fn attribute_to_extra_model(&mut self, index: usize, time: Duration) {
        let micros = &mut self.extra_micros.get_or_insert_default()[index];
        *micros = micros.saturating_add(time.as_micros() as u64);
    }

    /// Iterates over the inference time of the job's first model, and then of `EXTRA_MODELS_MAX`
    /// extra models (`--also`). The time is zero for a model that the job does not have.
    pub fn by_model(&self) -> impl Iterator<Item = Duration> {
        let extras = self.extra_micros.unwrap_or_default().map(Duration::from_micros);
        let first = self.get(Stage::Inference).saturating_sub(extras.iter().sum());
        std::iter::once(first).chain(extras)
    }

    fn longer(&self, first: Stage, second: Stage) -> Stage {
        if self.get(first) > self.get(second) { first } else { second }
    }

    /// Returns the time of decoding or of inference, whichever is longer.
    pub fn busy(&self) -> Duration {
        self.get(self.longer(Stage::Decoding, Stage::Inference))
    }

    /// Returns the elapsed time: reading, waiting, and the longer of decoding and inference, which
    /// overlap.
    pub fn total(&self) -> Duration {
        self.busy() + self.get(Stage::Reading) + self.get(Stage::Waiting)
    }

    /// Returns the share of the total in which `stage` was busy, from 0 to 1.
    pub fn share(&self, stage: Stage) -> f64 {
        self.get(stage).div_duration_f64(self.total().max(Duration::from_micros(1)))
    }

    /// Returns the stage that limits the rate. `None` if nothing was measured.
    pub fn bottleneck(&self) -> Option<Stage> {
        if self.total().is_zero() {
            return None;
        }
        let busiest = self.longer(Stage::Decoding, Stage::Inference);
        if self.share(busiest) >= BUSY_SHARE_MIN {
            return Some(busiest);
        }
        Some(self.longer(Stage::Reading, Stage::Waiting))
    }
}

/// The time that a job's tasks have spent in each stage, in total and per node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStages {
    /// The time per stage, summed over all nodes.
    pub total: StageTimes,
    /// The rows and times of the first 128 nodes that have worked on the job.
    pub nodes: BTreeMap<NodeId, NodeWork>,
}

/// What one node has done for a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeWork {
    /// The number of rows that the node has computed.
    pub images: u64,
    /// The time per stage of the node's tasks.
    pub times: StageTimes,
}

impl JobStages {
    /// Returns the images per second of all nodes together, during their tasks of this job.
    pub fn rate(&self) -> f64 {
        self.nodes.values().map(|work| work.images as f64 / work.times.total().as_secs_f64()).sum()
    }

    /// Records a task of `node` that has given rows for this many `images`.
    pub fn add(&mut self, node: &NodeId, images: u64, times: &StageTimes) {
        self.total.merge(times);
        if let Some(known) = self.nodes.get_mut(node) {
            known.images += images;
            known.times.merge(times);
        } else if self.nodes.len() < NODES_MAX {
            self.nodes.insert(node.clone(), NodeWork { images, times: *times });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bottleneck(millis: [u64; 4]) -> Option<Stage> {
        StageTimes { micros: millis.map(|milli| milli * 1_000), ..StageTimes::default() }
            .bottleneck()
    }

    #[test]
    fn a_stage_that_is_often_idle_is_no_bottleneck() {
        assert_eq!(bottleneck([5, 90, 40, 5]), Some(Stage::Decoding));
        assert_eq!(bottleneck([5, 70, 95, 0]), Some(Stage::Inference));
        assert_eq!(bottleneck([35, 60, 50, 5]), Some(Stage::Reading));
        assert_eq!(bottleneck([5, 10, 60, 35]), Some(Stage::Waiting));
        assert_eq!(bottleneck([0; 4]), None);
    }
}
