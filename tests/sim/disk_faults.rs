//! Disk faults: hangs, high latency, full disks, silent corruption, and lost synced writes.
//!
//! This module decides how long a write takes, whether it fails, and which replicas are corrupted.
//! It never destroys a file's last intact replicas. Readers and the scrubber detect corruption.

use std::time::Duration;

use dlc_node::io::NodeEvent;
use dlc_raft::DISK_STALL_TIMEOUT;
use dlc_types::failpoints::Failpoint;
use dlc_types::{BlobId, DiskState, FileName, Rng, Time, failpoints};

use crate::event_loop::{BootId, Sim};
use crate::faults::Fault;
use crate::host::{Channel, PingInput};
use crate::invariants::Violation;
use crate::network::HostId;
use crate::workload::HEAL_AT;

/// Minimum and maximum duration of a full scrub pass.
const SCRUB_INTERVAL: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(8));
/// A replica is only destroyed while this many intact replicas exist on other disks.
const OTHER_REPLICAS_MIN: usize = 2;
/// How often a node checks for free space, and retries a failed write of its identity.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The faults of one disk, each with its end time.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskFaults {
    /// The time until which no write completes.
    hangs_until: Time,
    /// The extra latency of each write, and when that fault ends.
    slow: (Duration, Time),
    /// The percentage of replica writes that fail, and when that fault ends. At 100 the disk is
    /// full, and the identity cannot be written either. The log keeps working, because it has
    /// reserved its space.
    full: (u64, Time),
}

/// Checks that full disks do not stop a job (guarantee P13). Runs the scenario of `crash_points`
/// (six nodes, a job over 20 files) without its faults, while the disks of the leader and two other
/// nodes are full.
#[test]
fn a_job_ends_while_three_disks_are_full() {
    fn has_ended(sim: &Sim) -> bool {
        let leader = sim.leader().and_then(|id| sim.hosts[id].process());
        leader.is_some_and(|process| process.node.state().jobs.jobs().any(|job| job.has_ended()))
    }
    let mut sim = Sim::new(1, Some(0), std::env::var_os("SHOW").is_some());
    sim.plan.faults.clear();
    sim.schedule_plan();
    sim.after(Duration::from_millis(11_150), |sim| {
        assert!(!has_ended(sim), "the disks must be full before the result file is written");
        let first = sim.leader().unwrap_or_default();
        for id in first..first + 3 {
            sim.fill_disk(id % sim.node_count, 100, Duration::from_secs(60));
        }
    });
    sim.after(Duration::from_secs(18), |sim| {
        let ended = has_ended(sim);
        let refused = sim.counter("writes refused");
        // Each node's part may try each full disk once, before the cluster has learned that the
        // disk is full.
        let limit = 20 + 3 * sim.counter("parts that workers upload").min(sim.node_count as u64);
        if !ended || refused > limit {
            let message = format!(
                "with three full disks: job finished: {ended}, refused writes: {refused} (limit \
                 {limit})"
            );
            sim.report_violation("P13", message);
        }
        sim.finished = true;
    });
    sim.run();
    if let Some(violation) = sim.violation {
        panic!("{violation}");
    }
}

/// Runs a scenario in which hung disks must not stop puts (guarantee P13). Five of six nodes are
/// voters. The disks of two voters hang, and the sixth node's disk hangs for a while. Then a third
/// voter leaves, and the sixth node must take over its vote to preserve the quorum. Returns how
/// many of six puts succeeded (three before the departure, three after), and any violation.
pub fn put_while_disks_hang_and_a_voter_leaves(
    failpoint: Option<Failpoint>,
) -> (u64, Option<Violation>) {
    failpoints::activate(failpoint);
    let mut sim = Sim::new(0, Some(0), std::env::var_os("SHOW").is_some());
    sim.plan.faults.clear();
    sim.plan.disk_latency_factor = 1;
    sim.schedule_plan();
    sim.after(Duration::from_secs(11), |sim| {
        let leader = sim.leader().expect("a leader is elected");
        let voters: Vec<HostId> = (0..5).filter(|id| *id != leader).collect();
        let long = Duration::from_secs(60);
        sim.hang_disk(voters[0], long);
        sim.hang_disk(voters[1], long);
        sim.hang_disk(5, Duration::from_secs(7));
        let leave = Fault::Leave(voters[2], long);
        sim.after(Duration::from_secs(9), |sim| sim.inject(leave));
    });
    for second in [12, 13, 14, 30, 31, 32] {
        sim.after(Duration::from_secs(second), |sim| {
            let leader = sim.leader().expect("a leader is elected");
            let content = sim.generate_content(FileName::new("file").expect("valid name"), 100);
            let done = |sim: &mut Sim, receipts: Option<_>| {
                if receipts.is_some() {
                    sim.count("puts");
                }
            };
            sim.put(leader, vec![content], Box::new(done));
        });
    }
    sim.run();
    assert_eq!(sim.checker.lost_disks, 1, "exactly one node must have left");
    failpoints::activate(None);
    (sim.counter("puts"), sim.violation)
}

#[test]
fn puts_work_while_disks_hang_and_a_voter_leaves() {
    let (puts, violation) = put_while_disks_hang_and_a_voter_leaves(None);
    assert!(violation.is_none(), "{}", violation.expect("a violation"));
    assert_eq!(puts, 6);
}

impl Sim {
    /// Corrupts up to `count` replicas on the disk of `id`.
    pub fn corrupt_replicas(&mut self, id: HostId, count: u64) {
        for _ in 0..count {
            let blobs = self.hosts[id].disk.blob_ids();
            if blobs.is_empty() {
                return;
            }
            let index = self.streams.faults.below(blobs.len() as u64) as usize;
            if self.try_record_replica_loss(id, blobs[index], "decay") {
                self.count("replicas corrupted");
                self.hosts[id].disk.corrupt(blobs[index]);
            }
        }
    }

    /// Drops up to `count` of a crashed node's newest replicas, although they were synced.
    pub fn lose_synced_replicas(&mut self, id: HostId, count: u64) {
        let blobs = self.hosts[id].disk.blob_ids();
        for blob in blobs.into_iter().rev().take(count as usize) {
            if self.try_record_replica_loss(id, blob, "lost sync") {
                self.count("replicas lost after sync");
                self.hosts[id].disk.remove_blob(blob);
            }
        }
    }

    /// Records the loss of the replica on `id` and returns true, if the file can survive it.
    fn try_record_replica_loss(&mut self, id: HostId, blob: BlobId, kind: &'static str) -> bool {
        let Some(digest) = self.hosts[id].disk.blob(blob).map(|replica| replica.digest) else {
            return false;
        };
        let others = (0..self.node_count).filter(|other| *other != id);
        let others = others.filter(|other| {
            let host = &self.hosts[*other];
            host.disk.has_intact_replica(blob, digest)
        });
        if others.count() < OTHER_REPLICAS_MIN {
            return false;
        }
        self.trace.cluster_event(self.now, kind, || format!("{blob} on node-{id}"));
        self.checker.replicas_lost_at.push(self.now);
        self.record_replica_loss(id, &[blob]);
        true
    }

    /// Fails this percentage of replica writes for `duration`.
    pub fn fill_disk(&mut self, id: HostId, percent: u64, duration: Duration) {
        let until = self.fault_end(duration);
        self.hosts[id].disk_faults.full = (percent, until);
        if percent == 100 {
            self.checker.on_disk_full(id, self.now, until);
        }
    }

    /// Blocks all writes for `duration`.
    pub fn hang_disk(&mut self, id: HostId, duration: Duration) {
        self.hosts[id].disk_faults.hangs_until = self.fault_end(duration);
    }

    /// Adds `delay` to every write for `duration`.
    pub fn slow_disk(&mut self, id: HostId, delay: Duration, duration: Duration) {
        let end = self.fault_end(duration);
        self.hosts[id].disk_faults.slow = (delay, end);
        self.checker.on_disk_slow(id, self.now, end);
    }

    /// The end of a fault that starts now: after `duration`, but no later than [`HEAL_AT`].
    fn fault_end(&self, duration: Duration) -> Time {
        (self.now + duration).min(Time(0) + HEAL_AT)
    }

    /// Until when the disk of `id` hangs. In the past for a working disk.
    pub fn hangs_until(&self, id: HostId) -> Time {
        self.hosts[id].disk_faults.hangs_until
    }

    /// Whether the disk of `id` has been free of faults since `from`.
    pub fn is_disk_healthy(&self, id: HostId, from: Time) -> bool {
        let health = &self.hosts[id].disk_faults;
        let repaired = health.hangs_until.max(health.slow.1).max(health.full.1);
        from >= repaired && !self.checker.is_log_write_overdue(id, self.now)
    }

    /// Whether the disk of `id` accepts only log writes.
    pub fn is_disk_full(&self, id: HostId) -> bool {
        let (percent, until) = self.hosts[id].disk_faults.full;
        percent == 100 && self.now < until
    }

    /// Samples the write latency of a disk that is not hung: usually about 1 ms, with a long tail.
    pub fn write_latency(&mut self, id: HostId) -> Duration {
        let (delay, until) = self.hosts[id].disk_faults.slow;
        let delay = if self.now < until { delay } else { Duration::ZERO };
        let rng: &mut Rng = &mut self.streams.devices;
        let max_latency = match rng.below(500) {
            0 => Duration::from_millis(400),
            1..=10 => Duration::from_millis(30),
            _ => Duration::from_millis(2),
        };
        delay
            + rng.duration_between(Duration::from_micros(150), max_latency)
                * self.plan.disk_latency_factor
    }

    /// Calls `done` at `at`, or later once the disk no longer hangs.
    pub fn complete_write_at(
        &mut self,
        at: Time,
        boot: BootId,
        done: impl FnOnce(&mut Sim) + 'static,
    ) {
        // The slowest disks have outliers that the node must treat as a hang (seed 2028).
        if at.since(self.now) >= DISK_STALL_TIMEOUT {
            self.checker.fault_count += 1;
            self.checker.stalled_until = self.checker.stalled_until.max(at);
        }
        self.after_in_process(at.since(self.now), boot, move |sim| match sim.hangs_until(boot.0) {
            until if sim.now < until => sim.complete_write_at(until, boot, done),
            _ => done(sim),
        });
    }

    /// Starts a write, and calls `done` when it is durable.
    pub fn start_write(&mut self, boot: BootId, done: impl FnOnce(&mut Sim) + 'static) {
        let at = self.now + self.write_latency(boot.0);
        self.complete_write_at(at, boot, done);
    }

    /// Models the disk thread, which tells the node thread when the disk fills up or has space
    /// again.
    pub fn check_disk_space(&mut self, boot: BootId, was_full: bool) {
        let is_full = self.is_disk_full(boot.0);
        if is_full != was_full {
            let state = if is_full { DiskState::Full } else { DiskState::Ok };
            self.send_to_node_thread(boot.0, Channel::LogToNode, NodeEvent::Disk(state));
        }
        self.after_in_process(RETRY_INTERVAL, boot, move |sim| sim.check_disk_space(boot, is_full));
    }

    /// Models the disk thread, which persists the node's identity until the copy on disk is
    /// current.
    pub fn save_identity(&mut self, boot: BootId) {
        let host = &mut self.hosts[boot.0];
        let stored = host.disk.identity.clone();
        let Some(process) = host.process_mut() else {
            return;
        };
        if process.is_saving_identity || process.identity == stored {
            return;
        }
        process.is_saving_identity = true;
        let identity = process.identity.clone();
        self.start_write(boot, move |sim| {
            let is_full = sim.is_disk_full(boot.0);
            let host = &mut sim.hosts[boot.0];
            host.process_mut().expect("node is running").is_saving_identity = false;
            if is_full {
                return sim
                    .after_in_process(RETRY_INTERVAL, boot, move |sim| sim.save_identity(boot));
            }
            host.disk.identity = identity.clone();
            if let Some(cluster) = identity.cluster.filter(|_| stored.cluster != identity.cluster) {
                sim.notify_ping_thread(boot, PingInput::Entered(cluster));
            }
            sim.save_identity(boot);
        });
    }

    /// Samples whether a replica write that starts now fails.
    pub fn write_fails(&mut self, id: HostId) -> bool {
        let (percent, until) = self.hosts[id].disk_faults.full;
        let fails = self.now < until && self.streams.devices.chance(percent);
        if fails {
            self.count("writes refused");
        }
        fails
    }

    /// Removes a replica that was found to be corrupt, and notifies the node's state machine.
    pub fn remove_corrupt_replica(&mut self, id: HostId, blob: BlobId) {
        self.trace.host_event(self.now, id, "corrupt", || blob.to_string());
        self.hosts[id].disk.remove_blob(blob);
        if self.hosts[id].process().is_some() {
            let delay = self.channel_delay();
            let boot = self.boot_id(id);
            self.after_in_process(delay, boot, move |sim| {
                sim.handle_node(id, NodeEvent::Corrupt(blob));
            });
        }
    }

    /// Models the scrubber, which periodically verifies all of a node's replicas.
    pub fn scrub(&mut self, boot: BootId) {
        let wait = self.streams.devices.duration_between(SCRUB_INTERVAL.0, SCRUB_INTERVAL.1);
        self.after_in_process(wait, boot, move |sim| {
            for blob in sim.hosts[boot.0].disk.corrupt_blobs() {
                // The scrubber only checks replicas that the catalog lists.
                let process = sim.hosts[boot.0].process().expect("node is running");
                let catalog = &process.node.state().catalog;
                if !catalog.lists_replica(&blob, &process.server_id) {
                    continue;
                }
                sim.count("corrupt replicas found by the scrubber");
                sim.remove_corrupt_replica(boot.0, blob);
            }
            sim.scrub(boot);
        });
    }
}
