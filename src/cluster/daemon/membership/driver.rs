//! Drives a node's membership state machine on the `ping` thread.
//!
//! Membership events and views go to the `node` thread. The incarnation and the members' addresses
//! go to the `disk` thread to be persisted.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use dlc_membership::{Membership, Output, STARTUP_WAIT, Stats};
use dlc_messages::Counter;
use dlc_messages::membership::{Datagram, JoinRefusal};
use dlc_node::io::NodeEvent;
use dlc_types::{Time, View};

use super::ping::{MembershipHandler, Step};
use crate::channels::{send_latest, send_queued};
use crate::config::{NameSource, ResolvedHosts};
use crate::counters::Counters;
use crate::net::address;
use crate::ping_handle::{Exchange, PingCommand};
use crate::shared::Shared;
use crate::storage::writers::DiskCommand;
use crate::supervisor::{ExitReason, ThreadError};

/// How often the driver checks whether this machine's address has changed.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A join that takes longer than this is logged. A freshly started introducer normally holds back
/// new nodes for 3 s.
const SLOW_JOIN_THRESHOLD: Duration = STARTUP_WAIT.saturating_add(Duration::from_millis(500));
/// Minimum interval between saves of the members' addresses.
const MEMBERS_SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The channels that carry the outputs of the state machine.
pub(crate) struct MembershipChannels {
    /// Join and leave progress, to `node`.
    pub(crate) events: Sender<NodeEvent>,
    /// The latest list of members, to the `node` thread.
    pub(crate) views: Sender<View>,
    /// The receiving end of `views`, used to replace a list of members that `node` has not read
    /// yet.
    pub(crate) unread_views: Receiver<View>,
    pub(crate) disk: Sender<DiskCommand>,
}

pub(crate) struct MembershipDriver {
    membership: Membership,
    shared: Arc<Shared>,
    channels: MembershipChannels,
    /// Whether the list of members has changed since it was last sent to the `node` thread.
    view_changed: bool,
    joining: Option<JoinProgress>,
    /// Events for the `node` thread that have not yet fit into its channel.
    queued_events: VecDeque<NodeEvent>,
    /// Commands for the `disk` thread that have not yet fit into its channel.
    queued_commands: VecDeque<DiskCommand>,
    /// When to save the members' addresses, or `None` if they have not changed.
    members_save_due: Option<Time>,
    members_saved_at: Option<Time>,
    /// The listen address, which gives the port and whether the node is loopback-only.
    listen: SocketAddr,
    /// The current addresses of the introducers and of `--advertise`.
    resolved: ResolvedHosts,
    /// When to check this machine's address next.
    address_check_due: Time,
    name_source: NameSource,
    /// The UDP reachability last reported to `node`.
    udp_reachable: bool,
    /// The reply channel of a [`PingCommand::Stop`], answered once the stop has been announced.
    stop_reply: Option<Sender<()>>,
}

/// A join in progress.
struct JoinProgress {
    since: Time,
    /// What the join is waiting for, as last sent to the `node` thread.
    sent: String,
    /// What the join is waiting for, as last logged.
    logged: String,
}

impl MembershipDriver {
    pub(crate) fn new(
        membership: Membership,
        shared: Arc<Shared>,
        channels: MembershipChannels,
        listen: SocketAddr,
        resolved: ResolvedHosts,
        name_source: NameSource,
    ) -> MembershipDriver {
        MembershipDriver {
            listen,
            resolved,
            address_check_due: Time(0),
            name_source,
            udp_reachable: true,
            stop_reply: None,
            membership,
            shared,
            channels,
            view_changed: false,
            joining: None,
            queued_events: VecDeque::new(),
            queued_commands: VecDeque::new(),
            members_save_due: None,
            members_saved_at: None,
        }
    }

    /// Tells `node` what the join is waiting for, and logs it if the join is slow.
    fn report_join(&mut self) {
        let Some(current) = self.membership.join_status() else {
            self.joining = None;
            return;
        };
        let status = current.to_string();
        let now = self.shared.clock.now();
        let joining = self.joining.get_or_insert_with(|| JoinProgress {
            since: now,
            sent: String::new(),
            logged: String::new(),
        });
        if joining.sent != status {
            joining.sent.clone_from(&status);
            self.queued_events.push_back(NodeEvent::JoinDelayed(current));
        }
        if now.since(joining.since) >= SLOW_JOIN_THRESHOLD && joining.logged != status {
            log::warn!("not joined yet: {status}");
            joining.logged = status;
        }
    }

    /// Notifies the state machine if this machine's address has changed.
    fn check_address(&mut self, now: Time) {
        if now < self.address_check_due {
            return;
        }
        self.address_check_due = now + ADDRESS_CHECK_INTERVAL;
        let current = self.membership.me().addr;
        let member = self.membership.routing_peer();
        let Some(addr) = address::discover(self.listen, &self.resolved, member) else {
            return;
        };
        // A member keeps its address while the machine is offline.
        let is_offline = addr.ip().is_loopback() && !current.ip().is_loopback();
        if addr == current || is_offline && self.membership.is_member() {
            return;
        }
        log::info!("advertising address {addr}");
        *self.shared.advertised_addr.write() = addr;
        self.membership.handle_address_change(now, addr);
    }

    /// Requests a restart as a new node if another live node has the same name or runs on a copy of
    /// this data directory. Returns whether a restart was requested. A node that was named with
    /// `--name` restarts only in the second case.
    fn restart_with_new_name(&self, reason: &JoinRefusal) -> bool {
        let (free, holder) = match reason {
            JoinRefusal::NameInUse { suggested_name: free, holder }
                if self.name_source == NameSource::HostName =>
            {
                (free, holder)
            }
            JoinRefusal::ClonedDataDirectory { suggested_name: free, holder } => (free, holder),
            _ => return false,
        };
        log::warn!("restarting as {free}: {reason}");
        let exit_reason = ExitReason::Replaced(free.clone(), *holder);
        self.shared.supervisor.request_exit(exit_reason);
        true
    }

    /// Tells `node` when a firewall starts or stops blocking inbound datagrams.
    fn report_udp_reachability(&mut self) {
        let reachable = self.membership.receives_datagrams();
        if reachable != self.udp_reachable {
            self.udp_reachable = reachable;
            let addr = self.listen;
            let state = if reachable { "open" } else { "closed: open it" };
            log::warn!("firewall on this machine: UDP port {} is {state}", addr.port());
            self.queued_events.push_back(NodeEvent::ReceivesDatagrams(reachable));
        }
    }

    /// Sends the list of members to the `node` thread, coalescing all changes of one loop
    /// iteration.
    fn send_view(&mut self) {
        if !std::mem::take(&mut self.view_changed) {
            return;
        }
        if self.members_save_due.is_none() {
            let now = self.shared.clock.now();
            let earliest = self.members_saved_at.map_or(now, |at| at + MEMBERS_SAVE_INTERVAL);
            self.members_save_due = Some(earliest.max(now));
        }
        let view = self.membership.view().clone();
        send_latest(&self.channels.views, &self.channels.unread_views, view);
    }

    /// Persists the members' addresses, so that the node can rejoin while no introducer is up.
    fn save_member_addresses(&mut self) {
        let now = self.shared.clock.now();
        if self.members_save_due.is_some_and(|due| due <= now) && self.membership.is_member() {
            self.members_save_due = None;
            self.members_saved_at = Some(now);
            let addresses = DiskCommand::SaveMembers(self.membership.member_addrs());
            self.queued_commands.push_back(addresses);
        }
    }
}

/// Copies the state machine's statistics to the counters of the process.
fn publish_stats(stats: &Stats, counters: &Counters) {
    let probes = &stats.probes;
    let values = [
        (Counter::MembershipNotMember, stats.not_member),
        (Counter::MembershipWrongDestination, stats.wrong_destination),
        (Counter::MembershipUnknownSenders, stats.unknown_senders),
        (Counter::MembershipInvalid, stats.invalid),
        (Counter::MembershipRefusedMembers, stats.refused_members),
        (Counter::Pings, probes.probes),
        (Counter::PingsRepeated, probes.retried),
        (Counter::PingsUnanswered, probes.missed),
        (Counter::PingsForOthersIgnored, probes.ignored),
        (Counter::RoundTripMedianUs, probes.round_trip_median.as_micros() as u64),
        (Counter::RoundTripMaxUs, probes.round_trip_max.as_micros() as u64),
        (Counter::Accusations, stats.accusations),
        (Counter::Refutations, stats.refutations),
        (Counter::Removals, stats.removals),
        (Counter::Flaps, stats.flaps),
        (Counter::FullExchanges, stats.syncs),
        (Counter::Pauses, stats.pauses),
    ];
    for (counter, value) in values {
        counters.set(counter, value);
    }
}

impl MembershipHandler for MembershipDriver {
    fn handle_datagram(&mut self, now: Time, from: SocketAddr, datagram: Datagram) {
        self.membership.handle_datagram(now, from, datagram);
    }

    fn handle_command(&mut self, now: Time, command: PingCommand) {
        match command {
            PingCommand::Join { is_new } => self.membership.handle_join(now, is_new),
            PingCommand::Resolved(resolved) => {
                let introducers = resolved.introducers.clone();
                self.membership.set_introducers(introducers, resolved.has_first_introducer);
                self.resolved = resolved;
                self.address_check_due = now;
            }
            PingCommand::ClusterSaved(cluster) => {
                self.membership.handle_cluster_id_saved(now, cluster)
            }
            PingCommand::Leave => self.membership.handle_leave(now),
            PingCommand::Stop { reply } => {
                self.membership.handle_stop();
                self.stop_reply = Some(reply);
            }
            PingCommand::Health(health) => self.membership.handle_health(now, health),
            // Sending a reply fails if the client has disconnected.
            PingCommand::Request { request, reply, .. } => {
                let _ = reply.try_send(self.membership.handle_request(now, request));
            }
            PingCommand::ExchangeCompleted { id, result } => {
                self.membership.handle_exchange_result(now, id, result)
            }
            PingCommand::ConnectionClosed(node) => {
                self.membership.handle_connection_closed(now, &node);
            }
            PingCommand::PublishStats { reply } => {
                publish_stats(&self.membership.stats(), &self.shared.counters);
                let _ = reply.try_send(());
            }
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        self.membership.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<Time> {
        self.membership.poll_timeout()
    }

    fn poll_step(&mut self) -> Result<Option<Step>, ThreadError> {
        let Some(output) = self.membership.poll_output() else {
            return Ok(None);
        };
        match output {
            Output::Transmit { to, datagram } => return Ok(Some(Step::Transmit(to, datagram))),
            Output::Exchange { id, to, request } => {
                return Ok(Some(Step::Exchange(Exchange { id, to, request })));
            }
            Output::ViewChanged => self.view_changed = true,
            Output::SaveClusterId { cluster, is_founder: bootstrap } => {
                self.queued_events.push_back(NodeEvent::PrepareJoin { cluster, bootstrap });
            }
            Output::Joined { member, cluster } => {
                *self.shared.cluster.write() = Some(cluster);
                log::info!("joined cluster {cluster:?} as {}", member.process_id());
                self.queued_events.push_back(NodeEvent::Joined { member, cluster });
            }
            Output::JoinRefused { reason } => {
                let is_restarting = self.restart_with_new_name(&reason);
                if !is_restarting {
                    log::error!("cannot join: {reason}");
                    self.queued_events.push_back(NodeEvent::JoinRefused(reason));
                }
            }
            Output::Left => self.queued_events.push_back(NodeEvent::Left),
            Output::Evicted { reason } => {
                let is_restarting = self.restart_with_new_name(&reason);
                if !is_restarting {
                    return Err(ThreadError::Evicted(reason));
                }
            }
            Output::SaveIncarnation(incarnation) => {
                self.queued_commands.push_back(DiskCommand::SaveIncarnation(incarnation));
            }
        }
        // Flush now, so that `node` learns that it has joined before it receives the first view.
        send_queued(&mut self.queued_events, &self.channels.events);
        Ok(Some(Step::Handled))
    }

    fn end_iteration(&mut self) {
        let clock = self.shared.clock;
        self.membership.set_wall_time(clock.now(), clock.wall());
        self.check_address(clock.now());
        self.report_join();
        self.report_udp_reachability();
        for event in self.membership.take_events() {
            self.shared.history.record(event.at, &event.member, event.topic(), &event);
        }
        send_queued(&mut self.queued_events, &self.channels.events);
        self.send_view();
        self.save_member_addresses();
        send_queued(&mut self.queued_commands, &self.channels.disk);
        if let Some(reply) = self.stop_reply.take() {
            let _ = reply.try_send(());
        }
    }
}
