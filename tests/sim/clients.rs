//! Simulated client commands. Each records its response for the invariant checks.
//!
//! `put` and `get` are in `transfers`. `workload` chooses the commands, and `history` checks the
//! responses to file operations.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::client::{NodeRequest, ReadRequest, Refusal, Reply, Request};
use dlc_protocol::scheduler::{JobCommand, Model};
use dlc_protocol::sdfs::CatalogCommand;
use dlc_protocol::types::{Digest, FileName, JobId, RequestId, Version, WallTime};

use crate::cluster::Sim;
use crate::controls::Controls;
use crate::history::{Histories, History};
use crate::host::ReplyHandler;
use crate::linearizability::Response;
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
    pub controls: Controls,
    /// For each job, the highest count of finished queries that any client has seen.
    pub counts: BTreeMap<JobId, u64>,
    /// Number of ephemeral jobs started.
    pub attended: u64,
    requests: u64,
}

/// A file that a client puts.
#[derive(Clone)]
pub struct Content {
    pub name: FileName,
    pub bytes: Arc<[u8]>,
    pub digest: Digest,
}

impl Content {
    pub fn new(name: FileName, bytes: Vec<u8>) -> Content {
        let digest = Digest::of(&bytes);
        Content { name, bytes: bytes.into(), digest }
    }
}

impl Sim {
    /// Sends `request` to the node on `host`. Calls `on_reply` with the reply, or with `None` after
    /// a broken connection or a timeout.
    pub fn ask(
        &mut self,
        host: HostId,
        request: impl Into<Request>,
        then: impl FnOnce(&mut Sim, Option<Reply>) + 'static,
    ) {
        // Both the reply and the timeout fire; only the first one calls `on_reply`.
        let pending: Rc<RefCell<Option<ReplyHandler>>> =
            Rc::new(RefCell::new(Some(Box::new(then))));
        let began = self.now;
        let request = request.into();
        let leaves = matches!(request, Request::Node(NodeRequest::Leave));
        let finish = move |sim: &mut Sim, reply: Option<Reply>| {
            let then = pending.borrow_mut().take();
            if let Some(then) = then {
                let refused = matches!(reply, None | Some(Reply::Refused(Refusal::NoQuorum(_))));
                if !leaves {
                    sim.watch_service("request", host, began, !refused);
                }
                then(sim, reply);
            }
        };
        let late = finish.clone();
        self.after(REPLY_TIMEOUT, move |sim| late(sim, None));
        if !self.hosts[host].is_running() {
            let delay = self.hop_delay();
            return self.after(delay, move |sim| finish(sim, None));
        }
        self.submit(host, request, Box::new(finish));
    }

    /// Allocates a request id. Every request uses a fresh client id.
    pub fn request_id(&mut self) -> RequestId {
        self.clients.requests += 1;
        RequestId { client: u128::from(self.clients.requests), sequence: 1 }
    }

    pub fn begin(&mut self, command: &'static str) {
        self.count_in("started", command);
    }

    pub fn succeed(&mut self, command: &'static str) {
        self.count_in("succeeded", command);
    }

    /// Picks a random active member.
    pub fn some_member(&mut self) -> Option<HostId> {
        let nodes = self.active_nodes();
        let joined: Vec<HostId> = nodes
            .into_iter()
            .filter(|id| self.hosts[*id].process().is_some_and(|p| p.membership.is_member()))
            .collect();
        let at = self.streams.workload.below(joined.len().max(1) as u64) as usize;
        joined.get(at).copied()
    }

    pub fn delete(&mut self, host: HostId, name: FileName) {
        self.begin("delete");
        let id = self.clients.histories.begin_delete(self.now, &name);
        let request = Request::Change(self.request_id(), CatalogCommand::Delete(vec![name]).into());
        self.ask(host, request, move |sim, reply| match reply {
            Some(Reply::Deleted(count)) => {
                sim.clients.histories.end_delete(id, sim.now, count);
                sim.succeed("delete");
            }
            Some(Reply::Refused(Refusal::NotFound(_))) => {
                let histories = &mut sim.clients.histories;
                let result = histories.end_delete_without_file(id, sim.now);
                sim.expect("P4", result);
            }
            _ => {}
        });
    }

    pub fn keep_versions(&mut self, host: HostId, newest: u64) {
        self.begin("keep-versions");
        self.clients.histories.begin_keep(newest);
        let request = Request::Change(self.request_id(), CatalogCommand::Keep(Some(newest)).into());
        self.ask(host, request, |sim, reply| {
            if reply == Some(Reply::Done) {
                sim.succeed("keep-versions");
            }
        });
    }

    /// Runs `ls`.
    pub fn list(&mut self, host: HostId, name: FileName) {
        self.begin("ls");
        let read = self.clients.histories.begin_read(self.now, &name);
        self.ask(host, ReadRequest::Replicas(name), move |sim, reply| {
            let histories = &mut sim.clients.histories;
            let result = match reply {
                Some(Reply::Located(newest)) => histories.end_list(read, sim.now, newest[0].0),
                Some(Reply::Refused(Refusal::NotFound(_))) => {
                    histories.end_read_without_file(read, sim.now)
                }
                _ => return,
            };
            sim.expect("P4", result);
            sim.succeed("ls");
        });
    }

    /// Runs `train`: puts a model's manifest and weights, and publishes them. Retries on failure.
    pub fn publish_model(&mut self, name: &'static str) {
        let Some(host) = self.some_member() else {
            return self.after(Duration::from_millis(300), move |sim| sim.publish_model(name));
        };
        self.begin("train");
        let file = |suffix: &str| {
            let file = FileName::new(&format!("models/{name}.{suffix}")).expect("valid name");
            Content::new(file, format!("{name} {suffix}").into_bytes())
        };
        let files = vec![file("toml"), file("safetensors")];
        let digest = model_digest(name);
        let names = (files[0].name.clone(), files[1].name.clone());
        self.put(
            host,
            files,
            Box::new(move |sim, files| {
                let Some(files) = files else {
                    return sim
                        .after(Duration::from_millis(500), move |sim| sim.publish_model(name));
                };
                let model = Model {
                    name: name.into(),
                    manifest: (names.0, files[0].blob.id),
                    weights: (names.1, files[1].blob.id),
                    digest,
                    embedding_digest: digest,
                    source: String::new(),
                    labels: 0,
                };
                let publish = JobCommand::Publish { model, is_new: false };
                let request = Request::Change(sim.request_id(), publish.into());
                sim.ask(host, request, move |sim, reply| match reply {
                    Some(Reply::Published(_)) => sim.succeed("train"),
                    _ => sim.after(Duration::from_millis(500), move |sim| sim.publish_model(name)),
                });
            }),
        );
    }

    pub fn infer(&mut self, host: HostId, model: &str, dataset: String, batch: u32, weight: u32) {
        self.begin("infer");
        let (id, began) = (self.request_id(), self.now);
        let name = Digest::of(format!("{id:?}").as_bytes());
        let submissions = &mut self.clients.submissions;
        let submission = submissions.begin(began, Some(Response::Put(name, None)));
        let submit = JobCommand::Submit {
            model: model.into(),
            dataset: dataset.clone(),
            batch,
            weight,
            at: WallTime(0),
        };
        self.ask(host, Request::Change(id, submit.into()), move |sim, reply| {
            let submissions = &mut sim.clients.submissions;
            if let Some(Reply::Refused(Refusal::UnknownModel { .. } | Refusal::EmptyDataset(_))) =
                reply
            {
                submissions.cancel(submission);
            }
            if let Some(Reply::Submitted(job)) = reply {
                let response = Response::Put(name, Some(Version(job.0)));
                submissions.end(submission, began, sim.now, response);
                sim.trace.story(sim.now, "infer", || format!("job {job} on {dataset}"));
                sim.succeed("infer");
                if sim.clients.jobs.iter().any(|(known, _)| *known == job) {
                    return sim.violate("P7", format!("two submissions got job id {job}"));
                }
                sim.clients.jobs.push((job, dataset));
            }
        });
    }

    /// Runs `job_info`, which must list every acknowledged job.
    pub fn job_info(&mut self, host: HostId) {
        self.begin("job_info");
        let known: Vec<JobId> = self.clients.jobs.iter().map(|(job, _)| *job).collect();
        let began = self.now;
        let read = self.clients.submissions.begin(began, None);
        let before = self.clients.controls.clone();
        self.ask(host, ReadRequest::Jobs, move |sim, reply| {
            let Some(Reply::Jobs(jobs)) = reply else {
                return;
            };
            let jobs: Vec<_> = jobs.into_iter().map(|(info, _)| info).collect();
            let newest = jobs.iter().map(|job| Version(job.job.0)).max();
            let response = newest.map_or(Response::NotFound, |it| Response::Found(it, None));
            sim.clients.submissions.end(read, began, sim.now, response);
            sim.succeed("job_info");
            let controls = &sim.clients.controls;
            if let Some(what) = jobs.iter().find_map(|job| controls.wrong_info(&before, job)) {
                sim.violate("P7", what);
            }
            if let Some(lost) = known.iter().find(|id| jobs.iter().all(|job| job.job != **id)) {
                sim.violate(
                    "P11",
                    format!("job {lost} was submitted, but job_info does not list it"),
                );
            }
        });
    }

    /// Runs `job_stats`. The count of finished queries never decreases or exceeds the input count.
    pub fn job_stats(&mut self, host: HostId) {
        self.begin("job_stats");
        let counts = self.clients.counts.clone();
        let before = self.clients.controls.clone();
        self.ask(host, ReadRequest::Jobs, move |sim, reply| {
            let Some(Reply::Jobs(jobs)) = reply else {
                return;
            };
            sim.succeed("job_stats");
            for (_, stats) in jobs {
                if let Some(what) = sim.clients.controls.wrong_stats(&before, &stats) {
                    return sim.violate("P7", what);
                }
                let least = counts.get(&stats.job).copied().unwrap_or(0);
                if stats.count > stats.total || stats.count < least {
                    let (count, total) = (stats.count, stats.total);
                    return sim.violate(
                        "P7",
                        format!(
                            "job {} reports {count} of {total} queries, but {least} earlier",
                            stats.job
                        ),
                    );
                }
                let highest = sim.clients.counts.entry(stats.job).or_default();
                *highest = (*highest).max(stats.count);
            }
        });
    }

    /// Reports an `Err` as a violation.
    pub fn expect(&mut self, watcher: &'static str, result: Result<(), String>) {
        if let Err(what) = result {
            self.violate(watcher, what);
        }
    }
}

/// The digest of the weights that [`Sim::publish_model`] stores.
pub fn model_digest(name: &str) -> Digest {
    Digest::of(format!("{name} safetensors").as_bytes())
}
