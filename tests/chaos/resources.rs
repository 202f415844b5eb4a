//! Samples each node's memory, descriptors, threads and disk use, and checks that none keeps
//! growing.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use dlc_types::Time;

use crate::machines::Machines;
use crate::nemesis::LONG_LIVED;
use crate::run::ChaosRun;

const SAMPLE_PERIOD: Duration = Duration::from_secs(2);
/// The shortest run that is checked for leaks. A shorter run is still warming up when it ends.
const DURATION_MIN: Duration = Duration::from_secs(600);
/// A resource may grow by this factor, plus its [`Resource::slack`].
const GROWTH_MAX: f64 = 1.25;

pub struct Resource {
    pub name: &'static str,
    /// How much the median use of this resource may vary without a leak.
    slack: f64,
}

pub const RESOURCES: [Resource; 4] = [
    Resource { name: "anonymous memory (MiB)", slack: 8.0 },
    Resource { name: "file descriptors", slack: 10.0 },
    Resource { name: "threads", slack: 5.0 },
    Resource { name: "disk use (MiB)", slack: 20.0 },
];

pub struct Sample {
    pub at: Time,
    pub node: usize,
    /// The use of each resource, in the order of [`RESOURCES`].
    pub values: [f64; 4],
}

#[derive(Default)]
pub struct Sampler {
    next: Time,
}

impl Sampler {
    /// Samples each of `nodes` that is running, at most once per [`SAMPLE_PERIOD`].
    pub fn poll(&mut self, run: &ChaosRun, machines: &mut Machines, nodes: &[usize]) {
        let at = run.now();
        if at < self.next {
            return;
        }
        self.next = at + SAMPLE_PERIOD;
        for &node in nodes {
            let machine = machines.get(node);
            let pid = machine.process.as_ref().map(|process| process.child.id());
            let values = pid.and_then(|pid| measure(pid, &machine.disk.path()));
            run.events().samples.extend(values.map(|values| Sample { at, node, values }));
        }
    }
}

fn measure(pid: u32, disk: &Path) -> Option<[f64; 4]> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = |name: &str| -> Option<f64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse().ok()
    };
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
    let disk = rustix::fs::statvfs(disk).ok()?;
    let used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize;
    let memory = (field("RssAnon:")? + field("VmSwap:")?) / 1024.0;
    Some([memory, descriptors as f64, field("Threads:")?, used as f64 / f64::from(1 << 20)])
}

/// Returns the time from which the long-lived nodes keep running, unless the run is too short.
pub fn steady_since(run: &ChaosRun) -> Option<Time> {
    (run.duration >= DURATION_MIN).then(|| Time(0) + run.duration / 3)
}

/// Checks the nodes in [`LONG_LIVED`] for leaks, by comparing their median use of each resource in
/// the second and last quarters of the time since [`steady_since`].
pub fn check_growth(run: &ChaosRun) {
    let Some(start) = steady_since(run) else { return };
    let quarter = (Time(0) + run.duration).since(start) / 4;
    for node in LONG_LIVED {
        for (index, Resource { name, slack }) in RESOURCES.iter().enumerate() {
            let early = median(run, node, index, start + quarter..start + quarter * 2);
            let late = median(run, node, index, start + quarter * 3..start + quarter * 4);
            let growth = format!("n{node}, {name}: from {early:.0} to {late:.0}");
            println!("{growth}");
            let is_bounded = late <= early * GROWTH_MAX + slack;
            run.check("bounds", is_bounded.then_some(()).ok_or(growth));
        }
    }
}

fn median(run: &ChaosRun, node: usize, resource: usize, period: Range<Time>) -> f64 {
    let events = run.events();
    let samples =
        events.samples.iter().filter(|sample| sample.node == node && period.contains(&sample.at));
    test_support::measurements::median(samples.map(|sample| sample.values[resource]).collect())
}
