//! Tracks the models on one node: those of unfinished jobs, and those of trials.
//!
//! This module selects the next model to load, and retries failed loads with exponential backoff.
//! It also selects the idle models to unload, so the node's status, which lists every loaded model,
//! is bounded by the number of unfinished jobs. The driver does the loading, and evicts idle models
//! earlier when memory is short.
//!
//! A model whose runner has broken is loaded again, with a [backoff](RestartBackoff) of its own.
//! The node takes no task of that model meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::client::{Refusal, Reply};
use dlc_messages::model::{Model, ModelFiles};
use dlc_messages::scheduler::ModelPlacement;
use dlc_messages::scheduler::task::TaskResult;
use dlc_types::Time;
use dlc_types::failure::{Fault, LoadFailure, RestartBackoff};
use dlc_types::model::ModelKey;

use crate::load_waits::{LOAD_WAIT_MAX, LoadWaits};
use crate::state::Jobs;

/// Delay before retrying a failed load. It is constant if the files were unreadable, and doubles
/// with each attempt if the model was rejected.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Upper bound of the backoff.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);
/// Maximum number of concurrent trials.
const TRIALS_MAX: usize = 16;
/// A trial is abandoned if its client has not polled for this long.
const TRIAL_TTL: Duration = Duration::from_secs(10);
/// A model is unloaded when nothing has needed it for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of idle models that stay loaded. Each may have its own process.
const IDLE_MODELS_MAX: usize = 16;
/// How often the models are compared with the jobs, to find idle ones.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
struct Failure {
    cause: LoadFailure,
    /// When the load may be retried. Without a retry, this record expires at `retry_at + backoff`.
    retry_at: Time,
    backoff: Duration,
}

/// The restarts of a model whose runner has broken, and has not completed a task since.
#[derive(Clone, Debug, Default)]
struct Restarts {
    backoff: RestartBackoff,
    /// When the model may be loaded again.
    due_at: Time,
    /// What the node reports about the model. `None` while its restarts have no delay.
    report: Option<LoadFailure>,
}

/// The load state of each model on one node.
#[derive(Clone, Debug, Default)]
pub struct LoadedModels {
    loaded: BTreeMap<ModelKey, ModelPlacement>,
    failed: BTreeMap<ModelKey, Failure>,
    restarts: BTreeMap<ModelKey, Restarts>,
    /// The model being loaded, and when its load began. Only one loads at a time.
    loading: Option<(ModelKey, Time)>,
    /// The models of the trials, and when each client last polled.
    trials: Vec<(ModelFiles, Time)>,
    /// The loaded and failed models that no job needs and no client is testing, and since when.
    idle: BTreeMap<ModelKey, Time>,
    next_idle_check: Time,
    waits: LoadWaits,
    /// The [`Jobs::revision`] for which `waits` is up to date. Loading or unloading a model
    /// resets this field.
    waits_revision: Option<u64>,
}

impl Restarts {
    /// Sets the time of the next restart of `model`, whose runner has just failed for `reason`.
    fn schedule(&mut self, now: Time, delay: Duration, model: &ModelKey, reason: &str) {
        self.due_at = now + delay;
        if delay.is_zero() {
            log::warn!("restarting the runner of model `{}`: {reason}", model.name);
            self.report = None;
            return;
        }
        let report = LoadFailure::RunnerFailing(format!(
            "its runner keeps failing, so the node takes no tasks of the model for {} s ({reason})",
            delay.as_secs()
        ));
        log::warn!("{}", report.describe(&model.name));
        self.report = Some(report);
    }
}

impl LoadedModels {
    /// Returns the models that are ready for inference.
    pub(crate) fn loaded(&self) -> &BTreeMap<ModelKey, ModelPlacement> {
        &self.loaded
    }

    /// Iterates over the models that failed to load or whose runners keep failing, with the
    /// reasons. A failed load no longer counts once its backoff has elapsed.
    pub(crate) fn failed(&self, now: Time) -> impl Iterator<Item = (&ModelKey, &LoadFailure)> {
        let failed = self.failed.iter();
        let failed = failed.filter(move |(_, failure)| now < failure.retry_at);
        let failed = failed.map(|(key, failure)| (key, &failure.cause));
        let restarts = self.restarts.iter();
        failed.chain(restarts.filter_map(|(key, restarts)| Some((key, restarts.report.as_ref()?))))
    }

    /// Returns the models whose loads are [overdue](crate::load_waits).
    pub(crate) fn overdue(&self, now: Time) -> BTreeSet<ModelKey> {
        let mut overdue = self.waits.overdue(now);
        // A load that hangs blocks all later loads, and must not cost a new wait for each of them.
        if self.loading.as_ref().is_some_and(|(_, started)| now.since(*started) >= LOAD_WAIT_MAX) {
            overdue.extend(self.waits.missing().map(|(model, _)| model.clone()));
        }
        overdue
    }

    fn update_waits(&mut self, now: Time, jobs: &Jobs) {
        // This runs after every event, and must not visit all jobs each time.
        if self.waits_revision == Some(jobs.revision()) {
            return;
        }
        self.waits_revision = Some(jobs.revision());
        let computing = jobs.unfinished().filter(|job| job.needs_model());
        let needed = Vec::from_iter(computing.map(|job| job.spec.model.clone()));
        self.waits.update(now, needed.iter().collect(), &self.loaded);
        // The next job tries at once, because the user may have repaired the device.
        self.restarts.retain(|model, _| needed.contains(model));
        // An older failure says nothing about the load for a new job. The wait of a job that has
        // seen the failure stays overdue.
        for model in Vec::from_iter(self.failed(now).map(|(model, _)| model.clone())) {
            self.waits.stop_waiting(&model);
        }
    }

    /// Returns whether this model is neither loaded nor in backoff.
    fn is_due(&self, now: Time, key: &ModelKey) -> bool {
        let is_in_backoff = self.failed.get(key).is_some_and(|failure| now < failure.retry_at);
        let awaits_restart = self.restarts.get(key).is_some_and(|restarts| now < restarts.due_at);
        !self.loaded.contains_key(key) && !is_in_backoff && !awaits_restart
    }

    /// Polls the trial of a model, and queues it if necessary.
    ///
    /// Returns `Done` if the model is loaded and `Pending` until then. Returns `Refused` if the
    /// load failed, or if too many trials are in progress.
    pub fn try_model(&mut self, now: Time, files: ModelFiles) -> Reply {
        let key = files.key.clone();
        self.mark_needed(&key);
        let is_other = |other: &ModelFiles| other.key != key;
        self.trials.retain(|(other, last_poll)| now < *last_poll + TRIAL_TTL && is_other(other));
        if self.loaded.contains_key(&key) {
            return Reply::Done;
        }
        if let Some((_, failure)) = self.failed(now).find(|(failed, _)| **failed == key) {
            return Reply::Refused(Refusal::TrialFailed(failure.clone()));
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
    pub fn next_load(
        &mut self,
        now: Time,
        jobs: &Jobs,
        locate: impl Fn(&Model) -> Option<ModelFiles>,
    ) -> Option<(ModelFiles, BTreeSet<ModelKey>)> {
        self.update_waits(now, jobs);
        if self.loading.is_some() {
            return None;
        }
        // Trials go first: their clients wait for this very node, whereas a job can start on
        // others.
        let mut trials = self.trials.iter().map(|(files, _)| files);
        let trial = trials.find(|files| self.is_due(now, &files.key));
        let files = if let Some(files) = trial {
            files.clone()
        } else {
            if self.waits.missing().count() == 0 {
                return None;
            }
            let mut computing = jobs.unfinished().filter(|job| job.needs_model());
            let job = computing.find(|job| self.is_due(now, &job.spec.model))?;
            let key = job.spec.model.clone();
            let Some(files) = locate(&job.model) else {
                // Recording a failure informs the leader, and the backoff lets the next model load.
                let reason = "its files are no longer in SDFS: publish the model again".to_string();
                self.handle_loaded(now, key, Err(LoadFailure::Unavailable(reason)));
                return None;
            };
            ModelFiles { key, ..files }
        };
        self.loading = Some((files.key.clone(), now));
        Some((files, self.needed(jobs)))
    }

    /// Returns the models of unfinished jobs and of trials.
    fn needed(&self, jobs: &Jobs) -> BTreeSet<ModelKey> {
        let trials = self.trials.iter().map(|(files, _)| files.key.clone());
        jobs.unfinished().map(|job| job.spec.model.clone()).chain(trials).collect()
    }

    /// Returns whether the last [`LoadedModels::take_idle`] found this model idle, and nothing has
    /// used it since.
    pub(crate) fn is_idle(&self, key: &ModelKey) -> bool {
        self.idle.contains_key(key)
    }

    /// Resets the model's idle time. The periodic check for idle models could miss a short job.
    pub(crate) fn mark_needed(&mut self, key: &ModelKey) {
        self.idle.remove(key);
    }

    /// Returns the models that the caller must unload: those that nothing has needed for
    /// [`IDLE_TIMEOUT`], and the oldest ones if too many are idle. The model of an unfinished
    /// job is never among them, even if the job is paused or waits for its source.
    pub fn take_idle(&mut self, now: Time, jobs: &Jobs) -> Vec<ModelKey> {
        if now < self.next_idle_check {
            return Vec::new();
        }
        self.next_idle_check = now + IDLE_CHECK_INTERVAL;
        self.trials.retain(|(_, last_poll)| now < *last_poll + TRIAL_TTL);
        let needed = self.needed(jobs);
        let idle = self.loaded.keys().chain(self.failed.keys()).filter(|key| !needed.contains(key));
        self.idle = idle.map(|key| (key.clone(), *self.idle.get(key).unwrap_or(&now))).collect();
        let mut idle =
            Vec::from_iter(self.idle.iter().filter(|(key, _)| self.loaded.contains_key(key)));
        idle.sort_by_key(|(_, since)| **since);
        let expired = idle.partition_point(|(_, since)| **since + IDLE_TIMEOUT <= now);
        idle.truncate(expired.max(idle.len().saturating_sub(IDLE_MODELS_MAX)));
        let unloaded = Vec::from_iter(idle.into_iter().map(|(key, _)| key.clone()));
        self.handle_unloaded(&unloaded);
        unloaded
    }

    /// Records what the `result` of a task shows about the runners of its `model`.
    pub(crate) fn handle_task_result(&mut self, now: Time, model: &ModelKey, result: &TaskResult) {
        let Some(failure) = &result.runner_failure else {
            // A task whose inputs were all unreadable has not tested the runners.
            if result.has_progress() {
                self.restarts.remove(model);
            }
            return;
        };
        self.handle_unloaded(std::slice::from_ref(model));
        let restarts = self.restarts.entry(model.clone()).or_default();
        let delay = restarts.backoff.record_failure(failure.fault, &result.rows);
        restarts.schedule(now, delay, model, &failure.reason);
    }

    /// Records that these models were evicted, or that their runners have broken.
    pub fn handle_unloaded(&mut self, models: &[ModelKey]) {
        // A job may still need one of these models. Make `next_load` look at the jobs again,
        // although their revision is unchanged.
        if !models.is_empty() {
            self.waits_revision = None;
        }
        self.loaded.retain(|key, _| !models.contains(key));
    }

    /// Records the result of a load. A failure starts or extends the backoff.
    pub fn handle_loaded(
        &mut self,
        now: Time,
        key: ModelKey,
        result: Result<ModelPlacement, LoadFailure>,
    ) {
        self.loading.take_if(|(loading, _)| *loading == key);
        self.waits_revision = None;
        self.mark_needed(&key);
        // A failure is kept beyond its backoff, so that the next failure can double the backoff.
        self.failed.retain(|_, failure| now < failure.retry_at + failure.backoff);
        let previous = self.failed.remove(&key);
        let cause = match result {
            Ok(placement) => {
                self.loaded.insert(key, placement);
                return;
            }
            Err(cause) => cause,
        };
        // A server that is away is asked every few seconds, perhaps for hours.
        let is_news = previous.as_ref().is_none_or(|previous| previous.cause != cause);
        if is_news && !matches!(cause, LoadFailure::NoEndpoint(_)) {
            log::warn!("{}", cause.describe(&key.name));
        }
        // The model has run on this node before, so it is the device that has not recovered.
        if let Some(restarts) = self.restarts.get_mut(&key)
            && let LoadFailure::Refused(reason) = &cause
        {
            let delay = restarts.backoff.record_failure(Fault::Device, &[]);
            return restarts.schedule(now, delay, &key, reason);
        }
        // A rejected model will probably be rejected again, whereas a replica may soon be back.
        let backoff = match (&cause, previous) {
            (LoadFailure::Refused(_), Some(previous)) => RETRY_DELAY_MAX.min(2 * previous.backoff),
            // A node gets its endpoints when it starts.
            (LoadFailure::NoEndpoint(_), _) => RETRY_DELAY_MAX,
            _ => RETRY_DELAY,
        };
        let retry_at = now + backoff;
        let failure = Failure { cause, retry_at, backoff };
        self.failed.insert(key, failure);
    }
}

#[cfg(test)]
mod tests {
    use dlc_messages::scheduler::JobControl;
    use dlc_types::model::FileRef;
    use dlc_types::{Blob, JobId, LocatedBlob, Term, WallTime};
    use test_fixtures::{inputs, model};

    use super::*;
    use crate::tests::{spec, start};
    use crate::worker::Worker;

    fn files(model: &Model) -> Option<ModelFiles> {
        let located = |file: &FileRef| LocatedBlob {
            blob: Blob { id: file.blob, name: file.name.clone(), bytes: 1, digest: model.digest },
            holders: Vec::new(),
        };
        Some(ModelFiles {
            key: model.key(),
            manifest: located(&model.manifest),
            weights: located(&model.weights),
            further_weights: Vec::new(),
        })
    }

    /// Returns one job for each of these models.
    fn jobs(names: &[&str]) -> Jobs {
        let mut jobs = Jobs::default();
        for name in names {
            start(&mut jobs, spec(name), inputs(1).into());
        }
        jobs
    }

    /// Returns the name of the next model to load, and those of the models that must stay loaded.
    fn next(models: &mut LoadedModels, now: Time, jobs: &Jobs) -> Option<(String, Vec<String>)> {
        let (files, needed) = models.next_load(now, jobs, files)?;
        Some((files.key.name.to_string(), needed.iter().map(|key| key.name.to_string()).collect()))
    }

    #[test]
    fn models_of_unfinished_jobs_are_loaded_one_at_a_time() {
        let mut models = LoadedModels::default();
        let now = Time(0);
        let mut jobs = jobs(&["b", "a", "b"]);
        let needed = vec!["a".to_string(), "b".to_string()];
        let first = next(&mut models, now, &jobs);
        assert_eq!(first, Some(("b".into(), needed.clone())));
        assert_eq!(next(&mut models, now, &jobs), None, "one is being loaded");
        models.handle_loaded(now, model("b").key(), Ok(ModelPlacement::on("the CPU")));
        let second = next(&mut models, now, &jobs);
        assert_eq!(second, Some(("a".into(), needed)));
        models.handle_unloaded(&[model("b").key()]);
        models.handle_loaded(now, model("a").key(), Ok(ModelPlacement::on("the CPU")));
        let loaded: Vec<_> = models.loaded().keys().cloned().collect();
        assert_eq!(loaded, [model("a").key()]);
        for job in [0, 2].map(JobId) {
            jobs.control(job, JobControl::Cancel).unwrap();
            jobs.complete(job, WallTime(0));
        }
        assert_eq!(next(&mut models, now, &jobs), None, "no job needs it");
    }

    #[test]
    fn only_a_model_that_nothing_has_needed_for_a_while_is_unloaded() {
        let mut models = LoadedModels::default();
        let jobs = jobs(&["waiting"]);
        let [waiting, idle, used] = ["waiting", "idle", "used"].map(|name| model(name).key());
        for key in [&waiting, &idle, &used] {
            models.handle_loaded(Time(0), key.clone(), Ok(ModelPlacement::on("the CPU")));
        }
        let mut unloaded = Vec::new();
        for second in 0..200 {
            if second == 30 {
                models.mark_needed(&used);
            }
            let keys = models.take_idle(Time(0) + Duration::from_secs(second), &jobs);
            unloaded.extend(keys.into_iter().map(|key| (second, key)));
        }
        assert_eq!(unloaded, [(60, idle), (90, used)]);
        assert!(models.loaded().keys().eq([&waiting]));
    }

    #[test]
    fn a_thousand_other_models_do_not_hide_that_of_a_job() {
        let mut worker = Worker::new(1, Vec::new());
        let now = Time(0);
        worker.handle_leader(Term(1), Some(test_fixtures::node("leader")));
        let failure = Err(LoadFailure::Refused("it never answers".into()));
        for number in 0..1_030 {
            worker.models.handle_loaded(
                now,
                model(&format!("a{number}")).key(),
                Ok(ModelPlacement::on("the CPU")),
            );
            worker.models.handle_loaded(now, model(&format!("b{number}")).key(), failure.clone());
        }
        worker.models.handle_loaded(now, model("good").key(), Ok(ModelPlacement::on("the CPU")));
        worker.models.handle_loaded(now, model("poor").key(), failure);
        worker.models.take_idle(now, &jobs(&["good", "poor"]));
        let status = crate::tests::poll_report(&mut worker, now).unwrap().1.status;
        assert!(status.models.contains_key(&model("good").key()));
        assert_eq!(status.models.len(), 1 + IDLE_MODELS_MAX);
        assert_eq!(Vec::from_iter(status.failed_models.into_keys()), [model("poor").key()]);
    }

    #[test]
    fn client_can_try_a_model_that_no_job_needs() {
        let mut models = LoadedModels::default();
        let now = Time(0);
        let jobs = Jobs::default();
        let mut attempt = |now, result| {
            let reply = models.try_model(now, files(&model("new")).unwrap());
            let started = next(&mut models, now, &jobs);
            if started.is_some() {
                models.handle_loaded(now, model("new").key(), result);
            }
            (reply, started.is_some())
        };
        let refused = Err(LoadFailure::Refused("it never answers".into()));
        assert_eq!(attempt(now, refused), (Reply::Pending, true));
        let reply =
            Reply::Refused(Refusal::TrialFailed(LoadFailure::Refused("it never answers".into())));
        assert_eq!(attempt(now, Ok(ModelPlacement::on("the CPU"))), (reply, false));
        let later = now + RETRY_DELAY;
        assert_eq!(attempt(later, Ok(ModelPlacement::on("the CPU"))), (Reply::Pending, true));
        assert_eq!(attempt(later, Ok(ModelPlacement::on("the CPU"))), (Reply::Done, false));
    }

    #[test]
    fn rejected_model_is_retried_with_exponential_backoff() {
        let mut models = LoadedModels::default();
        let jobs = jobs(&["bad"]);
        let fail = |models: &mut LoadedModels, now: Time, failure: &LoadFailure| {
            assert!(next(models, now, &jobs).is_some(), "due");
            models.handle_loaded(now, model("bad").key(), Err(failure.clone()));
            assert_eq!(next(models, now, &jobs), None, "no immediate retry");
            assert_eq!(models.failed(now).count(), 1);
            let at = models.failed[&model("bad").key()].retry_at;
            assert_eq!(models.failed(at).count(), 0);
            at.since(now)
        };
        let refused = LoadFailure::Refused("it never answers".into());
        let mut now = Time(0);
        let mut backoffs = Vec::new();
        for _ in 0..12 {
            let backoff = fail(&mut models, now, &refused);
            backoffs.push(backoff.as_secs());
            now = now + backoff;
        }
        assert_eq!(backoffs[..4], [5, 10, 20, 40]);
        assert_eq!(backoffs[10..], [3600, 3600]);
        // Unreadable files may become readable soon, so the delay does not grow.
        let unread = LoadFailure::Unavailable("no holder is up".into());
        for attempt in 0..9 {
            let now = now + RETRY_DELAY * attempt;
            assert_eq!(fail(&mut models, now, &unread), RETRY_DELAY);
        }
    }
}
