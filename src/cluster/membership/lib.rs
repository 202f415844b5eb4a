//! Group membership and failure detection: a SWIM-style protocol on a hash ring, as a sans-I/O
//! state machine.
//!
//! [`Membership`] tracks whether this node is a member and which other members are live. It decides
//! when each of them is probed, suspected, removed and readmitted. Sockets, clocks and encoding
//! belong to the driver.
//!
//! # Usage
//!
//! Call one `handle_*` method, drain [`Membership::poll_output`] until it returns `None`, then wait
//! for the next input or until [`Membership::poll_timeout`]. Process all queued datagrams before
//! [`Membership::handle_timeout`], so that acks that have already arrived are counted.
//!
//! # Failure detection
//!
//! A member's three ring predecessors are its *monitors*, and each pings it every second. If an ack
//! is missing, the monitor retries quickly and asks *helpers* to probe the member indirectly
//! ([`detector`]). If the probe window passes without an ack, the monitor *accuses* the member: it
//! marks it as suspect and broadcasts that. The suspect can refute with a higher incarnation. It is
//! removed if a second member accuses it, or if it does not refute in time (`suspicion`).
//!
//! # Dissemination
//!
//! Each change is broadcast once and then piggybacked on pings and acks ([`gossip`]). Two members
//! whose views keep differing perform a full state sync (`anti_entropy`). Updates are totally
//! ordered, so all nodes resolve conflicts the same way ([`members`]).
//!
//! # Health
//!
//! A member announces when its disk is full or stalled, and when it is about to leave. As with a
//! refutation, it increments its incarnation so that the update supersedes its old record. The
//! announcement does not wait for the disk.
//!
//! # Incarnations
//!
//! A new incarnation is used immediately and persisted later ([`Output::SaveIncarnation`]). A crash
//! in between is harmless, because a joining node is assigned an incarnation above any seen under
//! its name.
//!
//! # References
//!
//! - SWIM (Das, Gupta and Motivala, 2002)
//! - Lifeguard (Dadgar, Phillips and Currey, 2018)

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod admission;
mod anti_entropy;
mod config;
mod datagrams;
pub(crate) mod detector;
pub(crate) mod events;
pub(crate) mod gossip;
pub(crate) mod introducer;
mod join;
pub(crate) mod members;
mod probing;
mod suspicion;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use dlc_messages::membership::{Datagram, JoinRefusal, MembershipReply, MembershipRequest};
use dlc_types::{
    ClusterId, Health, Identity, Incarnation, Member, MemberState, NodeId, Rng, ServerId, Time,
    View, WallTime,
};

use self::admission::ReachabilityCheck;
use self::anti_entropy::DivergentView;
pub use self::config::EXCHANGE_TIMEOUT;
use self::detector::{Detector, ProbeStats};
pub use self::events::{Event, EventKind};
use self::gossip::Gossip;
pub use self::introducer::{Introducer, STARTUP_WAIT};
use self::join::{Contacts, JoinState};
use self::members::{MemberTable, is_live};

/// Incarnations from this value on are invalid. No node restarts or refutes that often, and an
/// incarnation near `u64::MAX` could not be incremented.
pub(crate) const INCARNATION_MAX: Incarnation = Incarnation(1 << 62);
/// Maximum number of updates applied from one datagram or sync. The rest are dropped and counted.
pub(crate) const UPDATES_MAX: usize = 8192;
/// Maximum number of tracked members whose member list differs from this node's. Others are
/// detected again later.
const DIVERGENT_VIEWS_MAX: usize = 64;
/// The member list of a node that is not a member.
static EMPTY_VIEW: View = View {
    revision: 0,
    members: BTreeMap::new(),
    failed: BTreeSet::new(),
    stopped: BTreeSet::new(),
};

/// Identifies a request-response exchange over TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExchangeId(pub u64);

/// Why a TCP exchange failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExchangeError {
    /// The host is up, but nothing listens on the port.
    Refused,
    /// The host did not respond, or the connection broke.
    Unreachable,
    /// No reply arrived in time.
    TimedOut,
}

/// An action for the driver. Actions must be executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram. Delivery is best effort.
    Transmit {
        /// The destination address.
        to: SocketAddr,
        /// The datagram to send.
        datagram: Datagram,
    },
    /// Send a request over TCP and report the result with [`Membership::handle_exchange_result`].
    Exchange {
        /// Identifies the exchange when its result is reported.
        id: ExchangeId,
        /// The address to connect to.
        to: SocketAddr,
        /// The request to send.
        request: MembershipRequest,
    },
    /// [`Membership::view`] has changed.
    ViewChanged,
    /// This node may join its first cluster. Persist the cluster id, then call
    /// [`Membership::handle_cluster_id_saved`]. A node is admitted only once the id is on its disk.
    SaveClusterId {
        /// The id to persist.
        cluster: ClusterId,
        /// This node founds the cluster. Create its Raft log before persisting the id.
        is_founder: bool,
    },
    /// This node has become a member.
    Joined {
        /// This node's record, as the other members see it.
        member: Member,
        /// The cluster that this node joined.
        cluster: ClusterId,
    },
    /// The join was refused. The node does not retry on its own.
    JoinRefused {
        /// Why the join was refused.
        reason: JoinRefusal,
    },
    /// This node has finished announcing its departure. The process may exit.
    Left,
    /// Another process owns this node's name, so this process must stop.
    Evicted {
        /// Describes the name conflict.
        reason: JoinRefusal,
    },
    /// Persist this incarnation. The next start must use a higher one.
    SaveIncarnation(Incarnation),
}

/// Counters for the `stats` command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Datagrams dropped because this node was not a member.
    pub not_member: u64,
    /// Datagrams and requests dropped because they were addressed to another member or cluster.
    pub wrong_destination: u64,
    /// Datagrams from unknown senders, which trigger an exchange of the full member lists.
    pub unknown_senders: u64,
    /// Updates, datagrams and requests dropped as invalid.
    pub invalid: u64,
    /// Updates dropped because the cluster is at its maximum size.
    pub refused_members: u64,
    /// Times that this node declared a member suspect.
    pub accusations: u64,
    /// Times that this node refuted its own suspicion or removal.
    pub refutations: u64,
    /// Removals of other members that this node applied.
    pub removals: u64,
    /// Removed members that returned without a restart.
    pub flaps: u64,
    /// Full state syncs initiated by this node.
    pub syncs: u64,
    /// Detected pauses of this process.
    pub pauses: u64,
    /// Counters of the failure detector.
    pub probes: ProbeStats,
}

/// The stage of this node's life cycle as a member.
#[derive(Clone, Debug)]
enum Phase {
    /// No join was requested yet, or the last join was refused.
    Idle,
    Joining,
    Member,
    /// The node has announced its departure `rounds` times, and continues at `next_at`.
    Leaving {
        next_at: Time,
        rounds: u32,
    },
    /// The node has left, has stopped or has lost its name to a newer process. This phase is final.
    Ended,
}

/// Why a TCP exchange was started, which determines how its result is handled.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ExchangePurpose {
    Join,
    /// Checks whether a joining node is reachable.
    Check,
    /// Asks another member whether this node can receive datagrams by now.
    CheckSelf,
    Sync,
    Probe {
        target: ServerId,
        sequence: u64,
    },
}

#[derive(Clone, Debug)]
struct PendingExchange {
    purpose: ExchangePurpose,
    to: SocketAddr,
    expires: Time,
}

/// The membership state machine of one node. See the [crate documentation](crate) for its usage.
#[derive(Clone, Debug)]
pub struct Membership {
    me: Member,
    cluster: Option<ClusterId>,
    phase: Phase,
    joining: JoinState,
    contacts: Contacts,
    rng: Rng,
    members: MemberTable,
    detector: Detector,
    gossip: Gossip,
    events: VecDeque<Event>,
    outputs: VecDeque<Output>,
    exchanges: BTreeMap<ExchangeId, PendingExchange>,
    exchange_counter: u64,
    divergent_views: BTreeMap<NodeId, DivergentView>,
    /// Reachability checks of joining nodes, by address.
    checks: BTreeMap<SocketAddr, ReachabilityCheck>,
    /// For each name claimed by a joining node, when the probe of its current holder began.
    holder_probes: BTreeMap<NodeId, Time>,
    /// Alternative names suggested to nodes whose name was taken, with the time of the suggestion.
    suggested_names: BTreeMap<NodeId, Time>,
    /// A node that could not join because this node's address is local to its machine.
    unroutable_joiner: Option<SocketAddr>,
    /// Whether this node receives unsolicited datagrams, as determined at admission.
    receives_datagrams: bool,
    /// When this node last refuted a report of a live process with this node's data directory at
    /// another address. A second report soon afterwards means that the directory was cloned.
    clone_seen_at: Option<Time>,
    /// When this member next announces itself to the introducers.
    next_announce: Time,
    /// When this member next contacts a removed or former member, to heal a partition.
    next_reconnect: Time,
    /// When [`Membership::handle_timeout`] was due. If that is long past, the process was paused.
    timer_due: Time,
    /// A monotonic time and the wall-clock time of the same instant, for converting between them.
    clock_origin: (Time, WallTime),
    /// The revision of the view that was last reported as [`Output::ViewChanged`].
    reported_view: u64,
    stats: Stats,
}

impl Membership {
    /// Creates a node that has not joined yet.
    ///
    /// Other nodes reach it at `addr` over both TCP and UDP. The IP address is unspecified if the
    /// machine has no network. `wall` is the wall-clock time at `now`.
    pub fn new(me: Identity, addr: SocketAddr, seed: u64, now: Time, wall: WallTime) -> Membership {
        let member = Member {
            node: me.node,
            storage: me.storage,
            incarnation: me.incarnation,
            addr,
            joined: wall,
            state: MemberState::Alive,
            health: Health::default(),
            is_worker: me.is_worker,
        };
        Membership {
            members: MemberTable::default(),
            detector: Detector::default(),
            gossip: Gossip::default(),
            events: VecDeque::new(),
            me: member,
            cluster: me.cluster,
            phase: Phase::Idle,
            joining: JoinState::default(),
            contacts: Contacts {
                knows_others: me.members.len() > 1,
                former_members: me.members.into_iter().filter(|other| *other != addr).collect(),
                ..Contacts::default()
            },
            rng: Rng::new(seed),
            outputs: VecDeque::new(),
            exchanges: BTreeMap::new(),
            exchange_counter: 0,
            divergent_views: BTreeMap::new(),
            checks: BTreeMap::new(),
            holder_probes: BTreeMap::new(),
            suggested_names: BTreeMap::new(),
            unroutable_joiner: None,
            receives_datagrams: true,
            clone_seen_at: None,
            next_announce: Time::MAX,
            next_reconnect: Time::MAX,
            timer_due: Time::MAX,
            clock_origin: (now, wall),
            reported_view: 0,
            stats: Stats::default(),
        }
    }

    /// Corrects the wall-clock time, which may have been wrong at startup.
    pub fn set_wall_time(&mut self, now: Time, wall: WallTime) {
        self.clock_origin = (now, wall);
    }

    /// Sets the addresses of the introducers.
    ///
    /// `first_may_bootstrap` says whether the first address may authorize a new cluster. Pass
    /// `false` if the first configured introducer has no address and is missing from the list.
    pub fn set_introducers(&mut self, introducers: Vec<SocketAddr>, first_may_bootstrap: bool) {
        self.contacts.introducers = introducers;
        self.contacts.first_may_bootstrap = first_may_bootstrap;
    }

    /// Lets this node bootstrap a cluster only if `count` introducers report that they know no
    /// existing cluster.
    ///
    /// By default the first introducer decides alone. That is not enough if the node hosts that
    /// introducer: it starts together with the node, so it cannot tell a first start from a lost
    /// disk.
    pub fn set_bootstrap_quorum(&mut self, count: usize) {
        self.contacts.bootstrap_quorum = count;
    }

    /// Reports that this machine's address has changed. The node keeps its identity.
    pub fn handle_address_change(&mut self, now: Time, addr: SocketAddr) {
        self.detect_pause(now);
        if addr == self.me.addr {
            return;
        }
        self.me.addr = addr;
        match self.phase {
            Phase::Member => {
                self.raise_incarnation(now, self.me.incarnation);
                self.record_own_event(now, EventKind::Moved(addr));
                self.announce(now);
            }
            Phase::Joining => {
                self.joining.next_at = now;
                self.advance_join(now);
            }
            Phase::Idle | Phase::Leaving { .. } | Phase::Ended => {}
        }
        self.finish_input(now);
    }

    /// Reports whether this node's disk is full or stalled, and whether the node is about to leave.
    /// This is broadcast if it has changed.
    pub fn handle_health(&mut self, now: Time, health: Health) {
        self.detect_pause(now);
        if self.is_member() && self.me.health != health {
            self.me.health = health;
            self.raise_incarnation(now, self.me.incarnation);
        }
        self.finish_input(now);
    }

    /// Returns a peer's address, so that the caller can advertise the local IP address that has a
    /// route to it. Returns `None` if this node knows no peer.
    pub fn routing_peer(&self) -> Option<SocketAddr> {
        let own = &self.me.node;
        let mut members = self.members.view().members.values();
        let other = members.find(|member| member.node != *own);
        let other = other.map(|member| member.addr).or(self.unroutable_joiner);
        other.or(self.contacts.former_members.first().copied())
    }

    /// Returns whether this node receives unsolicited datagrams, as tested by another member.
    pub fn receives_datagrams(&self) -> bool {
        self.receives_datagrams
    }

    /// Handles a request that arrived over TCP and returns the reply.
    pub fn handle_request(&mut self, now: Time, request: MembershipRequest) -> MembershipReply {
        self.detect_pause(now);
        let reply = match request {
            MembershipRequest::Join(request) => self.admit(now, request),
            MembershipRequest::Probe { target, joined, .. } => {
                let is_running = matches!(self.phase, Phase::Joining | Phase::Member);
                if is_running && (target, joined) == (self.me.server_id(), self.me.joined) {
                    MembershipReply::Present { digest: self.members.digest(), gets_datagrams: true }
                } else {
                    MembershipReply::Absent
                }
            }
            MembershipRequest::CheckDatagrams(member) => {
                match self.check_reachability(now, &member) {
                    Ok(receives_datagrams) => MembershipReply::Present {
                        digest: self.members.digest(),
                        gets_datagrams: receives_datagrams,
                    },
                    Err(reason) => MembershipReply::Wait(reason),
                }
            }
            MembershipRequest::Sync { .. } if !self.is_member() => MembershipReply::Absent,
            MembershipRequest::Sync { cluster, .. } if Some(cluster) != self.cluster => {
                self.stats.wrong_destination += 1;
                MembershipReply::Absent
            }
            MembershipRequest::Sync { from, updates, .. } => {
                self.detector.record_heard(now, &from);
                self.apply_updates_from(now, Some(&from), updates);
                MembershipReply::Synced {
                    from: self.me.node.clone(),
                    updates: self.members.updates(),
                }
            }
        };
        self.finish_input(now);
        reply
    }

    /// Reports the result of an [`Output::Exchange`]. Results after its timeout are ignored.
    pub fn handle_exchange_result(
        &mut self,
        now: Time,
        exchange: ExchangeId,
        result: Result<MembershipReply, ExchangeError>,
    ) {
        self.detect_pause(now);
        if let Some(pending) = self.exchanges.remove(&exchange) {
            match pending.purpose {
                ExchangePurpose::Join => self.handle_join_reply(now, pending.to, result),
                ExchangePurpose::Check => self.handle_check_result(now, pending.to, result),
                ExchangePurpose::CheckSelf => {
                    if let Ok(MembershipReply::Present {
                        gets_datagrams: receives_datagrams, ..
                    }) = result
                    {
                        self.receives_datagrams = receives_datagrams;
                    }
                }
                ExchangePurpose::Sync => {
                    if let Ok(MembershipReply::Synced { from, updates }) = result {
                        self.apply_updates_from(now, Some(&from), updates);
                    }
                }
                ExchangePurpose::Probe { target, sequence } => {
                    self.handle_probe_result(now, pending.to, &target, sequence, result);
                }
            }
        }
        self.finish_input(now);
    }

    /// Reports that a TCP connection to `node` was closed or refused, so its process may have died.
    ///
    /// If this node is one of its ring predecessors, it probes `node` immediately.
    pub fn handle_connection_closed(&mut self, now: Time, node: &NodeId) {
        self.detect_pause(now);
        if self.is_member()
            && let Some(member) = self.members.live(node)
            && self.is_predecessor(node, config::HELPER_CANDIDATES)
        {
            let server = member.server_id();
            // Also try TCP at once (`true`). No other member has requested this probe (`None`).
            self.detector.probe_now(now, &server, true, None);
            self.run_detector(now);
        }
        self.finish_input(now);
    }

    /// Returns whether this node is among the `count` nearest ring predecessors of `node`.
    fn is_predecessor(&self, node: &NodeId, count: usize) -> bool {
        let mut near = self.members.successors_of(node).rev().take(count);
        near.any(|member| member.node == self.me.node)
    }

    /// Fires all timers that are due. May be called at any time.
    pub fn handle_timeout(&mut self, now: Time) {
        self.detect_pause(now);
        self.timer_due = now;
        self.expire_exchanges(now);
        match self.phase {
            Phase::Idle | Phase::Ended => {}
            Phase::Joining => self.advance_join(now),
            Phase::Leaving { .. } => self.advance_leave(now),
            Phase::Member => {
                self.run_detector(now);
                self.expire_suspicions(now);
                self.sync_if_due(now);
                if self.next_announce <= now {
                    self.gossip.expire(now - config::PIGGYBACK_LIFETIME);
                    self.members.expire_tombstones(now);
                    self.announce(now);
                }
                if self.next_reconnect <= now {
                    self.reconnect(now);
                }
            }
        }
        self.finish_input(now);
    }

    /// Returns the next action for the driver. Call this until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns when to call [`Membership::handle_timeout`] next, or `None` if no timer is pending.
    pub fn poll_timeout(&self) -> Option<Time> {
        let exchange = self.exchanges.values().map(|pending| pending.expires).min();
        let phase = match &self.phase {
            Phase::Idle | Phase::Ended => None,
            Phase::Joining => Some(self.joining.next_at),
            Phase::Leaving { next_at, .. } => Some(*next_at),
            Phase::Member => {
                let suspects = self.members.suspects();
                let suspicion = suspects.map(|record| self.suspicion_expiry(record)).min();
                let periodic = Some(self.next_announce.min(self.next_reconnect));
                let probes = self.detector.poll_timeout();
                let timers = [periodic, probes, suspicion, self.sync_due()];
                timers.into_iter().flatten().min()
            }
        };
        exchange.into_iter().chain(phase).min()
    }

    /// Returns the live members. The view is empty while this node is not a member.
    pub fn view(&self) -> &View {
        match self.phase {
            Phase::Member => self.members.view(),
            _ => &EMPTY_VIEW,
        }
    }

    /// Returns this node's record, as the other members see it.
    pub fn me(&self) -> &Member {
        &self.me
    }

    /// Returns the id of the cluster that this node's data directory belongs to, if any.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Returns whether this node has joined and has neither begun to leave nor lost its name to a
    /// newer process.
    pub fn is_member(&self) -> bool {
        matches!(self.phase, Phase::Member)
    }

    /// Returns the addresses to persist as contacts for the next start: this node, the other live
    /// members, and some former members that have not been seen since startup.
    pub fn member_addrs(&self) -> Vec<SocketAddr> {
        let members = self.members.successors_of(&self.me.node).map(|other| other.addr);
        let live: Vec<SocketAddr> = std::iter::once(self.me.addr).chain(members).collect();
        let former = self.contacts.former_members.iter().filter(|addr| !live.contains(addr));
        live.iter().chain(former.take(config::FORMER_MEMBERS_SAVED_MAX)).copied().collect()
    }

    /// Returns the events since the last call, oldest first.
    pub fn take_events(&mut self) -> VecDeque<Event> {
        std::mem::take(&mut self.events)
    }

    /// Returns the current values of the counters.
    pub fn stats(&self) -> Stats {
        Stats { probes: self.detector.counts(), ..self.stats }
    }

    /// Checks internal consistency, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        self.members.check_invariants();
        if !self.is_member() {
            return;
        }
        let own = self.members.live(&self.me.node);
        assert_eq!(own, Some(&self.me), "a member is in its own view, alive");
        assert!(self.cluster.is_some());
        let mut successors: Vec<NodeId> = self.successors().map(|s| s.node).collect();
        successors.sort();
        let monitored: Vec<NodeId> = self.detector.monitored().cloned().collect();
        assert_eq!(monitored, successors, "exactly the successors are monitored");
        assert!(self.events.len() <= config::EVENTS_MAX);
        assert!(self.divergent_views.len() <= DIVERGENT_VIEWS_MAX);
    }

    /// Detects a pause of this process from an overdue timer. Other members may have replied during
    /// the pause, so their apparent silence is not evidence of failure.
    fn detect_pause(&mut self, now: Time) {
        if !self.is_member() {
            self.timer_due = now;
            return;
        }
        // `poll_timeout()` would be wrong here. A suspicion's timeout is shortened when no other
        // member is left to confirm it, so its deadline can be in the past without any pause.
        let late = now.since(self.timer_due);
        if late > config::PAUSE_TOLERANCE {
            // Many inputs may be queued after a pause. Only the first one reports it.
            self.timer_due = now;
            self.stats.pauses += 1;
            self.detector.handle_pause(now);
            self.members.postpone_suspicions(late);
            self.divergent_views.clear();
            self.record_own_event(now, EventKind::Paused(late));
        }
    }

    fn start_exchange(
        &mut self,
        now: Time,
        to: SocketAddr,
        request: MembershipRequest,
        purpose: ExchangePurpose,
    ) {
        self.exchange_counter += 1;
        let id = ExchangeId(self.exchange_counter);
        let expires = now + config::EXCHANGE_TIMEOUT;
        let pending = PendingExchange { purpose, to, expires };
        self.exchanges.insert(id, pending);
        self.outputs.push_back(Output::Exchange { id, to, request });
    }

    fn is_exchanging(&self, purpose: ExchangePurpose) -> bool {
        self.exchanges.values().any(|exchange| exchange.purpose == purpose)
    }

    fn expire_exchanges(&mut self, now: Time) {
        let exchanges = self.exchanges.iter();
        let expired: Vec<ExchangeId> =
            exchanges.filter(|(_, pending)| pending.expires <= now).map(|(id, _)| *id).collect();
        for id in expired {
            self.handle_exchange_result(now, id, Err(ExchangeError::TimedOut));
        }
    }

    fn wall_time(&self, now: Time) -> WallTime {
        let (start, wall) = self.clock_origin;
        WallTime(wall.0 + now.since(start).as_millis() as u64)
    }

    fn record_event(&mut self, now: Time, member: &Member, by: NodeId, kind: EventKind) {
        if self.events.len() >= config::EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(Event {
            at: self.wall_time(now),
            member: member.node.clone(),
            incarnation: member.incarnation,
            by,
            kind,
        });
    }

    /// Records an event about this node.
    fn record_own_event(&mut self, now: Time, kind: EventKind) {
        self.record_event(now, &self.me.clone(), self.me.node.clone(), kind);
    }

    /// Reports a changed view, and records when the next timer is due so that a pause can be
    /// detected. Must be called after handling each input.
    fn finish_input(&mut self, now: Time) {
        self.report_view_change(now);
        let due = self.poll_timeout().unwrap_or(Time::MAX);
        // A deadline may move into the past without any pause, so such a deadline is not recorded.
        self.timer_due = if due > now { due } else { self.timer_due.min(now) };
    }

    /// Emits [`Output::ViewChanged`] if needed, at most once per input.
    fn report_view_change(&mut self, now: Time) {
        if !self.is_member() || self.reported_view == self.members.view().revision {
            return;
        }
        // A removal can give this node a new successor, which must be pinged immediately.
        self.run_detector(now);
        self.reported_view = self.members.view().revision;
        self.divergent_views
            .retain(|node, _| self.members.record(node).is_none_or(|r| is_live(r.member.state)));
        self.outputs.push_back(Output::ViewChanged);
    }
}
