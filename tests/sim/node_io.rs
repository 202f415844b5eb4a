//! A node's slow operations: log writes, blob transfers and inference.
//!
//! This module models their latency and failures. `disk_faults` does the same for disks, and
//! `disk` decides what survives a crash. The simulated models derive a label from the input's
//! digest, so that `convergence` can verify every result row.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::scheduler::leases::InputRef;
use dlc_messages::scheduler::task::{Task, TaskInput, TaskResult};
use dlc_messages::sdfs::Placement;
use dlc_node::io::{JobFileUpload, NodeEvent};
use dlc_raft::LogWrite;
use dlc_transport::pull::{ATTEMPTS_MAX, group_by_source};
use dlc_transport::push::Targets;
use dlc_types::encoding::stored::Stored as _;
use dlc_types::input_result::{InputFailure, InputResult};
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::parts::ShortDigest;
use dlc_types::source::listing::{ListedFile, Locator};
use dlc_types::{Blob, BlobId, Digest, FileName, JobId, LocatedBlob, NodeId, Time, UploadedFile};

use crate::chain_replication::PushEvent;
use crate::event_loop::Sim;
use crate::host::Channel;
use crate::network::HostId;
use crate::parts::PlainEncoder;

/// A reader abandons a holder that makes no progress for this long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between progress events during a fetch.
const PROGRESS_PERIOD: Duration = Duration::from_millis(500);
/// Maximum number of pending fetches per node. Further fetches fail immediately.
const FETCHES_MAX: usize = 64;

/// Observations for the invariant checker.
#[derive(Default)]
pub struct Devices {
    /// For each input, the nodes that failed to read it.
    pub failed_inputs: BTreeMap<(JobId, u32), BTreeSet<NodeId>>,
    /// When the upload of each file of a job began.
    pub pushed_at: BTreeMap<BlobId, Time>,
    /// The jobs whose row counts may fall, because the log has dropped some of their rows.
    pub jobs_with_losses: BTreeSet<JobId>,
    /// Whether the log has dropped a part (a file of result rows) that was stored in SDFS. The
    /// table's writer may have copied that part already.
    pub has_dropped_part: bool,
}

/// The correct row for an input. Like real rows, many differ only in their last bytes.
pub fn expected_outcome(digest: Digest) -> Outcome {
    Outcome::Row(RowBytes([&[digest.0[0] % 10], &digest.0[1..5]].concat().into()))
}

/// The outcome of reading and classifying the inputs of one task.
struct Attempt {
    /// The time that reading the inputs took.
    elapsed: Duration,
    rows: Vec<(u32, InputResult)>,
}

/// A blob in transit: id, content and digest.
pub type BlobPayload = (BlobId, Arc<[u8]>, Digest);

impl Sim {
    /// Queues a write for the log thread, which writes and syncs sequentially. A full disk has no
    /// room for a new log that starts with a snapshot, so the old log keeps growing.
    pub fn write_log(&mut self, id: HostId, mut write: LogWrite) {
        if self.is_disk_full(id) && write.truncate_from.is_some() && write.snapshot.take().is_some()
        {
            self.count("snapshots skipped");
        }
        self.trace.host_event(self.now, id, "persist", || format!("{write:?}"));
        if write.snapshot.is_some() {
            self.count("snapshots written");
        }
        let ticket = write.ticket;
        self.hosts[id].disk.write_log(write);
        self.checker.on_log_write_start(id, self.now);
        let delay = self.write_latency(id);
        let boot = self.boot_id(id);
        let now = self.now;
        let process = self.hosts[id].process_mut().expect("node is running");
        process.log_idle_at = process.log_idle_at.max(now) + delay;
        let until = process.log_idle_at;
        self.complete_write_at(until, boot, move |sim| {
            let disk = &mut sim.hosts[id].disk;
            disk.sync_log(ticket);
            let has_more = disk.has_unsynced_log_writes();
            sim.checker.on_log_write_end(id, sim.now, has_more);
            sim.send_to_node_thread(id, Channel::LogToNode, NodeEvent::Persisted(ticket));
        });
    }

    /// Reads blobs for node `id` from its own disk, falling back to other nodes in the order that
    /// production uses. Returns the elapsed time and the content of each blob that was found.
    pub fn read_blobs(
        &mut self,
        id: HostId,
        requested: &[LocatedBlob],
    ) -> (Duration, Vec<Option<Arc<[u8]>>>) {
        let me = self.hosts[id].process().map(|process| process.server_id.clone());
        let mut elapsed = Duration::from_micros(50) * requested.len() as u32;
        let mut found: Vec<_> =
            requested.iter().map(|located| self.read_replica(id, located)).collect();
        for attempt in 0..ATTEMPTS_MAX {
            let missing = (0..requested.len()).filter(|index| found[*index].is_none());
            for (addr, group) in group_by_source(requested, missing, attempt, me.as_ref()) {
                let Some(host) = self.host_at(addr) else {
                    continue;
                };
                let remaining_pause = self.hosts[host].remaining_pause(self.now + elapsed);
                if !self.network.can_connect(id, host) || remaining_pause >= PROGRESS_TIMEOUT {
                    elapsed += PROGRESS_TIMEOUT;
                    continue;
                }
                elapsed += remaining_pause;
                elapsed += self.network.segment_delay() + self.network.segment_delay();
                if !self.hosts[host].is_running() {
                    continue;
                }
                for index in group {
                    found[index] = self.read_replica(host, &requested[index]);
                    let length = found[index].as_ref().map_or(0, |bytes| bytes.len());
                    elapsed += self.network.transfer_time(length as u64)
                        + self.network.slow_link_delay(id, host, length as u64);
                }
            }
        }
        (elapsed, found)
    }

    /// Reads the replica on `host`, and removes it if it is corrupt.
    fn read_replica(&mut self, host: HostId, located: &LocatedBlob) -> Option<Arc<[u8]>> {
        let replica = self.hosts[host].disk.blob(located.blob.id)?;
        if replica.corrupt {
            self.remove_corrupt_replica(host, located.blob.id);
            return None;
        }
        (replica.digest == located.blob.digest).then(|| replica.bytes.clone())
    }

    /// Models a fetch thread: replicates blobs from other nodes, with a single sync at the end.
    pub fn fetch(&mut self, id: HostId, blobs: Vec<LocatedBlob>) {
        self.trace.host_event(self.now, id, "fetch", || format!("{blobs:?}"));
        let boot = self.boot_id(id);
        let process = self.hosts[id].process_mut().expect("node is running");
        if process.active_fetches >= FETCHES_MAX {
            let failed = blobs.iter().map(|located| (located.blob.id, false)).collect();
            let delay = self.channel_delay();
            return self.after_in_process(delay, boot, move |sim| {
                sim.handle_node(id, NodeEvent::Fetched(failed));
            });
        }
        process.active_fetches += 1;
        let (elapsed, found) = self.read_blobs(id, &blobs);
        let mut payloads: Vec<BlobPayload> = Vec::new();
        let mut results = Vec::new();
        for (located, bytes) in blobs.iter().zip(found) {
            let is_present =
                self.hosts[id].disk.has_intact_replica(located.blob.id, located.blob.digest);
            let is_refused = bytes.is_some() && !is_present && self.write_fails(id);
            let holders = located.holders.iter().filter_map(|holder| self.host_at(holder.addr));
            let can_connect = holders.map(|holder| self.network.can_connect(id, holder)).max();
            if is_refused || can_connect == Some(false) {
                self.checker.on_blobs_rejected(id, &[located.blob.id]);
            }
            let bytes = bytes.filter(|_| !is_present && !is_refused);
            results.push((located.blob.id, is_present || bytes.is_some()));
            if let Some(bytes) = bytes {
                payloads.push((located.blob.id, bytes, located.blob.digest));
            }
        }
        let synced: Vec<BlobId> = payloads.iter().map(|payload| payload.0).collect();
        let bytes: u64 = payloads.iter().map(|payload| payload.1.len() as u64).sum();
        let steps = if bytes > 0 { elapsed.div_duration_f64(PROGRESS_PERIOD) as u32 } else { 0 };
        for step in 1..=steps {
            let event = NodeEvent::FetchProgress(bytes / u64::from(steps));
            self.after_in_process(PROGRESS_PERIOD * step, boot, move |sim| {
                sim.handle_node(id, event)
            });
        }
        self.after_in_process(elapsed, boot, move |sim| {
            for (blob, bytes, digest) in payloads {
                sim.hosts[id].disk.write_blob(blob, bytes, digest);
            }
            sim.start_write(boot, move |sim| {
                synced.into_iter().for_each(|blob| sim.hosts[id].disk.sync_blob(blob));
                let delay = sim.channel_delay();
                sim.after_in_process(delay, boot, move |sim| {
                    sim.hosts[id].process_mut().expect("node is running").active_fetches -= 1;
                    sim.handle_node(id, NodeEvent::Fetched(results));
                });
            });
        });
    }

    /// Models the `job-files` thread: reads a page of a job's inputs.
    pub fn read_page(&mut self, id: HostId, job: JobId, first: u32, file: LocatedBlob) {
        let (elapsed, mut found) = self.read_blobs(id, &[file]);
        let files = found
            .remove(0)
            .map(|bytes| Vec::<ListedFile>::from_stored(&bytes).expect("a page").into());
        let event = NodeEvent::PageRead { job, first, files };
        self.after_in_process(elapsed, self.boot_id(id), move |sim| sim.handle_node(id, event));
    }

    /// Models the `job-files` thread: pushes a job's file to its replicas.
    pub fn push_job_file(&mut self, id: HostId, upload: JobFileUpload) {
        let content = upload.encode(&PlainEncoder, Vec::new()).expect("any row can be encoded");
        let report = |file| NodeEvent::Pushed { file, accuracy: Accuracy::default() };
        self.upload_job_file(id, upload.file.name(), upload.placement, content, report);
    }

    /// Pushes a file to its replicas, and then gives node `id` the event that `report` returns.
    pub fn upload_job_file(
        &mut self,
        id: HostId,
        name: FileName,
        placement: Placement,
        content: Vec<u8>,
        report: impl Fn(UploadedFile) -> NodeEvent + 'static,
    ) {
        self.devices.pushed_at.insert(placement.blob, self.now);
        let boot = self.boot_id(id);
        self.trace.host_event(self.now, id, "push", || format!("{name} {placement:?}"));
        let bytes = content.len() as u64;
        let digest = Digest::of(&content);
        let blob = Blob { id: placement.blob, name, bytes, digest };
        let payloads = vec![(blob.id, content.into(), digest)];
        let Placement { targets, replicas: replica_count, .. } = placement;
        let addresses: Vec<_> = targets.iter().map(|target| target.addr).collect();
        let listener = move |sim: &mut Sim, event: PushEvent| {
            if let PushEvent::Finished(acks) = event {
                let stored = acks.iter().filter(|ack| ack.has_stored);
                let replicas = stored.map(|ack| targets[ack.index].server_id());
                let file = UploadedFile { blob: blob.clone(), replicas: replicas.collect() };
                let event = report(file);
                let delay = sim.channel_delay();
                sim.after_in_process(delay, boot, move |sim| sim.handle_node(id, event));
            }
        };
        self.send_blobs(
            id,
            Some(boot),
            Targets { addresses: &addresses, replicas: replica_count.into() },
            payloads,
            Rc::new(listener),
        );
    }

    /// Reads the inputs of a task for node `id`, as [`Sim::read_blobs`] does.
    fn read_inputs(&mut self, id: HostId, assignment: &Task) -> (Duration, Vec<Option<Arc<[u8]>>>) {
        let locate = |input: &TaskInput| match &input.content {
            InputRef::Stored(blob) => {
                LocatedBlob { blob: blob.clone(), holders: input.holders.clone() }
            }
            InputRef::Shared(_) => unreachable!("a job has only one kind of input"),
        };
        self.read_blobs(id, &Vec::from_iter(assignment.inputs.iter().map(locate)))
    }

    /// Reads the inputs of a task from wherever they are, and predicts their labels.
    fn attempt_task(&mut self, id: HostId, assignment: &Task) -> Attempt {
        // A task may only collect the answers of an endpoint.
        let Some(first) = assignment.inputs.first() else {
            return Attempt { elapsed: Duration::from_micros(100), rows: Vec::new() };
        };
        if let InputRef::Shared(_) = first.content {
            let (elapsed, fault) = self.use_mount(id);
            let read = |TaskInput { index, content, .. }: &TaskInput| match content {
                InputRef::Shared(file)
                    if fault.is_none() || matches!(file.locator, Ok(Locator::Address(_))) =>
                {
                    (*index, self.classify_in_place(id, file))
                }
                _ => (*index, Err(InputFailure::Unavailable("the mount is broken".into()))),
            };
            return Attempt { elapsed, rows: assignment.inputs.iter().map(read).collect() };
        }
        let (elapsed, found) = self.read_inputs(id, assignment);
        let outcome = |bytes: Option<Arc<[u8]>>| match bytes {
            Some(bytes) => expected_outcome(Digest::of(&bytes)).into(),
            None => Err(InputFailure::Unavailable("no replica could be read".into())),
        };
        let indexes = assignment.inputs.iter().map(|input| input.index);
        Attempt { elapsed, rows: indexes.zip(found.into_iter().map(outcome)).collect() }
    }

    /// Models the infer thread: reads a task's inputs and classifies them.
    pub fn run_task(&mut self, id: HostId, mut assignment: Task) {
        self.trace.host_event(self.now, id, "run", || format!("{assignment:?}"));
        let process = self.hosts[id].process_mut().expect("node is running");
        if let Some(running) = process.running_task {
            let message =
                format!("node-{id} was assigned {:?} while running {running:?}", assignment.id);
            return self.report_violation("P8", message);
        }
        process.running_task = Some(assignment.id);
        let is_loaded = process.loaded_models.contains(&assignment.model);
        self.check_task(id, &assignment);
        self.count("tasks");
        let makes_calls = is_loaded && assignment.output.calls_endpoint();
        let mut awaited = Vec::new();
        if makes_calls {
            awaited = self.remove_awaited_inputs(id, &mut assignment);
        }
        let Attempt { mut elapsed, mut rows } = self.attempt_task(id, &assignment);
        if is_loaded && !self.survives_decoding(id, &assignment, &mut rows) {
            return;
        }
        for (input, result) in &mut rows {
            if !is_loaded {
                *result = Err(InputFailure::Postponed("the model is not loaded".into()));
            }
            if result.is_err() {
                let nodes = self.devices.failed_inputs.entry((assignment.job, *input)).or_default();
                nodes.insert(self.hosts[id].name.clone());
            }
            let service_time = self.plan.service_time * self.hosts[id].latency_percent as u32 / 100;
            elapsed += self.streams.devices.duration_between(service_time, service_time * 2);
        }
        let boot = self.boot_id(id);
        if makes_calls {
            let mut result = TaskResult::new(assignment.id, rows, Duration::ZERO);
            // Decoding is far quicker than a model.
            return self.after_in_process(elapsed / 10, boot, move |sim| {
                sim.make_calls(id, &assignment, awaited, &mut result);
                sim.hosts[id].process_mut().expect("node is running").running_task = None;
                sim.handle_node(id, NodeEvent::TaskDone(result));
            });
        }
        let suspended = self.suspend_long_inputs(id, &assignment, &mut rows);
        // A broken runner would lose the progress of suspended inputs, which is not modelled.
        let may_break = is_loaded && suspended.is_empty();
        let runner_failure = if may_break { self.break_runner(id, &mut rows) } else { None };
        if runner_failure.is_some() {
            self.excuse_lost_inputs(&assignment, &rows);
            // The inputs after the failure take no time.
            elapsed = elapsed * (rows.len() as u32 + 1) / (assignment.inputs.len() as u32 + 1);
        }
        let result = TaskResult {
            unfinished: suspended,
            digests: digests_of(&assignment),
            runner_failure,
            choice: crate::precision::choice(id, assignment.model.precision),
            ..TaskResult::new(assignment.id, rows, Duration::ZERO)
        };
        self.after_in_process(elapsed, boot, move |sim| {
            let process = sim.hosts[id].process_mut().expect("node is running");
            process.running_task = None;
            if result.runner_failure.is_some() {
                process.loaded_models.remove(&assignment.model);
            }
            sim.handle_node(id, NodeEvent::TaskDone(result));
        });
    }
}

/// Returns the digests that the rows of `task` record.
fn digests_of(task: &Task) -> Vec<(u32, ShortDigest)> {
    let mut digests = Vec::new();
    for input in task.inputs.iter().filter(|input| input.needs_digest) {
        let digest = input.content.locator().and_then(crate::parts::digest_of);
        digests.extend(digest.map(|digest| (input.index, digest)));
    }
    digests
}
