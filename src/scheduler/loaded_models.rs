//! Tracks the models on one node: those of unfinished jobs, and those that a client is validating
//! before it publishes them.
//!
//! This module selects the next model to load, and retries failed loads with exponential backoff.
//! The driver does the loading, and evicts models when memory is short.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::client::{Refusal, Reply};
use dlc_protocol::scheduler::{LoadFailure, Model, ModelFiles, ModelKey};
use dlc_protocol::types::{Digest, Time};

use crate::jobs::Jobs;

/// Delay before retrying a failed load. It is constant if the files were unreadable, and doubles
/// with each attempt if the model was rejected.
const RETRY: Duration = Duration::from_secs(5);
/// Upper bound of the backoff.
const RETRY_MAX: Duration = Duration::from_secs(3600);
/// Maximum number of concurrent trial loads.
const TRIALS_MAX: usize = 16;
/// A trial load is abandoned if its client has not polled for this long.
const SILENCE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
struct Failure {
    why: LoadFailure,
    /// The record expires at `retry_at + backoff`, unless the load is retried before then.
    retry_at: Time,
    wait: Duration,
}

/// The load state of each model on one node.
#[derive(Clone, Debug, Default)]
pub struct Networks {
    loaded: BTreeSet<ModelKey>,
    failed: BTreeMap<ModelKey, Failure>,
    /// The model being loaded. Only one loads at a time.
    loading: Option<ModelKey>,
    /// Models that clients will publish if they load, and when each client last polled.
    trials: Vec<(ModelFiles, Time)>,
}

impl Networks {
    /// Returns the models that are ready for inference.
    pub fn loaded(&self) -> &BTreeSet<ModelKey> {
        &self.loaded
    }

    /// Iterates over the models that failed to load, with the reasons. A model no longer counts as
    /// failed once its backoff has elapsed.
    pub fn failed(&self, now: Time) -> impl Iterator<Item = (&ModelKey, &LoadFailure)> {
        let failed = self.failed.iter();
        let failed = failed.filter(move |(_, failure)| now < failure.retry_at);
        failed.map(|(key, failure)| (key, &failure.why))
    }

    /// Returns whether this model is neither loaded nor in backoff.
    fn is_due(&self, now: Time, name: &str, digest: Digest) -> bool {
        // Runs for every unfinished job in every iteration of the node's event loop, so avoid
        // allocating a `ModelKey`.
        let is_it = |key: &ModelKey| key.1 == digest && key.0 == name;
        !self.loaded.iter().any(is_it) && !self.failed(now).any(|(key, _)| is_it(key))
    }

    /// Polls the trial load of an unpublished model, and queues it if necessary.
    ///
    /// Returns `Done` if the model is loaded and `Pending` until then. Returns `Refused` if the
    /// load failed, or if too many trials are in progress.
    pub fn try_model(&mut self, now: Time, files: ModelFiles) -> Reply {
        let key = files.key();
        let is_other = |other: &ModelFiles| other.key() != key;
        self.trials.retain(|(other, asked)| now < *asked + SILENCE_MAX && is_other(other));
        if self.loaded.contains(&key) {
            return Reply::Done;
        }
        if let Some((_, failure)) = self.failed(now).find(|(failed, _)| **failed == key) {
            return Reply::Refused(Refusal::Failed(failure.reason().into()));
        }
        if self.trials.len() >= TRIALS_MAX {
            return Reply::Refused(Refusal::Busy);
        }
        self.trials.push((files, now));
        Reply::Pending
    }

    /// Returns the next model to load, and all models that must not be evicted for it.
    ///
    /// The caller must report the result to [`LoadedModels::handle_loaded`]. `locate` finds the
    /// files of a published model.
    pub fn next(
        &mut self,
        now: Time,
        jobs: &Jobs,
        locate: impl Fn(&Model) -> Option<ModelFiles>,
    ) -> Option<(ModelFiles, BTreeSet<ModelKey>)> {
        if self.loading.is_some() {
            return None;
        }
        let mut trials = self.trials.iter().map(|(files, _)| files);
        let trial = trials.find(|files| self.is_due(now, &files.name, files.digest));
        let files = if let Some(files) = trial {
            files.clone()
        } else {
            let mut needed = jobs.unfinished().map(|job| &job.model);
            let model = needed.find(|model| self.is_due(now, &model.name, model.digest))?;
            let Some(files) = locate(model) else {
                let why = "its files are no longer in SDFS: publish the model again".to_string();
                self.handle_loaded(now, model.key(), Err(LoadFailure::Unread(why)));
                return None;
            };
            files
        };
        self.loading = Some(files.key());
        let needed = jobs.unfinished().map(|job| job.model.key());
        let trials = self.trials.iter().map(|(files, _)| files.key());
        Some((files, needed.chain(trials).collect()))
    }

    /// Records that these models were evicted, or that their sandbox processes have exited.
    pub fn handle_unloaded(&mut self, networks: &[ModelKey]) {
        self.loaded.retain(|key| !networks.contains(key));
    }

    /// Records the result of a load. A failure starts or extends the backoff.
    pub fn handle_loaded(&mut self, now: Time, key: ModelKey, result: Result<(), LoadFailure>) {
        self.loading.take_if(|loading| *loading == key);
        let is_recent = |_: &ModelKey, failure: &mut Failure| now < failure.retry_at + failure.wait;
        self.failed.retain(is_recent);
        let before = self.failed.remove(&key);
        let why = match result {
            Ok(()) => {
                self.loaded.insert(key);
                return;
            }
            Err(why) => why,
        };
        log::warn!("cannot load model `{}`: {}", key.0, why.reason());
        let wait = match (&why, before) {
            (LoadFailure::Refused(_), Some(before)) => RETRY_MAX.min(2 * before.wait),
            _ => RETRY,
        };
        let retry_at = now + wait;
        let failure = Failure { why, retry_at, wait };
        self.failed.insert(key, failure);
    }
}

#[cfg(test)]
mod tests {
    use dlc_protocol::scheduler::JobControl;
    use dlc_protocol::sdfs::Located;
    use dlc_protocol::types::{Blob, BlobId, FileName, JobId, WallTime};
    use test_fixtures::{inputs, model};

    use super::*;

    fn files(model: &Model) -> Option<ModelFiles> {
        let located = |(name, blob): &(FileName, BlobId)| Located {
            blob: Blob { id: *blob, name: name.clone(), bytes: 1, digest: model.digest },
            sources: Vec::new(),
        };
        Some(ModelFiles {
            name: model.name.clone(),
            digest: model.digest,
            manifest: located(&model.manifest),
            weights: located(&model.weights),
        })
    }

    /// Returns one job for each of these models.
    fn jobs(networks: &[&str]) -> Jobs {
        let mut jobs = Jobs::default();
        for name in networks {
            jobs.submit(&model(name), "x", 1, 1, WallTime(0), inputs(1).into());
        }
        jobs
    }

    /// Returns the name of the next model to load, and those of the models that must stay loaded.
    fn next(networks: &mut Networks, now: Time, jobs: &Jobs) -> Option<(String, Vec<String>)> {
        let (files, needed) = networks.next(now, jobs, files)?;
        Some((files.name, needed.into_iter().map(|key| key.0).collect()))
    }

    #[test]
    fn the_networks_of_unfinished_jobs_are_loaded_one_at_a_time() {
        let (mut networks, now) = (Networks::default(), Time(0));
        let mut jobs = jobs(&["b", "a", "b"]);
        let needed = vec!["a".to_string(), "b".to_string()];
        let first = next(&mut networks, now, &jobs);
        assert_eq!(first, Some(("b".into(), needed.clone())));
        assert_eq!(next(&mut networks, now, &jobs), None, "one is being loaded");
        networks.handle_loaded(now, model("b").key(), Ok(()));
        let second = next(&mut networks, now, &jobs);
        assert_eq!(second, Some(("a".into(), needed)));
        networks.handle_unloaded(&[model("b").key()]);
        networks.handle_loaded(now, model("a").key(), Ok(()));
        let loaded: Vec<_> = networks.loaded().iter().cloned().collect();
        assert_eq!(loaded, [model("a").key()]);
        for job in [0, 2].map(JobId) {
            jobs.control(job, JobControl::Cancel).unwrap();
            jobs.complete(job, WallTime(0), None);
        }
        assert_eq!(next(&mut networks, now, &jobs), None, "no job needs it");
    }

    #[test]
    fn a_client_can_try_a_network_that_no_job_needs() {
        let (mut networks, now, jobs) = (Networks::default(), Time(0), Jobs::default());
        let mut attempt = |now, result| {
            let reply = networks.try_model(now, files(&model("new")).unwrap());
            let begun = next(&mut networks, now, &jobs);
            if begun.is_some() {
                networks.handle_loaded(now, model("new").key(), result);
            }
            (reply, begun.is_some())
        };
        let refused = Err(LoadFailure::Refused("it never answers".into()));
        assert_eq!(attempt(now, refused), (Reply::Pending, true));
        let reply = Reply::Refused(Refusal::Failed("it never answers".into()));
        assert_eq!(attempt(now, Ok(())), (reply, false));
        let later = now + RETRY;
        assert_eq!(attempt(later, Ok(())), (Reply::Pending, true));
        assert_eq!(attempt(later, Ok(())), (Reply::Done, false));
    }

    #[test]
    fn a_network_that_fails_is_tried_less_and_less_often() {
        let (mut networks, jobs) = (Networks::default(), jobs(&["bad"]));
        let fail = |networks: &mut Networks, now: Time, failure: &LoadFailure| {
            assert!(next(networks, now, &jobs).is_some(), "due");
            networks.handle_loaded(now, model("bad").key(), Err(failure.clone()));
            assert_eq!(next(networks, now, &jobs), None, "no immediate retry");
            assert_eq!(networks.failed(now).count(), 1);
            let at = networks.failed[&model("bad").key()].retry_at;
            assert_eq!(networks.failed(at).count(), 0);
            at.since(now)
        };
        let refused = LoadFailure::Refused("it never answers".into());
        let (mut now, mut waits) = (Time(0), Vec::new());
        for _ in 0..12 {
            let wait = fail(&mut networks, now, &refused);
            waits.push(wait.as_secs());
            now = now + wait;
        }
        assert_eq!(waits[..4], [5, 10, 20, 40]);
        assert_eq!(waits[10..], [3600, 3600]);
        // Unreadable files may become readable soon, so the delay does not grow.
        let unread = LoadFailure::Unread("no holder is up".into());
        for turn in 0..9 {
            let now = now + RETRY * turn;
            assert_eq!(fail(&mut networks, now, &unread), RETRY);
        }
    }
}
