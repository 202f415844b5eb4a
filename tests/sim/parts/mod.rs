//! Jobs that write parts (P20). The same command runs on several *nights*, over a dataset that
//! changes in between, while writers are paused and their storage fails.
//!
//! `dataset` has the inputs, `storage` the destination, and `checks` what must hold for it.
//! `takeovers` runs writers without a cluster, and stops one at every step.

mod checks;
mod dataset;
mod storage;
mod takeovers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_node::io::NodeEvent;
use dlc_protocol::job::{JobSpec, SinkSpec};
use dlc_protocol::parts::{PartsSpec, RunId, TableChange};
use dlc_protocol::types::{JobId, Rng, Time};
use dlc_sink::{Writer, WriterOrders};

use self::checks::History;
pub use self::dataset::{Night, outcome_of};
use self::storage::{MemoryEnvironment, MemoryStorage, Mishap};
use crate::clients::model_key;
use crate::event_loop::{BootId, Sim};
use crate::faults::Fault;
use crate::network::HostId;
use crate::workload::{HEAL_AT, Operation, Plan};

pub const ROOT: &str = "/out/table";
/// When each night begins, in seconds. One that finds the last one running is refused.
const NIGHTS: [u64; 7] = [11, 16, 22, 28, 35, 44, 50];

/// The destination, and the writer threads of all nodes.
#[derive(Default)]
pub struct Parts {
    storage: MemoryStorage,
    history: History,
    threads: BTreeMap<u64, WriterThread>,
    thread_count: u64,
    /// The thread that gets the orders for a job.
    mailboxes: BTreeMap<(BootId, JobId), u64>,
    /// The threads whose next step is scheduled without delay.
    busy: BTreeSet<u64>,
}

struct WriterThread {
    writer: Writer,
    orders: WriterOrders,
    /// Only the latest scheduled step is made.
    step_count: u64,
}

/// Returns the writable directories of a node. One in four has none.
pub fn writable_of(id: HostId) -> Vec<String> {
    if id % 4 == 1 { Vec::new() } else { vec!["/out".into()] }
}

/// For every third seed, adds the nights.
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
    let mut allowed_changes = vec![TableChange::Dataset];
    if night.may_shrink() {
        allowed_changes.push(TableChange::Size);
    }
    let parts = PartsSpec {
        root: ROOT.into(),
        run: RunId(night.number.into()),
        is_appending: night.is_appending(),
        allowed_changes,
        ..PartsSpec::default()
    };
    let spec = JobSpec::new(model_key("lenet"), &night.to_dataset());
    JobSpec { batch_size: Some(3), sink: SinkSpec::Parts(parts.into()), ..spec }
}

impl Sim {
    pub fn run_night(&mut self, host: HostId, night: Night) {
        self.submit_job(host, job_spec(night));
    }

    pub fn send_orders(&mut self, id: HostId, orders: WriterOrders) {
        self.trace.host_event(self.now, id, "orders", || format!("{orders:?}"));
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

    /// The thread goes on for a while, as if its node were slow to learn the news.
    pub fn stop_writer(&mut self, id: HostId, job: JobId) {
        let key = self.parts.mailboxes.remove(&(self.boot_id(id), job)).expect("it was started");
        let delay = self.streams.devices.duration_between(Duration::ZERO, Duration::from_secs(1));
        self.after(delay, move |sim| drop(sim.parts.threads.remove(&key)));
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

    fn step_writer(&mut self, boot: BootId, key: u64) {
        let id = boot.0;
        let segments = self.parts.threads[&key].orders.segments.clone();
        let (_, contents) = self.read_blobs(id, &segments);
        let segments = segments.iter().zip(contents);
        let segments =
            segments.filter_map(|(segment, content)| Some((segment.blob.id, content?))).collect();
        let may_fail = self.now < Time(0) + HEAL_AT;
        self.parts.storage.plan(match self.streams.devices.below(200) {
            0 if may_fail => Mishap::Fails,
            1 if may_fail => Mishap::FailsAfterwards,
            _ => Mishap::None,
        });
        let now = self.now;
        let Parts { storage, threads, history, .. } = &mut self.parts;
        let WriterThread { writer, orders, .. } = threads.get_mut(&key).expect("it runs");
        let night = Night::of_dataset(&orders.spec.dataset).expect("a night");
        let due = writer.step(now, &mut MemoryEnvironment { storage, segments });
        let report = writer.poll_report(now);
        let change = storage.take_change();
        let completed = history.completed_count();
        let checked =
            change.as_ref().map_or(Ok(()), |change| history.check(storage, night, change));
        if history.completed_count() > completed {
            self.count(if completed == 0 { "first runs checked" } else { "repeated runs checked" });
        }
        self.check_ok("P20", checked);
        if let Some(change) = change {
            self.count("changes of a destination");
            self.trace.host_event(now, id, "writer", || change);
        }
        if let Some(report) = report {
            self.trace.host_event(now, id, "writer", || format!("{report:?}"));
            self.handle_node(id, NodeEvent::Writer(report));
        }
        if !self.parts.busy.contains(&key) {
            self.schedule_step(boot, key, due.since(now));
        }
        if now + Duration::from_secs(10) < Time(0) + HEAL_AT && self.streams.devices.below(100) == 0
        {
            self.count("pauses of a writer");
            let pause = Duration::from_secs(4 + self.streams.devices.below(6));
            self.inject(Fault::Pause(id, pause));
        }
    }
}
