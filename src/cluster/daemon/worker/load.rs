//! The `load` thread: loads and unloads models, so that this does not delay inference tasks.
//!
//! `dlc_runners` implements [`BackendLoader`], and `bin/node.rs` injects it. This crate's tests
//! use a stub, so they start no subprocesses for models.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use dlc_endpoint::{Caller, Endpoints};
use dlc_image::InputSpec;
use dlc_messages::model::ModelFiles;
use dlc_messages::scheduler::ModelPlacement;
use dlc_model::backend::{BackendError, BackendLoader, WeightsError};
use dlc_model::manifest::{Architecture, Manifest};
use dlc_model::weights::{WeightsCache, WeightsFile};
use dlc_node::io::NodeEvent;
use dlc_predictor::LoadedModel;
use dlc_predictor::decoder::DecodeSpec;
use dlc_types::Time;
use dlc_types::failure::LoadFailure;
use dlc_types::job::Decoding;
use dlc_types::model::ModelKey;
use dlc_types::model::precision::Precision;
use parking_lot::Mutex;

use crate::clock::Clock;
use crate::storage::reader::ReplicaReader;
use dlc_os::priority::Priority;

pub(crate) enum LoadCommand {
    /// Loads a model. If memory is low, the models that are not `needed` are evicted.
    Load { files: Box<ModelFiles>, needed: BTreeSet<ModelKey> },
    /// Unloads an idle model.
    Unload(ModelKey),
}

/// A model that is ready for tasks. Clones share it.
#[derive(Clone)]
pub(crate) enum ReadyModel {
    /// The model runs in this node's runners.
    Local(Arc<LoadedModel>),
    /// The model runs in a server, which gets images that are prepared for `input`.
    Endpoint { caller: Arc<Caller>, input: Arc<InputSpec> },
}

impl ReadyModel {
    /// Returns how a job prepares its images.
    pub(crate) fn decode_spec(&self, decoding: Decoding) -> DecodeSpec {
        match self {
            ReadyModel::Local(model) => model.decode_spec(decoding),
            ReadyModel::Endpoint { input, .. } => DecodeSpec::of_input((**input).clone(), decoding),
        }
    }

    fn placement(&self) -> ModelPlacement {
        let placement = match self {
            ReadyModel::Local(model) => model.placement(),
            ReadyModel::Endpoint { caller, .. } => return ModelPlacement::on(&caller.device()),
        };
        let images = (placement.runners * placement.batch_size).try_into().unwrap_or(u16::MAX);
        let parallelism = placement.is_on_gpu.then_some(images);
        ModelPlacement { parallelism, ..ModelPlacement::on(&placement.description) }
    }
}

impl From<LoadedModel> for ReadyModel {
    fn from(model: LoadedModel) -> ReadyModel {
        ReadyModel::Local(model.into())
    }
}

/// The loaded models, with LRU eviction. Clones share the cache.
#[derive(Clone, Default)]
pub(crate) struct ModelCache(Arc<Mutex<BTreeMap<ModelKey, Entry>>>);

struct Entry {
    loaded: ReadyModel,
    /// When a task last used the model.
    last_used: Time,
}

impl ModelCache {
    /// Looks up a model by name and digest, and marks it as used at `now`.
    pub(crate) fn get(&self, key: &ModelKey, now: Time) -> Option<ReadyModel> {
        let mut models = self.0.lock();
        let entry = models.get_mut(key)?;
        entry.last_used = now;
        Some(entry.loaded.clone())
    }

    pub(crate) fn insert(&self, key: ModelKey, now: Time, loaded: impl Into<ReadyModel>) {
        let loaded = loaded.into();
        self.0.lock().insert(key, Entry { loaded, last_used: now });
    }

    pub(crate) fn remove(&self, key: &ModelKey) {
        let removed = self.0.lock().remove(key);
        // Drop the model outside the lock, because dropping waits for its subprocess to exit.
        drop(removed);
    }

    /// Evicts the least recently used models that are not `needed` until `has_room` returns `true`.
    /// Returns the evicted models.
    fn evict_lru(&self, needed: &BTreeSet<ModelKey>, has_room: impl Fn() -> bool) -> Vec<ModelKey> {
        let mut unloaded = Vec::new();
        while !has_room() {
            let models = self.0.lock();
            let idle = models.iter().filter(|(key, _)| !needed.contains(*key));
            let oldest = idle.min_by_key(|(_, entry)| entry.last_used);
            let Some(key) = oldest.map(|(key, _)| key.clone()) else {
                break;
            };
            drop(models);
            self.remove(&key);
            unloaded.push(key);
        }
        unloaded
    }
}

pub(crate) struct LoadThread {
    pub(crate) clock: Clock,
    pub(crate) reader: ReplicaReader,
    /// The model files of which this node has no replica.
    pub(crate) downloads: WeightsCache,
    /// Whether the node serves a single command.
    pub(crate) is_temporary: bool,
    pub(crate) loader: Box<dyn BackendLoader>,
    pub(crate) endpoints: Endpoints,
    pub(crate) models: ModelCache,
    pub(crate) results: Sender<NodeEvent>,
}

impl LoadThread {
    pub(crate) fn run(mut self, commands: Receiver<LoadCommand>) {
        Priority::Compute.apply();
        for command in commands {
            match command {
                LoadCommand::Load { files, needed } => {
                    let result = self.load(&files, &needed);
                    if self.results.send(result).is_err() {
                        return;
                    }
                }
                LoadCommand::Unload(model) => {
                    self.models.remove(&model);
                    dlc_image::isolated::stop_idle_sandboxes();
                }
            }
        }
    }

    fn load(&mut self, files: &ModelFiles, needed: &BTreeSet<ModelKey>) -> NodeEvent {
        let model = files.key.clone();
        // With half precision, the model may be loaded in two arithmetics.
        let copies = if model.precision == Precision::Half { 2 } else { 1 };
        let bytes = copies * files.weights_bytes();
        let unloaded = self.models.evict_lru(needed, || self.loader.has_room_for(bytes));
        if !unloaded.is_empty() {
            // Fails only during shutdown.
            let _ = self.results.send(NodeEvent::ModelsEvicted(unloaded));
        }
        let result = self.read_and_load(files).map(|loaded| {
            let placement = loaded.placement();
            self.models.insert(model.clone(), self.clock.now(), loaded);
            placement
        });
        NodeEvent::ModelLoaded { model, result }
    }

    fn read_and_load(&mut self, files: &ModelFiles) -> Result<ReadyModel, LoadFailure> {
        let (manifest, weights) = self.read(files).map_err(|reason| self.unavailable(reason))?;
        if manifest.architecture == Architecture::Endpoint {
            let prompt = weights[0].map().map_err(|error| self.unavailable(error.to_string()))?;
            let caller = self.endpoints.open(&files.key, &prompt)?.into();
            return Ok(ReadyModel::Endpoint { caller, input: manifest.input.into() });
        }
        let loaded = LoadedModel::load(&mut *self.loader, manifest, &weights, files.key.precision);
        loaded.map(ReadyModel::from).map_err(|error| {
            let reason = format!("model {}: {error}", files.key.name);
            // The model is not at fault if another process has killed its subprocess, or if the
            // disk has failed.
            match error {
                BackendError::KilledInWarmUp
                | BackendError::Weights(WeightsError::Unreadable(_)) => self.unavailable(reason),
                _ => LoadFailure::Refused(reason),
            }
        })
    }

    /// Returns the manifest and all weights files, or says why they cannot be read.
    fn read(&mut self, files: &ModelFiles) -> Result<(Manifest, Vec<WeightsFile>), String> {
        let mut open =
            |file| self.reader.open(file, &self.downloads).map_err(|error| error.to_string());
        let mut manifest = Vec::new();
        let read = open(&files.manifest)?.reader().read_to_end(&mut manifest);
        read.map_err(|error| error.to_string())?;
        let weights = files.all_weights().map(open).collect::<Result<Vec<_>, _>>()?;
        let manifest = Manifest::parse(&manifest, files.manifest.blob.name.as_str());
        Ok((manifest.map_err(|error| error.to_string())?, weights))
    }

    /// Returns the failure of a load that may succeed once an operator has repaired something.
    fn unavailable(&self, reason: String) -> LoadFailure {
        // A temporary node has no operator, so its command must fail instead of waiting.
        if self.is_temporary {
            LoadFailure::Refused(reason)
        } else {
            LoadFailure::Unavailable(reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use dlc_types::Digest;

    use super::*;
    use crate::tests::loaded_model;

    #[test]
    fn least_recently_used_model_is_evicted_first() {
        let models = ModelCache::default();
        let key = |name: &str| {
            ModelKey::new(name.parse().expect("a model name"), Digest::of(name.as_bytes()))
        };
        for (time, name) in ["a", "b", "c", "d"].into_iter().enumerate() {
            models.insert(key(name), Time(time as u64), loaded_model());
        }
        assert!(models.get(&key("a"), Time(9)).is_some());
        let count = |limit| {
            let models = models.clone();
            move || models.0.lock().len() <= limit
        };
        let needed = BTreeSet::from([key("b")]);
        assert_eq!(models.evict_lru(&needed, count(4)), []);
        assert_eq!(models.evict_lru(&needed, count(2)), [key("c"), key("d")]);
        assert_eq!(models.evict_lru(&needed, count(0)), [key("a")]);
        assert!(models.get(&key("b"), Time(9)).is_some());
    }
}
