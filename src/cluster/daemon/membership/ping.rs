//! The `ping` thread: owns the UDP socket and the membership state machine of a node or an
//! introducer.
//!
//! The thread drains the socket before firing timers. Otherwise a process resuming from a pause
//! would suspect its neighbours while their acks are still in the receive buffer.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError};
use dlc_membership::ExchangeError;
use dlc_messages::membership::Datagram;
use dlc_messages::{Counter, DATAGRAM_MAX, WireError, decode_datagram, encode_datagram};
use dlc_transport::canonical;
use dlc_transport::secure::{DatagramSessions, OpenOutcome};
use dlc_types::Time;

use crate::ping_handle::{Exchange, PingCommand};
use crate::shared::Shared;
use crate::supervisor::ThreadError;
use crate::wake::Waker;

/// Maximum number of datagrams, and of commands, per loop iteration.
const INPUTS_PER_ITERATION_MAX: usize = 1000;
/// Delay after receiving a datagram that cannot be decrypted. During a flood it batches the reads,
/// which takes less CPU time from running jobs.
const UNAUTHENTICATED_BACKOFF: Duration = Duration::from_millis(1);
/// Maximum time between loop iterations, which bounds the delay of retried sends to full channels.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The action that the thread takes for one output of the state machine.
pub(crate) enum Step {
    Transmit(SocketAddr, Datagram),
    /// Has a `dial-N` thread send a membership request over TCP, and report the reply.
    Exchange(Exchange),
    /// No action is needed: [`MembershipHandler::poll_step`] has handled the output itself.
    Handled,
}

/// A membership state machine, together with the code that handles its outputs.
pub(crate) trait MembershipHandler: Send {
    fn handle_datagram(&mut self, now: Time, from: SocketAddr, datagram: Datagram);
    /// Handles a datagram that yields no message, such as a handshake or undecryptable data.
    fn handle_unreadable_datagram(&mut self, _now: Time) {}
    fn handle_command(&mut self, now: Time, command: PingCommand);
    fn handle_timeout(&mut self, _now: Time) {}
    fn poll_timeout(&self) -> Option<Time> {
        None
    }
    /// Returns the next action, or `None` if there is none. An error terminates the process.
    fn poll_step(&mut self) -> Result<Option<Step>, ThreadError>;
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
    /// The shutdown signal: this channel closes when the thread must exit.
    pub(crate) stop: Receiver<()>,
    pub(crate) shared: Arc<Shared>,
}

impl<C: MembershipHandler> PingThread<C> {
    pub(crate) fn run(mut self) -> Result<(), ThreadError> {
        let clock = self.shared.clock;
        while self.stop.try_recv() != Err(TryRecvError::Disconnected) {
            let timeout = clock.until(self.handler.poll_timeout(), WAIT_MAX);
            self.waker.wait(self.socket.as_fd(), timeout).map_err(ThreadError::UdpSocket)?;
            let saw_unauthenticated = self.drain_socket().map_err(ThreadError::UdpSocket)?;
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
            counters.increment(Counter::DatagramsReceived);
            counters.add(Counter::DatagramBytesReceived, length as u64);
            let now = self.shared.clock.now();
            let outcome = self.sessions.open(now, from, &buffer[..length]);
            if !matches!(outcome, OpenOutcome::Message(_)) {
                self.handler.handle_unreadable_datagram(now);
            }
            match outcome {
                OpenOutcome::Message(message) => match decode_datagram(&message) {
                    Ok(datagram) => self.handler.handle_datagram(now, from, datagram),
                    Err(error) => {
                        counters.increment(Counter::DatagramsBad);
                        log::debug!("datagram from {from} dropped: {error}");
                    }
                },
                OpenOutcome::Consumed => {}
                OpenOutcome::Unreadable => {
                    counters.increment(Counter::DatagramsBad);
                    saw_unauthenticated = true;
                }
                OpenOutcome::VersionMismatch(version) => {
                    counters.increment(Counter::DatagramsBad);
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
    fn drain_outputs(&mut self) -> Result<(), ThreadError> {
        while let Some(step) = self.handler.poll_step()? {
            match step {
                Step::Transmit(to, datagram) => self.transmit(to, &datagram),
                Step::Exchange(exchange) => {
                    let id = exchange.id;
                    if self.exchanges.try_send(exchange).is_err() {
                        // The state machine retries after a timeout, or tries another process.
                        self.shared.counters.increment(Counter::OutputsDropped);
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
                self.shared.counters.increment(Counter::DatagramsUnsent);
                log::error!("datagram to {to} not sent: {error}");
            }
        }
    }

    fn send_datagrams(&mut self) {
        let counters = &self.shared.counters;
        while let Some((to, bytes)) = self.sessions.poll_output() {
            match self.socket.send_to(&bytes, to) {
                Ok(bytes) => {
                    counters.increment(Counter::DatagramsSent);
                    counters.add(Counter::DatagramBytesSent, bytes as u64);
                }
                Err(error) => {
                    counters.increment(Counter::DatagramsUnsent);
                    log::debug!("datagram to {to} not sent: {error}");
                }
            }
        }
    }
}
