//! Runs an introducer, in its own process or inside a node: drives the [`Introducer`] state machine
//! on a `ping` thread, and serves membership requests over TCP.

use std::net::{IpAddr, SocketAddr};
use std::slice::from_mut;
use std::sync::Arc;

use crossbeam_channel::bounded;
use dlc_membership::Introducer;
use dlc_messages::client::{Refusal, Reply};
use dlc_messages::membership::{Datagram, MembershipReply, WaitReason};
use dlc_messages::peer::Purpose;
use dlc_messages::{Counter, WireError};
use dlc_transport::BoundSockets;
use dlc_transport::secure::{DatagramSessions, Keyring};
use dlc_types::{NodeId, ServerId, StorageId, Time};

use super::ping::{MembershipHandler, PingThread, Step};
use crate::keys::start_key_reloader;
use crate::net::connections;
use crate::net::connections::{Connection, Service, call_membership, send_reply};
use crate::ping_handle::{Exchange, PingCommand, PingHandle};
use crate::process::{Daemon, StartError};
use crate::shared::Shared;
use crate::supervisor::{ExitReason, ThreadError};
use crate::system::random_bytes;

struct IntroducerDriver {
    introducer: Introducer,
    /// The shared state of the node that hosts this introducer, or `None` for a standalone process.
    host: Option<Arc<Shared>>,
}

impl MembershipHandler for IntroducerDriver {
    fn handle_datagram(&mut self, now: Time, from: SocketAddr, datagram: Datagram) {
        self.introducer.handle_datagram(now, from, datagram);
    }

    fn handle_unreadable_datagram(&mut self, now: Time) {
        self.introducer.handle_unreadable_datagram(now);
    }

    fn handle_command(&mut self, now: Time, command: PingCommand) {
        let PingCommand::Request { request, is_local, reply } = command else {
            return;
        };
        // Once the hosting node has a cluster, the introducer must not start a second cluster.
        if self.host.as_ref().is_some_and(|host| host.cluster.read().is_some()) {
            self.introducer.handle_host_has_cluster();
        }
        // Fails if the client has disconnected.
        let _ = reply.try_send(self.introducer.handle_request(now, request, is_local));
    }

    fn poll_step(&mut self) -> Result<Option<Step>, ThreadError> {
        let output = self.introducer.poll_output();
        Ok(output.map(|(to, datagram)| Step::Transmit(to, datagram)))
    }
}

struct IntroducerService {
    shared: Arc<Shared>,
    ping: PingHandle,
}

impl Service for IntroducerService {
    fn serve(&self, connection: &mut Connection, purpose: Purpose) -> Result<(), WireError> {
        match purpose {
            Purpose::Membership => {
                let Some(mut reply) = call_membership(connection, &self.ping)? else {
                    return Ok(());
                };
                if !connection.is_local() {
                    rewrite_loopback_addresses(&mut reply, connection.to.ip());
                }
                send_reply(connection, &reply)
            }
            Purpose::Client => {
                let reason = "an introducer does not accept commands: use the address of a node";
                send_reply(connection, &Reply::Refused(Refusal::Failed(reason.into())))
            }
            Purpose::Peer { .. } | Purpose::Blobs | Purpose::MemberBlobs | Purpose::Relay(_) => {
                self.shared.counters.increment(Counter::PeersRefused);
                Ok(())
            }
        }
    }
}

/// Replaces the loopback addresses in a reply to a remote client with `local_ip`, the address at
/// which that client reached this machine.
fn rewrite_loopback_addresses(reply: &mut MembershipReply, local_ip: IpAddr) {
    let addresses = match reply {
        MembershipReply::Members(members) => &mut members[..],
        MembershipReply::Wait(WaitReason::MembersSilent { last }) => from_mut(last),
        _ => &mut [],
    };
    let loopback = addresses.iter_mut().filter(|addr| addr.ip().is_loopback());
    loopback.for_each(|addr| addr.set_ip(local_ip));
}

/// Starts an introducer on bound sockets.
///
/// # Errors
///
/// Fails if the system refuses a thread, a file descriptor or random bytes.
pub fn start_introducer(bound: BoundSockets, keyring: Keyring) -> Result<Daemon, StartError> {
    start(bound, keyring, None)
}

impl Daemon {
    /// Starts an introducer inside this node's process. A failure of the introducer stops the node.
    ///
    /// # Errors
    ///
    /// Fails if the system refuses a thread, a file descriptor or random bytes.
    pub fn host_introducer(&mut self, bound: BoundSockets) -> Result<(), StartError> {
        let introducer = start(bound, self.shared.keyring.clone(), Some(self.shared.clone()))?;
        let failures = introducer.exit_reasons.clone();
        let supervisor = self.shared.supervisor.clone();
        introducer.shared.supervisor.spawn_temporary("introducer", move || {
            if let Ok(failure @ ExitReason::Failed(_)) = failures.recv() {
                supervisor.request_exit(failure);
            }
        })?;
        self.introducer = Some(Box::new(introducer));
        Ok(())
    }
}

fn start(
    bound: BoundSockets,
    keyring: Keyring,
    host: Option<Arc<Shared>>,
) -> Result<Daemon, StartError> {
    let seed = u64::from_le_bytes(random_bytes()?);
    let me = ServerId {
        node: NodeId::new("introducer").expect("a valid name"),
        storage: StorageId(u128::from_le_bytes(random_bytes()?)),
    };
    let (shared, exit_reasons) = Shared::new(me, bound.listen, None, keyring);
    let (ping, commands) = PingHandle::new()?;
    let (stop, stopped) = bounded(0);
    // An introducer never sends a TCP request, so this channel needs no receiver.
    let (exchanges, _) = bounded::<Exchange>(0);
    let thread = PingThread {
        handler: IntroducerDriver { introducer: Introducer::new(seed, shared.clock.now()), host },
        sessions: DatagramSessions::new(shared.keyring.clone(), random_bytes()?),
        socket: bound.socket,
        waker: ping.waker.clone(),
        commands,
        exchanges,
        stop: stopped.clone(),
        shared: shared.clone(),
    };
    let service = IntroducerService { shared: shared.clone(), ping: ping.clone() };
    start_key_reloader(&shared, Vec::new(), stopped)?;
    shared.supervisor.spawn_fallible("ping", move || thread.run())?;
    connections::start(bound.listener, &shared, Arc::new(service))?;
    Ok(Daemon {
        handle: Arc::new(|_| Reply::Refused(Refusal::NotJoined)),
        addr: bound.addr,
        shared,
        exit_reasons,
        ping,
        introducer: None,
        stop: Some(stop),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_addresses_are_rewritten_for_remote_clients() {
        let [loopback, other, external]: [SocketAddr; 3] =
            ["127.0.0.1:7000", "10.0.0.2:7000", "10.0.0.1:7000"]
                .map(|text| text.parse().expect("valid"));
        let rewritten = |mut reply| {
            rewrite_loopback_addresses(&mut reply, external.ip());
            reply
        };
        let silent = |last| MembershipReply::Wait(WaitReason::MembersSilent { last });
        assert_eq!(rewritten(silent(loopback)), silent(external));
        let members = MembershipReply::Members;
        assert_eq!(rewritten(members(vec![loopback, other])), members(vec![external, other]));
    }
}
