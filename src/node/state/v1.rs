//! Drops what release 0.1 has left in the state and this release cannot run: ephemeral jobs, the
//! built-in model `siglip`, and the probes on it.
//!
//! This is the effect of a log entry, not of reading a snapshot. The members have snapshots of
//! different ages, and every old entry after them must have the effect that it had in 0.1.

use std::collections::BTreeSet;

use dlc_protocol::model::{Model, ModelOrigin};
use dlc_protocol::types::{FileName, WallTime};
use dlc_protocol::v1::is_placeholder;

use super::ReplicatedState;

impl ReplicatedState {
    pub(super) fn upgrade_from_v1(&mut self) {
        let mut messages = self.drop_siglip();
        let placeholders = self.jobs.unfinished().filter(|job| is_placeholder(&job.spec));
        for job in Vec::from_iter(placeholders.map(|job| job.id)) {
            let reason = "it is an ephemeral job of release 0.1, such as those of `classify` and \
                          `find`: run `infer` instead";
            messages.push(format!("job {job} is dropped, because {reason}"));
            self.jobs.fail(job, reason.into());
            self.complete(job, WallTime(0), None);
        }
        // The logger would suppress separate messages that differ only in a number.
        if !messages.is_empty() {
            log::warn!("{}", messages.join("; "));
        }
        self.needs_upgrade = false;
    }

    /// Returns a message for each dropped model.
    fn drop_siglip(&mut self) -> Vec<String> {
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
        for (job, reason) in Vec::from_iter(stranded.map(|job| (job.id, explain(&job.model)))) {
            self.jobs.fail(job, reason);
        }
        let pinned = self.jobs.model_blobs();
        let mut messages = Vec::new();
        for model in published.iter().filter(|model| needs_siglip(model)) {
            messages.push(explain(model));
            self.jobs.forget_model(&model.name);
        }
        self.pin_models(&pinned);
        messages
    }
}

fn is_siglip(model: &Model) -> bool {
    model.name.as_str() == "siglip" && model.origin == ModelOrigin::ModelDirectory
}

fn explain(model: &Model) -> String {
    let advice = if is_siglip(model) {
        "use `infer google/siglip-base-patch16-224 DATASET --labels LIST`"
    } else {
        "`train` it again"
    };
    let name = &model.name;
    format!("model `{name}` is dropped, because release 0.2 has no built-in `siglip`: {advice}")
}
