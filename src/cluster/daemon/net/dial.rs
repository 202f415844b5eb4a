//! The `dial-N` threads: send membership requests over TCP and pass the replies to `ping`.
//!
//! An *exchange* is one such request with its reply. `ping` is the failure detector's thread.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crossbeam_channel::Receiver;
use dlc_membership::{EXCHANGE_TIMEOUT, ExchangeError};
use dlc_messages::membership::{MembershipReply, MembershipRequest, WaitReason};
use dlc_messages::peer::Purpose;
use dlc_messages::{DATAGRAM_MAX, WireError, read_message, send_message};
use dlc_transport::secure::{DatagramSessions, Keyring, OpenOutcome};
use dlc_transport::{connect_udp, dial};
use dlc_types::{Time, is_shorter};

use crate::ping_handle::{Exchange, PingCommand, PingHandle};
use crate::system::random_bytes;

/// Number of `dial-N` threads. Once this many hosts are unreachable, other requests are delayed.
pub(crate) const DIAL_THREADS: usize = 4;
/// Capacity of the request channel that the `dial-N` threads share.
pub(crate) const EXCHANGES_MAX: usize = 64;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(800);
const REPLY_TIMEOUT: Duration = Duration::from_millis(1000);
/// Number of UDP reachability probes sent to a new node.
const UDP_PROBE_ATTEMPTS: u64 = 3;
const UDP_PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long to wait for space in the channel that takes the result of a membership request to the
/// failure detector's thread. After this long, the failure detector has given up on the request
/// anyway.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const _: () = assert!(is_shorter(EXCHANGE_TIMEOUT, REPORT_TIMEOUT));
// An exchange that starts at once ends before the failure detector gives up on it.
const _: () = {
    let probes = UDP_PROBE_TIMEOUT.saturating_mul(UDP_PROBE_ATTEMPTS as u32);
    let exchange = CONNECT_TIMEOUT.saturating_add(REPLY_TIMEOUT).saturating_add(probes);
    assert!(is_shorter(exchange, EXCHANGE_TIMEOUT));
};

pub(crate) fn run(exchanges: Receiver<Exchange>, ping: PingHandle, keyring: &Keyring) {
    for Exchange { id, to, request } in exchanges {
        let result = exchange(to, &request, keyring);
        ping.send(PingCommand::ExchangeCompleted { id, result }, REPORT_TIMEOUT);
    }
}

/// Sends `request` on a new connection, and reads the reply.
fn send_request(
    to: SocketAddr,
    request: &MembershipRequest,
    keyring: &Keyring,
) -> Result<MembershipReply, WireError> {
    let mut channel = dial(to, Purpose::Membership, keyring, CONNECT_TIMEOUT, REPLY_TIMEOUT)?;
    send_message(&mut channel, request)?;
    read_message(&mut channel)
}

/// Performs a membership request, and translates the result for the state machine. If the request
/// checks that a new node is alive, this function also tests whether that node is reachable over
/// UDP.
pub(crate) fn exchange(
    to: SocketAddr,
    request: &MembershipRequest,
    keyring: &Keyring,
) -> Result<MembershipReply, ExchangeError> {
    match (send_request(to, request, keyring), request) {
        (Ok(MembershipReply::Present { digest, .. }), MembershipRequest::Probe { is_new, .. }) => {
            let udp_reachable = !is_new || is_udp_reachable(to, keyring);
            Ok(MembershipReply::Present { digest, gets_datagrams: udp_reachable })
        }
        // The key file may yet be corrected, so the join keeps waiting, and shows the reason.
        (Err(WireError::KeyRefused(key)), MembershipRequest::Join(_)) => {
            let key = key.display().to_string();
            Ok(MembershipReply::Wait(WaitReason::KeyMismatch(key)))
        }
        (Err(WireError::Io(error)), _) => Err(match error.kind() {
            io::ErrorKind::ConnectionRefused => ExchangeError::Refused,
            io::ErrorKind::TimedOut => ExchangeError::TimedOut,
            _ => ExchangeError::Unreachable,
        }),
        (reply, _) => reply.map_err(|_| ExchangeError::Unreachable),
    }
}

/// Whether the process at `to` receives unsolicited datagrams. The UDP probes come from a fresh
/// port, because a stateful firewall lets through anything that looks like a reply.
fn is_udp_reachable(to: SocketAddr, keyring: &Keyring) -> bool {
    let (Ok(seed), Ok(socket)) = (random_bytes(), connect_udp(to)) else {
        return false;
    };
    let mut sessions = DatagramSessions::new(keyring.clone(), seed);
    let mut round_trip = |attempt: u64| -> io::Result<bool> {
        socket.set_read_timeout(Some(UDP_PROBE_TIMEOUT))?;
        let now = Time(0) + UDP_PROBE_TIMEOUT * attempt as u32;
        // Sending an empty message starts a handshake, whose first datagram serves as the UDP
        // probe. The peer's response to it opens as `Consumed`.
        sessions.send(now, to, Vec::new());
        while let Some((_, probe)) = sessions.poll_output() {
            socket.send(&probe)?;
        }
        let mut response = [0; DATAGRAM_MAX];
        let length = socket.recv(&mut response)?;
        Ok(sessions.open(now, to, &response[..length]) == OpenOutcome::Consumed)
    };
    (0..UDP_PROBE_ATTEMPTS).any(|attempt| round_trip(attempt).unwrap_or(false))
}
