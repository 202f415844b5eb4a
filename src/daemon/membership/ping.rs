//! The `ping` thread: owns the UDP socket and the membership state machine of a node or an
//! introducer.
//!
//! It drains the socket before firing timers. Otherwise a process resuming from a pause would
//! suspect its neighbours while their acks are still in the receive buffer.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError, TrySendError, bounded};
use dlc_membership::{ExchangeError, ExchangeId};
use dlc_protocol::membership::{Datagram, MembershipReply, MembershipRequest};
use dlc_protocol::types::{ClusterId, Health, NodeId, Time};
use dlc_protocol::{DATAGRAM_MAX, WireError, decode_datagram, encode_datagram};
use dlc_transport::canonical;
use dlc_transport::secure::{DatagramSessions, OpenOutcome};

use crate::Shared;
use crate::config::ResolvedHosts;
use crate::counters::{add, increment};
use crate::net::wake::Waker;

/// Capacity of the command channel.
const COMMANDS_MAX: usize = 256;
/// Maximum number of datagrams, and of commands, per loop iteration.
const INPUTS_PER_ITERATION_MAX: usize = 1000;
/// Delay after receiving a datagram that cannot be decrypted. During a flood it batches the reads,
/// which takes less CPU time from running jobs.
const UNAUTHENTICATED_BACKOFF: Duration = Duration::from_millis(1);
/// Maximum time between iterations, since each one retries the sends to full channels.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// How long [`PingHandle::call`] blocks on a full channel.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// A command to the membership state machine. Each `reply` channel has capacity 1.
pub(crate) enum PingCommand {
    Join {
        /// Whether to bootstrap a new cluster.
        is_new: bool,
    },
    /// The configured hosts now resolve to these addresses.
    Resolved(ResolvedHosts),
    /// The id of the first cluster that this node joins is durable.
    ClusterSaved(ClusterId),
    Leave,
    /// This node's health has changed.
    Health(Health),
    /// A request received over TCP.
    Request {
        request: MembershipRequest,
        /// Whether the sender runs on this machine.
        is_local: bool,
        reply: Sender<MembershipReply>,
    },
    /// An [`Exchange`] has completed.
    ExchangeCompleted {
        id: ExchangeId,
        result: Result<MembershipReply, ExchangeError>,
    },
    /// The TCP connection to this member was closed or refused, so it may have crashed.
    ConnectionClosed(NodeId),
    /// Requests the state machine's counters.
    Stats {
        reply: Sender<Vec<(&'static str, u64)>>,
    },
}

/// Sends commands to the `ping` thread.
#[derive(Clone)]
pub(crate) struct PingHandle {
    commands: Sender<PingCommand>,
    pub(crate) waker: Waker,
}

impl PingHandle {
    /// Creates a handle and the receiving end of its channel.
    pub(crate) fn new() -> Result<(PingHandle, Receiver<PingCommand>), String> {
        let (commands, receiver) = bounded(COMMANDS_MAX);
        let waker = Waker::new()?;
        Ok((PingHandle { commands, waker }, receiver))
    }

    /// Drops the command if the channel is full.
    pub(crate) fn send_best_effort(&self, command: PingCommand) {
        if self.commands.try_send(command).is_ok() {
            self.waker.wake();
        }
    }

    /// Blocks for up to `timeout` if the channel is full. Returns whether the command was sent.
    pub(crate) fn send(&self, command: PingCommand, timeout: Duration) -> bool {
        let sent = self.commands.send_timeout(command, timeout).is_ok();
        self.waker.wake();
        sent
    }

    /// Sends a command and blocks for its reply. Returns `None` on timeout.
    pub(crate) fn call<T>(&self, command: impl FnOnce(Sender<T>) -> PingCommand) -> Option<T> {
        let (reply, replies) = bounded(1);
        if self.send(command(reply), SEND_TIMEOUT) {
            replies.recv_timeout(REPLY_TIMEOUT).ok()
        } else {
            None
        }
    }

    /// Sends from the front of `queue` until the channel is full.
    pub(crate) fn send_queued(&self, queue: &mut VecDeque<PingCommand>) {
        if !queue.is_empty() {
            send_queued(queue, &self.commands);
            self.waker.wake();
        }
    }
}

/// A TCP request-response exchange, performed by a `dial-N` thread.
pub(crate) struct Exchange {
    pub(crate) id: ExchangeId,
    pub(crate) to: SocketAddr,
    pub(crate) request: MembershipRequest,
}

/// The action that the thread takes for one output of the state machine.
pub(crate) enum Step {
    Transmit(SocketAddr, Datagram),
    Exchange(Exchange),
    /// None: [`MembershipHandler::poll_step`] has handled the output itself.
    Handled,
}

/// A membership state machine, together with the code that handles its outputs.
pub(crate) trait MembershipHandler: Send {
    fn handle_datagram(&mut self, now: Time, from: SocketAddr, datagram: Datagram);
    fn handle_command(&mut self, now: Time, command: PingCommand);
    fn handle_timeout(&mut self, _now: Time) {}
    fn poll_timeout(&self) -> Option<Time> {
        None
    }
    /// Returns the next action, or `None` if there is none. An error terminates the process.
    fn poll_step(&mut self) -> Result<Option<Step>, String>;
    /// Called at the end of each loop iteration.
    fn end_iteration(&mut self) {}
}

pub(crate) struct PingThread<C> {
    pub(crate) handler: C,
    pub(crate) sessions: DatagramSessions,
    pub(crate) socket: UdpSocket,
    pub(crate) waker: Waker,
    pub(crate) commands: Receiver<PingCommand>,
    pub(crate) exchanges: Sender<Exchange>,
    /// Closed on shutdown.
    pub(crate) stop: Receiver<()>,
    pub(crate) shared: Arc<Shared>,
}

impl<C: MembershipHandler> PingThread<C> {
    pub(crate) fn run(mut self) -> Result<(), String> {
        let clock = self.shared.clock;
        let socket_error =
            |error: io::Error| format!("the UDP socket failed: {error}: restart the process");
        while self.stop.try_recv() != Err(TryRecvError::Disconnected) {
            let timeout = clock.until(self.handler.poll_timeout(), WAIT_MAX);
            self.waker.wait(self.socket.as_fd(), timeout).map_err(socket_error)?;
            let saw_unauthenticated = self.drain_socket().map_err(socket_error)?;
            self.drain_outputs()?;
            for _ in 0..INPUTS_PER_ITERATION_MAX {
                let Ok(command) = self.commands.try_recv() else {
                    break;
                };
                self.handler.handle_command(clock.now(), command);
                self.drain_outputs()?;
            }
            let now = clock.now();
            if self.handler.poll_timeout().is_some_and(|due| due <= now) {
                self.handler.handle_timeout(now);
                self.drain_outputs()?;
            }
            self.handler.end_iteration();
            self.drain_outputs()?;
            if saw_unauthenticated {
                std::thread::sleep(UNAUTHENTICATED_BACKOFF);
            }
        }
        Ok(())
    }

    /// Handles the pending datagrams. Returns whether any could not be decrypted.
    fn drain_socket(&mut self) -> io::Result<bool> {
        let mut saw_unauthenticated = false;
        // One byte more than the maximum, so that an oversized datagram is not silently truncated
        // to a valid length.
        let mut buffer = [0; DATAGRAM_MAX + 1];
        let counters = &self.shared.counters;
        for _ in 0..INPUTS_PER_ITERATION_MAX {
            let (length, from) = match self.socket.recv_from(&mut buffer) {
                Ok((length, from)) => (length, canonical(from)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(saw_unauthenticated);
                }
                // ICMP port unreachable, caused by an earlier datagram.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => continue,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            increment(&counters.datagrams_received);
            add(&counters.datagram_bytes_received, length as u64);
            let now = self.shared.clock.now();
            match self.sessions.open(now, from, &buffer[..length]) {
                OpenOutcome::Message(message) => match decode_datagram(&message) {
                    Ok(datagram) => self.handler.handle_datagram(now, from, datagram),
                    Err(error) => {
                        increment(&counters.datagrams_bad);
                        log::debug!("datagram from {from} dropped: {error}");
                    }
                },
                OpenOutcome::Consumed => {}
                OpenOutcome::Unreadable => {
                    increment(&counters.datagrams_bad);
                    saw_unauthenticated = true;
                }
                OpenOutcome::VersionMismatch(version) => {
                    increment(&counters.datagrams_bad);
                    log::debug!(
                        "datagram from {from} dropped: {}",
                        WireError::VersionMismatch(version)
                    );
                }
            }
        }
        Ok(saw_unauthenticated)
    }

    /// Executes all pending outputs of the state machine.
    fn drain_outputs(&mut self) -> Result<(), String> {
        while let Some(step) = self.handler.poll_step()? {
            match step {
                Step::Transmit(to, datagram) => self.transmit(to, &datagram),
                Step::Exchange(exchange) => {
                    let id = exchange.id;
                    if self.exchanges.try_send(exchange).is_err() {
                        // The state machine retries after a timeout, or tries another process.
                        increment(&self.shared.counters.orders_refused);
                        let result = Err(ExchangeError::TimedOut);
                        let now = self.shared.clock.now();
                        let command = PingCommand::ExchangeCompleted { id, result };
                        self.handler.handle_command(now, command);
                    }
                }
                Step::Handled => {}
            }
        }
        self.send_datagrams();
        Ok(())
    }

    fn transmit(&mut self, to: SocketAddr, datagram: &Datagram) {
        match encode_datagram(datagram) {
            Ok(message) => self.sessions.send(self.shared.clock.now(), to, message),
            Err(error) => {
                increment(&self.shared.counters.datagrams_unsent);
                log::error!("datagram to {to} not sent: {error}");
            }
        }
    }

    fn send_datagrams(&mut self) {
        let counters = &self.shared.counters;
        while let Some((to, bytes)) = self.sessions.poll_output() {
            match self.socket.send_to(&bytes, to) {
                Ok(bytes) => {
                    increment(&counters.datagrams_sent);
                    add(&counters.datagram_bytes_sent, bytes as u64);
                }
                Err(error) => {
                    increment(&counters.datagrams_unsent);
                    log::debug!("datagram to {to} not sent: {error}");
                }
            }
        }
    }
}

/// Sends `value` without blocking, discarding the oldest unread values if the channel is full.
pub(crate) fn send_latest<T>(sender: &Sender<T>, receiver: &Receiver<T>, mut value: T) {
    while let Err(TrySendError::Full(unsent)) = sender.try_send(value) {
        let _ = receiver.try_recv();
        value = unsent;
    }
}

/// Sends from the front of `queue` until the channel is full.
pub(crate) fn send_queued<T>(queue: &mut VecDeque<T>, sender: &Sender<T>) {
    while let Some(next) = queue.pop_front() {
        match sender.try_send(next) {
            Ok(()) => {}
            Err(TrySendError::Full(unsent)) => return queue.push_front(unsent),
            Err(TrySendError::Disconnected(_)) => return,
        }
    }
}
