//! Simulated client commands. Each records its response for the invariant checks.
//!
//! `put` and `get` are in `transfers`. `workload` chooses the commands, and `history` checks the
//! responses to file operations.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::num::NonZero;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::client::{JobSummary, NodeRequest, ReadRequest, Refusal, Reply, Request};
use dlc_messages::model::Model;
use dlc_messages::scheduler::JobCommand;
use dlc_messages::sdfs::CatalogCommand;
use dlc_types::job::{JobSpec, OutputSpec};
use dlc_types::model::{ModelKey, ModelOrigin};
use dlc_types::{Digest, FileName, JobId, ModelName, RequestId, Version};
use test_checkers::history::{Histories, History};
use test_checkers::linearizability::Response;

use crate::datasets::DatasetHistory;
use crate::event_loop::Sim;
use crate::host::ReplyHandler;
use crate::job_controls::ControlHistory;
use crate::network::HostId;

/// How long a client waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The combined observations of all clients.
#[derive(Default)]
pub struct Clients {
    pub histories: Histories,
    /// Submissions and `job_info`, modelled as puts and reads of one file whose versions are jobs.
    pub submissions: History,
    /// Acknowledged jobs, with their datasets.
    pub jobs: Vec<(JobId, String)>,
    pub controls: ControlHistory,
    pub dataset: DatasetHistory,
    /// For each job, the highest count of finished queries that any client has seen.
    pub highest_counts: BTreeMap<JobId, u64>,
    request_count: u64,
}

/// A file that a client puts.
#[derive(Clone)]
pub struct FileContent {
    pub name: FileName,
    pub bytes: Arc<[u8]>,
    pub digest: Digest,
}

impl FileContent {
    pub fn new(name: FileName, bytes: Vec<u8>) -> FileContent {
        let digest = Digest::of(&bytes);
        FileContent { name, bytes: bytes.into(), digest }
    }
}

impl Sim {
    /// Sends `request` to the node on `host`. Calls `on_reply` with the reply, or with `None` after
    /// a broken connection or a timeout.
    pub fn send_request(
        &mut self,
        host: HostId,
        request: impl Into<Request>,
        on_reply: impl FnOnce(&mut Sim, Option<Reply>) + 'static,
    ) {
        // Both the reply and the timeout fire; only the first one calls `on_reply`.
        let pending: Rc<RefCell<Option<ReplyHandler>>> =
            Rc::new(RefCell::new(Some(Box::new(on_reply))));
        let started = self.now;
        let request = request.into();
        let is_leave = matches!(request, Request::Node(NodeRequest::Leave));
        let finish = move |sim: &mut Sim, reply: Option<Reply>| {
            let on_reply = pending.borrow_mut().take();
            if let Some(on_reply) = on_reply {
                let refused = matches!(reply, None | Some(Reply::Refused(Refusal::NoQuorum(_))));
                if !is_leave {
                    sim.check_availability("request", host, started, !refused);
                }
                on_reply(sim, reply);
            }
        };
        let on_timeout = finish.clone();
        self.after(REPLY_TIMEOUT, move |sim| on_timeout(sim, None));
        if !self.hosts[host].is_running() {
            let delay = self.channel_delay();
            return self.after(delay, move |sim| finish(sim, None));
        }
        self.submit(host, request, Box::new(finish));
    }

    /// Allocates a request id. Every request uses a fresh client id.
    pub fn next_request_id(&mut self) -> RequestId {
        self.clients.request_count += 1;
        RequestId { client: u128::from(self.clients.request_count), sequence: 1 }
    }

    pub fn count_started(&mut self, command: &'static str) {
        self.count_in("started", command);
    }

    pub fn count_succeeded(&mut self, command: &'static str) {
        self.count_in("succeeded", command);
    }

    /// Picks a random active member.
    pub fn random_member(&mut self) -> Option<HostId> {
        let nodes = self.active_nodes();
        let joined: Vec<HostId> = nodes
            .into_iter()
            .filter(|id| self.hosts[*id].process().is_some_and(|p| p.membership.is_member()))
            .collect();
        let index = self.streams.workload.below(joined.len().max(1) as u64) as usize;
        joined.get(index).copied()
    }

    pub fn delete(&mut self, host: HostId, name: FileName) {
        self.count_started("delete");
        let id = self.clients.histories.begin_delete(self.now, &name);
        let request =
            Request::Change(self.next_request_id(), CatalogCommand::Delete(vec![name]).into());
        self.send_request(host, request, move |sim, reply| match reply {
            Some(Reply::Deleted(count)) => {
                sim.clients.histories.end_delete(id, sim.now, count);
                sim.count_succeeded("delete");
            }
            Some(Reply::Refused(Refusal::NotFound(_))) => {
                let histories = &mut sim.clients.histories;
                let result = histories.end_delete_not_found(id, sim.now);
                sim.check_ok("P4", result);
            }
            _ => {}
        });
    }

    pub fn keep_versions(&mut self, host: HostId, newest: u64) {
        self.count_started("keep-versions");
        self.clients.histories.limit_retention(newest);
        let request = Request::Change(
            self.next_request_id(),
            CatalogCommand::SetRetention(Some(newest)).into(),
        );
        self.send_request(host, request, |sim, reply| {
            if reply == Some(Reply::Done) {
                sim.count_succeeded("keep-versions");
            }
        });
    }

    /// Runs `ls`.
    pub fn list(&mut self, host: HostId, name: FileName) {
        self.count_started("ls");
        let read = self.clients.histories.begin_read(self.now, &name);
        self.send_request(host, ReadRequest::Replicas(name), move |sim, reply| {
            let histories = &mut sim.clients.histories;
            let result = match reply {
                Some(Reply::Located(newest)) => {
                    histories.end_list(read, sim.now, newest[0].version)
                }
                Some(Reply::Refused(Refusal::NotFound(_))) => {
                    histories.end_read_not_found(read, sim.now)
                }
                _ => return,
            };
            sim.check_ok("P4", result);
            sim.count_succeeded("ls");
        });
    }

    /// Runs `train`: puts a model's manifest and weights, and publishes them. Retries on failure.
    pub fn publish_model(&mut self, name: &'static str) {
        let Some(host) = self.random_member() else {
            return self.after(Duration::from_millis(300), move |sim| sim.publish_model(name));
        };
        self.count_started("train");
        let file = |suffix: &str| {
            let file = FileName::new(&format!("models/{name}.{suffix}")).expect("valid name");
            FileContent::new(file, format!("{name} {suffix}").into_bytes())
        };
        let files = vec![file("toml"), file("safetensors")];
        let digest = model_digest(name);
        self.put(
            host,
            files,
            Box::new(move |sim, files| {
                let Some(files) = files else {
                    return sim
                        .after(Duration::from_millis(500), move |sim| sim.publish_model(name));
                };
                let model = Model {
                    name: ModelName::new(name).expect("valid name"),
                    manifest: (&files[0].blob).into(),
                    weights: (&files[1].blob).into(),
                    digest,
                    origin: ModelOrigin::ModelDirectory,
                    task: Default::default(),
                    labels: 0,
                    further_weights: Vec::new(),
                };
                let publish = JobCommand::Publish { model, is_new: false };
                let request = Request::Change(sim.next_request_id(), publish.into());
                sim.send_request(host, request, move |sim, reply| match reply {
                    Some(Reply::Published(_)) => sim.count_succeeded("train"),
                    _ => sim.after(Duration::from_millis(500), move |sim| sim.publish_model(name)),
                });
            }),
        );
    }

    pub fn infer(&mut self, host: HostId, model: &str, dataset: String, batch: u32, weight: u32) {
        // The simulated models return the same outcome for both, but embeddings bypass the log.
        let is_large = self.streams.workload.chance(50);
        let output = if is_large { OutputSpec::embedding() } else { OutputSpec::default() };
        let spec = JobSpec::new(model_key(model), &dataset);
        let mut spec = JobSpec { batch_size: Some(batch), weight, output, ..spec };
        if is_large {
            spec = self.with_endpoint(spec);
        }
        self.submit_job(host, spec);
    }

    pub fn infer_first(&mut self, host: HostId, dataset: &str, limit: u64) {
        let spec = JobSpec::new(model_key("lenet"), dataset);
        self.submit_job(host, JobSpec { batch_size: Some(2), limit: NonZero::new(limit), ..spec });
    }

    pub fn submit_job(&mut self, host: HostId, spec: JobSpec) {
        self.count_started("infer");
        let id = self.next_request_id();
        let started = self.now;
        let name = Digest::of(format!("{id:?}").as_bytes());
        let submissions = &mut self.clients.submissions;
        let submission = submissions.begin(started, Some(Response::Put(name, None)));
        let dataset = spec.dataset.clone();
        let submit = JobCommand::from(spec);
        self.send_request(host, Request::Change(id, submit.into()), move |sim, reply| {
            let submissions = &mut sim.clients.submissions;
            if let Some(Reply::Refused(
                Refusal::UnknownModel { .. }
                | Refusal::NoInputs(_)
                | Refusal::NotShared(_)
                | Refusal::NotWritable(_)
                | Refusal::DestinationBusy { .. }
                | Refusal::Dataset(_),
            )) = reply
            {
                submissions.cancel(submission);
            }
            if let Some(Reply::Submitted(job)) = reply {
                let response = Response::Put(name, Some(Version(job.0)));
                submissions.end(submission, started, sim.now, response);
                sim.trace.cluster_event(sim.now, "infer", || format!("job {job} on {dataset}"));
                sim.count_succeeded("infer");
                if sim.clients.jobs.iter().any(|(known, _)| *known == job) {
                    return sim.report_violation("P7", format!("two submissions got job id {job}"));
                }
                sim.clients.jobs.push((job, dataset));
            }
        });
    }

    /// Runs `job_info`, which must list every acknowledged job.
    pub fn job_info(&mut self, host: HostId) {
        self.count_started("job_info");
        let known: Vec<JobId> = self.clients.jobs.iter().map(|(job, _)| *job).collect();
        let started = self.now;
        let read = self.clients.submissions.begin(started, None);
        let before = self.clients.controls.clone();
        self.send_request(host, ReadRequest::Jobs, move |sim, reply| {
            let Some(Reply::Jobs(jobs)) = reply else {
                return;
            };
            let jobs: Vec<_> = jobs.into_iter().map(|job| job.info).collect();
            let newest = jobs.iter().map(|job| Version(job.job.0)).max();
            let response =
                newest.map_or(Response::NotFound, |version| Response::Found(version, None));
            sim.clients.submissions.end(read, started, sim.now, response);
            sim.count_succeeded("job_info");
            let controls = &sim.clients.controls;
            if let Some(message) =
                jobs.iter().find_map(|job| controls.find_info_error(&before, job))
            {
                sim.report_violation("P7", message);
            }
            if let Some(lost) = known.iter().find(|id| jobs.iter().all(|job| job.job != **id)) {
                sim.report_violation(
                    "P11",
                    format!("job {lost} was submitted, but job_info does not list it"),
                );
            }
        });
    }

    /// Runs `job_stats`. The count of finished queries never decreases or exceeds the input count.
    pub fn job_stats(&mut self, host: HostId) {
        self.count_started("job_stats");
        let counts = self.clients.highest_counts.clone();
        let before = self.clients.controls.clone();
        self.send_request(host, ReadRequest::Jobs, move |sim, reply| {
            let Some(Reply::Jobs(jobs)) = reply else {
                return;
            };
            sim.count_succeeded("job_stats");
            for JobSummary { stats, .. } in jobs {
                let may_fall = sim.devices.jobs_with_losses.contains(&stats.job);
                if let Some(message) =
                    sim.clients.controls.find_stats_error(&before, &stats, may_fall)
                {
                    return sim.report_violation("P7", message);
                }
                let previous = counts.get(&stats.job).copied().unwrap_or(0);
                if stats.count > stats.total || stats.count < previous && !may_fall {
                    let count = stats.count;
                    let total = stats.total;
                    return sim.report_violation(
                        "P7",
                        format!(
                            "job {} reports {count} of {total} queries, but {previous} earlier",
                            stats.job
                        ),
                    );
                }
                let highest = sim.clients.highest_counts.entry(stats.job).or_default();
                *highest = (*highest).max(stats.count);
            }
        });
    }

    /// Reports a violation of `invariant` if `result` is an error.
    pub fn check_ok(&mut self, invariant: &'static str, result: Result<(), String>) {
        if let Err(message) = result {
            self.report_violation(invariant, message);
        }
    }
}

/// The model that [`Sim::publish_model`] publishes as `name`.
pub fn model_key(name: &str) -> ModelKey {
    ModelKey::new(ModelName::new(name).expect("valid name"), model_digest(name))
}

/// The digest of the weights that [`Sim::publish_model`] stores.
pub fn model_digest(name: &str) -> Digest {
    Digest::of(format!("{name} safetensors").as_bytes())
}
