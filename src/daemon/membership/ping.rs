//! Thread `ping`: owns the UDP socket and a membership core, that of a node or of an introducer.
//!
//! It reads the whole socket before it lets a timer fire. Otherwise a process that was paused would
//! take its neighbours for dead, although their answers wait in the socket.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError, TrySendError, bounded};
use dlc_membership::{ExchangeError, ExchangeId};
use dlc_protocol::membership::{Datagram, MembershipReply, MembershipRequest};
use dlc_protocol::types::{ClusterId, Condition, NodeId, Time};
use dlc_protocol::{DATAGRAM_MAX, WireError, decode_datagram, encode_datagram};
use dlc_transport::canonical;
use dlc_transport::secure::{Opened, Sessions};

use crate::Shared;
use crate::config::NamedAddresses;
use crate::counters::{add, count};
use crate::net::wake::Waker;

/// Capacity of the channel to the thread.
const COMMANDS_MAX: usize = 256;
/// Datagrams, and commands, that one turn of the loop takes at most.
const TURN_MAX: usize = 1000;
/// After a datagram that cannot be decrypted. Under a flood of them, a turn of the loop reads many at once, which takes
/// less time from running jobs.
const STRANGERS_PAUSE: Duration = Duration::from_millis(1);
/// Longest time between two turns, because a turn retries sends to channels that were full.
const TURN_INTERVAL: Duration = Duration::from_millis(500);
/// How long [`PingHandle::ask`] waits for room in the channel.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// What other threads want from the core. Each `reply` has room for one reply.
pub(crate) enum PingCommand {
    Join {
        /// Begin a new cluster.
        is_new: bool,
    },
    /// The hosts that the user named have these addresses.
    Named(NamedAddresses),
    /// The id of this node's first cluster is on disk.
    Entered(ClusterId),
    Leave,
    /// The condition of this node has changed.
    Condition(Condition),
    /// A request that another process made over TCP.
    Request {
        request: MembershipRequest,
        /// The other process runs on this machine.
        is_local: bool,
        reply: Sender<MembershipReply>,
    },
    /// An [`Exchange`] has ended.
    Exchanged {
        id: ExchangeId,
        result: Result<MembershipReply, ExchangeError>,
    },
    /// The TCP connection to this member closed or was refused: its process may be dead.
    ConnectionClosed(NodeId),
    /// Asks for the core's counters.
    Stats {
        reply: Sender<Vec<(&'static str, u64)>>,
    },
}

/// Sends commands to the thread.
#[derive(Clone)]
pub(crate) struct PingHandle {
    commands: Sender<PingCommand>,
    pub(crate) waker: Waker,
}

impl PingHandle {
    /// Also returns the thread's end of the channel.
    pub(crate) fn new() -> Result<(PingHandle, Receiver<PingCommand>), String> {
        let (commands, receiver) = bounded(COMMANDS_MAX);
        let waker = Waker::new()?;
        Ok((PingHandle { commands, waker }, receiver))
    }

    /// Drops the command if the channel is full.
    pub(crate) fn send_hint(&self, command: PingCommand) {
        if self.commands.try_send(command).is_ok() {
            self.waker.wake();
        }
    }

    /// Waits for room in the channel. Returns whether there was any before the timeout.
    pub(crate) fn send(&self, command: PingCommand, timeout: Duration) -> bool {
        let sent = self.commands.send_timeout(command, timeout).is_ok();
        self.waker.wake();
        sent
    }

    /// Sends a command that has a reply. Returns `None` if the reply does not come in time.
    pub(crate) fn ask<T>(&self, command: impl FnOnce(Sender<T>) -> PingCommand) -> Option<T> {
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

/// A request over TCP with its reply, made by a thread `dial-N`.
pub(crate) struct Exchange {
    pub(crate) id: ExchangeId,
    pub(crate) to: SocketAddr,
    pub(crate) request: MembershipRequest,
}

/// What the thread does for an output of the core.
pub(crate) enum Step {
    Transmit(SocketAddr, Datagram),
    Exchange(Exchange),
    /// Nothing: [`MembershipCore::poll_step`] has handled the output itself.
    Handled,
}

/// A membership core, with the code that handles its outputs.
pub(crate) trait MembershipCore: Send {
    fn handle_datagram(&mut self, now: Time, from: SocketAddr, datagram: Datagram);
    fn handle_command(&mut self, now: Time, command: PingCommand);
    fn handle_timeout(&mut self, _now: Time) {}
    fn poll_timeout(&self) -> Option<Time> {
        None
    }
    /// Returns the next output, or `None` when there is no more. An error ends the process.
    fn poll_step(&mut self) -> Result<Option<Step>, String>;
    /// Called at the end of each turn of the loop.
    fn end_turn(&mut self) {}
}

pub(crate) struct PingThread<C> {
    pub(crate) core: C,
    pub(crate) sessions: Sessions,
    pub(crate) socket: UdpSocket,
    pub(crate) waker: Waker,
    pub(crate) commands: Receiver<PingCommand>,
    pub(crate) exchanges: Sender<Exchange>,
    /// Closes when the thread must end.
    pub(crate) stop: Receiver<()>,
    pub(crate) shared: Arc<Shared>,
}

impl<C: MembershipCore> PingThread<C> {
    pub(crate) fn run(mut self) -> Result<(), String> {
        let clock = self.shared.clock;
        let failed =
            |error: io::Error| format!("the UDP socket failed: {error}: start the process again");
        while self.stop.try_recv() != Err(TryRecvError::Disconnected) {
            let timeout = clock.until(self.core.poll_timeout(), TURN_INTERVAL);
            self.waker.wait(self.socket.as_fd(), timeout).map_err(failed)?;
            let has_strangers = self.drain_socket().map_err(failed)?;
            self.carry_out()?;
            for _ in 0..TURN_MAX {
                let Ok(command) = self.commands.try_recv() else {
                    break;
                };
                self.core.handle_command(clock.now(), command);
                self.carry_out()?;
            }
            let now = clock.now();
            if self.core.poll_timeout().is_some_and(|due| due <= now) {
                self.core.handle_timeout(now);
                self.carry_out()?;
            }
            self.core.end_turn();
            self.carry_out()?;
            if has_strangers {
                std::thread::sleep(STRANGERS_PAUSE);
            }
        }
        Ok(())
    }

    /// Returns whether some datagrams could not be decrypted.
    fn drain_socket(&mut self) -> io::Result<bool> {
        let mut has_strangers = false;
        // One byte longer than a datagram may be: otherwise one that is too long would be cut off
        // and look complete.
        let mut buffer = [0; DATAGRAM_MAX + 1];
        let counters = &self.shared.counters;
        for _ in 0..TURN_MAX {
            let (length, from) = match self.socket.recv_from(&mut buffer) {
                Ok((length, from)) => (length, canonical(from)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(has_strangers);
                }
                // No process listens where an earlier datagram went.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => continue,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            count(&counters.datagrams_received);
            add(&counters.datagram_bytes_received, length as u64);
            let now = self.shared.clock.now();
            match self.sessions.open(now, from, &buffer[..length]) {
                Opened::Message(message) => match decode_datagram(&message) {
                    Ok(datagram) => self.core.handle_datagram(now, from, datagram),
                    Err(error) => {
                        count(&counters.datagrams_bad);
                        log::debug!("datagram from {from} dropped: {error}");
                    }
                },
                Opened::Nothing => {}
                Opened::Unreadable => {
                    count(&counters.datagrams_bad);
                    has_strangers = true;
                }
                Opened::Version(version) => {
                    count(&counters.datagrams_bad);
                    log::debug!("datagram from {from} dropped: {}", WireError::Version(version));
                }
            }
        }
        Ok(has_strangers)
    }

    /// Carries out all outputs of the core.
    fn carry_out(&mut self) -> Result<(), String> {
        while let Some(step) = self.core.poll_step()? {
            match step {
                Step::Transmit(to, datagram) => self.transmit(to, &datagram),
                Step::Exchange(exchange) => {
                    let id = exchange.id;
                    if self.exchanges.try_send(exchange).is_err() {
                        // The core retries after a timeout, or asks another process.
                        count(&self.shared.counters.orders_refused);
                        let result = Err(ExchangeError::TimedOut);
                        let now = self.shared.clock.now();
                        let command = PingCommand::Exchanged { id, result };
                        self.core.handle_command(now, command);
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
                count(&self.shared.counters.datagrams_unsent);
                log::error!("datagram to {to} not sent: {error}");
            }
        }
    }

    fn send_datagrams(&mut self) {
        let counters = &self.shared.counters;
        while let Some((to, bytes)) = self.sessions.poll_output() {
            match self.socket.send_to(&bytes, to) {
                Ok(bytes) => {
                    count(&counters.datagrams_sent);
                    add(&counters.datagram_bytes_sent, bytes as u64);
                }
                Err(error) => {
                    count(&counters.datagrams_unsent);
                    log::debug!("datagram to {to} not sent: {error}");
                }
            }
        }
    }
}

/// Sends the newest value. Removes older values that the reader has not taken yet, if there is no
/// room otherwise.
pub(crate) fn send_newest<T>(sender: &Sender<T>, receiver: &Receiver<T>, mut value: T) {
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
