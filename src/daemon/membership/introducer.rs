//! The introducer process: runs the [`Introducer`] state machine on the `ping` thread, and serves
//! membership requests over TCP.

use std::net::{IpAddr, SocketAddr};
use std::slice::from_mut;
use std::sync::Arc;

use crossbeam_channel::bounded;
use dlc_membership::Introducer;
use dlc_protocol::WireError;
use dlc_protocol::client::{Refusal, Reply};
use dlc_protocol::membership::{Datagram, MembershipReply, WaitReason};
use dlc_protocol::peer::Purpose;
use dlc_protocol::types::{NodeId, Server, StorageId, Time};
use dlc_transport::Bound;
use dlc_transport::secure::{Keyring, Sessions};

use super::ping::{Exchange, MembershipCore, PingCommand, PingHandle, PingThread, Step};
use crate::counters::count;
use crate::net::connections;
use crate::net::connections::{Connection, Service};
use crate::node_service::{answer, ask_membership};
use crate::{Running, Shared, StartError, random, start_keys};

impl MembershipCore for Introducer {
    fn handle_datagram(&mut self, now: Time, from: SocketAddr, datagram: Datagram) {
        Introducer::handle_datagram(self, now, from, datagram);
    }

    fn handle_command(&mut self, now: Time, command: PingCommand) {
        let PingCommand::Request { request, is_local, reply } = command else {
            return;
        };
        // Fails if the client has disconnected.
        let _ = reply.try_send(self.handle_request(now, request, is_local));
    }

    fn poll_step(&mut self) -> Result<Option<Step>, String> {
        let output = self.poll_output();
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
                let Some(mut reply) = ask_membership(connection, &self.ping)? else {
                    return Ok(());
                };
                if !connection.is_local() {
                    name_for_others(&mut reply, connection.to.ip());
                }
                answer(connection, &reply)
            }
            Purpose::Client => {
                let reason = "an introducer does not accept commands: use the address of a node";
                answer(connection, &Reply::Refused(Refusal::Failed(reason.into())))
            }
            Purpose::Peer { .. } | Purpose::Blobs | Purpose::Relay(_) => {
                count(&self.shared.counters.peers_refused);
                Ok(())
            }
        }
    }
}

/// Replaces the loopback addresses in a reply to a remote client with `local_ip`, the address at
/// which that client reached this machine.
fn name_for_others(reply: &mut MembershipReply, here: IpAddr) {
    let named = match reply {
        MembershipReply::Members(members) => &mut members[..],
        MembershipReply::Wait(WaitReason::MembersSilent { last }) => from_mut(last),
        _ => &mut [],
    };
    let own = named.iter_mut().filter(|addr| addr.ip().is_loopback());
    own.for_each(|addr| addr.set_ip(here));
}

/// Starts an introducer on bound sockets.
///
/// # Errors
///
/// Fails if the system refuses a thread, a file descriptor or random bytes.
pub fn start_introducer(bound: Bound, keyring: Keyring) -> Result<Running, StartError> {
    let seed = u64::from_le_bytes(random()?);
    let me = Server {
        node: NodeId::new("introducer").expect("a valid name"),
        storage: StorageId(u128::from_le_bytes(random()?)),
    };
    let (shared, endings) = Shared::new(me, bound.listen, None, keyring);
    let (ping, commands) = PingHandle::new()?;
    let waker = ping.waker.clone();
    let (stop, stopped) = bounded(0);
    // An introducer never initiates an exchange.
    let (exchanges, _) = bounded::<Exchange>(0);
    let thread = PingThread {
        core: Introducer::new(seed, shared.clock.now()),
        sessions: Sessions::new(shared.keyring.clone(), random()?),
        socket: bound.socket,
        waker: waker.clone(),
        commands,
        exchanges,
        stop: stopped.clone(),
        shared: shared.clone(),
    };
    let service = IntroducerService { shared: shared.clone(), ping };
    start_keys(&shared, None, stopped)?;
    shared.supervisor.spawn("ping", move || thread.run())?;
    connections::start(bound.listener, &shared, Arc::new(service))?;
    Ok(Running {
        handle: Arc::new(|_| Reply::Refused(Refusal::NotJoined)),
        addr: bound.addr,
        shared,
        endings,
        ping: waker,
        stop: Some(stop),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_machines_get_addresses_that_work_there() {
        let [own, other, outside]: [SocketAddr; 3] =
            ["127.0.0.1:7000", "10.0.0.2:7000", "10.0.0.1:7000"]
                .map(|it| it.parse().expect("valid"));
        let named = |mut reply| {
            name_for_others(&mut reply, outside.ip());
            reply
        };
        let silent = |last| MembershipReply::Wait(WaitReason::MembersSilent { last });
        assert_eq!(named(silent(own)), silent(outside));
        let members = MembershipReply::Members;
        assert_eq!(named(members(vec![own, other])), members(vec![outside, other]));
    }
}
