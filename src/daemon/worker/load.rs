//! The `load` thread: loads models and computes the accuracy of finished jobs, so that neither
//! delays inference tasks.
//!
//! `dlc_inference` implements [`BackendLoader`], and `bin/node.rs` injects it. This crate's tests
//! use a stub, so they do not need libtorch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dlc_model::backend::{Network, NetworkLoader};
use dlc_model::manifest::Manifest;
use dlc_node::io::NodeEvent;
use dlc_protocol::scheduler::{Accuracy, LoadFailure, ModelFiles, ModelKey};
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::Time;
use dlc_scheduler::jobs::Job;
use dlc_util::memory::has_room_for_network;
use parking_lot::Mutex;

use super::priority::Priority;
use crate::storage::reader::Reader;
use crate::worker::accuracy::accuracy;

/// Capacity of the command channel.
pub(crate) const COMMANDS_MAX: usize = 4;
// Size limits of a model file and of a labels CSV file, in bytes.
const MODEL_BYTES_MAX: u64 = 2 << 30;
const TABLE_BYTES_MAX: u64 = 1 << 30;
/// An untrusted model is unloaded after this much idle time, which ends its sandbox process. The
/// model may have been removed from the cluster.
const IDLE_MAX: Duration = Duration::from_secs(60);

pub(crate) enum LoadCommand {
    /// Loads a model. If memory is low, evicts models that are not in the set.
    Load(ModelFiles, BTreeSet<ModelKey>),
    /// Compares a job's rows with its dataset's labels file.
    ComputeAccuracy(Box<Job>, Located),
}

pub(crate) struct Loaded {
    pub(crate) network: Box<dyn Network>,
    pub(crate) manifest: Manifest,
}

/// The loaded models, with LRU eviction. Clones share the cache.
#[derive(Clone, Default)]
pub(crate) struct Networks(Arc<Mutex<BTreeMap<ModelKey, Entry>>>);

struct Entry {
    loaded: Arc<Loaded>,
    /// When a task last used the model.
    used: Time,
}

impl Networks {
    /// Looks up a model by name and digest, and marks it as used at `now`.
    pub(crate) fn get(&self, key: &ModelKey, now: Time) -> Option<Arc<Loaded>> {
        let mut networks = self.0.lock();
        let entry = networks.get_mut(key)?;
        entry.used = now;
        Some(entry.loaded.clone())
    }

    pub(crate) fn insert(&self, key: ModelKey, now: Time, loaded: Loaded) {
        let loaded = Arc::new(loaded);
        self.0.lock().insert(key, Entry { loaded, used: now });
    }

    pub(crate) fn remove(&self, key: &ModelKey) {
        self.0.lock().remove(key);
    }

    fn remove_idle(&self, now: Time) -> Vec<ModelKey> {
        let is_idle = |_: &ModelKey, it: &mut Entry| {
            it.used + IDLE_MAX <= now && !it.loaded.manifest.has_own_weights()
        };
        self.0.lock().extract_if(.., is_idle).map(|(key, _)| key).collect()
    }

    /// Evicts the least recently used models until `has_room` holds, except those in `needed`.
    fn make_room(&self, needed: &BTreeSet<ModelKey>, has_room: impl Fn() -> bool) -> Vec<ModelKey> {
        let mut unloaded = Vec::new();
        while !has_room() {
            let mut networks = self.0.lock();
            let idle = networks.iter().filter(|(key, _)| !needed.contains(*key));
            let longest = idle.min_by_key(|(_, entry)| entry.used);
            let Some(key) = longest.map(|(key, _)| key.clone()) else {
                break;
            };
            networks.remove(&key);
            unloaded.push(key);
        }
        unloaded
    }
}

pub(crate) struct LoadThread {
    pub(crate) reader: Reader,
    pub(crate) loader: Box<dyn NetworkLoader>,
    pub(crate) networks: Networks,
    pub(crate) results: Sender<NodeEvent>,
}

impl LoadThread {
    pub(crate) fn run(mut self, commands: Receiver<LoadCommand>) -> Result<(), String> {
        Priority::Computing.apply();
        loop {
            let result = match commands.recv_timeout(IDLE_MAX / 4) {
                Ok(LoadCommand::Load(files, needed)) => self.load(&files, &needed),
                Ok(LoadCommand::ComputeAccuracy(job, labels)) => NodeEvent::AccuracyComputed {
                    job: job.id,
                    accuracy: self.compute_accuracy(&job, &labels),
                },
                Err(RecvTimeoutError::Timeout) => NodeEvent::Unloaded(
                    self.networks.remove_idle(self.reader.copies.shared.clock.now()),
                ),
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            if self.results.send(result).is_err() {
                return Ok(());
            }
        }
    }

    fn load(&mut self, files: &ModelFiles, needed: &BTreeSet<ModelKey>) -> NodeEvent {
        let network = files.key();
        let unloaded =
            self.networks.make_room(needed, || has_room_for_network(files.weights.blob.bytes));
        if !unloaded.is_empty() {
            // Fails only during shutdown.
            let _ = self.results.send(NodeEvent::Unloaded(unloaded));
        }
        let loaded = self.read_model(files).map_err(LoadFailure::Unread);
        let loaded = loaded.and_then(|(manifest, weights)| {
            let network = self.loader.load(&manifest, &weights);
            let network = network.map_err(LoadFailure::Refused)?;
            Ok(Loaded { network, manifest })
        });
        let result = loaded.map(|loaded| {
            let now = self.reader.copies.shared.clock.now();
            self.networks.insert(network.clone(), now, loaded);
        });
        NodeEvent::ModelLoaded { network, result }
    }

    fn read_model(&mut self, files: &ModelFiles) -> Result<(Manifest, Vec<u8>), String> {
        let manifest = self.reader.read(&files.manifest, MODEL_BYTES_MAX)?;
        let manifest = Manifest::parse(&manifest, files.manifest.blob.name.as_str());
        let weights = self.reader.read(&files.weights, MODEL_BYTES_MAX)?;
        Ok((manifest.map_err(|error| error.to_string())?, weights))
    }

    fn compute_accuracy(&mut self, job: &Job, labels: &Located) -> Option<Accuracy> {
        let read = self.reader.read(labels, TABLE_BYTES_MAX);
        let computed = read.and_then(|labels| accuracy(job.rows(), &labels));
        let computed = computed.inspect_err(|why| {
            let (job, labels) = (job.id, &labels.blob.name);
            log::warn!(
                "cannot compute the accuracy of job {job} from the labels in {labels}: {why}"
            );
        });
        computed.ok()
    }
}

#[cfg(test)]
mod tests {
    use dlc_protocol::types::Digest;

    use super::*;
    use crate::tests::{BrightnessNetwork, manifest};

    #[test]
    fn the_network_that_was_idle_longest_makes_room_first() {
        let networks = Networks::default();
        let key = |name: &str| (name.to_string(), Digest::of(name.as_bytes()));
        for (time, name) in ["a", "b", "c", "d"].into_iter().enumerate() {
            let loaded = Loaded { network: Box::new(BrightnessNetwork(4)), manifest: manifest() };
            networks.insert(key(name), Time(time as u64), loaded);
        }
        assert!(networks.get(&key("a"), Time(9)).is_some());
        let count = |least| {
            let networks = networks.clone();
            move || networks.0.lock().len() <= least
        };
        let needed = BTreeSet::from([key("b")]);
        assert_eq!(networks.make_room(&needed, count(4)), []);
        assert_eq!(networks.make_room(&needed, count(2)), [key("c"), key("d")]);
        assert_eq!(networks.make_room(&needed, count(0)), [key("a")]);
        assert!(networks.get(&key("b"), Time(9)).is_some());
        assert_eq!(networks.remove_idle(Time(8) + IDLE_MAX), []);
        assert_eq!(networks.remove_idle(Time(9) + IDLE_MAX), [key("b")]);
    }
}
