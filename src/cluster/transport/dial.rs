//! Outgoing TCP connections: socket options, the handshake, and relaying through a client's node.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_messages::peer::{Hello, Purpose};
use dlc_messages::{PROTOCOL_VERSION, WireError, read_message, send_message};
use dlc_types::is_shorter;
use parking_lot::Mutex;
use socket2::{Domain, Socket, TcpKeepalive, Type};

use crate::secure::{Channel, Keyring};

// An idle connection to a dead host is closed after 10 s plus three keepalive probes, 3 s apart.
const KEEPALIVE_TIME: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const KEEPALIVE_PROBES: u32 = 3;
/// `TCP_USER_TIMEOUT`: a connection is closed if sent data stays unacknowledged for this long. By
/// default, the kernel retransmits for 15 minutes.
const ACK_TIMEOUT: Duration = Duration::from_secs(19);
// This timeout also ends the keepalives, of which several must be sent first.
const _: () = assert!(is_shorter(
    KEEPALIVE_TIME.saturating_add(KEEPALIVE_INTERVAL.saturating_mul(2)),
    ACK_TIMEOUT
));

/// TCP maximum segment size, in bytes. Some tunnels drop large packets silently (a path MTU black
/// hole). A segment of this size fits into 1,280 bytes, the minimum MTU of IPv6.
const SEGMENT_MAX: u32 = 1220;

/// Timeout for connecting to another node. It allows for one lost SYN, which the kernel retransmits
/// after 1 s.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a client tries to connect directly before it falls back to relaying through its node.
/// The timeout is short, because a firewall may drop packets silently.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a client keeps relaying to a node before it tries a direct connection again.
const DIRECT_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Connects to `addr`, performs the handshake and sends the [`Hello`].
///
/// `connect_timeout` covers all of these steps. `timeout` applies to each later read and write.
///
/// # Errors
///
/// Fails if the connection fails or times out, or if the peer rejects the cluster key.
pub fn dial(
    addr: SocketAddr,
    purpose: Purpose,
    keyring: &Keyring,
    connect_timeout: Duration,
    timeout: Duration,
) -> Result<Channel, WireError> {
    let started = Instant::now();
    let stream = connect(addr, connect_timeout)?;
    // Use the actual peer address, because a connection to 0.0.0.0 arrives at 127.0.0.1.
    let to = canonical(stream.peer_addr()?);
    let remaining = connect_timeout.saturating_sub(started.elapsed());
    handshake(stream, to, purpose, keyring, remaining, timeout)
}

/// Opens a TCP connection and sets its socket options.
///
/// For a remote host, the maximum segment size is clamped, which affects both directions.
///
/// # Errors
///
/// Fails if the connection cannot be established within `timeout`.
pub fn connect(addr: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)?;
    if source_ip_for(addr) != Some(canonical(addr).ip()) && !addr.ip().is_unspecified() {
        socket.set_tcp_mss(SEGMENT_MAX)?;
    }
    socket.connect_timeout(&addr.into(), timeout)?;
    let stream = socket.into();
    set_tcp_options(&stream).map(|()| stream)
}

/// Performs the handshake with the node at `to`, and sends the [`Hello`].
fn handshake(
    stream: TcpStream,
    to: SocketAddr,
    purpose: Purpose,
    keyring: &Keyring,
    handshake_timeout: Duration,
    timeout: Duration,
) -> Result<Channel, WireError> {
    stream.set_write_timeout(Some(timeout))?;
    let mut channel = Channel::connect(stream, keyring, handshake_timeout)?;
    channel.stream().set_read_timeout(Some(timeout))?;
    let hello = Hello { version: PROTOCOL_VERSION, to, purpose };
    send_message(&mut channel, &hello)?;
    Ok(channel)
}

/// Opens connections to nodes for transferring blobs, directly or through a relay.
///
/// A client behind a tunnel, a forwarded port or a firewall reaches some nodes only through the
/// node that it is attached to, which then acts as a relay.
///
/// Direct connections are preferred, because a relay's buffers hide a slow link: an uploading
/// client then mistakes a healthy target for a stalled one, and sends the file again. A direct
/// download also survives the failure of the client's node.
#[derive(Clone, Debug)]
pub struct Dialer {
    /// The cluster keys for the handshake.
    pub keyring: Keyring,
    /// The node that a client is attached to. `None` for a member.
    relay_addr: Option<SocketAddr>,
    /// The nodes that were reachable only through the relay, and when that was detected.
    relayed_since: Arc<Mutex<BTreeMap<SocketAddr, Instant>>>,
}

impl Dialer {
    /// Creates the dialer of a client. If a node cannot be reached directly, the dialer connects to
    /// it through the node at `relay_addr`.
    pub fn for_client(keyring: Keyring, relay_addr: SocketAddr) -> Dialer {
        Dialer { keyring, relay_addr: Some(relay_addr), relayed_since: Arc::default() }
    }

    /// Creates the dialer of a member, which connects only directly.
    pub fn for_member(keyring: Keyring) -> Dialer {
        Dialer { keyring, relay_addr: None, relayed_since: Arc::default() }
    }

    /// Opens a connection to `addr` for transferring file contents. `timeout` applies to each later
    /// read and write.
    ///
    /// # Errors
    ///
    /// Fails if the node is reachable neither directly nor through the relay.
    pub(crate) fn connect(
        &self,
        addr: SocketAddr,
        timeout: Duration,
    ) -> Result<Channel, WireError> {
        let purpose = if self.relay_addr.is_some() { Purpose::Blobs } else { Purpose::MemberBlobs };
        self.connect_for(purpose, addr, timeout)
    }

    /// Opens a connection for any `purpose`. `timeout` applies to each later read and write.
    ///
    /// # Errors
    ///
    /// Fails if the node is reachable neither directly nor through the relay.
    pub fn connect_for(
        &self,
        purpose: Purpose,
        addr: SocketAddr,
        timeout: Duration,
    ) -> Result<Channel, WireError> {
        let Some(relay_addr) = self.relay_addr.filter(|relay_addr| *relay_addr != addr) else {
            return dial(addr, purpose, &self.keyring, CONNECT_TIMEOUT, timeout);
        };
        let since = self.relayed_since.lock().get(&addr).copied();
        if since.is_some_and(|at| at.elapsed() < DIRECT_RETRY_INTERVAL) {
            return self.connect_via(relay_addr, purpose, addr, timeout);
        }
        let direct = dial(addr, purpose.clone(), &self.keyring, DIRECT_TIMEOUT, timeout);
        if direct.is_ok() {
            return direct;
        }
        let relayed = self.connect_via(relay_addr, purpose, addr, timeout);
        if relayed.is_ok() {
            self.relayed_since.lock().insert(addr, Instant::now());
        }
        relayed.or(direct)
    }

    fn connect_via(
        &self,
        relay_addr: SocketAddr,
        purpose: Purpose,
        addr: SocketAddr,
        timeout: Duration,
    ) -> Result<Channel, WireError> {
        // Allow time for the relay's own connection to the target.
        let keyring = &self.keyring;
        let connect_timeout = 2 * CONNECT_TIMEOUT;
        let mut relay =
            dial(relay_addr, Purpose::Relay(addr), keyring, connect_timeout, connect_timeout)?;
        // The relay sends an empty message once it has connected, and then forwards raw bytes.
        let () = read_message(&mut relay)?;
        let stream = relay.stream().try_clone()?;
        handshake(stream, addr, purpose, keyring, CONNECT_TIMEOUT, timeout)
    }
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
///
/// A dual-stack socket reports `10.0.0.1` as `::ffff:10.0.0.1`, but members are identified by the
/// plain form. Linux accepts that form on an IPv6 socket too.
pub fn canonical(mut addr: SocketAddr) -> SocketAddr {
    addr.set_ip(addr.ip().to_canonical());
    addr
}

/// Returns a UDP socket on an ephemeral port that is connected to `to`.
///
/// # Errors
///
/// Fails if there is no route to `to`.
pub fn connect_udp(to: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok(socket)
}

/// Returns the source IP address of packets to `to`, or `None` if there is no route.
pub fn source_ip_for(to: SocketAddr) -> Option<IpAddr> {
    // Connecting a UDP socket only looks up the route. It sends no packets.
    let source = connect_udp(to).and_then(|socket| socket.local_addr());
    source.ok().map(|source| canonical(source).ip())
}

/// Sets the options for both ends of every connection: `TCP_NODELAY`, keepalive and
/// `TCP_USER_TIMEOUT`.
///
/// # Errors
///
/// Fails if the kernel rejects an option.
pub fn set_tcp_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(ACK_TIMEOUT))?;
    socket.set_tcp_keepalive(&keepalive)
}
