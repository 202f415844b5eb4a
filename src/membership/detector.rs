//! When to probe which member, and when silence is enough to accuse it.
//!
//! Decides: the timing of pings, retries, indirect probes and TCP probes; when a probe has failed;
//! and when this node should doubt itself instead of the target. Leaves to others: which members
//! are monitored and who helps (`suspicion` and `probing`, from the ring), and what follows from an
//! accusation (`suspicion`).
//!
//! A *probe* is a series of pings that ends with an answer or with a miss. There are two kinds:
//!
//! - A *monitored* member is one of this node's ring successors. A probe of it starts in each
//!   period. If neither the member nor a helper answers within the probe window, this node accuses
//!   it.
//! - A *requested* probe helps another member. It starts at once and asks no further helpers. If
//!   the target stays silent, that only supports the accusation of another member.
//!
//! Over TCP, a probe can also end with a refusal: the host runs, but the process is gone. Two
//! refusals are enough for an accusation by any member.
//!
//! Sources: SWIM, section 3.1 (indirect probes); Lifeguard, section 3.1 (a member that receives
//! little trusts its own accusations less).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use dlc_protocol::types::{NodeId, Rng, Server, Time};

use crate::config;
use crate::evidence::Miss;

/// How long the result of a requested probe is kept. A failed one supports an accusation that
/// arrives within this time.
const FINDING_LIFETIME: Duration = Duration::from_secs(2);
/// A refused connection is tried a second time after this delay. Only two refusals count.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// Probes are numbered from 1 to this, again and again, so that the number takes one byte in a datagram.
const SEQUENCE_MAX: u64 = 250;
/// How many members can wait for the result of one probe. Further ones are ignored.
const REQUESTERS_MAX: usize = 8;
/// How many round-trip times are kept for the statistics.
const ROUND_TRIPS_KEPT: usize = 256;

/// What the caller must do for a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Ping {
        target: NodeId,
        sequence: u64,
    },
    /// Ask the next helpers to probe the target too.
    AskHelpers {
        target: NodeId,
        sequence: u64,
        /// Counts from 0 within a probe. Each round asks other helpers.
        round: u32,
        /// The target's connection closed, so the helpers should connect to it at once.
        connect: bool,
    },
    /// Probe the target over TCP.
    Connect {
        target: Server,
        sequence: u64,
    },
    /// The target did not answer within the window, or refused connections.
    Missed {
        target: NodeId,
        miss: Miss,
        /// Whether this node may accuse the target although nobody else has. True if it monitors
        /// the target, or if the target's host refused two connections.
        accuse: bool,
    },
    /// The target answered. Tell the member that requested the probe.
    Answered {
        requester: NodeId,
        addr: SocketAddr,
        sequence: u64,
        target: Server,
    },
}

#[derive(Clone, Debug)]
struct Probe {
    sequence: u64,
    started: Time,
    next_ping: Time,
    deadline: Time,
    connect_at: Time,
    /// Pings sent so far.
    rounds: u32,
    /// Connections refused so far.
    refused: u32,
    /// The target's connection closed: ping it and connect to it at once.
    urgent: bool,
    /// Ask helpers with the first ping already, because the target closed its connection to this
    /// node. A probe that another member requested never does this: two helpers would ask each
    /// other for ever.
    asks_at_once: bool,
    /// This node doubted itself and has extended the deadline once.
    extended: bool,
    /// Whom to tell about an answer: their address, and the number of their request.
    requesters: BTreeMap<NodeId, (SocketAddr, u64)>,
}

#[derive(Clone, Debug)]
struct Watch {
    server: Server,
    monitored: bool,
    next_probe: Time,
    /// When to start the second probe. Set until the first one is answered.
    second_probe: Option<Time>,
    probe: Option<Probe>,
    missed_at: Option<Time>,
    /// The last probe failed because the host refused connections: it runs, but the process does
    /// not.
    refused: bool,
    answered_at: Option<Time>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeCounts {
    /// Started probes.
    pub probes: u64,
    /// Probes that needed more than one ping.
    pub retried: u64,
    /// Failed probes.
    pub missed: u64,
    /// Ignored requests of other members, because too many probes were running.
    pub ignored: u64,
    /// Over the newest round trips; zero if there are none.
    pub round_trip_median: Duration,
    /// Also over the newest round trips.
    pub round_trip_max: Duration,
}

/// All probes of one node.
#[derive(Clone, Debug, Default)]
pub struct Detector {
    watches: BTreeMap<NodeId, Watch>,
    sequence: u64,
    /// The health score: 0 is healthy (see [`config::HEALTH_STEP`]).
    health: u32,
    /// The last two members that this node received a datagram from, newest first. Two are enough
    /// to tell when it last received one from anybody but a given member.
    heard: [Option<(NodeId, Time)>; 2],
    /// What the caller must do, oldest first.
    actions: Vec<Action>,
    counts: ProbeCounts,
    /// Oldest first.
    round_trips: VecDeque<Duration>,
}

impl Detector {
    /// What the caller must do after the `handle_*` calls so far.
    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    pub fn counts(&self) -> ProbeCounts {
        let mut sorted: Vec<Duration> = self.round_trips.iter().copied().collect();
        sorted.sort();
        ProbeCounts {
            round_trip_median: sorted.get(sorted.len() / 2).copied().unwrap_or_default(),
            round_trip_max: sorted.last().copied().unwrap_or_default(),
            ..self.counts
        }
    }

    /// The members that are pinged in each period.
    pub fn monitored(&self) -> impl Iterator<Item = &NodeId> {
        let monitored = |(_, watch): &(&NodeId, &Watch)| watch.monitored;
        self.watches.iter().filter(monitored).map(|(node, _)| node)
    }

    /// Monitors exactly `successors`. New ones are pinged at once, because they may have failed
    /// while they had no monitor.
    pub fn monitor(&mut self, now: Time, successors: &[Server], rng: &mut Rng) {
        for server in successors {
            if let Some(watch) = watch_of(&mut self.watches, server) {
                if !watch.monitored {
                    watch.monitored = true;
                    watch.next_probe = now;
                }
                continue;
            }
            let mut watch = Watch::new(server.clone(), true, now);
            // The second probe starts at a random time within the period. Otherwise all monitors of
            // a member would ping it at the same moment.
            watch.second_probe = Some(now + rng.span(Duration::ZERO, config::PROBE_PERIOD));
            self.watches.insert(server.node.clone(), watch);
        }
        let chosen: BTreeSet<&NodeId> = successors.iter().map(|server| &server.node).collect();
        for (node, watch) in &mut self.watches {
            watch.monitored &= chosen.contains(node);
        }
        self.drop_idle_watches(now);
    }

    /// Starts a probe of `server` now, on request of another member if `requester` is given. If
    /// `connect` is set, it also tries TCP at once.
    pub fn probe_now(
        &mut self,
        now: Time,
        server: &Server,
        connect: bool,
        requester: Option<(NodeId, SocketAddr, u64)>,
    ) {
        let requested = self.watches.len() - self.monitored().count();
        let known = self.watches.get(&server.node);
        if known.is_none_or(|watch| watch.server != *server) {
            if known.is_none() && requested >= config::REQUESTED_PROBES_MAX {
                self.counts.ignored += 1;
                return;
            }
            let monitored = known.is_some_and(|watch| watch.monitored);
            let watch = Watch::new(server.clone(), monitored, now);
            self.watches.insert(server.node.clone(), watch);
        }
        let sequence = next_sequence(&mut self.sequence);
        let watch = watch_of(&mut self.watches, server).expect("inserted above");
        let probe = watch.probe.get_or_insert_with(|| {
            self.counts.probes += 1;
            Probe::new(now, sequence, watch.monitored, self.health)
        });
        if connect && !probe.urgent {
            // A new sequence number, because the target may have answered an earlier ping before it
            // died.
            probe.sequence = sequence;
            probe.urgent = true;
            probe.connect_at = now;
            probe.next_ping = now;
        }
        probe.asks_at_once |= connect && requester.is_none();
        if let Some((node, addr, sequence)) = requester
            && (probe.requesters.len() < REQUESTERS_MAX || probe.requesters.contains_key(&node))
        {
            probe.requesters.insert(node, (addr, sequence));
        }
    }

    /// This node received a datagram from `node`, so it is not deaf.
    pub fn record_heard(&mut self, now: Time, node: &NodeId) {
        match &mut self.heard {
            [Some((newest, at)), _] if newest == node => *at = now,
            [first, second] => *second = first.replace((node.clone(), now)),
        }
    }

    /// `server` answered probe `sequence` directly, through a helper, or over TCP.
    pub fn handle_answer(&mut self, now: Time, server: &Server, sequence: u64) {
        let Some(watch) = watch_of(&mut self.watches, server) else {
            return;
        };
        let Some(probe) = watch.probe.take_if(|it| it.sequence == sequence) else {
            return;
        };
        watch.missed_at = None;
        watch.refused = false;
        watch.answered_at = Some(now);
        let due = watch.second_probe.take().unwrap_or(probe.started + config::PROBE_PERIOD);
        watch.next_probe = now.max(due);
        let span = now.since(probe.started);
        if span < config::ACK_TIMEOUT {
            self.health = self.health.saturating_sub(1);
            if self.round_trips.len() >= ROUND_TRIPS_KEPT {
                self.round_trips.pop_front();
            }
            self.round_trips.push_back(span);
        }
        for (requester, (addr, sequence)) in probe.requesters {
            self.actions.push(Action::Answered {
                requester,
                addr,
                sequence,
                target: server.clone(),
            });
        }
        self.drop_idle_watches(now);
    }

    /// The host of `server` refused the TCP connection of probe `sequence`, or another process
    /// answered there. After the second refusal the process counts as gone.
    pub fn handle_refusal(&mut self, now: Time, server: &Server, sequence: u64) {
        let Some(watch) = watch_of(&mut self.watches, server) else {
            return;
        };
        let Some(probe) = watch.probe.as_mut().filter(|it| it.sequence == sequence) else {
            return;
        };
        probe.refused += 1;
        if probe.refused == 1 {
            probe.connect_at = now + RECONNECT_DELAY;
            return;
        }
        self.counts.missed += 1;
        self.actions.push(watch.fail(now, Miss::Refused));
    }

    /// When `node` last answered a probe of this node, if that is still known.
    pub fn answered_at(&self, node: &NodeId) -> Option<Time> {
        self.watches.get(node).and_then(|watch| watch.answered_at)
    }

    /// Whether a probe of `node` failed recently, and `node` has not answered since.
    pub fn missed_recently(&self, now: Time, node: &NodeId) -> bool {
        let missed_at = self.watches.get(node).and_then(|watch| watch.missed_at);
        missed_at.is_some_and(|at| now.since(at) < FINDING_LIFETIME)
    }

    /// Whether the host of `node` refused connections, and `node` has not answered since.
    pub fn was_refused(&self, node: &NodeId) -> bool {
        self.watches.get(node).is_some_and(|watch| watch.refused)
    }

    /// Whether `node` currently leaves pings unanswered.
    pub fn is_unresponsive(&self, now: Time, node: &NodeId) -> bool {
        let probe = self.watches.get(node).and_then(|watch| watch.probe.as_ref());
        probe.is_some_and(|probe| now.since(probe.started) >= config::ACK_TIMEOUT)
            || self.missed_recently(now, node)
    }

    /// This process was paused, so all running probes start again.
    pub fn handle_pause(&mut self, now: Time) {
        self.health = (self.health + 1).min(config::HEALTH_MAX);
        for watch in self.watches.values_mut() {
            watch.restart(now, self.health);
        }
    }

    /// `server` has a new incarnation. Its earlier silence no longer counts, and neither does what
    /// is known about the server that had its name before.
    pub fn handle_new_incarnation(&mut self, now: Time, server: &Server) {
        match self.watches.get_mut(&server.node) {
            Some(watch) if watch.server == *server => watch.restart(now, self.health),
            _ => {
                self.watches.remove(&server.node);
            }
        }
    }

    /// Runs everything that is due. `has_other_members`: the view contains members besides this
    /// node and the target.
    pub fn handle_timeout(&mut self, now: Time, has_other_members: bool) {
        let due: Vec<NodeId> = self
            .watches
            .iter()
            .filter(|(_, watch)| watch.due() <= now)
            .map(|(node, _)| node.clone())
            .collect();
        for node in due {
            self.advance(now, &node, has_other_members);
        }
        self.drop_idle_watches(now);
    }

    pub fn poll_timeout(&self) -> Option<Time> {
        self.watches.values().map(Watch::due).min()
    }

    fn advance(&mut self, now: Time, node: &NodeId, has_other_members: bool) {
        let last_heard = self.last_heard_except(node);
        let Some(watch) = self.watches.get_mut(node) else {
            return;
        };
        if watch.probe.is_none() && watch.monitored && watch.next_probe <= now {
            self.counts.probes += 1;
            let sequence = next_sequence(&mut self.sequence);
            watch.probe = Some(Probe::new(now, sequence, true, self.health));
        }
        let Some(probe) = &mut watch.probe else {
            return;
        };
        if probe.deadline <= now {
            let deaf = has_other_members && last_heard < probe.started;
            if watch.monitored && deaf && !probe.extended {
                probe.extended = true;
                probe.deadline = now + config::SELF_DOUBT_SPAN;
                self.health = (self.health + 1).min(config::HEALTH_MAX);
            } else {
                self.counts.missed += 1;
                let (span, pings) = (now.since(probe.started), probe.rounds);
                self.actions.push(watch.fail(now, Miss::Silent { span, pings }));
                return;
            }
        }
        if probe.next_ping <= now {
            if probe.rounds == 1 {
                self.counts.retried += 1;
            }
            probe.send_ping(now, node, watch.monitored, &mut self.actions);
        }
        if probe.connect_at <= now {
            probe.connect_at = now + config::CONNECT_INTERVAL;
            self.actions
                .push(Action::Connect { target: watch.server.clone(), sequence: probe.sequence });
        }
    }

    fn last_heard_except(&self, node: &NodeId) -> Time {
        let mut heard = self.heard.iter().flatten();
        let other = heard.find(|(name, _)| name != node);
        other.map_or(Time(0), |(_, at)| *at)
    }

    /// Drops watches that nobody needs any more.
    fn drop_idle_watches(&mut self, now: Time) {
        self.watches.retain(|_, watch| {
            let kept = |at: Time| now.since(at) < FINDING_LIFETIME;
            let found = watch.missed_at.or(watch.answered_at);
            watch.monitored || watch.probe.is_some() || found.is_some_and(kept)
        });
    }
}

/// `None` also if the watch is of another server with the same name.
fn watch_of<'a>(watches: &'a mut BTreeMap<NodeId, Watch>, of: &Server) -> Option<&'a mut Watch> {
    watches.get_mut(&of.node).filter(|it| it.server == *of)
}

fn next_sequence(last: &mut u64) -> u64 {
    *last = *last % SEQUENCE_MAX + 1;
    *last
}

impl Watch {
    fn new(server: Server, monitored: bool, next_probe: Time) -> Watch {
        Watch {
            server,
            monitored,
            next_probe,
            second_probe: None,
            probe: None,
            missed_at: None,
            refused: false,
            answered_at: None,
        }
    }

    /// Ends the probe without an answer.
    fn fail(&mut self, now: Time, miss: Miss) -> Action {
        self.probe = None;
        self.missed_at = Some(now);
        self.refused = miss == Miss::Refused;
        self.next_probe = match miss {
            Miss::Refused => now + config::RETRY_INTERVAL,
            Miss::Silent { .. } => now,
        };
        Action::Missed {
            target: self.server.node.clone(),
            miss,
            accuse: self.refused || self.monitored,
        }
    }

    /// Forgets the failure, and starts a running probe again.
    fn restart(&mut self, now: Time, health: u32) {
        self.missed_at = None;
        self.refused = false;
        if let Some(old) = self.probe.take() {
            let probe = Probe::new(now, old.sequence, self.monitored, health);
            self.probe = Some(Probe { requesters: old.requesters, ..probe });
        }
    }

    fn due(&self) -> Time {
        match (&self.probe, self.missed_at.or(self.answered_at)) {
            (Some(probe), _) => probe.next_ping.min(probe.deadline).min(probe.connect_at),
            (None, _) if self.monitored => self.next_probe,
            (None, Some(found)) => found + FINDING_LIFETIME,
            (None, None) => Time::MAX,
        }
    }
}

impl Probe {
    fn new(now: Time, sequence: u64, monitored: bool, health: u32) -> Probe {
        // The requester has already waited for the ack timeout.
        let window = if monitored {
            config::PROBE_WINDOW + config::HEALTH_STEP * health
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
            asks_at_once: false,
            extended: false,
            requesters: BTreeMap::new(),
        }
    }

    /// Sends a ping, and asks helpers too if the answer is overdue.
    fn send_ping(
        &mut self,
        now: Time,
        target: &NodeId,
        monitored: bool,
        actions: &mut Vec<Action>,
    ) {
        actions.push(Action::Ping { target: target.clone(), sequence: self.sequence });
        let overdue = now.since(self.started) >= config::ACK_TIMEOUT;
        if monitored && (overdue || self.asks_at_once) {
            actions.push(Action::AskHelpers {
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
