//! A cluster of simulated machines, each a network namespace with a throttled link, simulated cores
//! and a real node. The client runs on the last machine.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use dlc_protocol::Counter;
use rayon::prelude::*;
use serde_json::Value;
use tempfile::TempDir;
use test_support::measurements::env_number;
use test_support::namespaces::{addr, command_in, set_qdisc, start, start_introducer};
use test_support::{Cluster, dlc_command, executable, in_new_session};

use crate::cores::{CORES, Cores, SHARE, Work};
use crate::recovery::Recovery;
use crate::stand_ins::{Photographs, write_models};
use crate::timeline::Timeline;

/// The batch size of `infer`: the largest task that `classify` gives to a node.
pub const BATCH: usize = 4 * CORES;
const WARM_UP_RUNS_MAX: usize = 10;

/// The hardware to simulate.
#[derive(Clone, Copy)]
pub struct Hardware {
    pub machines: usize,
    /// The rate of each link in each direction, in Gbit/s.
    pub gigabits: f64,
    /// Cores and links are this many times slower than stated, so that two real cores suffice. The
    /// product's own timers are not slowed. `SLOWDOWN` overrides it.
    pub slowdown: f64,
}

/// A finished `classify`.
pub struct Classified {
    /// The rows of `--json`, with all labels of each ranking.
    pub rows: Vec<Value>,
    pub timeline: Timeline,
}

/// A running cluster. Dropping it kills the processes and deletes their files.
pub struct Rig {
    cluster: Cluster,
    cores: Cores,
    machines: usize,
    /// In memory: real machines have a disk each, but these would contend for one.
    dir: TempDir,
}

impl Rig {
    /// Starts the cluster, and waits until it has all its members and voters.
    pub fn start(hardware: Hardware) -> Rig {
        Rig::start_with(hardware, |_| {})
    }

    /// Like [`Rig::start`], but `configure` can change the command of each node.
    pub fn start_with(hardware: Hardware, configure: impl Fn(&mut Command) + Sync) -> Rig {
        let Hardware { machines, gigabits, .. } = hardware;
        let slowdown = env_number("SLOWDOWN", hardware.slowdown);
        let speed = match slowdown {
            1.0 => "at real speed".into(),
            _ => format!("cores and links slowed {slowdown:.2} times, results in simulated time"),
        };
        println!("  {machines} x {CORES} cores, {gigabits} Gbit/s, {speed}");
        let dir = tempfile::tempdir_in("/dev/shm").expect("create a temporary directory");
        let cores = Cores::new(machines, slowdown);
        let mut cluster = Cluster {
            dir: dir.path().into(),
            introducer: start_introducer(dir.path()),
            nodes: Default::default(),
            models: dir.path().join("models"),
        };
        write_models(&cluster.models);
        std::fs::create_dir(dir.path().join(SHARE)).expect("create the share");
        let megabits = 1000.0 * gigabits / slowdown;
        let start_node = |machine| {
            set_qdisc(machine, &format!("tbf rate {megabits:.0}mbit burst 512kb latency 20ms"));
            let name = node_name(machine);
            let mut command = command_in(machine, executable("node"));
            command.args(["--join", "--name", &name, "--listen", &addr(machine).to_string()]);
            command.args(["--introducer", &cluster.introducer.addr.to_string()]);
            command.arg("--models").arg(&cluster.models);
            command.arg("--share").arg(dir.path().join(SHARE));
            cores.attach(&mut command, machine);
            configure(&mut command);
            let node = start(command, dir.path(), &name);
            (name, node)
        };
        // A node dies with the thread that spawned it, but Rayon's threads never exit.
        cluster.nodes = (1..=machines).into_par_iter().map(start_node).collect();
        cluster.wait_for_voters();
        Rig { cluster, cores, machines, dir }
    }

    /// Writes `count` photographs of this size, below the share if `name` begins with it.
    pub fn photographs(&self, name: &str, count: usize, bytes: u64) -> Photographs {
        Photographs::write(self.dir.path().join(name), count, bytes)
    }

    /// Publishes `model`, and returns once every node has loaded and run it.
    pub fn warm_up(&self, model: &str) {
        let count = 2 * CORES * self.machines;
        let photographs = self.photographs(&format!("warm-{model}"), count, Photographs::BYTES_MIN);
        let before = self.counters();
        for _ in 0..WARM_UP_RUNS_MAX {
            self.classify(model, &photographs);
            if self.counters().growth(&before, Counter::Tasks).all(|tasks| tasks > 0) {
                return;
            }
        }
        panic!("some node has not run {model}");
    }

    /// Builds a `dlc --json` command that runs on the client's machine, against the node there.
    fn client(&self, arguments: &[&str]) -> Command {
        let template = dlc_command(addr(self.machines), self.dir.path(), &["--json"]);
        let mut command = command_in(self.machines, template.get_program());
        command.args(template.get_args()).args(arguments).stdin(Stdio::null());
        command.env("XDG_CACHE_HOME", self.dir.path()).env("XDG_DATA_HOME", self.dir.path());
        in_new_session(&mut command);
        self.cores.attach(&mut command, self.machines);
        command
    }

    /// Runs a command of the client, and returns what it prints.
    fn run(&self, arguments: &[&str]) -> Value {
        let output = self.client(arguments).output().expect("start dlc");
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        serde_json::from_slice(&output.stdout).expect("the output is JSON")
    }

    /// Runs `classify` with an empty result cache, and checks that each photograph gets a label.
    pub fn classify(&self, model: &str, photographs: &Photographs) -> Classified {
        let scratch = tempfile::tempdir_in(&self.dir).expect("create a temporary directory");
        let table = scratch.path().join("table.jsonl");
        let mut command = self.client(&["classify", "--top", "5", "--model", model]);
        command.arg(&photographs.dir).env("XDG_CACHE_HOME", scratch.path());
        command.stdout(File::create(&table).expect("create the table"));
        command.stderr(File::create(self.dir.path().join("client.log")).expect("create the log"));
        let needed = Work::for_photographs(photographs.count, photographs.bytes);
        let timeline = Timeline::record(&self.cores, needed, || command);
        let rows = read_rows(&table);
        assert_eq!(rows.iter().filter(|row| row["label"].is_string()).count(), photographs.count);
        Classified { rows, timeline }
    }

    /// Stores the photographs in SDFS, for [`Rig::infer`].
    pub fn upload(&self, photographs: &Photographs) {
        let dataset = photographs.dir.join("photo.jpg");
        self.run(&["upload_data", &dataset.to_string_lossy(), &photographs.count.to_string()]);
    }

    /// Runs `infer` on `dataset`, which holds the photographs. It returns when the job has ended.
    pub fn infer(&self, model: &str, dataset: &str, photographs: &Photographs) -> Timeline {
        self.infer_in_batches(model, dataset, photographs, Some(BATCH))
    }

    /// Like [`Rig::infer`]. Without a `batch`, the scheduler chooses the size.
    pub fn infer_in_batches(
        &self,
        model: &str,
        dataset: &str,
        photographs: &Photographs,
        batch: Option<usize>,
    ) -> Timeline {
        let needed = Work::for_photographs(photographs.count, photographs.bytes);
        let batch = batch.map(|batch| batch.to_string());
        let arguments: Vec<&str> =
            ["infer", model, dataset].into_iter().chain(batch.as_deref()).collect();
        Timeline::record(&self.cores, needed, || {
            let job = self.run(&arguments);
            let mut wait = self.client(&["wait", &job["job"].to_string()]);
            wait.stdout(Stdio::null());
            wait
        })
    }

    /// Submits `jobs` jobs with these arguments of `infer`, and kills the coordinator meanwhile.
    pub fn kill_coordinator_during(mut self, jobs: usize, arguments: &[&str]) -> Recovery {
        for _ in 0..jobs {
            self.run(&[&["infer"], arguments].concat());
        }
        let coordinator = self.cluster.wait_for_coordinator(&node_name(1));
        let observer = (1..=self.machines).find(|number| node_name(*number) != coordinator);
        let observer = addr(observer.expect("another machine"));
        Recovery::measure(observer, || self.cluster.kill(&coordinator))
    }

    /// Returns the bytes that the client's machine has sent, to others and to itself.
    pub fn client_machine_bytes(&self) -> f64 {
        let files =
            ["lo", "eth0"].map(|device| format!("/sys/class/net/{device}/statistics/tx_bytes"));
        let output = command_in(self.machines, "cat").args(files).output().expect("start cat");
        let text = String::from_utf8(output.stdout).expect("two numbers");
        text.lines().map(|line| line.parse::<f64>().expect("a number")).sum()
    }

    /// Returns the current counters of all nodes.
    pub fn counters(&self) -> Counters {
        let of_node = |machine| self.cluster.json(&node_name(machine), &["stats"]);
        Counters((1..=self.machines).map(of_node).collect())
    }
}

/// The output of `stats` on each node.
pub struct Counters(Vec<Value>);

impl Counters {
    /// Returns by how much `counter` has grown on each node.
    fn growth(&self, earlier: &Counters, counter: Counter) -> impl Iterator<Item = u64> {
        let value = move |stats: &Value| stats[counter.name()].as_u64().expect("a counter");
        self.0.iter().zip(&earlier.0).map(move |(now, earlier)| value(now) - value(earlier))
    }

    /// Returns by how much `counter` has grown on all nodes together.
    pub fn since(&self, earlier: &Counters, counter: Counter) -> f64 {
        self.growth(earlier, counter).sum::<u64>() as f64
    }
}

fn node_name(machine: usize) -> String {
    format!("n{machine}")
}

fn read_rows(table: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(table).expect("read the table");
    text.lines().map(|line| serde_json::from_str(line).expect("a row is JSON")).collect()
}
