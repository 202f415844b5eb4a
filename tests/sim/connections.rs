//! The TCP model: control connections between nodes, and membership request-response exchanges.
//!
//! A control connection delivers messages in order until it breaks. Messages are dropped while it
//! is down or its queue is full. A connection attempt is refused immediately if no process is
//! listening, and times out if the link is blocked.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use dlc_membership::{ExchangeError, ExchangeId};
use dlc_messages::membership::{MembershipReply, MembershipRequest};
use dlc_messages::peer::PeerMessage;
use dlc_node::io::NodeEvent;
use dlc_types::{ServerId, Time, View, decode, encode};

use crate::event_loop::{Action, BootId, Sim};
use crate::host::{HostProcess, PingInput};
use crate::network::HostId;

/// Maximum number of messages queued while connecting.
const QUEUE_MAX: usize = 64;
/// Maximum number of messages in a connection's socket buffers.
const BUFFER_MAX: usize = 512;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection closes when the network blocks it for longer than this.
const STALL_MAX: Duration = Duration::from_secs(4);
/// A member is reported unreachable after connection attempts have failed for this long.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(4);
const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The state of an outbound control connection, as seen by its `peer-N` thread.
#[derive(Debug)]
pub enum PeerState {
    Down,
    /// A connection attempt is in progress, and these messages wait for it.
    Connecting(VecDeque<PeerMessage>),
    /// The connection is established, and has this id in [`Connections`].
    Up(u64),
}

/// An established connection.
struct Connection {
    from: BootId,
    from_server: ServerId,
    to: BootId,
    to_server: ServerId,
    /// In-flight messages with their arrival times.
    buffer: VecDeque<(Time, PeerMessage)>,
    stalled_since: Option<Time>,
    /// Arrival time of the most recently sent message.
    last_arrival: Time,
    /// Whether a `Deliver` event is pending.
    is_scheduled: bool,
}

#[derive(Default)]
pub struct Connections {
    established: BTreeMap<u64, Connection>,
    next_id: u64,
    /// Total number of messages sent on all connections.
    sent: u64,
    /// Since when each process has been failing to connect to each member.
    failing_since: BTreeMap<(BootId, ServerId), Time>,
}

impl Sim {
    /// Connects to new members of the view, and closes the connections to former members.
    pub fn update_peers(&mut self, id: HostId, view: &View) {
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        let own = process.server_id.clone();
        let departed: Vec<ServerId> =
            process.peers.keys().filter(|peer| view.live_member(peer).is_none()).cloned().collect();
        for server in departed {
            if let Some(PeerState::Up(connection)) =
                self.hosts[id].process_mut().and_then(|process| process.peers.remove(&server))
            {
                self.connections.established.remove(&connection);
            }
        }
        for member in view.members.values() {
            let server = member.server_id();
            let is_known = |sim: &Sim| {
                sim.hosts[id].process().is_some_and(|process| process.peers.contains_key(&server))
            };
            if server != own && !is_known(self) {
                let process = self.hosts[id].process_mut().expect("node is running");
                process.peers.insert(server.clone(), PeerState::Down);
                self.connect(self.boot_id(id), server, member.addr);
            }
        }
    }

    fn connect(&mut self, from: BootId, server: ServerId, addr: SocketAddr) {
        let Some(process) = self.hosts[from.0].process_mut() else {
            return;
        };
        match process.peers.get_mut(&server) {
            Some(peer @ PeerState::Down) => *peer = PeerState::Connecting(VecDeque::new()),
            _ => return,
        }
        let Some(to) = self.host_at(addr) else { return };
        let is_open = self.network.can_connect(from.0, to);
        let delay = if is_open {
            self.network.segment_delay() + self.network.segment_delay()
        } else {
            CONNECT_TIMEOUT
        };
        self.after_in_process(delay, from, move |sim| {
            sim.finish_connect(from, server, addr, to, is_open)
        });
    }

    /// Completes a connection attempt. `is_open` is whether the network let it through.
    fn finish_connect(
        &mut self,
        from: BootId,
        server: ServerId,
        addr: SocketAddr,
        to: HostId,
        is_open: bool,
    ) {
        let is_accepted =
            self.hosts[to].process().is_some_and(|process| process.server_id == server);
        let to_boot = self.boot_id(to);
        let connection = self.connections.next_id;
        let now = self.now;
        let Some(process) = self.hosts[from.0].process_mut() else {
            return;
        };
        let from_server = process.server_id.clone();
        let Some(peer) = process.peers.get_mut(&server) else {
            return;
        };
        let PeerState::Connecting(queued) = peer else {
            return;
        };
        let connection_event =
            |is_reachable| NodeEvent::Reachability { to: server.clone(), is_reachable };
        let failing = &mut self.connections.failing_since;
        if !is_open || !is_accepted {
            *peer = PeerState::Down;
            let since = failing.entry((from, server.clone())).or_insert(now);
            if *since + UNREACHABLE_AFTER <= now {
                self.checker.on_reachability_change(now, from.0, to, false);
                let event = connection_event(false);
                self.after_in_process(Duration::ZERO, from, move |sim| {
                    sim.handle_node(from.0, event)
                });
            }
            let backoff = self
                .streams
                .channels
                .duration_between(Duration::from_millis(50), Duration::from_millis(400));
            if is_open {
                // The peer may have crashed, or another process may have taken its address.
                self.notify_ping_thread(from, PingInput::Closed(server.node.clone()));
            }
            return self
                .after_in_process(backoff, from, move |sim| sim.connect(from, server, addr));
        }
        let queued = std::mem::take(queued);
        *peer = PeerState::Up(connection);
        failing.remove(&(from, server.clone()));
        self.checker.on_reachability_change(now, from.0, to, true);
        let event = connection_event(true);
        self.after_in_process(Duration::ZERO, from, move |sim| sim.handle_node(from.0, event));
        self.connections.next_id += 1;
        self.connections.established.insert(
            connection,
            Connection {
                from,
                from_server,
                to: to_boot,
                to_server: server,
                buffer: VecDeque::new(),
                stalled_since: None,
                last_arrival: now,
                is_scheduled: false,
            },
        );
        queued.into_iter().for_each(|message| self.enqueue(connection, message));
    }

    /// Sends a message from the node thread to another member.
    pub fn send(&mut self, id: HostId, to: ServerId, message: PeerMessage) {
        self.trace.host_event(self.now, id, "send", || format!("to {to:?} {message:?}"));
        self.check_send(id, &message);
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        match process.peers.get_mut(&to) {
            None | Some(PeerState::Down) => {}
            Some(PeerState::Connecting(queued)) if queued.len() < QUEUE_MAX => {
                queued.push_back(message)
            }
            Some(PeerState::Connecting(_)) => {}
            Some(PeerState::Up(connection)) => {
                let connection = *connection;
                self.enqueue(connection, message);
            }
        }
    }

    fn enqueue(&mut self, id: u64, message: PeerMessage) {
        self.connections.sent += 1;
        // Round-trip only a sample through the codec: encoding every message would be too slow.
        let message = if self.connections.sent.is_multiple_of(64) {
            let bytes = encode(&message);
            self.trace.hash_bytes(&bytes);
            match decode::<PeerMessage>(&bytes) {
                Ok(same) if same == message => same,
                Ok(other) => {
                    return self
                        .report_violation("wire", format!("{message:?} was decoded as {other:?}"));
                }
                Err(error) => {
                    return self.report_violation("wire", format!("{message:?}: {error}"));
                }
            }
        } else {
            message
        };
        let delay = self.network.segment_delay() + self.channel_delay();
        let now = self.now;
        let Some(connection) = self.connections.established.get_mut(&id) else {
            return;
        };
        if connection.buffer.len() >= BUFFER_MAX {
            return;
        }
        let delay = delay + self.network.slow_link_delay(connection.from.0, connection.to.0, 0);
        let at = (now + delay).max(connection.last_arrival + Duration::from_nanos(1));
        connection.last_arrival = at;
        connection.buffer.push_back((at, message));
        if !connection.is_scheduled {
            connection.is_scheduled = true;
            self.schedule(at, None, Action::Deliver(id));
        }
    }

    /// Delivers the first message of a connection if it is due.
    pub fn deliver(&mut self, id: u64) {
        let now = self.now;
        let Some(connection) = self.connections.established.get_mut(&id) else {
            return;
        };
        connection.is_scheduled = false;
        let to = connection.to;
        let is_open = self.network.is_open_both_ways(connection.from.0, to.0);
        let is_alive = self.hosts[to.0].boot_count == to.1 && self.hosts[to.0].is_running();
        if is_open && !is_alive {
            return self.close_connection(id);
        }
        let is_blocked = !is_open || self.hosts[to.0].is_paused();
        let connection =
            self.connections.established.get_mut(&id).expect("connection is established");
        if is_blocked {
            let since = *connection.stalled_since.get_or_insert(now);
            if !is_open && now.since(since) > STALL_MAX {
                return self.close_connection(id);
            }
            connection.is_scheduled = true;
            return self.schedule(now + Duration::from_millis(100), None, Action::Deliver(id));
        }
        connection.stalled_since = None;
        let from = connection.from_server.clone();
        let message = match connection.buffer.front() {
            Some((at, _)) if *at <= now => connection.buffer.pop_front(),
            _ => None,
        };
        if let Some((at, _)) = connection.buffer.front() {
            let at = *at;
            connection.is_scheduled = true;
            self.schedule(at, None, Action::Deliver(id));
        }
        if let Some((_, message)) = message {
            self.handle_node(to.0, NodeEvent::Message { from, message });
        }
    }

    /// Closes a connection, drops its buffered messages and notifies the initiator.
    fn close_connection(&mut self, id: u64) {
        let Some(connection) = self.connections.established.remove(&id) else {
            return;
        };
        let from = connection.from;
        let server = connection.to_server;
        let delay = self.network.segment_delay();
        self.after_in_process(delay, from, move |sim| sim.handle_peer_close(from, server, id));
    }

    fn handle_peer_close(&mut self, from: BootId, server: ServerId, id: u64) {
        let Some(process) = self.hosts[from.0].process_mut() else {
            return;
        };
        let member =
            process.view.live_member(&server).or(process.membership.view().live_member(&server));
        let addr = member.map(|member| member.addr);
        match process.peers.get_mut(&server) {
            Some(peer @ PeerState::Up(_)) => {
                if matches!(peer, PeerState::Up(current) if *current != id) {
                    return;
                }
                *peer = PeerState::Down;
            }
            _ => return,
        }
        self.trace.host_event(self.now, from.0, "closed", || format!("{server:?}"));
        self.notify_ping_thread(from, PingInput::Closed(server.node.clone()));
        if let Some(addr) = addr {
            let backoff = self
                .streams
                .channels
                .duration_between(Duration::from_millis(1), Duration::from_millis(200));
            self.after_in_process(backoff, from, move |sim| sim.connect(from, server, addr));
        }
    }

    /// Closes a dead process's connections, as its kernel would. Each peer notices once the network
    /// allows it.
    pub fn close_connections_of(&mut self, id: HostId) {
        let boot = self.boot_id(id);
        let connections: Vec<u64> = self
            .connections
            .established
            .iter()
            .filter(|(_, connection)| connection.from == boot || connection.to == boot)
            .map(|(id, _)| *id)
            .collect();
        for id in connections {
            let connection =
                self.connections.established.get_mut(&id).expect("connection is established");
            if connection.from == boot {
                // The kernel may still send some of the buffered messages.
                let sent = self.streams.channels.below(connection.buffer.len() as u64 + 1);
                connection.buffer.truncate(sent as usize);
            } else {
                self.close_when_reachable(id);
            }
        }
    }

    /// Breaks the connections between two hosts.
    pub fn break_connections(&mut self, a: HostId, b: HostId) {
        let up = self.connections.established.iter();
        let between = up.filter(|(_, connection)| {
            [(a, b), (b, a)].contains(&(connection.from.0, connection.to.0))
        });
        let between: Vec<u64> = between.map(|(id, _)| *id).collect();
        between.into_iter().for_each(|id| self.close_connection(id));
    }

    fn close_when_reachable(&mut self, id: u64) {
        let Some(connection) = self.connections.established.get(&id) else {
            return;
        };
        if self.network.is_open(connection.to.0, connection.from.0) {
            self.close_connection(id);
        } else {
            self.after(Duration::from_millis(200), move |sim| sim.close_when_reachable(id));
        }
    }

    /// Sends a membership request over a new connection, and reports the result to the ping thread.
    pub fn exchange(
        &mut self,
        id: HostId,
        exchange: ExchangeId,
        to: SocketAddr,
        request: MembershipRequest,
    ) {
        self.trace.host_event(self.now, id, "exchange", || format!("{to} {request:?}"));
        let from = self.boot_id(id);
        let done = move |sim: &mut Sim, result: Result<MembershipReply, ExchangeError>| {
            sim.notify_ping_thread(from, PingInput::Exchanged(exchange, result));
        };
        let Some(to) = self.host_at(to) else {
            return done(self, Err(ExchangeError::Unreachable));
        };
        // Both the timeout and the reply may be delivered. `Membership` ignores the second one.
        self.after_in_process(EXCHANGE_TIMEOUT, from, move |sim| {
            done(sim, Err(ExchangeError::TimedOut))
        });
        if !self.network.can_connect(id, to) {
            return;
        }
        let delay = self.network.segment_delay() + self.network.segment_delay();
        self.after(delay, move |sim| {
            if matches!(sim.hosts[to].process, HostProcess::Stopped) {
                return done(sim, Err(ExchangeError::Refused));
            }
            let boot = sim.boot_id(to);
            sim.after_in_process(Duration::ZERO, boot, move |sim| {
                let on_reply = Box::new(move |sim: &mut Sim, reply: MembershipReply| {
                    if sim.network.is_open_both_ways(from.0, to) {
                        let delay = sim.network.segment_delay();
                        sim.after_in_process(delay, from, move |sim| done(sim, Ok(reply)));
                    }
                });
                sim.deliver_membership_request(from.0, boot, request, on_reply);
            });
        });
    }
}
