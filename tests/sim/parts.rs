//! Jobs that write a table with `--out DIR/`. A completed job must leave the table that a first run
//! would write (guarantee P20). The same command runs on several nights, over a dataset that
//! changes in between, while writers are paused and their storage fails.
//!
//! `dataset` has the inputs, `storage` the destination, and `checks` what must hold for it.
//! `lone_writer` runs a writer without a cluster, `scripts` shows each of its steps, and
//! `takeovers` stops the writer at every step. `staging` has the threads that write the parts of
//! workers, and `crash_points` stops a node at each step of such a part. `slow_storage`, `costs`
//! and `damage` give a lone writer a throttled storage, many parts, and damaged parts. `mounts` has
//! the inspections, and the nodes that have a disk of their own at the destination. `outages` has
//! the destinations that stop working for good, and `accidents` what no random night causes.

mod accidents;
mod checks;
mod costs;
mod crash_points;
mod damage;
mod dataset;
mod lone_writer;
mod mounts;
mod outages;
mod scripts;
mod slow_storage;
mod staging;
mod storage;
mod takeovers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dlc_node::io::NodeEvent;
use dlc_tables::{Goal, Writer, WriterOrders};
use dlc_types::job::{JobSpec, SinkSpec};
use dlc_types::parts::{PartsSpec, RunId, TableChange};
use dlc_types::{BlobId, JobId, Rng, Time};

use self::checks::History;
use self::crash_points::CrashPoint;
pub use self::dataset::{Night, digest_of, outcome_of};
use self::storage::{MemoryEnvironment, MemoryStorage, Mishap};
pub use self::storage::{PlainEncoder, read_part};
use crate::clients::model_key;
use crate::event_loop::{BootId, Sim};
use crate::faults::Fault;
use crate::network::HostId;
use crate::skipped_checks::RUN_COUNTS;
use crate::workload::{HEAL_AT, Operation, Plan};

pub const ROOT: &str = "/out/table";
/// When each run (night) is submitted, in seconds. A run is refused while the previous run is
/// unfinished.
const NIGHTS: [u64; 7] = [11, 16, 22, 28, 35, 44, 50];

/// The destination, and the writer threads of all nodes.
#[derive(Default)]
pub struct Parts {
    storage: MemoryStorage,
    /// The share of the requests that the storage throttles, in percent, until `throttled_until`.
    throttled_percent: u64,
    throttled_until: Time,
    /// What the nodes that lack the shared mount have at the destination.
    own_disks: BTreeMap<HostId, MemoryStorage>,
    history: History,
    threads: BTreeMap<u64, WriterThread>,
    thread_count: u64,
    /// For each process and job, the key of the writer thread that gets the job's orders.
    mailboxes: BTreeMap<(BootId, JobId), u64>,
    /// The threads whose next step is scheduled without delay.
    busy: BTreeSet<u64>,
    /// The only fault of a scripted scenario. While it is set, writers get no random faults.
    crash_point: Option<CrashPoint>,
    /// The node that most recently took a step to store its own rows as a part.
    last_worker: HostId,
    /// The node whose writer has made the last step.
    last_writer: HostId,
}

impl Parts {
    /// Creates an empty destination. Depending on `seed`, it allows up to four accesses at once.
    pub fn new(seed: u64) -> Parts {
        Parts { storage: MemoryStorage::new(1 + (seed / 5 % 4) as usize), ..Parts::default() }
    }
}

struct WriterThread {
    writer: Writer,
    orders: WriterOrders,
    /// The number of steps scheduled so far. Only the most recently scheduled step runs.
    step_count: u64,
}

/// Returns the writable directories of a node. One node in four has none.
pub fn writable_of(id: HostId) -> Vec<String> {
    if id % 4 == 1 { Vec::new() } else { vec!["/out".into()] }
}

/// For every third seed, adds the repeated runs (nights) of a job to `plan`.
pub fn add_to_plan(plan: &mut Plan, seed: u64) {
    if seed % 3 != 1 {
        return;
    }
    let mut rng = Rng::new(seed);
    for (number, second) in (0..).zip(NIGHTS) {
        let at = Duration::from_secs(second)
            + rng.duration_between(Duration::ZERO, Duration::from_secs(2));
        plan.operations.push((at, Operation::Night(Night::new(seed / 3, number))));
    }
}

fn job_spec(night: Night) -> JobSpec {
    // The name of the dataset has the number of the night.
    let allowed_changes = vec![TableChange::Dataset];
    let parts = PartsSpec {
        root: ROOT.into(),
        run: RunId(night.number.into()),
        is_appending: night.is_appending(),
        is_pruning: night.is_pruning(),
        allowed_changes,
        ..PartsSpec::default()
    };
    let spec = JobSpec::new(model_key("lenet"), &night.to_dataset());
    JobSpec { batch_size: Some(3), sink: SinkSpec::Parts(parts.into()), ..spec }
}

impl Sim {
    pub fn run_night(&mut self, host: HostId, night: Night) {
        let spec = self.record_landmark(night, job_spec(night));
        self.submit_job(host, spec);
    }

    pub fn send_orders(&mut self, id: HostId, orders: WriterOrders) {
        self.trace.host_event(self.now, id, "orders", || format!("{orders:?}"));
        self.check_shared_mount(id);
        let boot = self.boot_id(id);
        let parts = &mut self.parts;
        let key = *parts.mailboxes.entry((boot, orders.job)).or_insert_with(|| {
            parts.thread_count += 1;
            parts.thread_count
        });
        let start = || WriterThread {
            writer: Writer::new(orders.clone()),
            orders: orders.clone(),
            step_count: 0,
        };
        let thread = parts.threads.entry(key).or_insert_with(start);
        thread.writer.handle_orders(orders.clone());
        thread.orders = orders;
        if !parts.busy.contains(&key) {
            self.schedule_step(boot, key, Duration::ZERO);
        }
    }

    /// Stops the writer of `job` on node `id`. The thread keeps running for up to a second, as if
    /// it were slow to notice the order.
    pub fn stop_writer(&mut self, id: HostId, job: JobId) {
        let boot = self.boot_id(id);
        let key = self.parts.mailboxes.remove(&(boot, job)).expect("it was started");
        let delay = self.streams.devices.duration_between(Duration::ZERO, Duration::from_secs(1));
        self.after_in_process(delay, boot, move |sim| {
            let Parts { storage, threads, .. } = &mut sim.parts;
            let thread = threads.remove(&key).expect("it is stopped only once");
            thread.writer.stop(&MemoryEnvironment { storage, stored: BTreeMap::new() });
            if let Some(change) = storage.take_change() {
                sim.trace.host_event(sim.now, id, "writer", || change);
            }
        });
    }

    fn schedule_step(&mut self, boot: BootId, key: u64, wait: Duration) {
        let Some(thread) = self.parts.threads.get_mut(&key) else { return };
        thread.step_count += 1;
        let count = thread.step_count;
        if wait.is_zero() {
            self.parts.busy.insert(key);
        }
        let latency =
            self.streams.devices.duration_between(Duration::ZERO, Duration::from_millis(20));
        self.after_in_process(wait + latency, boot, move |sim| {
            if sim.parts.threads.get(&key).is_some_and(|thread| thread.step_count == count) {
                sim.parts.busy.remove(&key);
                sim.step_writer(boot, key);
            }
        });
    }

    /// Decides whether the next change of the destination fails, and whether the storage begins to
    /// throttle some or all requests for a few seconds.
    fn plan_mishap(&mut self) {
        let may_fail = self.now < Time(0) + HEAL_AT && self.parts.crash_point.is_none();
        let Sim { parts, streams, .. } = self;
        let draw = streams.devices.below(200);
        parts.storage.plan(match draw {
            0 if may_fail => Mishap::DiskFull,
            1 if may_fail => Mishap::ResponseLost,
            _ => Mishap::None,
        });
        if draw == 2 && may_fail {
            let duration = streams.devices.duration_between(Duration::ZERO, Duration::from_secs(3));
            parts.throttled_until = self.now + duration;
            parts.throttled_percent = if streams.devices.below(2) == 0 { 30 } else { 100 };
        }
        let percent = if self.now < parts.throttled_until { parts.throttled_percent } else { 0 };
        parts.storage.throttle(percent, streams.devices.below(u64::MAX));
        if percent > 0 {
            self.count("steps on a throttled storage");
        }
    }

    /// Sometimes pauses node `id` for so long that it is removed.
    fn maybe_pause(&mut self, id: HostId, counter: &'static str) {
        let may_pause = self.now + Duration::from_secs(10) < Time(0) + HEAL_AT
            && self.parts.crash_point.is_none();
        if may_pause && self.streams.devices.below(100) == 0 {
            self.count(counter);
            let pause = Duration::from_secs(4 + self.streams.devices.below(6));
            self.inject(Fault::Pause(id, pause));
        }
    }

    /// Returns the pending parts in SDFS that node `id` can read now.
    fn read_pending(&mut self, id: HostId, orders: &WriterOrders) -> BTreeMap<BlobId, Arc<[u8]>> {
        let stored = orders.pending.iter().filter(|part| part.kind.is_in_sdfs());
        let files = Vec::from_iter(stored.map(|part| part.file.clone()));
        let (_, contents) = self.read_blobs(id, &files);
        let read = files.iter().zip(contents);
        read.filter_map(|(file, content)| Some((file.blob.id, content?))).collect()
    }

    fn step_writer(&mut self, boot: BootId, key: u64) {
        let id = boot.0;
        let orders = self.parts.threads[&key].orders.clone();
        let stored = self.read_pending(id, &orders);
        self.plan_mishap();
        self.parts.last_writer = id;
        let now = self.now;
        let Parts { storage, threads, history, .. } = &mut self.parts;
        let WriterThread { writer, .. } = threads.get_mut(&key).expect("it runs");
        let night = Night::of_dataset(&orders.spec.dataset).expect("a night");
        let due = writer.step(now, &MemoryEnvironment { storage, stored });
        let report = writer.poll_report(now);
        let change = storage.take_change();
        let completed = history.completed_count();
        let checked =
            change.as_ref().map_or(Ok(()), |change| history.check(storage, night, change));
        if history.completed_count() > completed {
            self.count(if completed == 0 { "first runs checked" } else { "repeated runs checked" });
        }
        if let Some(coverage) = self.parts.history.coverage.take() {
            self.count_case(&RUN_COUNTS, coverage);
        }
        self.check_ok("P20", checked);
        if let Some(change) = change {
            self.count("changes of a destination");
            if let Some(first_epoch) = orders.first_epoch
                && orders.goal == Goal::Collect
                && change.ends_with(".parquet")
                && !self.devices.has_dropped_part
            {
                self.check_ok("P7", checks::check_written_once(&self.parts.storage, first_epoch));
            }
            self.trace.host_event(now, id, "writer", || change);
        }
        if let Some(report) = report {
            self.trace.host_event(now, id, "writer", || format!("{report:?}"));
            self.handle_node(id, NodeEvent::Writer(report));
        }
        if !self.parts.busy.contains(&key) {
            self.schedule_step(boot, key, due.since(now));
        }
        self.maybe_pause(id, "pauses of a writer");
        if !orders.pending.is_empty() {
            self.pass_crash_point();
        }
    }
}
