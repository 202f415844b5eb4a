//! Core: who is alive.
//!
//! Decides: whether this node is a member, which other members are live, and when each of them is
//! pinged, suspected, removed and admitted again. Leaves to others: sockets, clocks and encoding
//! (`threads`, `wire`), and everything that depends on the view (`node`).
//!
//! Contract: call one `handle_*`, drain [`Membership::poll_output`] until it is `None`, then wait
//! for the next input or for [`Membership::poll_timeout`]. Read all waiting datagrams before
//! [`Membership::handle_timeout`], so that answers that have arrived count.
//!
//! **How a silent member is removed.** The three members before it on the ring are its monitors.
//! Each of them pings it every second. If an answer is missing, the monitor repeats the ping quickly
//! and asks helpers to probe the member too ([`detector`]). If the whole probe window passes without
//! an answer, the monitor accuses the member: it is now suspect, and everyone is told. The suspect
//! can refute with a higher incarnation. It is removed if a second member accuses it, or if it does
//! not refute in time (`suspicion`).
//!
//! **How updates travel.** A change is broadcast once, and repeated on pings and acks ([`gossip`]).
//! Two members whose views stay different exchange everything they believe (`convergence`). All
//! nodes resolve conflicting updates alike, because updates are totally ordered ([`members`]).
//!
//! **Conditions.** A member tells the others when its disk is full or hangs, and when it is about to leave. It raises its
//! incarnation for that, as for a refutation, so that the news replaces what they believe. It does not wait for its disk.
//!
//! **Incarnations.** A raised incarnation is used at once; the driver saves it later
//! ([`Output::Incarnation`]). A crash in between is harmless: a node that joins gets an incarnation
//! above all that were seen under its name.
//!
//! Sources: SWIM (Das, Gupta, Motivala 2002); Lifeguard (Dadgar, Phillips, Currey 2018).

mod admission;
mod config;
mod convergence;
mod datagrams;
pub mod detector;
pub mod evidence;
pub mod gossip;
pub mod introducer;
mod join;
pub mod members;
mod probing;
mod suspicion;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use dlc_protocol::membership::{Datagram, JoinRefusal, MembershipReply, MembershipRequest};
use dlc_protocol::types::{
    ClusterId, Condition, Identity, Incarnation, Member, MemberState, NodeId, Rng, Server, Time,
    View, WallTime,
};

use self::admission::Check;
use self::convergence::DifferingView;
use self::detector::{Detector, ProbeCounts};
pub use self::evidence::{Event, EventKind};
use self::gossip::Gossip;
pub use self::introducer::Introducer;
use self::join::{Contacts, Joining};
use self::members::{Members, is_live};

/// Greater incarnations are invalid. No node restarts or refutes that often, and an incarnation
/// near `u64::MAX` could not be raised any more.
pub const INCARNATION_MAX: Incarnation = Incarnation(1 << 62);
/// How many updates are read from one datagram or exchange. The rest is ignored and counted.
pub const UPDATES_MAX: usize = 8192;
/// How many members with a different view are remembered. Others are noticed again later.
const DIFFERING_VIEWS_MAX: usize = 64;
/// What a node that is not a member sees.
static EMPTY_VIEW: View = View { number: 0, members: BTreeMap::new(), failed: BTreeSet::new() };

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExchangeId(pub u64);

/// Why a TCP exchange failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExchangeError {
    /// The host answered, but nothing listens on the port.
    Refused,
    /// The host did not answer, or the connection broke.
    Unreachable,
    TimedOut,
}

/// What the driver must do, in the order of the outputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram. It may be lost.
    Transmit { to: SocketAddr, datagram: Datagram },
    /// Connect, send the request, and report the result with [`Membership::handle_exchanged`].
    Exchange { id: ExchangeId, to: SocketAddr, request: MembershipRequest },
    /// Read the new [`Membership::view`].
    ViewChanged,
    /// The node may join its first cluster. Save the cluster id, then call
    /// [`Membership::handle_entered`]. Only a node that has the id on disk is admitted.
    Enter {
        cluster: ClusterId,
        /// This node forms the cluster. Create its log before you save the id.
        begins: bool,
    },
    /// This node is a member now.
    Joined {
        /// As the other members know it.
        member: Member,
        cluster: ClusterId,
    },
    /// The join was refused. The node does not try again by itself.
    JoinRefused { reason: JoinRefusal },
    /// This node has announced several times that it leaves. The process may end.
    Left,
    /// Another process owns the name of this one, which must end.
    Evicted { reason: JoinRefusal },
    /// Save this incarnation. The next start must use a higher one.
    Incarnation(Incarnation),
}

/// Counters for the command `stats`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Dropped because this node was not a member.
    pub not_member: u64,
    /// Datagrams and requests that were dropped because they were meant for another member or another cluster.
    pub wrong_destination: u64,
    /// Datagrams from unknown senders. The node asked each of them who it is.
    pub unknown_senders: u64,
    /// Dropped updates, datagrams and requests with impossible content.
    pub invalid: u64,
    /// Updates dropped because the cluster is full.
    pub refused_members: u64,
    /// How often this node accused a member.
    pub accusations: u64,
    /// How often this node refuted its own suspicion or removal.
    pub refutations: u64,
    /// How many removals of other members this node applied.
    pub removals: u64,
    /// How many removed members returned without a restart.
    pub flaps: u64,
    /// Full exchanges that this node started.
    pub syncs: u64,
    /// Detected pauses of this process.
    pub pauses: u64,
    pub probes: ProbeCounts,
}

#[derive(Clone, Debug)]
enum Phase {
    Idle,
    Joining,
    Member,
    Leaving {
        next_at: Time,
        rounds: u32,
    },
    /// The node left or was evicted. This phase is final.
    Ended,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ExchangePurpose {
    Join,
    /// Finds out whether a new node can be reached.
    Check,
    /// Asks another member whether this one gets datagrams now.
    CheckSelf,
    Sync,
    Probe {
        target: Server,
        sequence: u64,
    },
}

#[derive(Clone, Debug)]
struct PendingExchange {
    purpose: ExchangePurpose,
    to: SocketAddr,
    expires: Time,
}

#[derive(Clone, Debug)]
pub struct Membership {
    me: Member,
    cluster: Option<ClusterId>,
    phase: Phase,
    joining: Joining,
    contacts: Contacts,
    rng: Rng,
    members: Members,
    detector: Detector,
    gossip: Gossip,
    events: VecDeque<Event>,
    outputs: VecDeque<Output>,
    exchanges: BTreeMap<ExchangeId, PendingExchange>,
    exchange_counter: u64,
    differing_views: BTreeMap<NodeId, DifferingView>,
    /// New nodes that this member tries to reach, by address.
    checks: BTreeMap<SocketAddr, Check>,
    /// Since when the holders of names that new nodes want are probed.
    holder_probes: BTreeMap<NodeId, Time>,
    /// Names that refused nodes were told to take, and when.
    promised_names: BTreeMap<NodeId, Time>,
    /// A node that could not join because this one has an address for its own machine only.
    outsider: Option<SocketAddr>,
    /// Whether datagrams arrive that this node has not asked for. Found out when it was admitted.
    gets_datagrams: bool,
    /// When this node last contradicted news of a live process with its data directory at another address.
    rival_at: Option<Time>,
    next_announce: Time,
    next_reconnect: Time,
    /// When the driver should have called [`Membership::handle_timeout`]. If that was long ago, this process was paused.
    timer_due: Time,
    clock_origin: (Time, WallTime),
    reported_view: u64,
    stats: Stats,
}

impl Membership {
    /// A node that has not joined yet. Others reach it at `addr`, for both TCP and UDP. Without a network, the IP address is
    /// unspecified. `wall` is the wall-clock time at `now`.
    pub fn new(me: Identity, addr: SocketAddr, seed: u64, now: Time, wall: WallTime) -> Membership {
        let member = Member {
            node: me.node,
            storage: me.storage,
            incarnation: me.incarnation,
            addr,
            joined: wall,
            state: MemberState::Alive,
            condition: Condition::default(),
        };
        Membership {
            members: Members::default(),
            detector: Detector::default(),
            gossip: Gossip::default(),
            events: VecDeque::new(),
            me: member,
            cluster: me.cluster,
            phase: Phase::Idle,
            joining: Joining::default(),
            contacts: Contacts {
                knows_others: me.members.len() > 1,
                former_members: me.members.into_iter().filter(|it| *it != addr).collect(),
                ..Contacts::default()
            },
            rng: Rng::new(seed),
            outputs: VecDeque::new(),
            exchanges: BTreeMap::new(),
            exchange_counter: 0,
            differing_views: BTreeMap::new(),
            checks: BTreeMap::new(),
            holder_probes: BTreeMap::new(),
            promised_names: BTreeMap::new(),
            outsider: None,
            gets_datagrams: true,
            rival_at: None,
            next_announce: Time::MAX,
            next_reconnect: Time::MAX,
            timer_due: Time::MAX,
            clock_origin: (now, wall),
            reported_view: 0,
            stats: Stats::default(),
        }
    }

    /// Corrects the wall-clock time. It may have been wrong when the process started.
    pub fn set_wall(&mut self, now: Time, wall: WallTime) {
        self.clock_origin = (now, wall);
    }

    /// The introducers have these addresses. `first_permits`: see [`Contacts`].
    pub fn set_introducers(&mut self, introducers: Vec<SocketAddr>, first_permits: bool) {
        self.contacts.introducers = introducers;
        self.contacts.first_permits = first_permits;
    }

    /// This machine has another address. The node stays the same member.
    pub fn handle_address(&mut self, now: Time, addr: SocketAddr) {
        self.notice_pause(now);
        if addr == self.me.addr {
            return;
        }
        self.me.addr = addr;
        match self.phase {
            Phase::Member => {
                self.raise_incarnation(now, self.me.incarnation);
                self.record_own(now, EventKind::Moved(addr));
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

    /// The condition of this member has changed.
    pub fn handle_condition(&mut self, now: Time, condition: Condition) {
        self.notice_pause(now);
        if self.is_member() && self.me.condition != condition {
            self.me.condition = condition;
            self.raise_incarnation(now, self.me.incarnation);
        }
        self.finish_input(now);
    }

    /// A process to which this node's address should lead. `None` if it knows nobody yet.
    pub fn correspondent(&self) -> Option<SocketAddr> {
        let own = &self.me.node;
        let mut members = self.members.view().members.values();
        let other = members.find(|member| member.node != *own);
        let other = other.map(|member| member.addr).or(self.outsider);
        other.or(self.contacts.former_members.first().copied())
    }

    /// Whether datagrams arrive that this node has not asked for, as the member that admitted it has found out.
    pub fn gets_datagrams(&self) -> bool {
        self.gets_datagrams
    }

    /// Answers a request that arrived over TCP.
    pub fn handle_request(&mut self, now: Time, request: MembershipRequest) -> MembershipReply {
        self.notice_pause(now);
        let reply = match request {
            MembershipRequest::Join(request) => self.admit(now, request),
            MembershipRequest::Probe { target, joined, .. } => {
                let is_running = matches!(self.phase, Phase::Joining | Phase::Member);
                if is_running && (target, joined) == (self.me.server(), self.me.joined) {
                    MembershipReply::Present { digest: self.members.digest(), gets_datagrams: true }
                } else {
                    MembershipReply::Absent
                }
            }
            MembershipRequest::Check(member) => match self.check(now, &member) {
                Ok(gets_datagrams) => {
                    MembershipReply::Present { digest: self.members.digest(), gets_datagrams }
                }
                Err(reason) => MembershipReply::Wait(reason),
            },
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

    /// The result of a TCP exchange. Results that arrive after the timeout are ignored.
    pub fn handle_exchanged(
        &mut self,
        now: Time,
        exchange: ExchangeId,
        result: Result<MembershipReply, ExchangeError>,
    ) {
        self.notice_pause(now);
        if let Some(pending) = self.exchanges.remove(&exchange) {
            match pending.purpose {
                ExchangePurpose::Join => self.handle_join_reply(now, pending.to, result),
                ExchangePurpose::Check => self.handle_check_result(now, pending.to, result),
                ExchangePurpose::CheckSelf => {
                    if let Ok(MembershipReply::Present { gets_datagrams, .. }) = result {
                        self.gets_datagrams = gets_datagrams;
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

    /// This node's TCP connection to `node` closed or was refused, so its process may have died. The
    /// ring predecessors of `node` probe it at once, and tell the others.
    pub fn handle_connection_closed(&mut self, now: Time, node: &NodeId) {
        self.notice_pause(now);
        if self.is_member()
            && let Some(member) = self.members.live(node)
            && self.is_predecessor(node, config::HELPER_CANDIDATES)
        {
            let server = member.server();
            self.detector.probe_now(now, &server, true, None);
            self.run_detector(now);
        }
        self.finish_input(now);
    }

    /// Whether this node is one of the `count` members before `node` on the ring.
    fn is_predecessor(&self, node: &NodeId, count: usize) -> bool {
        let mut near = self.members.after(node).rev().take(count);
        near.any(|member| member.node == self.me.node)
    }

    /// Runs everything that is due. May be called at any time.
    pub fn handle_timeout(&mut self, now: Time) {
        self.notice_pause(now);
        self.timer_due = now;
        self.expire_exchanges(now);
        match self.phase {
            Phase::Idle | Phase::Ended => {}
            Phase::Joining => self.advance_join(now),
            Phase::Leaving { .. } => self.advance_leave(now),
            Phase::Member => {
                self.run_detector(now);
                self.expire_suspicions(now);
                self.synchronise(now);
                if self.next_announce <= now {
                    self.gossip.expire(now - config::PIGGYBACK_LIFETIME);
                    self.members.forget_tombstones(now);
                    self.announce(now);
                }
                if self.next_reconnect <= now {
                    self.reconnect(now);
                }
            }
        }
        self.finish_input(now);
    }

    /// Call it until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call [`Membership::handle_timeout`].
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

    /// The live members. Empty while this node is not a member.
    pub fn view(&self) -> &View {
        match self.phase {
            Phase::Member => self.members.view(),
            _ => &EMPTY_VIEW,
        }
    }

    /// This node, as the other members know it.
    pub fn me(&self) -> &Member {
        &self.me
    }

    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    pub fn is_member(&self) -> bool {
        matches!(self.phase, Phase::Member)
    }

    /// Addresses of this member, the other live ones, and some former ones that were not found since the start. Save them
    /// for the next start.
    pub fn member_addrs(&self) -> Vec<SocketAddr> {
        let members = self.members.after(&self.me.node).map(|other| other.addr);
        let lost = self.contacts.former_members.iter().copied();
        let lost = lost.take(config::FORMER_MEMBERS_KEPT);
        std::iter::once(self.me.addr).chain(members).chain(lost).collect()
    }

    /// What has happened since the last call, oldest first.
    pub fn take_events(&mut self) -> VecDeque<Event> {
        std::mem::take(&mut self.events)
    }

    pub fn stats(&self) -> Stats {
        Stats { probes: self.detector.counts(), ..self.stats }
    }

    /// Panics if the parts contradict one another. For tests and simulation.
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
        assert!(self.differing_views.len() <= DIFFERING_VIEWS_MAX);
    }

    /// Detects that this process was paused: a timer is far too late. Other members may have sent
    /// answers in that time, so their silence is not evidence.
    fn notice_pause(&mut self, now: Time) {
        if !self.is_member() {
            self.timer_due = now;
            return;
        }
        // `poll_timeout()` would be wrong here. If the last possible accuser becomes suspect too, a
        // suspicion expires earlier than planned. That can lie in the past without any pause.
        let late = now.since(self.timer_due);
        if late > config::PAUSE_TOLERANCE {
            // Many inputs may be waiting after a pause. Only the first one reports it.
            self.timer_due = now;
            self.stats.pauses += 1;
            self.detector.handle_pause(now);
            self.members.postpone_suspicions(late);
            self.differing_views.clear();
            self.record_own(now, EventKind::Paused(late));
        }
    }

    fn exchange(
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
        self.exchanges.values().any(|it| it.purpose == purpose)
    }

    fn expire_exchanges(&mut self, now: Time) {
        let exchanges = self.exchanges.iter();
        let expired: Vec<ExchangeId> =
            exchanges.filter(|(_, pending)| pending.expires <= now).map(|(id, _)| *id).collect();
        for id in expired {
            self.handle_exchanged(now, id, Err(ExchangeError::TimedOut));
        }
    }

    fn wall(&self, now: Time) -> WallTime {
        let (start, wall) = self.clock_origin;
        WallTime(wall.0 + now.since(start).as_millis() as u64)
    }

    fn record(&mut self, now: Time, member: &Member, by: NodeId, kind: EventKind) {
        if self.events.len() >= config::EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(Event {
            at: self.wall(now),
            member: member.node.clone(),
            incarnation: member.incarnation,
            by,
            kind,
        });
    }

    /// Records an event of this node itself.
    fn record_own(&mut self, now: Time, kind: EventKind) {
        self.record(now, &self.me.clone(), self.me.node.clone(), kind);
    }

    /// Must run at the end of each input.
    fn finish_input(&mut self, now: Time) {
        self.report_view_change(now);
        let due = self.poll_timeout().unwrap_or(Time::MAX);
        self.timer_due = if due > now { due } else { self.timer_due.min(now) };
    }

    /// Reports a changed view, at most once for each input.
    fn report_view_change(&mut self, now: Time) {
        if !self.is_member() || self.reported_view == self.members.view().number {
            return;
        }
        // A removal can give this node a new successor, which must be pinged at once.
        self.run_detector(now);
        self.reported_view = self.members.view().number;
        self.differing_views
            .retain(|node, _| self.members.record(node).is_none_or(|r| is_live(r.member.state)));
        self.outputs.push_back(Output::ViewChanged);
    }
}
