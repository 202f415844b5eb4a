//! The commands that other threads send to the `ping` thread, and the handle that sends them.
//!
//! The `ping` thread runs the failure detector and the membership protocol.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_membership::{ExchangeError, ExchangeId};
use dlc_messages::membership::{MembershipReply, MembershipRequest};
use dlc_types::{ClusterId, Health, NodeId};

use crate::channels::send_queued;
use crate::config::ResolvedHosts;
use crate::system::SystemError;
use crate::wake::Waker;

/// Capacity of the command channel.
const COMMANDS_MAX: usize = 256;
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
    /// This node is joining a cluster for the first time, and has now saved that cluster's id to
    /// disk.
    ClusterSaved(ClusterId),
    Leave,
    /// Tells the members that this process is about to exit.
    Stop {
        reply: Sender<()>,
    },
    /// This node's health has changed, for example because its disk is full or its link is slow.
    Health(Health),
    /// A request received over TCP.
    Request {
        request: MembershipRequest,
        /// Whether the sender runs on this machine.
        is_local: bool,
        reply: Sender<MembershipReply>,
    },
    /// A membership request that this node sent over TCP has got its reply, or has failed.
    ExchangeCompleted {
        id: ExchangeId,
        result: Result<MembershipReply, ExchangeError>,
    },
    /// The TCP connection to this member was closed or refused, so it may have crashed.
    ConnectionClosed(NodeId),
    /// Copies the state machine's statistics to the counters of the process.
    PublishStats {
        reply: Sender<()>,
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
    pub(crate) fn new() -> Result<(PingHandle, Receiver<PingCommand>), SystemError> {
        let (commands, receiver) = bounded(COMMANDS_MAX);
        let waker = Waker::new()?;
        Ok((PingHandle { commands, waker }, receiver))
    }

    /// Sends a command without blocking, or drops the command if the channel is full.
    pub(crate) fn send_best_effort(&self, command: PingCommand) {
        if self.commands.try_send(command).is_ok() {
            self.waker.wake();
        }
    }

    /// Sends a command, waiting up to `timeout` if the channel is full. Returns whether it was
    /// sent.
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
