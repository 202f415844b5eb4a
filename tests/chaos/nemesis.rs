//! Injects faults. The seed determines their kinds, targets and durations, but not how they
//! interleave with the nodes' threads.

use std::time::Duration;

use dlc_types::{Rng, Time};
use rustix::process::Signal;
use test_support::namespaces::{addr, set_filter, set_qdisc};
use test_support::{FreezeGuard, Process};

use crate::machines::{Machines, NODES, STORAGE_NODES, WORKERS};
use crate::run::{ChaosRun, FaultRecord, random_node};
use crate::{audit, resources};

/// The duration of a *storm*, a period of overlapping faults after which the cluster must recover.
const STORM: Duration = Duration::from_secs(60);
const ONSET_GAP: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(6)];
const FAULT_DURATION: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(15)];
const TICK: Duration = Duration::from_millis(100);
/// The nodes that keep running after the first third of a long run, because a restart would hide a
/// resource leak.
pub const LONG_LIVED: [usize; 2] = [STORAGE_NODES - 1, STORAGE_NODES];
/// The node whose runners fail without exiting during the whole second half of a run.
const FAULTY_FOR_GOOD: usize = NODES;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Kill,
    PowerLoss,
    Pause,
    FullDisk,
    FrozenDisk,
    Partition,
    OneWayLoss,
    SlowLink,
    ClockStep,
    RestartAll,
    KillWorkers,
    FaultyRunners,
}

impl Kind {
    pub const ALL: [Kind; 12] = [
        Kind::Kill,
        Kind::PowerLoss,
        Kind::Pause,
        Kind::FullDisk,
        Kind::FrozenDisk,
        Kind::Partition,
        Kind::OneWayLoss,
        Kind::SlowLink,
        Kind::ClockStep,
        Kind::RestartAll,
        Kind::KillWorkers,
        Kind::FaultyRunners,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Kind::Kill => "kill -9",
            Kind::PowerLoss => "power loss",
            Kind::Pause => "pause",
            Kind::FullDisk => "full disk",
            Kind::FrozenDisk => "frozen disk",
            Kind::Partition => "partition",
            Kind::OneWayLoss => "one-way loss",
            Kind::SlowLink => "slow link",
            Kind::ClockStep => "clock step",
            Kind::RestartAll => "restart of everything",
            Kind::KillWorkers => "loss of all workers",
            Kind::FaultyRunners => "faulty runners",
        }
    }

    fn restarts(self) -> bool {
        matches!(self, Kind::Kill | Kind::PowerLoss | Kind::RestartAll | Kind::KillWorkers)
    }

    /// Returns whether this fault affects a machine's process or disk. A machine has one such fault
    /// at a time: a process on a frozen disk cannot even be killed.
    pub fn is_exclusive(self) -> bool {
        self.restarts() || matches!(self, Kind::Pause | Kind::FullDisk | Kind::FrozenDisk)
    }
}

struct Fault {
    kind: Kind,
    nodes: Vec<usize>,
    /// The nftables rules that this fault adds, by the node whose arriving packets they drop.
    rules: Vec<(usize, String)>,
    freeze: Option<FreezeGuard>,
    started: Time,
    until: Time,
}

pub struct Nemesis<'a> {
    run: &'a ChaosRun,
    /// The faults in effect. Dropped before `machines`, so that no process is stuck on a frozen
    /// disk.
    active: Vec<Fault>,
    machines: Machines,
    rng: Rng,
    /// The kinds of fault that are left in this round. Each round has every kind once.
    deck: Vec<Kind>,
    sampler: resources::Sampler,
}

impl<'a> Nemesis<'a> {
    pub fn new(run: &'a ChaosRun, machines: Machines) -> Nemesis<'a> {
        let sampler = resources::Sampler::default();
        Nemesis { run, active: Vec::new(), machines, rng: run.rng(0), deck: Vec::new(), sampler }
    }

    /// Alternates between storms and recoveries. Returns with all faults healed.
    pub fn run(&mut self) {
        let end = Time(0) + self.run.duration;
        while self.run.now() < end && !self.run.has_failed() {
            let storm_end = end.min(self.run.now() + STORM);
            while self.run.now() < storm_end && !self.run.has_failed() {
                self.begin_fault();
                let gap = self.rng.duration_between(ONSET_GAP[0], ONSET_GAP[1]);
                self.wait_until(self.run.now() + gap);
            }
            self.heal_if(|_| true);
            let healed = self.run.now();
            audit::wait_for_recovery(self.run, || self.tick());
            audit::wait_for_progress(self.run, || self.tick());
            let seconds = self.run.now().since(healed).as_secs_f64();
            let faults = self.run.events().faults.len();
            println!("{} s: {faults} faults; recovered in {seconds:.1} s", healed.millis() / 1000);
        }
    }

    fn wait_until(&mut self, deadline: Time) {
        while self.run.now() < deadline {
            self.tick();
            std::thread::sleep(TICK);
        }
    }

    fn tick(&mut self) {
        let now = self.run.now();
        self.heal_if(|fault| fault.until <= now);
        self.check_processes();
        self.jam_runners();
        let is_full = |node| self.has_fault(node, |kind| kind == Kind::FullDisk);
        let nodes: Vec<usize> = (1..=NODES).filter(|node| !is_full(*node)).collect();
        self.sampler.poll(self.run, &mut self.machines, &nodes);
    }

    /// Jams the runners of the nodes with a faulty device, including the runners that these nodes
    /// have restarted since the last tick.
    fn jam_runners(&mut self) {
        let is_second_half = self.run.now() >= Time(0) + self.run.duration / 2;
        for node in 1..=NODES {
            let is_faulty_for_good = node == FAULTY_FOR_GOOD && is_second_half;
            if is_faulty_for_good || self.has_fault(node, |kind| kind == Kind::FaultyRunners) {
                self.machines.get(node).process.iter().for_each(Process::jam_runners);
            }
        }
    }

    /// Checks that no node has exited by itself, which no fault may cause (guarantee P13).
    pub fn check_processes(&mut self) {
        for node in 1..=NODES {
            let process = &mut self.machines.get(node).process;
            if let Some(status) =
                process.as_mut().and_then(|process| process.child.try_wait().ok()?)
            {
                *process = None;
                self.run.check("P13", Err(format!("n{node} ended by itself: {status}")));
            }
        }
    }

    fn has_fault(&self, node: usize, matches: impl Fn(Kind) -> bool) -> bool {
        self.active.iter().any(|fault| matches(fault.kind) && fault.nodes.contains(&node))
    }

    fn draw_kind(&mut self) -> Kind {
        if self.deck.is_empty() {
            self.deck = Kind::ALL.into();
        }
        self.deck.swap_remove(self.rng.below(self.deck.len() as u64) as usize)
    }

    /// Draws one node, which is often the coordinator, or up to three for some kinds of fault.
    fn draw_nodes(&mut self, kind: Kind) -> Vec<usize> {
        let mut nodes = vec![random_node(&mut self.rng)];
        let coordinator = self.run.events().coordinators.last().map(|(_, node)| *node);
        if self.rng.chance(35)
            && let Some(coordinator) = coordinator
        {
            nodes[0] = coordinator;
        }
        match kind {
            Kind::Partition | Kind::FaultyRunners => {
                nodes.extend([(); 2].map(|()| random_node(&mut self.rng)))
            }
            Kind::RestartAll => nodes.extend(1..=NODES),
            Kind::KillWorkers => nodes = WORKERS.collect(),
            _ => {}
        }
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    fn begin_fault(&mut self) {
        let kind = self.draw_kind();
        let nodes = self.draw_nodes(kind);
        let duration = self.rng.duration_between(FAULT_DURATION[0], FAULT_DURATION[1]);
        let rng = Rng::new(self.rng.next_u64());
        // A run that is too short to show a leak keeps all its faults.
        let spares = resources::steady_since(self.run).is_some_and(|at| self.run.now() >= at);
        if kind.restarts() && spares && nodes.iter().any(|node| LONG_LIVED.contains(node)) {
            return;
        }
        self.heal_if(|other| {
            (other.kind == kind || other.kind.is_exclusive() && kind.is_exclusive())
                && other.nodes.iter().any(|node| nodes.contains(node))
        });
        self.run.log(&format!("BEGIN {} on {nodes:?}", kind.name()));
        let started = self.run.now();
        let until = started + if kind == Kind::RestartAll { duration / 5 } else { duration };
        let mut fault = Fault { kind, nodes, rules: Vec::new(), freeze: None, started, until };
        self.inject(&mut fault, rng);
        let has_rules = !fault.rules.is_empty();
        self.active.push(fault);
        if has_rules {
            self.apply_rules();
        }
    }

    fn inject(&mut self, fault: &mut Fault, mut rng: Rng) {
        let node = fault.nodes[0];
        let machine = self.machines.get(node);
        match fault.kind {
            Kind::Kill => machine.kill(),
            Kind::PowerLoss => machine.power_off(),
            Kind::Pause => machine.signal(Signal::STOP),
            Kind::FullDisk => machine.fill_disk(),
            Kind::FrozenDisk => fault.freeze = Some(machine.disk.freeze()),
            Kind::Partition => fault.rules = partition_rules(&fault.nodes),
            Kind::OneWayLoss => fault.rules = one_way_rules(node, &mut rng),
            Kind::SlowLink => {
                let rate = ["256kbit", "1mbit", "10mbit"][rng.below(3) as usize];
                set_qdisc(node, &format!("tbf rate {rate} burst 16kb latency 400ms"));
            }
            Kind::ClockStep => {
                let seconds = [5, 3600, 400 * 86_400][rng.below(3) as usize];
                machine.set_clock(if rng.chance(50) { seconds } else { -seconds });
            }
            // Each tick jams the runners anew.
            Kind::FaultyRunners => {}
            Kind::RestartAll => self.machines.power_off_all(),
            Kind::KillWorkers => {
                self.machines.kill_workers();
                for worker in WORKERS.filter(|_| rng.chance(50)) {
                    self.machines.get(worker).erase();
                }
            }
        }
    }

    fn heal_if(&mut self, is_due: impl Fn(&Fault) -> bool) {
        let due: Vec<Fault> = self.active.extract_if(.., |fault| is_due(fault)).collect();
        due.into_iter().for_each(|fault| self.heal(fault));
    }

    fn heal(&mut self, Fault { kind, nodes, freeze, started, .. }: Fault) {
        let machine = self.machines.get(nodes[0]);
        match kind {
            Kind::Kill | Kind::PowerLoss => machine.start(),
            Kind::Pause => machine.signal(Signal::CONT),
            Kind::FullDisk => machine.disk.clear(),
            Kind::FrozenDisk => drop(freeze),
            Kind::Partition | Kind::OneWayLoss => self.apply_rules(),
            Kind::SlowLink => set_qdisc(nodes[0], "pfifo"),
            Kind::ClockStep => machine.set_clock(0),
            // A jammed runner stays jammed, and its node must replace it.
            Kind::FaultyRunners => {}
            Kind::RestartAll => self.machines.start_all(),
            Kind::KillWorkers => WORKERS.for_each(|worker| self.machines.get(worker).start()),
        }
        self.run.log(&format!("END {} on {nodes:?}", kind.name()));
        self.run.count(&format!("faults: {}", kind.name()));
        let record = FaultRecord { kind, nodes, started, ended: self.run.now() };
        self.run.events().faults.push(record);
    }

    fn apply_rules(&self) {
        for node in 1..=NODES {
            let rules = self.active.iter().flat_map(|fault| &fault.rules);
            let rules: Vec<&str> =
                rules.filter(|rule| rule.0 == node).map(|rule| &rule.1[..]).collect();
            set_filter(node, &rules.join("\n")).expect("nft accepts the rules");
        }
    }
}

fn drop_from(sender: usize, percent: u64) -> String {
    format!("ip saddr {} numgen random mod 101 <= {percent} drop", addr(sender).ip())
}

fn partition_rules(side: &[usize]) -> Vec<(usize, String)> {
    let links = (1..=NODES).flat_map(|to| (1..=NODES).map(move |from| (from, to)));
    let cut = links.filter(|(from, to)| side.contains(from) != side.contains(to));
    cut.map(|(from, to)| (to, drop_from(from, 100))).collect()
}

/// Drops some or all packets in one direction, between `node` and some of the others.
fn one_way_rules(node: usize, rng: &mut Rng) -> Vec<(usize, String)> {
    let percent = [30, 100][rng.below(2) as usize];
    let is_inbound = rng.chance(50);
    let others = (1..=NODES).filter(|other| *other != node && rng.chance(75));
    let rule = |other| match is_inbound {
        true => (node, drop_from(other, percent)),
        false => (other, drop_from(node, percent)),
    };
    others.map(rule).collect()
}
