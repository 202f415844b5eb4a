//! The networks of a node: those of unfinished jobs, and those that a client wants to have tried.
//!
//! Decides: which network the node loads next, and when it tries again to load one that failed. Leaves to others:
//! loading, and which networks make room if memory is short.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::client::{Refusal, Reply};
use dlc_protocol::scheduler::{LoadFailure, Model, ModelFiles, ModelKey};
use dlc_protocol::types::{Digest, Time};

use crate::jobs::Jobs;

/// Time until a network that could not be read is tried again. If the network was refused, the time
/// doubles with each attempt.
const RETRY: Duration = Duration::from_secs(5);
/// Longest time between two attempts.
const RETRY_MAX: Duration = Duration::from_secs(3600);
/// Networks that clients may try at the same time.
const TRIALS_MAX: usize = 16;
/// A trial is given up if its client has not asked for the result for this long.
const SILENCE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
struct Failure {
    why: LoadFailure,
    /// The failure is forgotten at `retry_at + wait`, if nobody has needed the network until then.
    retry_at: Time,
    wait: Duration,
}

#[derive(Clone, Debug, Default)]
pub struct Networks {
    loaded: BTreeSet<ModelKey>,
    failed: BTreeMap<ModelKey, Failure>,
    /// One is loaded at a time.
    loading: Option<ModelKey>,
    /// Networks that clients want to publish if they work, and when the clients last asked.
    trials: Vec<(ModelFiles, Time)>,
}

impl Networks {
    pub fn loaded(&self) -> &BTreeSet<ModelKey> {
        &self.loaded
    }

    /// The networks that could not be loaded, with the reasons. After a while a network may be tried again, and does
    /// not count as failed any more.
    pub fn failed(&self, now: Time) -> impl Iterator<Item = (&ModelKey, &LoadFailure)> {
        let failed = self.failed.iter();
        let failed = failed.filter(move |(_, failure)| now < failure.retry_at);
        failed.map(|(key, failure)| (key, &failure.why))
    }

    /// Whether this network can be loaded now.
    fn is_due(&self, now: Time, name: &str, digest: Digest) -> bool {
        // Runs for each unfinished job in each turn of the node, so it makes no `ModelKey`.
        let is_it = |key: &ModelKey| key.1 == digest && key.0 == name;
        !self.loaded.iter().any(is_it) && !self.failed(now).any(|(key, _)| is_it(key))
    }

    /// Whether a network that is not published yet works. If this is not known, the node will load it.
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

    /// The network to load now, and all networks that must stay loaded. The answer comes with
    /// [`Networks::handle_loaded`]. `locate` finds the files of a published network.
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
                let why = "its files are gone from SDFS: publish it again".to_string();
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

    /// These networks had to make room for another one, or their processes have ended.
    pub fn handle_unloaded(&mut self, networks: &[ModelKey]) {
        self.loaded.retain(|key| !networks.contains(key));
    }

    /// The driver has loaded a network or failed to.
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
        log::warn!("cannot load the network {}: {}", key.0, why.reason());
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

    /// One job for each of these networks.
    fn jobs(networks: &[&str]) -> Jobs {
        let mut jobs = Jobs::default();
        for name in networks {
            jobs.submit(&model(name), "x", 1, 1, WallTime(0), inputs(1).into());
        }
        jobs
    }

    /// The network that is loaded next, and those that stay loaded.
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
            assert_eq!(next(networks, now, &jobs), None, "not at once");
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
        // What cannot be read now may be readable soon.
        let unread = LoadFailure::Unread("no holder is up".into());
        for turn in 0..9 {
            let now = now + RETRY * turn;
            assert_eq!(fail(&mut networks, now, &unread), RETRY);
        }
    }
}
