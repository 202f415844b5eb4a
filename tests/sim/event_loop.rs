//! The discrete-event loop: virtual time and the event queue.
//!
//! Events are ordered by time, then by scheduling order. Delays are random, so each seed explores a
//! different interleaving. The handlers are in `host`, `connections`, `node_io`, `clients` and
//! `faults`.
//!
//! An event may be bound to one boot of a process (from a start to the next crash). It is then
//! dropped once that process has exited, and deferred while the process is paused. Network, client
//! and kernel events are not bound to a process.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use dlc_node::io::NodeEvent;
use dlc_types::{NodeId, Rng, Time};

use crate::availability::HealthSamples;
use crate::clients::Clients;
use crate::connections::Connections;
use crate::endpoints::Endpoints;
use crate::host::{Host, PingInput};
use crate::invariants::{InvariantChecker, Violation};
use crate::long_inputs::LongInputs;
use crate::model_loads::ModelLoads;
use crate::network::{HostId, Network};
use crate::node_io::Devices;
use crate::parts::Parts;
use crate::poison::Poison;
use crate::runners::DeviceScript;
use crate::shares::Shares;
use crate::trace::Trace;
use crate::workload::{EVENTS_MAX, Plan};

/// The payload of an event. Frequent actions have their own variant, which is cheaper than `Call`.
pub enum Action {
    /// The ping thread's timer fires.
    WakePing,
    /// The node thread's timer fires.
    WakeNode,
    /// An input for the ping thread.
    Ping(Box<PingInput>),
    /// An input for the node thread.
    Node(Box<NodeEvent>),
    /// The node thread picks up the latest membership view.
    ViewReady,
    /// A datagram arrives from the given host.
    Datagram(HostId, Arc<[u8]>),
    /// The first buffered message of this control connection may be due.
    Deliver(u64),
    Call(Box<dyn FnOnce(&mut Sim)>),
}

/// Identifies one run of a process: its host and that host's boot count.
pub type BootId = (HostId, u32);

struct Event {
    at: Time,
    sequence: u64,
    boot: Option<BootId>,
    action: Action,
}

impl PartialEq for Event {
    fn eq(&self, other: &Event) -> bool {
        self.sequence == other.sequence
    }
}
impl Eq for Event {}
impl PartialOrd for Event {
    fn partial_cmp(&self, other: &Event) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Event {
    fn cmp(&self, other: &Event) -> std::cmp::Ordering {
        (self.at, self.sequence).cmp(&(other.at, other.sequence))
    }
}

/// Independent random streams, so that an extra draw in one component does not perturb the others.
pub struct RngStreams {
    /// The stream for delays between threads, and for the order of event sources.
    pub channels: Rng,
    /// The stream for the seeds of state machines, and for clock drift.
    pub processes: Rng,
    /// The stream for disk and inference latencies, and for which writes survive a crash.
    pub devices: Rng,
    pub workload: Rng,
    pub faults: Rng,
}

impl RngStreams {
    fn new(seed: u64) -> RngStreams {
        let mut root = Rng::new(seed);
        let mut stream = || Rng::new(root.next_u64());
        RngStreams {
            channels: stream(),
            processes: stream(),
            devices: stream(),
            workload: stream(),
            faults: stream(),
        }
    }
}

/// A simulated cluster with its network, clients and invariant checker.
pub struct Sim {
    pub now: Time,
    queue: BinaryHeap<Reverse<Event>>,
    /// The number of events scheduled so far, which orders events that have the same time.
    scheduled: u64,
    pub handled: u64,
    /// The nodes, followed by the introducers.
    pub hosts: Vec<Host>,
    pub node_count: usize,
    by_addr: BTreeMap<SocketAddr, HostId>,
    pub network: Network,
    pub connections: Connections,
    pub devices: Devices,
    pub shares: Shares,
    pub parts: Parts,
    pub poison: Poison,
    pub long_inputs: LongInputs,
    pub endpoints: Endpoints,
    pub model_loads: ModelLoads,
    pub faulty_devices: DeviceScript,
    pub clients: Clients,
    pub plan: Plan,
    pub streams: RngStreams,
    pub trace: Trace,
    pub checker: InvariantChecker,
    pub availability: HealthSamples,
    /// Scenario steps counted so far; see `crash_points`.
    pub steps: u64,
    /// The first violation.
    pub violation: Option<Violation>,
    /// Whether the run is over. Set on convergence, or by a scripted scenario.
    pub finished: bool,
}

impl Sim {
    /// Creates the cluster for `seed`. With a `step`, the random plan is replaced by the scenario
    /// in `crash_points`, and three nodes crash at that step.
    pub fn new(seed: u64, step: Option<u64>, verbose: bool) -> Sim {
        Sim::with_plan(seed, verbose, |plan| {
            if step.is_some() {
                crate::crash_points::apply_scenario(plan);
                plan.crash_step = step;
            }
        })
    }

    /// Creates the cluster for `seed`, after `edit` has changed its random plan.
    pub fn with_plan(seed: u64, verbose: bool, edit: impl FnOnce(&mut Plan)) -> Sim {
        let mut streams = RngStreams::new(seed);
        let mut plan = Plan::generate(&mut streams.workload, &mut streams.faults);
        edit(&mut plan);
        let count = plan.node_count + plan.introducer_count;
        let mut hosts = Vec::new();
        let mut by_addr = BTreeMap::new();
        for id in 0..count {
            // Introducers are colocated with the first nodes. For every third seed, pairs of nodes
            // share a machine.
            let index = id.checked_sub(plan.node_count).unwrap_or(id);
            let machine = if seed.is_multiple_of(3) { index / 2 } else { index } as u8 + 1;
            let addr = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, machine), 7000 + id as u16).into();
            let name = NodeId::new(&format!("node-{id}")).expect("valid name");
            hosts.push(Host::new(name, addr, &mut streams.devices));
            by_addr.insert(addr, id);
        }
        let network = Network::new(count, Rng::new(streams.processes.next_u64()));
        Sim {
            now: Time(0),
            queue: BinaryHeap::new(),
            scheduled: 0,
            handled: 0,
            hosts,
            node_count: plan.node_count,
            by_addr,
            network,
            connections: Connections::default(),
            devices: Devices::default(),
            shares: Shares::default(),
            parts: Parts::new(seed),
            poison: Poison::for_seed(seed),
            long_inputs: LongInputs::for_seed(seed),
            endpoints: Endpoints::default(),
            model_loads: ModelLoads::for_seed(seed),
            faulty_devices: |_, _| false,
            clients: Clients::default(),
            checker: InvariantChecker::new(plan.node_count),
            plan,
            streams,
            trace: Trace::new(verbose),
            availability: HealthSamples::default(),
            steps: 0,
            violation: None,
            finished: false,
        }
    }

    pub fn host_at(&self, addr: SocketAddr) -> Option<HostId> {
        self.by_addr.get(&addr).copied()
    }

    pub fn introducer_addrs(&self) -> Vec<SocketAddr> {
        self.hosts[self.node_count..].iter().map(|host| host.addr).collect()
    }

    /// Schedules an event, optionally bound to one boot of a process.
    pub fn schedule(&mut self, at: Time, boot: Option<BootId>, action: Action) {
        self.scheduled += 1;
        self.queue.push(Reverse(Event {
            at: at.max(self.now),
            sequence: self.scheduled,
            boot,
            action,
        }));
    }

    /// Schedules a callback that is not bound to a process.
    pub fn after(&mut self, delay: Duration, call: impl FnOnce(&mut Sim) + 'static) {
        self.schedule(self.now + delay, None, Action::Call(Box::new(call)));
    }

    /// Schedules a callback that is bound to one boot of a process.
    pub fn after_in_process(
        &mut self,
        delay: Duration,
        boot: BootId,
        call: impl FnOnce(&mut Sim) + 'static,
    ) {
        self.schedule(self.now + delay, Some(boot), Action::Call(Box::new(call)));
    }

    /// Samples the latency of a message between two threads: usually short, rarely up to 20 ms.
    pub fn channel_delay(&mut self) -> Duration {
        let rng = &mut self.streams.channels;
        let max_delay = match rng.below(200) {
            0 => Duration::from_millis(20),
            1..=5 => Duration::from_millis(2),
            _ => Duration::from_micros(150),
        };
        rng.duration_between(Duration::from_micros(5), max_delay)
    }

    /// Records a violation. Only the first one is kept.
    pub fn report_violation(&mut self, invariant: &'static str, message: String) {
        if self.violation.is_none() {
            self.trace.cluster_event(self.now, "VIOLATION", || format!("{invariant}: {message}"));
            self.violation = Some(Violation { at: self.now, invariant, message });
        }
    }

    /// Runs until the cluster has converged, or until the first violation.
    pub fn run(&mut self) {
        let events_max = EVENTS_MAX.0 + EVENTS_MAX.1 * self.node_count as u64;
        while !self.finished && self.violation.is_none() {
            let Some(Reverse(event)) = self.queue.pop() else {
                self.report_violation("simulator", "the event queue is empty".into());
                return;
            };
            self.now = event.at;
            self.handled += 1;
            if self.handled > events_max {
                let message = format!("more than {events_max} events: livelock or message storm");
                self.report_violation("bounds", message);
                return;
            }
            self.count_step();
            match event.boot {
                None => self.dispatch(None, event.action),
                Some(boot) => self.dispatch_to_process(boot, event.action),
            }
        }
    }

    /// Dispatches an action to its process. Drops it if the process has exited, and defers it while
    /// the process is paused.
    fn dispatch_to_process(&mut self, boot: BootId, action: Action) {
        let host = &mut self.hosts[boot.0];
        if host.boot_count != boot.1 || !host.is_running() {
            return;
        }
        if host.is_paused() {
            host.defer(action);
            return;
        }
        self.dispatch(Some(boot), action);
    }

    fn dispatch(&mut self, boot: Option<BootId>, action: Action) {
        let host = boot.map_or(usize::MAX, |boot| boot.0);
        match action {
            Action::WakePing => self.wake_ping(host),
            Action::WakeNode => self.wake_node(host),
            Action::Ping(input) => self.handle_ping(host, *input),
            Action::Node(input) => self.handle_node(host, *input),
            Action::ViewReady => self.handle_view(host),
            Action::Datagram(from, bytes) => self.handle_datagram(host, from, &bytes),
            Action::Deliver(connection) => self.deliver(connection),
            Action::Call(call) => call(self),
        }
    }

    /// Handles the events that were deferred during a pause, then fires the process's timers.
    pub fn replay_deferred(&mut self, boot: BootId) {
        loop {
            let host = &mut self.hosts[boot.0];
            if host.boot_count != boot.1 || !host.is_running() || host.is_paused() {
                return;
            }
            let Some(action) = host.pop_deferred() else {
                break;
            };
            self.dispatch(Some(boot), action);
        }
        let delay = self.channel_delay();
        let at = self.now + delay;
        if boot.0 < self.node_count {
            self.schedule(at, Some(boot), Action::WakePing);
            self.schedule(at, Some(boot), Action::WakeNode);
        }
    }
}
