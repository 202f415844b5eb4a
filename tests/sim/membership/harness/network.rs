//! The harness's event loop and network model, driven by a single seed.
//!
//! UDP and TCP packets are lost with the same probability, and the TCP model covers the effects of
//! that loss. The handshake gets a single attempt, because the SYN would be retransmitted after 1 s
//! and the timeout is 800 ms. Request and reply are one segment each, retransmitted after 200 and
//! 600 ms. An exchange fails if there is no reply 1 s after the handshake. Congestion and
//! multi-segment messages are not modelled.

use std::net::SocketAddr;
use std::time::Duration;

use dlc_membership::{ExchangeError, ExchangeId, Output};
use dlc_messages::encode_datagram;
use dlc_messages::membership::{Datagram, MembershipReply, MembershipRequest};
use dlc_transport::secure::DatagramSessions;
use dlc_types::{NodeId, Time};

use super::{Cluster, ProcessState, millis};

/// How long a process waits for the TCP handshake.
const CONNECT_TIMEOUT: Duration = millis(800);
const REPLY_TIMEOUT: Duration = millis(1000);
/// When a segment is sent and retransmitted, relative to the first transmission.
const TRANSMISSIONS: [Duration; 3] = [millis(0), millis(200), millis(600)];

/// A TCP request that is awaiting its reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRequest {
    from: SocketAddr,
    id: ExchangeId,
    /// The requester's boot count: another process may have the address when the reply arrives.
    boot: u64,
    deadline: Time,
}

#[derive(Clone, Debug)]
pub(super) enum NetworkEvent {
    Datagram {
        from: SocketAddr,
        to: SocketAddr,
        datagram: Datagram,
    },
    /// A request to the process at this address.
    Request(SocketAddr, PendingRequest, MembershipRequest),
    Result(PendingRequest, Result<MembershipReply, ExchangeError>),
    Closed {
        to: SocketAddr,
        node: NodeId,
    },
    Wake(SocketAddr),
}

impl Cluster {
    pub(super) fn schedule_after(&mut self, delay: Duration, event: NetworkEvent) {
        self.schedule(self.now + delay, event);
    }

    fn schedule(&mut self, at: Time, event: NetworkEvent) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), Box::new(event));
    }

    /// Runs the next event. Returns false if none is due by `end`.
    pub(super) fn step(&mut self, end: Time) -> bool {
        let Some(next) = self.queue.first_entry().filter(|entry| entry.key().0 <= end) else {
            return false;
        };
        let ((at, _), event) = next.remove_entry();
        self.now = self.now.max(at);
        self.events_at_now = match self.events_at_now {
            (time, count) if time == self.now => (time, count + 1),
            _ => (self.now, 0),
        };
        let bound = 1000 * (self.nodes.len() as u64 + 100);
        assert!(
            self.events_at_now.1 < bound,
            "a timer stays due, so time does not advance: {event:?}"
        );
        self.handle_event(*event);
        true
    }

    fn handle_event(&mut self, event: NetworkEvent) {
        let to = match &event {
            NetworkEvent::Datagram { to, .. }
            | NetworkEvent::Request(to, ..)
            | NetworkEvent::Closed { to, .. }
            | NetworkEvent::Wake(to) => *to,
            NetworkEvent::Result(pending, _) => pending.from,
        };
        if self.introducers.contains_key(&to) {
            self.deliver_to_introducer(to, event);
            return;
        }
        let now = self.now;
        let Some(process) = self.nodes.get_mut(&to) else {
            return self.refuse(event);
        };
        if process.state == ProcessState::Running && process.paused_until > now {
            // After a pause, a process handles its buffered input before its timers.
            let timer = u64::from(matches!(event, NetworkEvent::Wake(_)));
            let at = process.paused_until + Duration::from_nanos(timer);
            self.schedule(at, event);
            return;
        }
        match (process.state, event) {
            (ProcessState::Running, event) => self.deliver_to_node(to, event),
            (ProcessState::Crashed, event) => self.refuse(event),
            (ProcessState::Silent, NetworkEvent::Request(_, pending, _)) => {
                self.time_out(pending);
            }
            (ProcessState::Silent, _) => {}
        }
    }

    fn deliver_to_node(&mut self, to: SocketAddr, event: NetworkEvent) {
        let now = self.now;
        let process = self.nodes.get_mut(&to).expect("node exists");
        match event {
            NetworkEvent::Datagram { from, datagram, .. } => {
                process.membership.handle_datagram(now, from, datagram);
            }
            NetworkEvent::Request(_, pending, request) => {
                let reply = process.membership.handle_request(now, request);
                self.send_reply(to, pending, reply);
            }
            NetworkEvent::Result(pending, result) if pending.boot == process.boot => {
                process.membership.handle_exchange_result(now, pending.id, result);
            }
            NetworkEvent::Closed { node, .. } => {
                process.membership.handle_connection_closed(now, &node);
            }
            NetworkEvent::Wake(_) if process.timer.is_some_and(|wake| wake <= now) => {
                process.timer = None;
                process.membership.handle_timeout(now);
            }
            _ => return,
        }
        self.drain_outputs(to);
    }

    fn deliver_to_introducer(&mut self, to: SocketAddr, event: NetworkEvent) {
        let now = self.now;
        let introducer = self.introducers.get_mut(&to).expect("introducer exists");
        if !introducer.up {
            return self.refuse(event);
        }
        match event {
            NetworkEvent::Datagram { from, datagram, .. } => {
                introducer.state_machine.handle_datagram(now, from, datagram);
            }
            NetworkEvent::Request(_, pending, request) => {
                let is_local = pending.from.ip() == to.ip();
                let reply = introducer.state_machine.handle_request(now, request, is_local);
                self.send_reply(to, pending, reply);
            }
            NetworkEvent::Wake(_) | NetworkEvent::Result(..) | NetworkEvent::Closed { .. } => {}
        }
        while let Some((target, datagram)) = self
            .introducers
            .get_mut(&to)
            .and_then(|introducer| introducer.state_machine.poll_output())
        {
            self.trace.record(now, to, &datagram);
            self.send(to, target, datagram);
        }
    }

    /// Handles an event whose destination has no running process: requests are refused, or reset
    /// while the process is exiting.
    fn refuse(&mut self, event: NetworkEvent) {
        if let NetworkEvent::Request(to, pending, _) = event {
            let is_exiting = self.nodes.get(&to).is_some_and(|node| self.now < node.exiting_until);
            let error =
                if is_exiting { ExchangeError::Unreachable } else { ExchangeError::Refused };
            let delay = self.rng.duration_between(self.delay.0, self.delay.1);
            self.schedule_after(delay, NetworkEvent::Result(pending, Err(error)));
        }
    }

    /// Whether to check the invariants after this step. Large clusters are only sampled.
    fn should_check_invariants(&mut self) -> bool {
        self.steps += 1;
        self.metered && (self.nodes.len() <= 16 || self.steps.is_multiple_of(1024))
    }

    /// Drains a node's outputs and rearms its timer, as the contract of `Membership` requires.
    pub(super) fn drain_outputs(&mut self, addr: SocketAddr) {
        loop {
            let process = self.nodes.get_mut(&addr).expect("node exists");
            let Some(output) = process.membership.poll_output() else {
                break;
            };
            self.trace.record(self.now, addr, &output);
            match output {
                Output::Transmit { to, datagram } => self.send(addr, to, datagram),
                Output::Exchange { id, to, request } => self.send_request(addr, to, id, request),
                Output::ViewChanged => self.record_view_changes(addr),
                Output::SaveClusterId { cluster, .. } => {
                    process.persisted.cluster = Some(cluster);
                    process.outputs.push(output);
                    process.membership.handle_cluster_id_saved(self.now, cluster);
                }
                Output::SaveIncarnation(incarnation) => {
                    assert!(incarnation > process.persisted.incarnation);
                    process.persisted.incarnation = incarnation;
                    process.outputs.push(output);
                }
                Output::Left | Output::Evicted { .. } => {
                    process.state = ProcessState::Crashed;
                    process.outputs.push(output);
                }
                Output::Joined { .. } | Output::JoinRefused { .. } => process.outputs.push(output),
            }
        }
        let check = self.should_check_invariants();
        let process = self.nodes.get_mut(&addr).expect("node exists");
        if check {
            process.membership.check_invariants();
        }
        let due = process.membership.poll_timeout();
        if let Some(due) = due.filter(|due| process.timer.is_none_or(|wake| wake > *due)) {
            process.timer = Some(due);
            self.schedule(due.max(self.now), NetworkEvent::Wake(addr));
        }
    }

    fn send(&mut self, from: SocketAddr, to: SocketAddr, datagram: Datagram) {
        if self.metered {
            self.meter(from, to, &datagram);
        }
        if self.blocked_links.contains(&(from, to)) || self.rng.chance(self.loss) {
            return;
        }
        let is_duplicated = self.rng.chance(self.duplicates);
        if is_duplicated {
            let datagram = datagram.clone();
            self.deliver(from, to, datagram);
        }
        self.deliver(from, to, datagram);
    }

    /// Encrypts `datagram` as in production, and counts the bytes that nodes send for it. That may
    /// include the handshake datagrams that establish a session.
    fn meter(&mut self, from: SocketAddr, to: SocketAddr, datagram: &Datagram) {
        let now = self.now;
        let message = encode_datagram(datagram).expect("datagram fits");
        if let Some(sessions) = self.sessions(from) {
            sessions.send(now, to, message);
        }
        let mut sender = from;
        let mut receiver = to;
        while let Some(sessions) = self.sessions(sender) {
            let sent: Vec<_> = std::iter::from_fn(|| sessions.poll_output()).collect();
            if sent.is_empty() {
                return;
            }
            for (_, bytes) in sent {
                // Loopback traffic does not count.
                if self.nodes.contains_key(&sender) && sender.ip() != receiver.ip() {
                    self.bytes_sent += bytes.len() as u64;
                }
                if let Some(sessions) = self.sessions(receiver) {
                    sessions.open(now, sender, &bytes);
                }
            }
            (sender, receiver) = (receiver, sender);
        }
    }

    /// The sessions of the process at `addr`, if one runs there.
    fn sessions(&mut self, addr: SocketAddr) -> Option<&mut DatagramSessions> {
        if let Some(introducer) = self.introducers.get_mut(&addr) {
            return introducer.up.then_some(&mut introducer.sessions);
        }
        let process = self.nodes.get_mut(&addr)?;
        (process.state == ProcessState::Running).then_some(&mut process.sessions)
    }

    fn deliver(&mut self, from: SocketAddr, to: SocketAddr, datagram: Datagram) {
        let delay = self.rng.duration_between(self.delay.0, self.delay.1);
        self.schedule_after(delay, NetworkEvent::Datagram { from, to, datagram });
    }

    fn send_request(
        &mut self,
        from: SocketAddr,
        to: SocketAddr,
        id: ExchangeId,
        request: MembershipRequest,
    ) {
        let mut pending = PendingRequest {
            from,
            id,
            boot: self.nodes[&from].boot,
            deadline: self.now + CONNECT_TIMEOUT,
        };
        let probe = matches!(request, MembershipRequest::Probe { .. });
        let can_connect = !probe || self.probes_connect;
        if !can_connect || self.is_blocked(from, to) || self.is_lost() || self.is_lost() {
            return self.time_out(pending);
        }
        let connected = self.now + self.rng.duration_between(self.delay.0, self.delay.1) * 2;
        pending.deadline = connected + REPLY_TIMEOUT;
        match self.segment_arrival(connected) {
            Some(at) if at <= pending.deadline => {
                self.schedule(at, NetworkEvent::Request(to, pending, request));
            }
            _ => self.time_out(pending),
        }
    }

    fn send_reply(&mut self, from: SocketAddr, pending: PendingRequest, reply: MembershipReply) {
        let arrival = self.segment_arrival(self.now);
        let arrival = arrival.filter(|at| *at <= pending.deadline);
        match arrival.filter(|_| !self.is_blocked(from, pending.from)) {
            Some(at) => {
                self.schedule(at, NetworkEvent::Result(pending, Ok(reply)));
            }
            None => self.time_out(pending),
        }
    }

    fn time_out(&mut self, pending: PendingRequest) {
        let result = Err(ExchangeError::TimedOut);
        self.schedule(pending.deadline, NetworkEvent::Result(pending, result));
    }

    /// Whether TCP between `a` and `b` is blocked, which it is if either direction is blocked.
    fn is_blocked(&self, a: SocketAddr, b: SocketAddr) -> bool {
        self.blocked_links.contains(&(a, b)) || self.blocked_links.contains(&(b, a))
    }

    fn is_lost(&mut self) -> bool {
        self.rng.chance(self.loss)
    }

    /// The arrival time of a segment first sent at `start`, or `None` if all transmissions are
    /// lost.
    fn segment_arrival(&mut self, start: Time) -> Option<Time> {
        let sent = TRANSMISSIONS.iter().find(|_| !self.rng.chance(self.loss))?;
        Some(start + *sent + self.rng.duration_between(self.delay.0, self.delay.1))
    }
}
