//! A cluster of simulated machines, each a network namespace with a throttled link, simulated cores
//! and a real node. The client runs on the last machine.

use std::process::{Command, Stdio};

use dlc_messages::Counter;
use rayon::prelude::*;
use serde_json::Value;
use tempfile::TempDir;
use test_support::measurements::env_number;
use test_support::namespaces::{addr, command_in, set_qdisc, start, start_introducer};
use test_support::{Cluster, dlc_command, executable, in_new_session};

use crate::cores::{CORES, Cores, SHARE, Work};
use crate::stand_ins::{MODEL, Photographs, write_model};
use crate::timeline::Timeline;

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

/// A running cluster. Dropping it kills the processes and deletes their files.
pub struct Rig {
    cluster: Cluster,
    cores: Cores,
    machines: usize,
    /// The directory with all files of the cluster. It is in memory, because the simulated machines
    /// would otherwise contend for one disk.
    dir: TempDir,
}

impl Rig {
    /// Starts the cluster, and waits until it has all its voters and has loaded the model.
    pub fn start(hardware: Hardware) -> Rig {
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
        write_model(&cluster.models);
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
            let node = start(command, dir.path(), &name);
            (name, node)
        };
        // A node dies with the thread that spawned it, but Rayon's threads never exit.
        cluster.nodes = (1..=machines).into_par_iter().map(start_node).collect();
        cluster.wait_for_voters();
        let rig = Rig { cluster, cores, machines, dir };
        rig.warm_up();
        rig
    }

    /// Writes `count` photographs of this size below the share.
    pub fn photographs(&self, name: &str, count: usize, bytes: u64) -> Photographs {
        Photographs::write(self.dir.path().join(SHARE).join(name), count, bytes)
    }

    /// Publishes the model, and returns once every node has loaded and run it.
    fn warm_up(&self) {
        let count = 2 * CORES * self.machines;
        let photographs = self.photographs("warm", count, Photographs::BYTES_MIN);
        let before = self.counters();
        for _ in 0..WARM_UP_RUNS_MAX {
            self.infer(&photographs, &[]);
            if self.counters().growth(&before, Counter::Tasks).all(|tasks| tasks > 0) {
                return;
            }
        }
        panic!("some node has not run the model");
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

    /// Runs `infer` with these further arguments, until the job has ended without error rows.
    pub fn infer(&self, photographs: &Photographs, options: &[&str]) -> Timeline {
        let needed = Work::for_photographs(photographs.count, photographs.bytes);
        let dataset = photographs.dir.to_string_lossy();
        Timeline::record(&self.cores, needed, || {
            let job = self.run(&[&["infer", MODEL, &dataset], options].concat());
            let mut wait = self.client(&["wait", &job["job"].to_string()]);
            wait.stdout(Stdio::null());
            wait
        })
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
