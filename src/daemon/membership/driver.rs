//! Drives a node's membership state machine on the `ping` thread.
//!
//! Membership events and views go to the `node` thread. The incarnation and the members' addresses
//! go to the `disk` thread to be persisted.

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

/// How often the driver checks whether this machine's address has changed.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A join that takes longer than this is logged. A freshly started introducer normally holds back
/// new nodes for 3 s.
const SLOW_JOIN: Duration = Duration::from_millis(3500);
/// Minimum interval between saves of the members' addresses.
const ADDRESSES_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct MembershipDriver {
    membership: Membership,
    shared: Arc<Shared>,
    /// Join and leave progress, to `node`.
    events: Sender<NodeEvent>,
    /// The latest view, to `node`.
    views: Sender<View>,
    /// The receiving end of `views`, used to replace a view that `node` has not read yet.
    unread_views: Receiver<View>,
    disk: Sender<DiskCommand>,
    /// Whether the view has changed since it was last sent.
    view_changed: bool,
    joining: Option<Join>,
    /// Overflow queue of `events`.
    queued_events: VecDeque<NodeEvent>,
    /// Overflow queue of `disk`.
    queued_commands: VecDeque<DiskCommand>,
    /// When to save the members' addresses, or `None` if they have not changed.
    addresses_due: Option<Time>,
    addresses_saved: Option<Time>,
    /// The listen address, which gives the port and whether the node is loopback-only.
    listen: SocketAddr,
    named: NamedAddresses,
    /// When to check this machine's address next.
    address_due: Time,
    /// Whether the name was set with `--name`.
    has_fixed_name: bool,
    /// The UDP reachability last reported to `node`.
    gets_datagrams: bool,
}

/// A join in progress.
struct Join {
    since: Time,
    /// The status last sent to `node`.
    sent: String,
    /// The status last logged.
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

    /// Tells `node` what the join is waiting for, and logs it if the join is slow.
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

    /// Notifies the state machine if this machine's address has changed.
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
        // A member keeps its address while the machine is offline.
        let is_offline = addr.ip().is_loopback() && !known.ip().is_loopback();
        if addr == known || is_offline && self.membership.is_member() {
            return;
        }
        log::info!("advertising address {addr}");
        *self.shared.announced.write() = addr;
        self.membership.handle_address(now, addr);
    }

    /// Restarts the process as a new node if another live node has the same name or runs on a copy
    /// of this data directory. Returns whether it does. A name conflict alone never overrides
    /// `--name`.
    fn take_new_name(&self, reason: &JoinRefusal) -> bool {
        let (free, holder) = match reason {
            JoinRefusal::NameInUse { free, holder } if !self.has_fixed_name => (free, holder),
            JoinRefusal::Copy { free, holder } => (free, holder),
            _ => return false,
        };
        log::warn!("restarting as {free}: {reason}");
        let ending = Ending::Replaced(free.clone(), *holder);
        self.shared.supervisor.end_process(ending);
        true
    }

    /// Tells `node` when a firewall starts or stops blocking inbound datagrams.
    fn report_datagrams(&mut self) {
        let arrive = self.membership.gets_datagrams();
        if arrive != std::mem::replace(&mut self.gets_datagrams, arrive) {
            let (addr, state) = (self.listen, if arrive { "open" } else { "closed: open it" });
            log::warn!("firewall on this machine: UDP port {} is {state}", addr.port());
            self.queued_events.push_back(NodeEvent::Datagrams(arrive));
        }
    }

    /// Sends the view to `node`, coalescing all changes of one loop iteration.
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

    /// Persists the members' addresses, so that the node can rejoin while no introducer is up.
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

/// The state machine's counters, under the names that `stats` prints.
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
            // Sending a reply fails if the client has disconnected.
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
        // Flush now, so that `node` learns that it has joined before it receives the first view.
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
