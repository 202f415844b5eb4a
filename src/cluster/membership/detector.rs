//! The failure detector: schedules pings, indirect probes and TCP probes, and decides when a probe
//! has failed.
//!
//! The caller chooses the targets and helpers from the ring (`suspicion`, `probing`) and acts on
//! failed probes (`suspicion`).
//!
//! A *probe* is a series of pings that ends in an ack or a failure. There are two kinds:
//!
//! - A *periodic* probe targets a monitored member, one of this node's ring successors. If no ack
//!   arrives within the probe window, directly or through a helper, this node accuses the target.
//! - An *indirect* probe runs on behalf of another member. It starts immediately and uses no
//!   further helpers. If the target stays silent, that can only confirm another member's
//!   accusation.
//!
//! Over TCP, a probe can also be refused, which means that the host is up but the process is gone.
//! After two refusals, any member may accuse the target.
//!
//! Sources: SWIM, section 3.1 (indirect probes); Lifeguard, section 3.1 (local health: a member
//! that receives little is slower to accuse).
//!
//! The crate's documentation introduces monitors, helpers and accusations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use dlc_types::{NodeId, Rng, ServerId, Time};

use crate::config;
use crate::events::ProbeFailure;

/// How long the result of an indirect probe is retained. A failure confirms any suspicion of the
/// target that arrives within this time.
const RESULT_LIFETIME: Duration = Duration::from_secs(2);
/// Delay before a refused or broken connection is retried. It takes two refusals to fail a probe.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// Sequence numbers cycle from 1 to this value, so that they encode as a single byte.
const SEQUENCE_MAX: u64 = 250;
/// Maximum number of members waiting for the result of one probe. Further ones are ignored.
const REQUESTERS_MAX: usize = 8;
/// Number of recent round-trip times used for the statistics.
const ROUND_TRIP_SAMPLES: usize = 256;

/// An action for the owner of a [`Detector`] to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send a ping.
    Ping {
        /// The member to ping.
        target: NodeId,
        /// Sequence number of the probe, which the ack echoes.
        sequence: u64,
    },
    /// Ask helpers to probe the target on this node's behalf.
    RequestIndirectProbes {
        /// The member to probe.
        target: NodeId,
        /// Sequence number of the probe.
        sequence: u64,
        /// The number of earlier pings in this probe. Each round uses different helpers.
        round: u32,
        /// The target's connection was closed, so the helpers should try TCP immediately.
        connect: bool,
    },
    /// Probe the target over TCP.
    Connect {
        /// The server to connect to.
        target: ServerId,
        /// Sequence number of the probe.
        sequence: u64,
    },
    /// A probe failed: the target did not ack within the window, or refused connections.
    ProbeFailed {
        /// The member that was probed.
        target: NodeId,
        /// How the probe failed.
        failure: ProbeFailure,
        /// Whether this node may be the first to declare the target suspect. True if it monitors
        /// the target, or if the target's host refused two connections.
        accuse: bool,
    },
    /// The target of an indirect probe responded. Relay that to the requester.
    RelayAck {
        /// The member that requested the probe.
        requester: NodeId,
        /// The requester's address.
        addr: SocketAddr,
        /// Sequence number of the requester's own probe.
        sequence: u64,
        /// The server that responded.
        target: ServerId,
    },
}

/// A member that has asked this node for an indirect probe.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    /// The requester's name.
    pub(crate) node: NodeId,
    /// The address to relay the ack to.
    pub(crate) addr: SocketAddr,
    /// Sequence number of the requester's own probe.
    pub(crate) sequence: u64,
}

/// A running probe: a series of pings and TCP connections that ends in an ack or a failure.
#[derive(Clone, Debug)]
struct Probe {
    sequence: u64,
    started: Time,
    next_ping: Time,
    deadline: Time,
    /// When to probe the target over TCP next.
    connect_at: Time,
    /// Pings sent so far.
    rounds: u32,
    /// Connections refused so far.
    refused: u32,
    /// Whether the target is probed over UDP and TCP immediately, for example because its
    /// connection was closed.
    urgent: bool,
    /// Whether to request indirect probes with the very first ping, because the target closed its
    /// connection to this node. Never set on behalf of another member: two helpers would ask each
    /// other forever.
    indirect_immediately: bool,
    /// Whether the deadline has been extended once, because this node may be isolated.
    extended: bool,
    /// Members to relay an ack to, each with its address and the sequence number of its request.
    requesters: BTreeMap<NodeId, (SocketAddr, u64)>,
}

/// A member that this node probes, with its running probe and its latest result.
#[derive(Clone, Debug)]
struct ProbeTarget {
    server: ServerId,
    /// Whether the target is a ring successor of this node, and is therefore probed periodically.
    monitored: bool,
    next_probe: Time,
    /// When to start the second probe of a new target. The time is random, so that the members do
    /// not all ping the target at once. Cleared once the first probe succeeds.
    second_probe: Option<Time>,
    probe: Option<Probe>,
    failed_at: Option<Time>,
    /// Whether the last probe failed with refused connections: the host is up, but the process is
    /// not.
    refused: bool,
    acked_at: Option<Time>,
}

/// Counters and round-trip statistics of a [`Detector`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeStats {
    /// Probes started.
    pub probes: u64,
    /// Probes that needed more than one ping.
    pub retried: u64,
    /// Probes that failed.
    pub missed: u64,
    /// Probe requests dropped because too many probes were running.
    pub ignored: u64,
    /// Median of the recent round-trip times, or zero if there are none.
    pub round_trip_median: Duration,
    /// Maximum of the recent round-trip times, or zero if there are none.
    pub round_trip_max: Duration,
}

/// The state of all of a node's probes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Detector {
    targets: BTreeMap<NodeId, ProbeTarget>,
    sequence: u64,
    /// The local health score, where 0 is healthy and each point lengthens the timeout of periodic
    /// probes by `config::LOCAL_HEALTH_STEP`.
    local_health: u32,
    /// The last two distinct members that this node heard from, most recent first. Two are enough
    /// to tell when it last heard from anyone other than a given member.
    heard: [Option<(NodeId, Time)>; 2],
    /// Pending actions, oldest first.
    actions: Vec<Action>,
    counts: ProbeStats,
    /// Recent round-trip times, oldest first.
    round_trips: VecDeque<Duration>,
}

impl Detector {
    /// Returns the actions queued since the last call, oldest first.
    pub(crate) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Returns the current counters and round-trip statistics.
    pub(crate) fn counts(&self) -> ProbeStats {
        let mut sorted: Vec<Duration> = self.round_trips.iter().copied().collect();
        sorted.sort();
        ProbeStats {
            round_trip_median: sorted.get(sorted.len() / 2).copied().unwrap_or_default(),
            round_trip_max: sorted.last().copied().unwrap_or_default(),
            ..self.counts
        }
    }

    /// Returns the members that are probed periodically.
    pub(crate) fn monitored(&self) -> impl Iterator<Item = &NodeId> {
        self.targets.iter().filter(|(_, target)| target.monitored).map(|(node, _)| node)
    }

    /// Sets the members that are probed periodically to exactly `successors`.
    ///
    /// New successors are pinged immediately, because they may have failed while they had no
    /// monitor.
    pub(crate) fn monitor(&mut self, now: Time, successors: &[ServerId], rng: &mut Rng) {
        for server in successors {
            if let Some(target) = target_mut(&mut self.targets, server) {
                if !target.monitored {
                    target.monitored = true;
                    target.next_probe = now;
                }
                continue;
            }
            let mut target = ProbeTarget::new(server.clone(), true, now);
            // The second probe starts at a random offset within the period, so that a member's
            // monitors do not all ping it at the same moment.
            target.second_probe =
                Some(now + rng.duration_between(Duration::ZERO, config::PROBE_PERIOD));
            self.targets.insert(server.node.clone(), target);
        }
        let chosen: BTreeSet<&NodeId> = successors.iter().map(|server| &server.node).collect();
        for (node, target) in &mut self.targets {
            target.monitored &= chosen.contains(node);
        }
        self.drop_idle_targets(now);
    }

    /// Starts a probe of `server` immediately, unless one is already running.
    ///
    /// If `connect` is set, the probe also tries TCP right away. For an indirect probe, `requester`
    /// is the member to relay the ack to.
    pub(crate) fn probe_now(
        &mut self,
        now: Time,
        server: &ServerId,
        connect: bool,
        requester: Option<Requester>,
    ) {
        let requested = self.targets.len() - self.monitored().count();
        let known = self.targets.get(&server.node);
        if known.is_none_or(|target| target.server != *server) {
            if known.is_none() && requested >= config::INDIRECT_PROBES_MAX {
                self.counts.ignored += 1;
                return;
            }
            let monitored = known.is_some_and(|target| target.monitored);
            let target = ProbeTarget::new(server.clone(), monitored, now);
            self.targets.insert(server.node.clone(), target);
        }
        let sequence = next_sequence(&mut self.sequence);
        let target = target_mut(&mut self.targets, server).expect("inserted above");
        let probe = target.probe.get_or_insert_with(|| {
            self.counts.probes += 1;
            Probe::new(now, sequence, target.monitored, self.local_health)
        });
        if connect && !probe.urgent {
            // Use a new sequence number: the target may have acked an earlier ping before it died.
            probe.sequence = sequence;
            probe.urgent = true;
            probe.connect_at = now;
            probe.next_ping = now;
        }
        probe.indirect_immediately |= connect && requester.is_none();
        if let Some(Requester { node, addr, sequence }) = requester
            && (probe.requesters.len() < REQUESTERS_MAX || probe.requesters.contains_key(&node))
        {
            probe.requesters.insert(node, (addr, sequence));
        }
    }

    /// Records a message from `node`, which shows that this node is not isolated.
    pub(crate) fn record_heard(&mut self, now: Time, node: &NodeId) {
        match &mut self.heard {
            [Some((newest, at)), _] if newest == node => *at = now,
            [first, second] => *second = first.replace((node.clone(), now)),
        }
    }

    /// Handles an ack from `server` for probe `sequence`: direct, relayed, or over TCP.
    pub(crate) fn handle_ack(&mut self, now: Time, server: &ServerId, sequence: u64) {
        let Some(target) = target_mut(&mut self.targets, server) else {
            return;
        };
        let Some(probe) = target.probe.take_if(|probe| probe.sequence == sequence) else {
            return;
        };
        target.failed_at = None;
        target.refused = false;
        target.acked_at = Some(now);
        let due = target.second_probe.take().unwrap_or(probe.started + config::PROBE_PERIOD);
        target.next_probe = now.max(due);
        let span = now.since(probe.started);
        // Only a prompt ack counts as a round-trip sample and as a sign of local health.
        if span < config::ACK_TIMEOUT {
            self.local_health = self.local_health.saturating_sub(1);
            if self.round_trips.len() >= ROUND_TRIP_SAMPLES {
                self.round_trips.pop_front();
            }
            self.round_trips.push_back(span);
        }
        for (requester, (addr, sequence)) in probe.requesters {
            self.actions.push(Action::RelayAck {
                requester,
                addr,
                sequence,
                target: server.clone(),
            });
        }
        self.drop_idle_targets(now);
    }

    /// Handles a refused TCP probe: the host of `server` refused the connection, or a different
    /// process responded. The second refusal fails the probe.
    pub(crate) fn handle_refusal(&mut self, now: Time, server: &ServerId, sequence: u64) {
        let Some(target) = target_mut(&mut self.targets, server) else {
            return;
        };
        let Some(probe) = target.probe.as_mut().filter(|probe| probe.sequence == sequence) else {
            return;
        };
        probe.refused += 1;
        if probe.refused == 1 {
            probe.connect_at = now + RECONNECT_DELAY;
            return;
        }
        self.counts.missed += 1;
        self.actions.push(target.fail(now, ProbeFailure::Refused));
    }

    /// Handles a TCP probe whose connection broke. An urgent probe reconnects soon: a target that
    /// has just closed another connection is probably exiting, and will refuse the next attempt.
    pub(crate) fn handle_broken_connection(&mut self, now: Time, server: &ServerId, sequence: u64) {
        let probe = target_mut(&mut self.targets, server).and_then(|target| target.probe.as_mut());
        if let Some(probe) = probe.filter(|probe| probe.sequence == sequence && probe.urgent) {
            probe.connect_at = now + RECONNECT_DELAY;
        }
    }

    /// Returns when `node` last acked one of this node's probes, if that is still recorded.
    pub(crate) fn acked_at(&self, node: &NodeId) -> Option<Time> {
        self.targets.get(node).and_then(|target| target.acked_at)
    }

    /// Returns whether a probe of `node` failed recently, with no ack since.
    pub(crate) fn failed_recently(&self, now: Time, node: &NodeId) -> bool {
        let failed_at = self.targets.get(node).and_then(|target| target.failed_at);
        failed_at.is_some_and(|at| now.since(at) < RESULT_LIFETIME)
    }

    /// Returns whether the host of `node` refused connections, with no ack since.
    pub(crate) fn was_refused(&self, node: &NodeId) -> bool {
        self.targets.get(node).is_some_and(|target| target.refused)
    }

    /// Returns whether an ack from `node` is overdue, or a probe of it failed recently.
    pub(crate) fn is_unresponsive(&self, now: Time, node: &NodeId) -> bool {
        let probe = self.targets.get(node).and_then(|target| target.probe.as_ref());
        probe.is_some_and(|probe| now.since(probe.started) >= config::ACK_TIMEOUT)
            || self.failed_recently(now, node)
    }

    /// Restarts all running probes after a pause of this process.
    pub(crate) fn handle_pause(&mut self, now: Time) {
        self.local_health = (self.local_health + 1).min(config::LOCAL_HEALTH_MAX);
        for target in self.targets.values_mut() {
            target.restart(now, self.local_health);
        }
    }

    /// Handles a new incarnation of `server`, discarding earlier evidence against it and all state
    /// about a previous server of the same name.
    pub(crate) fn handle_new_incarnation(&mut self, now: Time, server: &ServerId) {
        match self.targets.get_mut(&server.node) {
            Some(target) if target.server == *server => target.restart(now, self.local_health),
            _ => {
                self.targets.remove(&server.node);
            }
        }
    }

    /// Advances all probes that are due.
    ///
    /// `has_other_members` says whether there are live members besides this node and the target.
    /// Only then does total silence suggest that this node is isolated.
    pub(crate) fn handle_timeout(&mut self, now: Time, has_other_members: bool) {
        let due: Vec<NodeId> = self
            .targets
            .iter()
            .filter(|(_, target)| target.due() <= now)
            .map(|(node, _)| node.clone())
            .collect();
        for node in due {
            self.advance(now, &node, has_other_members);
        }
        self.drop_idle_targets(now);
    }

    /// Returns when to call [`Detector::handle_timeout`] next, or `None` if there are no targets.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.targets.values().map(ProbeTarget::due).min()
    }

    /// Takes the steps that are due for `node`: starts a periodic probe, extends or fails an
    /// expired probe, pings, and connects.
    fn advance(&mut self, now: Time, node: &NodeId, has_other_members: bool) {
        let last_heard = self.last_heard_except(node);
        let Some(target) = self.targets.get_mut(node) else {
            return;
        };
        if target.probe.is_none() && target.monitored && target.next_probe <= now {
            self.counts.probes += 1;
            let sequence = next_sequence(&mut self.sequence);
            target.probe = Some(Probe::new(now, sequence, true, self.local_health));
        }
        let Some(probe) = &mut target.probe else {
            return;
        };
        if probe.deadline <= now {
            let is_isolated = has_other_members && last_heard < probe.started;
            if target.monitored && is_isolated && !probe.extended {
                probe.extended = true;
                probe.deadline = now + config::ISOLATION_GRACE;
                self.local_health = (self.local_health + 1).min(config::LOCAL_HEALTH_MAX);
            } else {
                self.counts.missed += 1;
                let span = now.since(probe.started);
                let pings = probe.rounds;
                self.actions.push(target.fail(now, ProbeFailure::Silent { duration: span, pings }));
                return;
            }
        }
        if probe.next_ping <= now {
            if probe.rounds == 1 {
                self.counts.retried += 1;
            }
            probe.send_ping(now, node, target.monitored, &mut self.actions);
        }
        if probe.connect_at <= now {
            probe.connect_at = now + config::CONNECT_INTERVAL;
            self.actions
                .push(Action::Connect { target: target.server.clone(), sequence: probe.sequence });
        }
    }

    /// Returns when this node last heard from a member other than `node`, or time 0 if it never
    /// has.
    fn last_heard_except(&self, node: &NodeId) -> Time {
        let mut heard = self.heard.iter().flatten();
        let other = heard.find(|(name, _)| name != node);
        other.map_or(Time(0), |(_, at)| *at)
    }

    /// Drops targets that are unmonitored and have neither a running probe nor a recent result.
    fn drop_idle_targets(&mut self, now: Time) {
        self.targets.retain(|_, target| {
            let is_recent = |at: Time| now.since(at) < RESULT_LIFETIME;
            let result_at = target.failed_at.or(target.acked_at);
            target.monitored || target.probe.is_some() || result_at.is_some_and(is_recent)
        });
    }
}

/// Looks up the state of a server. A node with the same name but another data directory does not
/// match.
fn target_mut<'a>(
    targets: &'a mut BTreeMap<NodeId, ProbeTarget>,
    server: &ServerId,
) -> Option<&'a mut ProbeTarget> {
    targets.get_mut(&server.node).filter(|target| target.server == *server)
}

fn next_sequence(last: &mut u64) -> u64 {
    *last = *last % SEQUENCE_MAX + 1;
    *last
}

impl ProbeTarget {
    fn new(server: ServerId, monitored: bool, next_probe: Time) -> ProbeTarget {
        ProbeTarget {
            server,
            monitored,
            next_probe,
            second_probe: None,
            probe: None,
            failed_at: None,
            refused: false,
            acked_at: None,
        }
    }

    /// Ends the probe as failed.
    fn fail(&mut self, now: Time, failure: ProbeFailure) -> Action {
        self.probe = None;
        self.failed_at = Some(now);
        self.refused = failure == ProbeFailure::Refused;
        self.next_probe = match failure {
            ProbeFailure::Refused => now + config::RETRY_INTERVAL,
            ProbeFailure::Silent { .. } => now,
        };
        Action::ProbeFailed {
            target: self.server.node.clone(),
            failure,
            accuse: self.refused || self.monitored,
        }
    }

    /// Clears any recorded failure, and restarts the probe if one is running.
    fn restart(&mut self, now: Time, local_health: u32) {
        self.failed_at = None;
        self.refused = false;
        if let Some(old) = self.probe.take() {
            let probe = Probe::new(now, old.sequence, self.monitored, local_health);
            self.probe = Some(Probe { requesters: old.requesters, ..probe });
        }
    }

    /// Returns when the next timer of this target expires.
    fn due(&self) -> Time {
        if let Some(probe) = &self.probe {
            return probe.next_ping.min(probe.deadline).min(probe.connect_at);
        }
        if self.monitored {
            return self.next_probe;
        }
        // An unmonitored target is dropped when its last result expires.
        let result_at = self.failed_at.or(self.acked_at);
        result_at.map_or(Time::MAX, |at| at + RESULT_LIFETIME)
    }
}

impl Probe {
    fn new(now: Time, sequence: u64, monitored: bool, local_health: u32) -> Probe {
        // An indirect probe is shorter, because its requester has already waited for the ack
        // timeout.
        let window = if monitored {
            config::PROBE_WINDOW + config::LOCAL_HEALTH_STEP * local_health
        } else {
            config::PROBE_WINDOW.saturating_sub(config::ACK_TIMEOUT)
        };
        Probe {
            sequence,
            started: now,
            next_ping: now,
            deadline: now + window,
            connect_at: now + config::CONNECT_INTERVAL,
            rounds: 0,
            refused: 0,
            urgent: false,
            indirect_immediately: false,
            extended: false,
            requesters: BTreeMap::new(),
        }
    }

    /// Sends a ping, and also requests indirect probes if the ack is overdue.
    fn send_ping(
        &mut self,
        now: Time,
        target: &NodeId,
        monitored: bool,
        actions: &mut Vec<Action>,
    ) {
        actions.push(Action::Ping { target: target.clone(), sequence: self.sequence });
        let overdue = now.since(self.started) >= config::ACK_TIMEOUT;
        if monitored && (overdue || self.indirect_immediately) {
            actions.push(Action::RequestIndirectProbes {
                target: target.clone(),
                sequence: self.sequence,
                round: self.rounds,
                connect: self.urgent,
            });
        }
        self.next_ping = now + config::RETRY_INTERVAL;
        self.rounds += 1;
    }
}
