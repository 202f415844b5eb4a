//! Remembers what the test passes of a model have found, so that a later start can skip them.
//!
//! A *finding* is a small JSON file in the user's cache. It belongs to a [`Subject`]: the weights,
//! the settings of the test, the release, the kind of processor, and for a candidate the GPUs and
//! their driver. The test passes use only generated images, so no finding depends on a user's
//! images.
//!
//! A finding that is missing or unreadable is found again, so all errors are ignored here.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use dlc_os::{atomic_file, cache, processor};
use dlc_types::Digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The directory of the findings in the user's cache.
const DIRECTORY: &str = "findings";
/// A larger finding is not remembered. Its size is up to an untrusted model. The outputs of RT-DETR
/// for one image take about 300 kB.
const FINDING_BYTES_MAX: usize = 1 << 20;

/// How an ONNX model behaves on the CPU. The runner derives its batches and its limits from this.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Measurements {
    pub(crate) batching: Batching,
    /// Maximum number of images in one session run.
    pub(crate) batch_size: usize,
    /// Memory per image, including its input tensor.
    pub(crate) image_bytes: u64,
    /// CPU time per image, summed over all threads.
    pub(crate) image_time: Duration,
}

/// How a graph treats a batch of images, as found by running it on a test image.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Batching {
    /// Whether the model may compute different images in one batch.
    pub(crate) takes_batches: bool,
    /// The number of images in the pass that has shown this.
    pub(crate) warm_up_images: usize,
    /// For each output, whether its first dimension is the batch. If not, each image must run
    /// alone.
    pub(crate) is_batched: BTreeMap<String, bool>,
}

/// Everything that a finding depends on.
pub struct Subject(Digest);

impl Subject {
    /// Identifies the `test` of this name, on the model with these `weights` and `settings`.
    pub fn new(test: &str, weights: Digest, settings: &str) -> Subject {
        let release = env!("CARGO_PKG_VERSION");
        let text = format!("{test}\n{weights}\n{settings}\n{release}\n{}", processor::describe());
        Subject(Digest::of(text.as_bytes()))
    }

    /// Returns what the test has found before.
    pub fn recall<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&std::fs::read(self.path()?).ok()?).ok()
    }

    /// Stores what the test has found, unless it is too large.
    pub fn remember(&self, finding: &impl Serialize) {
        let json = serde_json::to_vec(finding).expect("plain values serialize to JSON");
        if json.len() <= FINDING_BYTES_MAX
            && let Some(path) = self.path()
        {
            let _ = atomic_file::write(path, &json);
        }
    }

    fn path(&self) -> Option<PathBuf> {
        Some(cache::private_directory(DIRECTORY).ok()?.join(self.0.to_string()))
    }
}
