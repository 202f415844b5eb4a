//! Generates a seed's plan: 60 virtual seconds with 1 to 9 nodes, at least 100 client commands and
//! at least 5 faults. `clients` and `transfers` execute the commands, and `faults` the faults.

use std::time::Duration;

use dlc_protocol::scheduler::JobControl;
use dlc_protocol::types::{FileName, Rng, Time};

use crate::clients::Content;
use crate::cluster::Sim;
use crate::controls;
use crate::faults::Fault;
use crate::network::HostId;

/// When clients start. The cluster has formed by then.
pub const OPERATIONS_FROM: Duration = Duration::from_secs(8);
/// When all faults are healed.
pub const HEAL_AT: Duration = Duration::from_secs(42);
/// Minimum duration of a run.
pub const END: Duration = Duration::from_secs(60);
/// The cluster must have converged by then.
pub const DEADLINE: Duration = Duration::from_secs(110);
/// Event budget of a run: a constant part, and a part per node. Few seeds use even half of it, so
/// exceeding it indicates a livelock or a message storm.
pub const EVENTS_MAX: (u64, u64) = (20_000, 7_000);
/// The number of files that clients put, get and delete.
const FILES: u64 = 8;

/// A client command. The first field of `Put`, `Get`, `Delete` and `List` selects the file.
#[derive(Clone, Debug)]
pub enum Operation {
    /// The second field is the file size in bytes.
    Put(u64, u64),
    /// The second field is the number of versions.
    Get(u64, u64),
    Delete(u64),
    /// `keep-versions`
    Keep(u64),
    /// `ls`
    List(u64),
    /// Uploads this many files of a dataset at once.
    Upload(String, u64),
    /// Submits a job on a dataset, with a batch size and a weight.
    Infer(String, u32, u32),
    /// `pause`, `resume`, `cancel` or `weight` for one of the submitted jobs.
    Control(u64, JobControl),
    JobInfo,
    JobStats,
    /// Classifies this many images. The client crashes after polling for rows this many times.
    Classify(u64, u64),
}

/// Everything that is generated from the seed before a run.
pub struct Plan {
    /// Includes the node that may join late.
    pub nodes: usize,
    pub introducers: usize,
    /// When each node starts.
    pub starts: Vec<Duration>,
    pub operations: Vec<(Duration, Operation)>,
    pub faults: Vec<(Duration, Fault)>,
    /// Minimum inference time per image on the fastest machine.
    pub service: Duration,
    /// Multiplier for the sync latency of all disks.
    pub disk_slowness: u32,
    /// The step at which three nodes crash; see `steps`.
    pub deaths_at: Option<u64>,
}

fn file_name(number: u64) -> FileName {
    FileName::new(&format!("dir/file {number}.bin")).expect("valid name")
}

fn operation(random: &mut Rng) -> Operation {
    let file = random.below(FILES);
    match random.below(100) {
        0..30 => {
            let bytes = match random.below(10) {
                0 => random.below(2),
                // Some of these are large enough for chain replication.
                1 => 100_000 + random.below(2_000_000),
                _ => random.below(8_000),
            };
            Operation::Put(file, bytes)
        }
        30..62 => Operation::Get(file, 1),
        62..68 => Operation::Get(file, 1 + random.below(4)),
        68..76 => Operation::Delete(file),
        76..84 => Operation::List(file),
        84..92 => Operation::JobInfo,
        _ => Operation::JobStats,
    }
}

impl Plan {
    pub fn draw(random: &mut Rng, faults: &mut Rng) -> Plan {
        let nodes = 1 + random.below(9) as usize;
        let introducers = 1 + random.below(2) as usize;
        let mut starts: Vec<Duration> =
            (0..nodes).map(|_| random.span(Duration::ZERO, Duration::from_secs(4))).collect();
        // Sometimes the last node joins late.
        if nodes > 1 && random.chance(40) {
            starts[nodes - 1] = random.span(Duration::from_secs(12), Duration::from_secs(35));
        }
        let mut operations = Vec::new();
        for _ in 0..100 + random.below(40) {
            operations.push((random.span(OPERATIONS_FROM, HEAL_AT), operation(random)));
        }
        let sets = 1 + random.below(2);
        for set in 0..sets {
            let at = random.span(OPERATIONS_FROM, Duration::from_secs(11));
            let files = 20 + random.below(60);
            operations.push((at, Operation::Upload(format!("set{set}.png"), files)));
            for _ in 0..1 + random.below(2) {
                let at = random.span(Duration::from_secs(12), Duration::from_secs(38));
                let batch = match random.below(8) {
                    0 => 64,
                    drawn => drawn as u32,
                };
                let weight = 1 + random.below(3) as u32;
                operations.push((at, Operation::Infer(format!("set{set}.png"), batch, weight)));
            }
        }
        if random.chance(25) {
            let at = random.span(OPERATIONS_FROM, HEAL_AT);
            operations.push((at, Operation::Keep(1 + random.below(4))));
        }
        for _ in 0..random.below(8) {
            let at = random.span(Duration::from_secs(13), HEAL_AT);
            operations.push((at, Operation::Control(random.below(8), controls::draw(random))));
        }
        // The scheduler's unit tests cover slower machines.
        let service = match random.below(8) {
            0 => Duration::from_micros(100),
            _ => Duration::from_millis(1 + random.below(150.min(30 * nodes as u64))),
        };
        let faults = Fault::draw(faults, nodes, introducers);
        operations.extend(Plan::leader_bursts(random, &faults));
        if random.chance(30) {
            for _ in 0..1 + random.below(3) {
                let at = random.span(Duration::from_secs(11), HEAL_AT);
                let life = if random.chance(30) { random.below(10) } else { 1_000 };
                operations.push((at, Operation::Classify(1 + random.below(30), life)));
            }
        }
        operations.sort_by_key(|(at, _)| *at);
        let disk_slowness = [1, 1, 1, 5, 30][random.below(5) as usize];
        Plan {
            nodes,
            introducers,
            starts,
            operations,
            faults,
            service,
            disk_slowness,
            deaths_at: None,
        }
    }

    /// Generates bursts of puts and gets on one file while a deposed leader may still believe that
    /// it is the leader, to provoke stale reads.
    fn leader_bursts(random: &mut Rng, faults: &[(Duration, Fault)]) -> Vec<(Duration, Operation)> {
        let mut operations = Vec::new();
        for (at, fault) in faults {
            if !matches!(fault, Fault::IsolateLeader(_) | Fault::PauseLeader(_) | Fault::Deaf(..)) {
                continue;
            }
            let file = random.below(FILES);
            for _ in 0..8 {
                let put = random.span(Duration::ZERO, Duration::from_secs(4));
                operations.push((*at + put, Operation::Put(file, 100)));
                for _ in 0..3 {
                    let get = random.span(Duration::ZERO, Duration::from_secs(5));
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
        for id in self.nodes..self.hosts.len() {
            self.after(Duration::from_millis(10), move |sim| sim.start(id));
        }
        for (id, at) in self.plan.starts.clone().into_iter().enumerate() {
            self.after(at, move |sim| sim.start(id));
        }
        for model in ["lenet", "resnet50"] {
            self.after(Duration::from_secs(7), move |sim| sim.publish_model(model));
        }
        for (at, operation) in self.plan.operations.clone() {
            self.after(at, move |sim| sim.operate(operation));
        }
        for (at, fault) in self.plan.faults.clone() {
            self.after(at, move |sim| sim.inject(fault));
        }
        self.after(OPERATIONS_FROM - Duration::from_secs(6), Sim::watch_health);
        self.after(HEAL_AT, Sim::heal);
        // Repeated, because an earlier `pause` may take effect late.
        for seconds in [1, 5, 15, 40] {
            self.after(HEAL_AT + Duration::from_secs(seconds), Sim::resume_all);
        }
        self.after(END.saturating_sub(Duration::from_secs(8)), Sim::wait_for_convergence);
    }

    /// Sends a client command to a random member.
    pub fn operate(&mut self, operation: Operation) {
        let Some(host) = self.some_member() else {
            return;
        };
        self.trace.story(self.now, "client", || format!("at node-{host}: {operation:?}"));
        match operation {
            Operation::Put(number, bytes) => {
                let content = self.content(file_name(number), bytes);
                self.begin("put");
                self.put(
                    host,
                    vec![content],
                    Box::new(|sim, receipts| {
                        if receipts.is_some() {
                            sim.succeed("put");
                        }
                    }),
                );
            }
            Operation::Get(number, newest) => {
                self.begin("get");
                self.get(host, file_name(number), newest, |sim, done| {
                    if done {
                        sim.succeed("get");
                    }
                });
            }
            Operation::Delete(number) => self.delete(host, file_name(number)),
            Operation::Keep(newest) => self.keep_versions(host, newest),
            Operation::List(number) => self.list(host, file_name(number)),
            Operation::Upload(dataset, count) => self.upload_data(host, dataset, count),
            Operation::Infer(dataset, batch, weight) => {
                let model = if batch % 2 == 0 { "lenet" } else { "resnet50" };
                self.infer(host, model, dataset, batch, weight);
            }
            Operation::Control(pick, control) => self.control(host, pick, control),
            Operation::JobInfo => self.job_info(host),
            Operation::JobStats => self.job_stats(host),
            Operation::Classify(count, life) => self.classify(host, count, life),
        }
    }

    fn upload_data(&mut self, host: HostId, dataset: String, count: u64) {
        self.begin("upload_data");
        let stem = dataset.trim_end_matches(".png").to_string();
        let files = (0..count)
            .map(|number| {
                let name = FileName::new(&format!("{stem}-{number}.png")).expect("valid name");
                self.content(name, 200)
            })
            .collect();
        self.put(
            host,
            files,
            Box::new(move |sim, receipts| {
                if receipts.is_some() {
                    return sim.succeed("upload_data");
                }
                if sim.now < Time(0) + HEAL_AT {
                    let pause = Duration::from_secs(1);
                    let host = sim.some_member();
                    sim.after(pause, move |sim| {
                        if let Some(host) = host {
                            sim.upload_data(host, dataset, count);
                        }
                    });
                }
            }),
        );
    }

    /// Generates file content that differs from that of every other put.
    pub fn content(&mut self, name: FileName, bytes: u64) -> Content {
        let mut content = Vec::with_capacity(bytes as usize);
        while (content.len() as u64) < bytes {
            let word = self.streams.workload.next_u64().to_le_bytes();
            let room = (bytes - content.len() as u64).min(8) as usize;
            content.extend_from_slice(&word[..room]);
            if content.len() >= 64 {
                // 64 random bytes make it unique, and zeros are cheaper for the rest.
                content.resize(bytes as usize, 0);
            }
        }
        Content::new(name, content)
    }
}
