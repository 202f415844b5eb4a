//! Runs the `membership` core of a node on the thread `ping`, and handles its outputs.
//!
//! Membership events and views go to the thread `node`. The incarnation and the members' addresses
//! go to the thread `disk`.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use dlc_membership::{Membership, Output, Stats};
use dlc_node::io::NodeEvent;
use dlc_protocol::membership::{Datagram, JoinRefusal};
use dlc_protocol::types::{Time, View};

use super::ping::{Exchange, MembershipCore, PingCommand, Step, send_newest, send_queued};
use crate::Shared;
use crate::config::NamedAddresses;
use crate::net::address;
use crate::storage::writers::DiskCommand;
use crate::supervisor::Ending;

/// How often the driver looks for another address of this machine.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A join that takes longer than this is logged. An introducer that has just started lets new nodes
/// wait for 3 s, which is normal.
const SLOW_JOIN: Duration = Duration::from_millis(3500);
/// The members' addresses are saved at most this often.
const ADDRESSES_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct MembershipDriver {
    membership: Membership,
    shared: Arc<Shared>,
    /// To `node`: how a join or a leave proceeds.
    events: Sender<NodeEvent>,
    /// To `node`: the newest view.
    views: Sender<View>,
    /// The other end of `views`, to replace a view that `node` has not taken.
    unread_views: Receiver<View>,
    disk: Sender<DiskCommand>,
    /// The view has changed since `node` got the last one.
    view_changed: bool,
    joining: Option<Join>,
    /// Events for which there was no room in the channel.
    queued_events: VecDeque<NodeEvent>,
    /// Commands for which there was no room in the channel.
    queued_commands: VecDeque<DiskCommand>,
    /// When to save the members' addresses. `None` if they have not changed.
    addresses_due: Option<Time>,
    addresses_saved: Option<Time>,
    /// The port of this node, and whether it listens for this machine only.
    listen: SocketAddr,
    named: NamedAddresses,
    /// When to look for another address of this machine.
    address_due: Time,
    /// The user has chosen the name.
    has_fixed_name: bool,
    /// Whether datagrams arrive, as `node` knows it.
    gets_datagrams: bool,
}

/// A join in progress.
struct Join {
    since: Time,
    /// The status that `node` knows.
    sent: String,
    /// The status that was logged last.
    logged: String,
}

impl MembershipDriver {
    pub(crate) fn new(
        membership: Membership,
        shared: Arc<Shared>,
        events: Sender<NodeEvent>,
        (views, unread_views): (Sender<View>, Receiver<View>),
        disk: Sender<DiskCommand>,
        (listen, named): (SocketAddr, NamedAddresses),
        has_fixed_name: bool,
    ) -> MembershipDriver {
        MembershipDriver {
            listen,
            named,
            address_due: Time(0),
            has_fixed_name,
            gets_datagrams: true,
            membership,
            shared,
            events,
            views,
            unread_views,
            disk,
            view_changed: false,
            joining: None,
            queued_events: VecDeque::new(),
            queued_commands: VecDeque::new(),
            addresses_due: None,
            addresses_saved: None,
        }
    }

    /// Tells `node` what a join waits for, and logs it if the join is slow.
    fn report_join(&mut self) {
        let Some(status) = self.membership.status() else {
            self.joining = None;
            return;
        };
        let now = self.shared.clock.now();
        let joining = self.joining.get_or_insert_with(|| Join {
            since: now,
            sent: String::new(),
            logged: String::new(),
        });
        if joining.sent != status {
            joining.sent.clone_from(&status);
            self.queued_events.push_back(NodeEvent::JoinWaits(status.clone()));
        }
        if now.since(joining.since) >= SLOW_JOIN && joining.logged != status {
            log::warn!("not joined yet: {status}");
            joining.logged = status;
        }
    }

    /// Tells the core if this machine has another address.
    fn observe_address(&mut self, now: Time) {
        if now < self.address_due {
            return;
        }
        self.address_due = now + ADDRESS_INTERVAL;
        let known = self.membership.me().addr;
        let member = self.membership.correspondent();
        let Some(addr) = address::observe(self.listen, &self.named, member) else {
            return;
        };
        // Without a network, a member keeps its address.
        let is_offline = addr.ip().is_loopback() && !known.ip().is_loopback();
        if addr == known || is_offline && self.membership.is_member() {
            return;
        }
        log::info!("other nodes reach this one at {addr}");
        *self.shared.announced.write() = addr;
        self.membership.handle_address(now, addr);
    }

    /// If another live node has the name of this one, or even a copy of its data directory, ends the process, which starts
    /// again as a new node. Returns false if it keeps the name, because the user has chosen it.
    fn take_new_name(&self, reason: &JoinRefusal) -> bool {
        let (free, holder) = match reason {
            JoinRefusal::NameInUse { free, holder } if !self.has_fixed_name => (free, holder),
            JoinRefusal::Copy { free, holder } => (free, holder),
            _ => return false,
        };
        log::warn!("this node continues as {free}: {reason}");
        let ending = Ending::Replaced(free.clone(), *holder);
        self.shared.supervisor.end_process(ending);
        true
    }

    /// Tells `node` when a firewall begins or ends to keep datagrams away.
    fn report_datagrams(&mut self) {
        let arrive = self.membership.gets_datagrams();
        if arrive != std::mem::replace(&mut self.gets_datagrams, arrive) {
            let (addr, state) = (self.listen, if arrive { "open" } else { "closed: open it" });
            log::warn!("UDP port {} is {state} in the firewall of this machine", addr.port());
            self.queued_events.push_back(NodeEvent::Datagrams(arrive));
        }
    }

    /// Sends the view to `node`, once for all changes of a turn.
    fn send_view(&mut self) {
        if !std::mem::take(&mut self.view_changed) {
            return;
        }
        if self.addresses_due.is_none() {
            let now = self.shared.clock.now();
            let earliest = self.addresses_saved.map_or(now, |at| at + ADDRESSES_INTERVAL);
            self.addresses_due = Some(earliest.max(now));
        }
        let view = self.membership.view().clone();
        send_newest(&self.views, &self.unread_views, view);
    }

    /// The next start asks these members to let the node in if no introducer is up.
    fn save_addresses(&mut self) {
        let now = self.shared.clock.now();
        if self.addresses_due.is_some_and(|due| due <= now) && self.membership.is_member() {
            self.addresses_due = None;
            self.addresses_saved = Some(now);
            let addresses = DiskCommand::Members(self.membership.member_addrs());
            self.queued_commands.push_back(addresses);
        }
    }
}

/// Names the core's counters for the command `stats`.
fn counters(stats: &Stats) -> Vec<(&'static str, u64)> {
    let probes = &stats.probes;
    vec![
        ("membership_not_member", stats.not_member),
        ("membership_wrong_destination", stats.wrong_destination),
        ("membership_unknown_senders", stats.unknown_senders),
        ("membership_invalid", stats.invalid),
        ("membership_refused_members", stats.refused_members),
        ("pings", probes.probes),
        ("pings_repeated", probes.retried),
        ("pings_unanswered", probes.missed),
        ("pings_for_others_ignored", probes.ignored),
        ("round_trip_median_us", probes.round_trip_median.as_micros() as u64),
        ("round_trip_max_us", probes.round_trip_max.as_micros() as u64),
        ("accusations", stats.accusations),
        ("refutations", stats.refutations),
        ("removals", stats.removals),
        ("flaps", stats.flaps),
        ("full_exchanges", stats.syncs),
        ("pauses", stats.pauses),
    ]
}

impl MembershipCore for MembershipDriver {
    fn handle_datagram(&mut self, now: Time, from: SocketAddr, datagram: Datagram) {
        self.membership.handle_datagram(now, from, datagram);
    }

    fn handle_command(&mut self, now: Time, command: PingCommand) {
        match command {
            PingCommand::Join { is_new } => self.membership.handle_join(now, is_new),
            PingCommand::Named(named) => {
                let introducers = named.introducers.clone();
                self.membership.set_introducers(introducers, named.has_first);
                self.named = named;
                self.address_due = now;
            }
            PingCommand::Entered(cluster) => self.membership.handle_entered(now, cluster),
            PingCommand::Leave => self.membership.handle_leave(now),
            PingCommand::Condition(own) => self.membership.handle_condition(now, own),
            // Sending a reply fails if the client has gone.
            PingCommand::Request { request, reply, .. } => {
                let _ = reply.try_send(self.membership.handle_request(now, request));
            }
            PingCommand::Exchanged { id, result } => {
                self.membership.handle_exchanged(now, id, result)
            }
            PingCommand::ConnectionClosed(node) => {
                self.membership.handle_connection_closed(now, &node);
            }
            PingCommand::Stats { reply } => {
                let _ = reply.try_send(counters(&self.membership.stats()));
            }
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        self.membership.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<Time> {
        self.membership.poll_timeout()
    }

    fn poll_step(&mut self) -> Result<Option<Step>, String> {
        let Some(output) = self.membership.poll_output() else {
            return Ok(None);
        };
        match output {
            Output::Transmit { to, datagram } => return Ok(Some(Step::Transmit(to, datagram))),
            Output::Exchange { id, to, request } => {
                return Ok(Some(Step::Exchange(Exchange { id, to, request })));
            }
            Output::ViewChanged => self.view_changed = true,
            Output::Enter { cluster, begins } => {
                self.queued_events.push_back(NodeEvent::Enter { cluster, begins });
            }
            Output::Joined { member, cluster } => {
                *self.shared.cluster.write() = Some(cluster);
                log::info!("joined cluster {cluster:?} as {}", member.process_id());
                self.queued_events.push_back(NodeEvent::Joined { member, cluster });
            }
            Output::JoinRefused { reason } | Output::Evicted { reason }
                if self.take_new_name(&reason) => {}
            Output::JoinRefused { reason } => {
                log::error!("cannot join: {reason}");
                self.queued_events.push_back(NodeEvent::JoinRefused(reason.to_string()));
            }
            Output::Left => self.queued_events.push_back(NodeEvent::Left),
            Output::Evicted { reason } => return Err(reason.to_string()),
            Output::Incarnation(incarnation) => {
                self.queued_commands.push_back(DiskCommand::Incarnation(incarnation));
            }
        }
        // At once, so that `node` learns that it has joined before it gets the first view.
        send_queued(&mut self.queued_events, &self.events);
        Ok(Some(Step::Handled))
    }

    fn end_turn(&mut self) {
        let clock = self.shared.clock;
        self.membership.set_wall(clock.now(), clock.wall());
        self.observe_address(clock.now());
        self.report_join();
        self.report_datagrams();
        for event in self.membership.take_events() {
            self.shared.history.add(event.at, &event.member, &event);
        }
        send_queued(&mut self.queued_events, &self.events);
        self.send_view();
        self.save_addresses();
        send_queued(&mut self.queued_commands, &self.disk);
    }
}
