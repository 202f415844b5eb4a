//! The `peer-N` threads: each maintains an outbound TCP connection to one member.
//!
//! Delivery is best effort. Messages to a member that is down or slow are dropped, and the state
//! machines retransmit as needed. A broken connection is reported to membership immediately, before
//! a ping is missed. A sustained failure to connect is reported to the node state machine.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use dlc_messages::peer::{PeerMessage, Purpose};
use dlc_messages::{Counter, WireError, frame_size, write_message};
use dlc_node::io::NodeEvent;
use dlc_transport::dial;
use dlc_transport::secure::Channel;
use dlc_types::{ClusterId, ServerId};

use crate::ping_handle::{PingCommand, PingHandle};
use crate::shared::Shared;
use crate::system::SystemError;
use crate::wake::Waker;

/// Capacity of each peer's send queue.
pub(crate) const MESSAGES_MAX: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(800);
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long an idle thread sleeps before it checks again that its connection's key is valid.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// A member is reported unreachable once connecting has failed for this long. By then membership
/// has removed a member that crashed.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(4);

/// The member that a `peer-N` thread connects to.
pub(crate) struct Peer {
    pub(crate) id: ServerId,
    pub(crate) addr: SocketAddr,
    pub(crate) cluster: ClusterId,
}

/// Sends messages to one member. Dropping it stops the thread.
pub(crate) struct PeerHandle {
    pub(crate) addr: SocketAddr,
    /// The queue of messages to send. `None` only while the handle is being dropped.
    queue: Option<Sender<PeerMessage>>,
    waker: Waker,
}

impl PeerHandle {
    /// Starts the thread `peer-{index}`, which reports to the threads behind `ping` and `node`.
    pub(crate) fn start(
        index: u64,
        peer: Peer,
        ping: PingHandle,
        node: Sender<NodeEvent>,
        shared: &Arc<Shared>,
    ) -> Result<PeerHandle, SystemError> {
        let addr = peer.addr;
        let (queue, messages) = bounded(MESSAGES_MAX);
        let waker = Waker::new()?;
        let thread =
            PeerThread { peer, messages, waker: waker.clone(), ping, node, shared: shared.clone() };
        // Linux limits thread names to 15 bytes.
        let name = format!("peer-{}", index % 100_000);
        shared.supervisor.spawn_temporary(&name, move || thread.run())?;
        Ok(PeerHandle { addr, queue: Some(queue), waker })
    }

    /// Queues a message without blocking, or drops the message if the queue is full.
    pub(crate) fn send(&self, message: PeerMessage, shared: &Shared) {
        let queue = self.queue.as_ref().expect("set until dropped");
        if queue.try_send(message).is_err() {
            shared.counters.increment(Counter::MessagesLost);
        }
        self.waker.wake();
    }
}

impl Drop for PeerHandle {
    fn drop(&mut self) {
        self.queue = None;
        self.waker.wake();
    }
}

struct PeerThread {
    peer: Peer,
    messages: Receiver<PeerMessage>,
    waker: Waker,
    ping: PingHandle,
    node: Sender<NodeEvent>,
    shared: Arc<Shared>,
}

/// Why a connection ended.
enum CloseReason {
    /// The [`PeerHandle`] was dropped, because the member left or changed its address.
    HandleDropped,
    /// The connection broke, or the peer closed it.
    Closed,
}

impl PeerThread {
    fn run(self) {
        let mut backoff = BACKOFF_MIN;
        // Start of the current run of failed connection attempts.
        let mut failing_since = None;
        loop {
            match self.connect() {
                Ok(mut channel) => {
                    failing_since = None;
                    self.report_reachability(true);
                    let connected_at = self.shared.clock.now();
                    match self.send_messages(&mut channel) {
                        CloseReason::HandleDropped => return,
                        CloseReason::Closed => {
                            log::debug!(
                                "connection to {} at {} closed",
                                self.peer.id.node,
                                self.peer.addr
                            );
                            self.report_closed();
                        }
                    }
                    // A connection that broke at once does not reset the backoff.
                    if self.shared.clock.now().since(connected_at) > BACKOFF_MAX {
                        backoff = BACKOFF_MIN;
                    }
                }
                Err(error) => {
                    log::debug!("cannot connect to {}: {error}", self.peer.id.node);
                    let now = self.shared.clock.now();
                    let first_failure = *failing_since.get_or_insert(now);
                    if first_failure + UNREACHABLE_AFTER <= now {
                        self.report_reachability(false);
                    }
                    // The peer may have crashed before a connection was ever established.
                    if let WireError::Io(error) = error
                        && error.kind() == io::ErrorKind::ConnectionRefused
                    {
                        self.report_closed();
                    }
                }
            }
            if self.drop_messages(backoff) {
                return;
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Tells the node state machine whether the member is reachable.
    fn report_reachability(&self, is_reachable: bool) {
        let to = self.peer.id.clone();
        // The `node` thread may have exited already.
        let _ = self.node.send(NodeEvent::Reachability { to, is_reachable });
    }

    /// Tells membership that the member may have crashed.
    fn report_closed(&self) {
        let closed = PingCommand::ConnectionClosed(self.peer.id.node.clone());
        self.ping.send_best_effort(closed);
    }

    fn connect(&self) -> Result<Channel, WireError> {
        let purpose = Purpose::Peer {
            cluster: self.peer.cluster,
            from: self.shared.me.clone(),
            to: self.peer.id.clone(),
        };
        let keyring = &self.shared.keyring;
        dial(self.peer.addr, purpose, keyring, CONNECT_TIMEOUT, WRITE_TIMEOUT)
    }

    fn send_messages(&self, channel: &mut Channel) -> CloseReason {
        loop {
            // A key rotation may have revoked the key of this connection.
            if !self.shared.keyring.contains(channel.key()) {
                return CloseReason::Closed;
            }
            let mut sent = 0;
            loop {
                match self.messages.try_recv() {
                    Ok(message) => match write_message(channel, &message) {
                        Ok(()) => {
                            sent += 1;
                            self.count_raft_bytes(&message);
                        }
                        Err(error) => {
                            self.shared.counters.increment(Counter::MessagesLost);
                            if !matches!(error, WireError::TooLarge(..)) {
                                return CloseReason::Closed;
                            }
                            log::error!("message to {} dropped: {error}", self.peer.id.node);
                        }
                    },
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return CloseReason::HandleDropped,
                }
            }
            if sent > 0 {
                self.shared.counters.add(Counter::MessagesSent, sent);
                if channel.flush().is_err() {
                    return CloseReason::Closed;
                }
            }
            // `wait` returns whether the socket is readable. The peer never writes, so a readable
            // socket means that it was closed.
            match self.waker.wait(channel.as_fd(), WAIT_MAX) {
                Ok(false) => {}
                Ok(true) | Err(_) => return CloseReason::Closed,
            }
        }
    }

    fn count_raft_bytes(&self, message: &PeerMessage) {
        if matches!(message, PeerMessage::Raft(_)) {
            self.shared.counters.add(Counter::RaftBytesSent, frame_size(message) as u64);
        }
    }

    /// Discards all messages for `duration`. Returns whether the [`PeerHandle`] was dropped.
    fn drop_messages(&self, duration: Duration) -> bool {
        let deadline = self.shared.clock.now() + duration;
        loop {
            let remaining = deadline.since(self.shared.clock.now());
            match self.messages.recv_timeout(remaining) {
                Ok(_) => self.shared.counters.increment(Counter::MessagesLost),
                Err(error) => return error.is_disconnected(),
            }
            if remaining.is_zero() {
                return false;
            }
        }
    }
}
