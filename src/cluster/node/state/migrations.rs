//! What the snapshots and the log entries of earlier releases need of the replicated state.

use std::collections::BTreeSet;

use dlc_messages::migrations::MigratedChange;
use dlc_messages::model::Model;
use dlc_types::FileName;
use dlc_types::encoding::stored::since;
use dlc_types::model::ModelOrigin;
use serde::Deserialize;

use super::ReplicatedState;

/// The end of a snapshot.
#[derive(Deserialize)]
pub(super) struct OutcomesWeightV2 {
    weight: usize,
    #[serde(deserialize_with = "since::<2, _, _>")]
    _needs_upgrade: bool,
}

impl From<OutcomesWeightV2> for usize {
    fn from(old: OutcomesWeightV2) -> usize {
        old.weight
    }
}

impl ReplicatedState {
    /// Gives `change` the effect that it had in the release that has logged it.
    pub(super) fn apply_migrated(&mut self, change: MigratedChange) {
        let pinned = self.jobs.model_blobs();
        match change {
            MigratedChange::Release(job) => self.jobs.release(job),
            MigratedChange::DropSiglip => {
                self.drop_siglip();
                self.jobs.release_ephemeral();
            }
        }
        self.pin_models(&pinned);
    }

    /// Release 0.2 has deleted the files of these models, so they must not come back.
    fn drop_siglip(&mut self) {
        let is_siglip = |model: &Model| {
            model.name.as_str() == "siglip" && model.origin == ModelOrigin::ModelDirectory
        };
        let published = Vec::from_iter(self.jobs.models().map(|entry| entry.model.clone()));
        // A probe names its backbone only in its manifest, but it shares the weights file.
        let known = published.iter().chain(self.jobs.jobs().map(|job| &job.model));
        let weights: BTreeSet<FileName> = known
            .filter(|model| is_siglip(model))
            .map(|model| model.weights.name.clone())
            .collect();
        let needs_siglip = |model: &Model| match model.origin {
            ModelOrigin::LinearProbe { .. } => weights.contains(&model.weights.name),
            _ => is_siglip(model),
        };
        let stranded = self.jobs.unfinished().filter(|job| needs_siglip(&job.model));
        for job in Vec::from_iter(stranded.map(|job| job.id)) {
            self.jobs.fail(job, "its model needs the built-in `siglip`, which is gone".into());
        }
        for model in published.iter().filter(|model| needs_siglip(model)) {
            self.jobs.forget_model(&model.name);
        }
    }
}
