//! The loading of models, which may be slow or fail.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_messages::model::ModelFiles;
use dlc_messages::scheduler::ModelPlacement;
use dlc_node::io::NodeEvent;
use dlc_types::Time;
use dlc_types::failure::LoadFailure;
use dlc_types::model::ModelKey;

use crate::endpoints;
use crate::event_loop::Sim;
use crate::network::HostId;
use crate::workload::HEAL_AT;

/// How one load ends, and after what time.
#[derive(Clone, Copy)]
pub enum Load {
    Succeeds(Duration),
    Fails(Duration),
}

/// Decides a load from its node and from the time at which it begins.
pub type LoadScript = fn(HostId, Time) -> Load;

/// How the models of a run load.
pub enum ModelLoads {
    Quick,
    /// Until the faults are healed, half of the loads are slow, and half of those fail.
    Unreliable,
    /// The function decides each load of ResNet-50. LeNet loads quickly.
    Scripted(LoadScript),
}

impl ModelLoads {
    /// Configures the loads of a run. Every seventh seed has unreliable loads.
    pub fn for_seed(seed: u64) -> ModelLoads {
        if seed % 7 == 3 { ModelLoads::Unreliable } else { ModelLoads::Quick }
    }

    /// Returns whether a scenario decides all loads, so that no runner may exit at random.
    pub fn is_scripted(&self) -> bool {
        matches!(self, ModelLoads::Scripted(_))
    }
}

impl Sim {
    fn draw_load(&mut self, id: HostId, files: &ModelFiles) -> Load {
        let rng = &mut self.streams.devices;
        let quick = rng.duration_between(Duration::from_millis(5), Duration::from_millis(300));
        match self.model_loads {
            ModelLoads::Scripted(script) if files.key.name.as_str() == "resnet50" => {
                script(id, self.now)
            }
            ModelLoads::Unreliable if self.now < Time(0) + HEAL_AT && rng.chance(50) => {
                let slow = rng.duration_between(quick, Duration::from_secs(15));
                let load = if rng.chance(50) { Load::Fails(slow) } else { Load::Succeeds(slow) };
                self.count("slow or failing loads");
                load
            }
            _ => Load::Succeeds(quick),
        }
    }

    /// Reads and loads a published model. Half of the time memory is low, and all models outside
    /// `needed` are evicted.
    pub fn load_model(&mut self, id: HostId, files: ModelFiles, needed: BTreeSet<ModelKey>) {
        self.trace.host_event(self.now, id, "load", || format!("{files:?}"));
        let (load_time, mut result) = match self.draw_load(id, &files) {
            Load::Succeeds(time) => (time, Ok(ModelPlacement::on("the CPU"))),
            // An endpoint needs no memory. A refusal would be its server's, and would end the job.
            Load::Fails(time) if endpoints::is_endpoint(&files.key) => {
                (time, Err(LoadFailure::Unavailable("the prompt cannot be read".into())))
            }
            Load::Fails(time) => (time, Err(LoadFailure::Refused("out of memory".into()))),
        };
        if let Err(failure) = self.check_server(id, &files.key) {
            result = Err(failure);
        }
        let requested = [files.manifest.clone(), files.weights.clone()];
        let (read_time, found) = self.read_blobs(id, &requested);
        if found.iter().any(Option::is_none) {
            result = Err(LoadFailure::Unavailable("no replica could be read".to_string()));
        }
        let is_low_on_memory = self.streams.devices.below(2) == 0;
        let boot = self.boot_id(id);
        let loaded_models =
            &mut self.hosts[id].process_mut().expect("node is running").loaded_models;
        let should_evict = |model: &ModelKey| is_low_on_memory && !needed.contains(model);
        let unloaded = loaded_models.extract_if(.., should_evict).collect();
        self.handle_node(id, NodeEvent::ModelsEvicted(unloaded));
        self.after_in_process(load_time + read_time, boot, move |sim| {
            let model = files.key.clone();
            let process = sim.hosts[id].process_mut().expect("node is running");
            if result.is_ok() {
                process.loaded_models.insert(model.clone());
            }
            sim.handle_node(id, NodeEvent::ModelLoaded { model, result });
        });
    }
}
