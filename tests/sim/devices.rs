//! A node's slow operations: log writes, blob transfers, model loading and inference.
//!
//! This module models their latency and failures. `bad_disks` does the same for disks, and `disk`
//! decides what survives a crash. The simulated models derive a label from the input's digest, so
//! that `convergence` can verify every result row.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dlc_node::io::NodeEvent;
use dlc_protocol::client::Placement;
use dlc_protocol::scheduler::{
    AssignedInput, Assignment, LoadFailure, ModelFiles, ModelKey, Outcome, TaskResult,
};
use dlc_protocol::sdfs::{Located, UploadedFile};
use dlc_protocol::types::{Blob, BlobId, Digest, FileName, NodeId};
use dlc_raft::LogWrite;
use dlc_scheduler::jobs::Job;
use dlc_transport::pull::{ATTEMPTS, by_source};

use crate::cluster::Sim;
use crate::host::Channel;
use crate::network::HostId;
use crate::pushes::Heard;

/// A reader abandons a source that makes no progress for this long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between progress events during a fetch.
const PROGRESS_PERIOD: Duration = Duration::from_millis(500);
/// Maximum number of pending fetches per node. Further ones fail immediately.
const FETCHES_MAX: usize = 64;

/// Observations for the invariant checker.
#[derive(Default)]
pub struct Devices {
    /// For each input, the nodes that failed to read it.
    pub failed_inputs: BTreeMap<BlobId, BTreeSet<NodeId>>,
}

/// The correct prediction for an input.
pub fn classify(digest: Digest) -> Outcome {
    Outcome::Label {
        label: (digest.0[0] % 10).to_string(),
        confidence: 0.5 + f32::from(digest.0[1]) / 512.0,
    }
}

/// A blob in transit: id, content and digest.
pub type Parcel = (BlobId, Arc<[u8]>, Digest);

impl Sim {
    /// Queues a write for the log thread, which writes and syncs sequentially. A full disk has no
    /// room for a new log that starts with a snapshot, so the old log keeps growing.
    pub fn write_log(&mut self, id: HostId, mut write: LogWrite) {
        if self.is_disk_full(id) && write.truncate_from.is_some() && write.snapshot.take().is_some()
        {
            self.count("snapshots skipped");
        }
        self.trace.note(self.now, id, "persist", || format!("{write:?}"));
        if write.snapshot.is_some() {
            self.count("snapshots written");
        }
        let ticket = write.ticket;
        self.hosts[id].disk.write_log(write);
        self.watchers.disk_writes(id, self.now);
        let (delay, life, now) = (self.write_time(id), self.life(id), self.now);
        let process = self.hosts[id].process_mut().expect("node is running");
        process.log_free = process.log_free.max(now) + delay;
        let until = process.log_free;
        self.once_written(until, life, move |sim| {
            let disk = &mut sim.hosts[id].disk;
            disk.log_synced(ticket);
            let goes_on = disk.writes_log();
            sim.watchers.disk_wrote(id, sim.now, goes_on);
            sim.hop_to_node(id, Channel::LogToNode, NodeEvent::Persisted(ticket));
        });
    }

    /// Reads blobs for node `id` from its own disk, falling back to other nodes in the order that
    /// production uses. Returns the elapsed time and the content of each blob that was found.
    pub fn read_blobs(
        &mut self,
        id: HostId,
        wants: &[Located],
    ) -> (Duration, Vec<Option<Arc<[u8]>>>) {
        let me = self.hosts[id].process().map(|it| it.server.clone());
        let mut spent = Duration::from_micros(50) * wants.len() as u32;
        let mut found: Vec<_> = wants.iter().map(|want| self.read_copy(id, want)).collect();
        for attempt in 0..ATTEMPTS {
            let open = (0..wants.len()).filter(|number| found[*number].is_none());
            for (addr, group) in by_source(wants, open, attempt, me.as_ref()) {
                let Some(host) = self.host_at(addr) else {
                    continue;
                };
                let silence = self.hosts[host].silence(self.now + spent);
                if !self.network.connects(id, host) || silence >= PROGRESS_TIMEOUT {
                    spent += PROGRESS_TIMEOUT;
                    continue;
                }
                spent += silence;
                spent += self.network.segment_delay() + self.network.segment_delay();
                if !self.hosts[host].is_running() {
                    continue;
                }
                for number in group {
                    found[number] = self.read_copy(host, &wants[number]);
                    let length = found[number].as_ref().map_or(0, |bytes| bytes.len());
                    spent += self.network.transfer(length as u64)
                        + self.network.slow_time(id, host, length as u64);
                }
            }
        }
        (spent, found)
    }

    /// Reads the replica on `host`, and removes it if it is corrupt.
    fn read_copy(&mut self, host: HostId, want: &Located) -> Option<Arc<[u8]>> {
        let held = self.hosts[host].disk.blob(want.blob.id)?;
        if held.decayed {
            self.remove_corrupt_copy(host, want.blob.id);
            return None;
        }
        (held.digest == want.blob.digest).then(|| held.bytes.clone())
    }

    /// Models a fetch thread: replicates blobs from other nodes, with a single sync at the end.
    pub fn fetch(&mut self, id: HostId, blobs: Vec<Located>) {
        self.trace.note(self.now, id, "fetch", || format!("{blobs:?}"));
        let life = self.life(id);
        let process = self.hosts[id].process_mut().expect("node is running");
        if process.fetching >= FETCHES_MAX {
            let failed = blobs.iter().map(|located| (located.blob.id, false)).collect();
            let delay = self.hop_delay();
            return self.after_in(delay, life, move |sim| {
                sim.handle_node(id, NodeEvent::Fetched(failed));
            });
        }
        process.fetching += 1;
        let (spent, found) = self.read_blobs(id, &blobs);
        let mut parcels: Vec<Parcel> = Vec::new();
        let mut results = Vec::new();
        for (want, bytes) in blobs.iter().zip(found) {
            let is_here = self.hosts[id].disk.keeps(want.blob.id, want.blob.digest);
            let is_refused = bytes.is_some() && !is_here && self.write_fails(id);
            let holders = want.sources.iter().filter_map(|it| self.host_at(it.addr));
            let connects = holders.map(|holder| self.network.connects(id, holder)).max();
            if is_refused || connects == Some(false) {
                self.watchers.refused(id, &[want.blob.id]);
            }
            let bytes = bytes.filter(|_| !is_here && !is_refused);
            results.push((want.blob.id, is_here || bytes.is_some()));
            if let Some(bytes) = bytes {
                parcels.push((want.blob.id, bytes, want.blob.digest));
            }
        }
        let synced: Vec<BlobId> = parcels.iter().map(|parcel| parcel.0).collect();
        let bytes: u64 = parcels.iter().map(|parcel| parcel.1.len() as u64).sum();
        let steps = if bytes > 0 { spent.div_duration_f64(PROGRESS_PERIOD) as u32 } else { 0 };
        for step in 1..=steps {
            let event = NodeEvent::Fetching(bytes / u64::from(steps));
            self.after_in(PROGRESS_PERIOD * step, life, move |sim| sim.handle_node(id, event));
        }
        self.after_in(spent, life, move |sim| {
            for (blob, bytes, digest) in parcels {
                sim.hosts[id].disk.write_blob(blob, bytes, digest);
            }
            sim.write(life, move |sim| {
                synced.into_iter().for_each(|blob| sim.hosts[id].disk.blob_synced(blob));
                let hop = sim.hop_delay();
                sim.after_in(hop, life, move |sim| {
                    sim.hosts[id].process_mut().expect("node is running").fetching -= 1;
                    sim.handle_node(id, NodeEvent::Fetched(results));
                });
            });
        });
    }

    /// Models the `results` thread: pushes a job's result file to its replicas.
    pub fn push_result(&mut self, id: HostId, job: &Job, placement: Placement) {
        let (content, name, life) = (job.csv(), FileName::of_job(job.id), self.life(id));
        self.trace.note(self.now, id, "push", || format!("{name} {placement:?}"));
        let (bytes, digest) = (content.len() as u64, Digest::of(&content));
        let blob = Blob { id: placement.blob, name, bytes, digest };
        let parcels = vec![(blob.id, content.into(), digest)];
        let Placement { targets, copies, .. } = placement;
        let addresses: Vec<_> = targets.iter().map(|target| target.addr).collect();
        let listener = move |sim: &mut Sim, heard: Heard| {
            if let Heard::End(answers) = heard {
                let replicas = answers.iter().filter(|it| it.1).map(|it| targets[it.0].server());
                let file = UploadedFile { blob: blob.clone(), replicas: replicas.collect() };
                let hop = sim.hop_delay();
                sim.after_in(hop, life, move |sim| sim.handle_node(id, NodeEvent::Pushed(file)));
            }
        };
        self.send_blobs(id, Some(life), (&addresses, copies.into()), parcels, Rc::new(listener));
    }

    /// Models the infer thread: reads a task's inputs and classifies them.
    pub fn run_task(&mut self, id: HostId, assignment: Assignment) {
        self.trace.note(self.now, id, "run", || format!("{assignment:?}"));
        let process = self.hosts[id].process_mut().expect("node is running");
        if let Some(running) = process.running {
            let what =
                format!("node-{id} was assigned {:?} while running {running:?}", assignment.id);
            return self.violate("P8", what);
        }
        process.running = Some(assignment.id);
        let is_loaded = process.networks.contains(&assignment.model);
        self.watch_run(id, &assignment);
        self.count("tasks");
        let source = |place: &u16| assignment.holders[usize::from(*place)].clone();
        let want = |input: &AssignedInput| Located {
            blob: input.blob.clone(),
            sources: input.sources.iter().map(source).collect(),
        };
        let wants: Vec<Located> = assignment.inputs.iter().map(want).collect();
        let (mut spent, found) = self.read_blobs(id, &wants);
        let mut rows = Vec::new();
        for (input, bytes) in assignment.inputs.iter().zip(found) {
            let outcome = match bytes {
                Some(_) if !is_loaded => Outcome::Unread("the model is not loaded".into()),
                Some(bytes) => classify(Digest::of(&bytes)),
                None => {
                    let node = self.hosts[id].name.clone();
                    self.devices.failed_inputs.entry(input.blob.id).or_default().insert(node);
                    Outcome::Unread("no replica could be read".into())
                }
            };
            rows.push((input.index, outcome));
            let service = self.plan.service * self.hosts[id].slowness as u32 / 100;
            spent += self.streams.devices.span(service, service * 2);
        }
        let (life, task) = (self.life(id), assignment.id);
        // Occasionally the model's sandbox process exits.
        let ended = (self.streams.devices.below(50) == 0).then(|| assignment.model.clone());
        self.after_in(spent, life, move |sim| {
            let process = sim.hosts[id].process_mut().expect("node is running");
            process.running = None;
            if let Some(ended) = ended.filter(|it| process.networks.remove(it)) {
                sim.handle_node(id, NodeEvent::Unloaded(vec![ended]));
            }
            let waited = Duration::ZERO;
            sim.handle_node(id, NodeEvent::TaskDone(TaskResult { id: task, rows, waited }));
        });
    }

    /// Reads and loads a published model. Half of the time memory is low, and all models outside
    /// `needed` are evicted.
    pub fn load_model(&mut self, id: HostId, files: ModelFiles, needed: BTreeSet<ModelKey>) {
        self.trace.note(self.now, id, "load", || format!("{files:?}"));
        let loading =
            self.streams.devices.span(Duration::from_millis(5), Duration::from_millis(300));
        let wants = [files.manifest.clone(), files.weights.clone()];
        let (reading, found) = self.read_blobs(id, &wants);
        let is_read = found.iter().all(Option::is_some);
        let result = if is_read {
            Ok(())
        } else {
            Err(LoadFailure::Unread("no replica could be read".to_string()))
        };
        let is_short = self.streams.devices.below(2) == 0;
        let life = self.life(id);
        let networks = &mut self.hosts[id].process_mut().expect("node is running").networks;
        let makes_room = |network: &ModelKey| is_short && !needed.contains(network);
        let unloaded = networks.extract_if(.., makes_room).collect();
        self.handle_node(id, NodeEvent::Unloaded(unloaded));
        self.after_in(loading + reading, life, move |sim| {
            let network = files.key();
            let process = sim.hosts[id].process_mut().expect("node is running");
            if is_read {
                process.networks.insert(network.clone());
            }
            sim.handle_node(id, NodeEvent::ModelLoaded { network, result });
        });
    }
}
