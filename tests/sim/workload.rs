//! Generates a seed's plan: 60 virtual seconds with 1 to 9 nodes, at least 100 client commands and
//! at least 5 faults. `clients` and `transfers` execute the commands, and `faults` the faults.

use std::time::Duration;

use dlc_messages::scheduler::JobControl;
use dlc_types::{FileName, Rng, Time};

use crate::clients::FileContent;
use crate::datasets::{self, DatasetOperation};
use crate::event_loop::Sim;
use crate::faults::Fault;
use crate::job_controls;
use crate::network::HostId;
use crate::parts::Night;
use crate::shares::{self, ShareEvent};
use crate::temporary_datasets::{LocalInference, STEPS};

/// When clients start. The cluster has formed by then.
pub const OPERATIONS_FROM: Duration = Duration::from_secs(8);
/// When all faults are healed.
pub const HEAL_AT: Duration = Duration::from_secs(42);
/// Minimum duration of a run.
pub const RUN_DURATION_MIN: Duration = Duration::from_secs(60);
/// The cluster must have converged this long after the end of its last fault.
pub const CONVERGENCE_TIME_MAX: Duration = Duration::from_secs(68);
/// Event budget of a run: a constant part, and a part per node. Busy seeds use about half of it, so
/// exceeding it indicates a livelock or a message storm.
pub const EVENTS_MAX: (u64, u64) = (40_000, 14_000);
/// The number of files that clients put, get and delete.
const FILE_COUNT: u64 = 8;

/// A client command. The first field of `Put`, `Get`, `Delete` and `List` selects the file.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Puts the file with this index, with this size in bytes.
    Put(u64, u64),
    /// Gets the file with this index, in this many versions.
    Get(u64, u64),
    Delete(u64),
    /// Runs `keep-versions` with this limit.
    KeepVersions(u64),
    /// Runs `ls` on the file with this index.
    List(u64),
    /// Puts this many files that match a pattern, all at once.
    PutMatching(String, u64),
    /// `upload_data` or `delete --dataset`
    Dataset(DatasetOperation),
    /// Submits a job on a dataset, with a batch size and a weight.
    Infer(String, u32, u32),
    /// Submits a job over this many of the first inputs of a shared dataset.
    InferFirst(&'static str, u64),
    /// `pause`, `resume`, `cancel` or `weight` for one of the submitted jobs.
    Control(u64, JobControl),
    JobInfo,
    JobStats,
    /// `infer` on images that no node shares.
    InferLocal(LocalInference),
    /// Submits one run of the repeated job that writes a table with `--out DIR/`.
    Night(Night),
    /// Not a command, but an event in the shared directory.
    Share(ShareEvent),
}

/// Everything that is generated from the seed before a run.
pub struct Plan {
    /// The number of nodes, including the node that may join late.
    pub node_count: usize,
    /// How many of the nodes are workers. The workers have the highest node indexes.
    pub worker_count: usize,
    pub introducer_count: usize,
    /// When each node starts.
    pub start_times: Vec<Duration>,
    pub operations: Vec<(Duration, Operation)>,
    pub faults: Vec<(Duration, Fault)>,
    /// Minimum inference time per image on the fastest machine.
    pub service_time: Duration,
    /// Multiplier for the sync latency of all disks.
    pub disk_latency_factor: u32,
    /// The step at which three nodes crash; see `crash_points`.
    pub crash_step: Option<u64>,
}

fn file_name(index: u64) -> FileName {
    FileName::new(&format!("dir/file {index}.bin")).expect("valid name")
}

fn operation(rng: &mut Rng) -> Operation {
    let file = rng.below(FILE_COUNT);
    match rng.below(100) {
        0..30 => {
            let bytes = match rng.below(10) {
                0 => rng.below(2),
                // Some of these are large enough for chain replication.
                1 => 100_000 + rng.below(2_000_000),
                _ => rng.below(8_000),
            };
            Operation::Put(file, bytes)
        }
        30..62 => Operation::Get(file, 1),
        62..68 => Operation::Get(file, 1 + rng.below(4)),
        68..76 => Operation::Delete(file),
        76..84 => Operation::List(file),
        84..92 => Operation::JobInfo,
        _ => Operation::JobStats,
    }
}

impl Plan {
    pub fn generate(rng: &mut Rng, faults: &mut Rng) -> Plan {
        let nodes = 1 + rng.below(9) as usize;
        let introducers = 1 + rng.below(2) as usize;
        let mut starts: Vec<Duration> = (0..nodes)
            .map(|_| rng.duration_between(Duration::ZERO, Duration::from_secs(4)))
            .collect();
        // Sometimes the last node joins late.
        if nodes > 1 && rng.chance(40) {
            starts[nodes - 1] =
                rng.duration_between(Duration::from_secs(12), Duration::from_secs(35));
        }
        let mut operations = Vec::new();
        for _ in 0..100 + rng.below(40) {
            operations.push((rng.duration_between(OPERATIONS_FROM, HEAL_AT), operation(rng)));
        }
        let sets = 1 + rng.below(2);
        for set in 0..sets {
            let at = rng.duration_between(OPERATIONS_FROM, Duration::from_secs(11));
            let files = 20 + rng.below(60);
            operations.push((at, Operation::PutMatching(format!("set{set}.png"), files)));
            for _ in 0..1 + rng.below(2) {
                let at = rng.duration_between(Duration::from_secs(12), Duration::from_secs(38));
                let batch = match rng.below(8) {
                    0 => 64,
                    drawn => drawn as u32,
                };
                let weight = 1 + rng.below(3) as u32;
                operations.push((at, Operation::Infer(format!("set{set}.png"), batch, weight)));
            }
        }
        if rng.chance(25) {
            let at = rng.duration_between(OPERATIONS_FROM, HEAL_AT);
            operations.push((at, Operation::KeepVersions(1 + rng.below(4))));
        }
        for _ in 0..rng.below(8) {
            let at = rng.duration_between(Duration::from_secs(13), HEAL_AT);
            operations
                .push((at, Operation::Control(rng.below(8), job_controls::random_control(rng))));
        }
        // The scheduler's unit tests cover slower machines.
        let service = match rng.below(8) {
            0 => Duration::from_micros(100),
            _ => Duration::from_millis(1 + rng.below(150.min(30 * nodes as u64))),
        };
        let faults = Fault::generate(faults, nodes, introducers);
        operations.extend(Plan::leader_bursts(rng, &faults));
        if rng.chance(40) {
            operations.extend(Plan::local_inferences(rng, &faults));
        }
        if rng.chance(50) {
            operations.extend(shares::operations(rng, nodes));
        }
        if rng.chance(50) {
            operations.extend(datasets::operations(rng));
        }
        let disk_slowness = [1, 1, 1, 5, 30][rng.below(5) as usize];
        if rng.chance(25) {
            let (fault_at, _) = faults[rng.below(faults.len() as u64) as usize];
            operations.push(shares::limited_job(rng, fault_at));
        }
        operations.sort_by_key(|(at, _)| *at);
        Plan {
            node_count: nodes,
            worker_count: 0,
            introducer_count: introducers,
            start_times: starts,
            operations,
            faults,
            service_time: service,
            disk_latency_factor: disk_slowness,
            crash_step: None,
        }
    }

    /// Generates one to three jobs over local images. Half of them begin just before a fault, which
    /// then hits the upload or the job.
    fn local_inferences(rng: &mut Rng, faults: &[(Duration, Fault)]) -> Vec<(Duration, Operation)> {
        let earliest = Duration::from_secs(11);
        let mut operations = Vec::new();
        for _ in 0..1 + rng.below(3) {
            let (fault_at, _) = faults[rng.below(faults.len() as u64) as usize];
            let at = if rng.chance(50) {
                let lead = rng.duration_between(Duration::ZERO, Duration::from_secs(2));
                fault_at.saturating_sub(lead).max(earliest)
            } else {
                rng.duration_between(earliest, HEAL_AT)
            };
            let dies_before = rng.chance(30).then(|| STEPS[rng.below(STEPS.len() as u64) as usize]);
            let pause = rng.duration_between(Duration::ZERO, Duration::from_millis(300));
            let client = LocalInference { files: 1 + rng.below(30), pause, dies_before };
            operations.push((at, Operation::InferLocal(client)));
        }
        operations
    }

    /// Generates bursts of puts and gets on one file while a deposed leader may still believe that
    /// it is the leader, to provoke stale reads.
    fn leader_bursts(rng: &mut Rng, faults: &[(Duration, Fault)]) -> Vec<(Duration, Operation)> {
        let mut operations = Vec::new();
        for (at, fault) in faults {
            if !matches!(
                fault,
                Fault::IsolateLeader(_) | Fault::PauseLeader(_) | Fault::DropInbound(..)
            ) {
                continue;
            }
            let file = rng.below(FILE_COUNT);
            for _ in 0..8 {
                let put = rng.duration_between(Duration::ZERO, Duration::from_secs(4));
                operations.push((*at + put, Operation::Put(file, 100)));
                for _ in 0..3 {
                    let get = rng.duration_between(Duration::ZERO, Duration::from_secs(5));
                    operations.push((*at + get, Operation::Get(file, 1)));
                }
            }
        }
        operations
    }
}

impl Sim {
    /// Schedules the plan's starts, operations and faults, and the final checks.
    pub fn schedule_plan(&mut self) {
        self.schedule_operations();
        self.schedule_healing();
    }

    /// Schedules the starts, the operations and the faults of the plan, but no end of the run.
    pub fn schedule_operations(&mut self) {
        for id in self.node_count..self.hosts.len() {
            self.after(Duration::from_millis(10), move |sim| sim.start(id));
        }
        for (id, at) in self.plan.start_times.clone().into_iter().enumerate() {
            self.after(at, move |sim| sim.start(id));
        }
        for model in ["lenet", "resnet50"] {
            self.after(Duration::from_secs(7), move |sim| sim.publish_model(model));
        }
        self.after(Duration::from_secs(7), Sim::publish_prompts);
        for (at, operation) in self.plan.operations.clone() {
            self.after(at, move |sim| sim.run_operation(operation));
        }
        for (at, fault) in self.plan.faults.clone() {
            self.after(at, move |sim| sim.inject(fault));
        }
        self.after(OPERATIONS_FROM - Duration::from_secs(6), Sim::sample_health_periodically);
    }

    fn schedule_healing(&mut self) {
        self.after(HEAL_AT, Sim::heal);
        // Repeated, because an earlier `pause` may take effect late.
        for seconds in [1, 5, 15, 40] {
            self.after(HEAL_AT + Duration::from_secs(seconds), Sim::resume_all);
        }
        self.after(
            RUN_DURATION_MIN.saturating_sub(Duration::from_secs(8)),
            Sim::wait_for_convergence,
        );
    }

    /// Sends a client command to a random member.
    pub fn run_operation(&mut self, operation: Operation) {
        let Some(host) = self.random_member() else {
            return;
        };
        self.trace.cluster_event(self.now, "client", || format!("at node-{host}: {operation:?}"));
        match operation {
            Operation::Put(index, bytes) => {
                let content = self.generate_content(file_name(index), bytes);
                self.count_started("put");
                self.put(
                    host,
                    vec![content],
                    Box::new(|sim, receipts| {
                        if receipts.is_some() {
                            sim.count_succeeded("put");
                        }
                    }),
                );
            }
            Operation::Get(index, newest) => {
                self.count_started("get");
                self.get(host, file_name(index), newest, |sim, done| {
                    if done {
                        sim.count_succeeded("get");
                    }
                });
            }
            Operation::Delete(index) => self.delete(host, file_name(index)),
            Operation::KeepVersions(newest) => self.keep_versions(host, newest),
            Operation::List(index) => self.list(host, file_name(index)),
            Operation::PutMatching(pattern, count) => self.put_matching(host, pattern, count),
            Operation::Dataset(operation) => self.change_dataset(operation),
            Operation::Infer(dataset, batch, weight) => {
                let model = if batch % 2 == 0 { "lenet" } else { "resnet50" };
                self.infer(host, model, dataset, batch, weight);
            }
            Operation::InferFirst(dataset, limit) => self.infer_first(host, dataset, limit),
            Operation::Control(pick, control) => self.control_random_job(host, pick, control),
            Operation::JobInfo => self.job_info(host),
            Operation::JobStats => self.job_stats(host),
            Operation::InferLocal(client) => self.infer_local(client),
            Operation::Night(night) => self.run_night(host, night),
            Operation::Share(event) => self.handle_share_event(event),
        }
    }

    fn put_matching(&mut self, host: HostId, pattern: String, count: u64) {
        self.count_started("put of many files");
        let stem = pattern.trim_end_matches(".png").to_string();
        let files = (0..count)
            .map(|index| {
                let name = FileName::new(&format!("{stem}-{index}.png")).expect("valid name");
                self.generate_content(name, 200)
            })
            .collect();
        self.put(
            host,
            files,
            Box::new(move |sim, receipts| {
                if receipts.is_some() {
                    return sim.count_succeeded("put of many files");
                }
                if sim.now < Time(0) + HEAL_AT {
                    let backoff = Duration::from_secs(1);
                    let host = sim.random_member();
                    sim.after(backoff, move |sim| {
                        if let Some(host) = host {
                            sim.put_matching(host, pattern, count);
                        }
                    });
                }
            }),
        );
    }

    /// Generates file content that differs from that of every other put.
    pub fn generate_content(&mut self, name: FileName, bytes: u64) -> FileContent {
        let mut content = Vec::with_capacity(bytes as usize);
        while (content.len() as u64) < bytes {
            let word = self.streams.workload.next_u64().to_le_bytes();
            let length = (bytes - content.len() as u64).min(8) as usize;
            content.extend_from_slice(&word[..length]);
            if content.len() >= 64 {
                // 64 random bytes make it unique, and zeros are cheaper for the rest.
                content.resize(bytes as usize, 0);
            }
        }
        FileContent::new(name, content)
    }
}
