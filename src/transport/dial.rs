//! Opens TCP connections and sets their options.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_protocol::peer::{Hello, Purpose};
use dlc_protocol::{PROTOCOL_VERSION, WireError, read_message, send_message};
use parking_lot::Mutex;
use socket2::{Domain, Socket, TcpKeepalive, Type};

use crate::secure::{Channel, Keyring};

// An idle connection to a host that is gone ends after 10 s and three probes, 3 s apart.
const KEEPALIVE_TIME: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const KEEPALIVE_PROBES: u32 = 3;
/// So does one whose bytes are not acknowledged for this long. The kernel would try for 15 minutes.
const ACK_TIMEOUT: Duration = Duration::from_secs(19);

/// Some tunnels drop large packets, and tell nobody. A segment of this size fits into 1,280 bytes, which every IPv6 link must carry.
const SEGMENT_MAX: u32 = 1220;

/// For a connection to another node. The kernel repeats a lost first packet after 1 s.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// A client tries the direct way for this long before it asks its own node. A firewall may drop everything silently.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(300);
/// After this time, it tries the direct way again.
const DETOUR_TIME: Duration = Duration::from_secs(60);

/// Connects to `addr`, makes the handshake and sends the [`Hello`]. `connect_timeout` is for all that, and
/// `timeout` for each later read and write.
pub fn dial(
    addr: SocketAddr,
    purpose: Purpose,
    keyring: &Keyring,
    connect_timeout: Duration,
    timeout: Duration,
) -> Result<Channel, WireError> {
    let started = Instant::now();
    let stream = connect(addr, connect_timeout)?;
    // Not `addr`: a connection to 0.0.0.0 arrives at 127.0.0.1.
    let to = canonical(stream.peer_addr()?);
    let left = connect_timeout.saturating_sub(started.elapsed());
    greet(stream, to, purpose, keyring, left, timeout)
}

/// Opens a connection, and sets its options. The size of the segments holds for both directions.
pub fn connect(addr: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)?;
    if source_towards(addr) != Some(canonical(addr).ip()) && !addr.ip().is_unspecified() {
        socket.set_tcp_mss(SEGMENT_MAX)?;
    }
    socket.connect_timeout(&addr.into(), timeout)?;
    let stream = socket.into();
    set_options(&stream).map(|()| stream)
}

/// Makes the handshake with the node at `to`, and sends the [`Hello`].
fn greet(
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

/// How a process reaches the nodes that hold files. A client reaches some only through its own node: behind a tunnel, a
/// forwarded port or a firewall.
///
/// The direct way comes first, because the buffers of a relay hide a slow link. The client of an upload then takes a healthy
/// target for a silent one, and sends the file again. A download on the direct way also outlives the client's node.
#[derive(Clone, Debug)]
pub struct Dialer {
    pub keyring: Keyring,
    /// The node of a client.
    own: Option<SocketAddr>,
    /// When nodes could only be reached through it.
    detours: Arc<Mutex<BTreeMap<SocketAddr, Instant>>>,
}

impl Dialer {
    pub fn new(keyring: Keyring, own: Option<SocketAddr>) -> Dialer {
        Dialer { keyring, own, detours: Arc::default() }
    }

    /// Connects to a node that holds blobs. `timeout` is for each later read and write.
    pub fn connect(&self, addr: SocketAddr, timeout: Duration) -> Result<Channel, WireError> {
        let known = self.detours.lock().get(&addr).copied();
        if known.is_some_and(|at| at.elapsed() < DETOUR_TIME) {
            return self.connect_through_own(addr, timeout);
        }
        let has_detour = self.own.is_some_and(|own| own != addr);
        let wait = if has_detour { DIRECT_TIMEOUT } else { CONNECT_TIMEOUT };
        let direct = dial(addr, Purpose::Blobs, &self.keyring, wait, timeout);
        if direct.is_ok() || !has_detour {
            return direct;
        }
        let relayed = self.connect_through_own(addr, timeout);
        if relayed.is_ok() {
            self.detours.lock().insert(addr, Instant::now());
        }
        relayed.or(direct)
    }

    fn connect_through_own(
        &self,
        addr: SocketAddr,
        timeout: Duration,
    ) -> Result<Channel, WireError> {
        let own = self.own.ok_or(WireError::Stranger)?;
        // Its node connects to the other one meanwhile.
        let (keyring, wait) = (&self.keyring, 2 * CONNECT_TIMEOUT);
        let mut relay = dial(own, Purpose::Relay(addr), keyring, wait, wait)?;
        let () = read_message(&mut relay)?;
        let stream = relay.stream().try_clone()?;
        greet(stream, addr, Purpose::Blobs, keyring, CONNECT_TIMEOUT, timeout)
    }
}

/// The same address in its short form. An IPv6 socket reports `10.0.0.1` as `::ffff:10.0.0.1`, but members are known by
/// the short form. Linux accepts that on an IPv6 socket too.
pub fn canonical(mut addr: SocketAddr) -> SocketAddr {
    addr.set_ip(addr.ip().to_canonical());
    addr
}

/// A socket on a new port that sends datagrams only to `to`. Fails without a way there.
pub fn datagrams_to(to: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok(socket)
}

/// The IP address from which this machine sends to `to`. `None` without a way there.
pub fn source_towards(to: SocketAddr) -> Option<IpAddr> {
    // This sends nothing.
    let source = datagrams_to(to).and_then(|socket| socket.local_addr());
    source.ok().map(|source| canonical(source).ip())
}

/// Sets the options that both ends of every connection have.
pub fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(ACK_TIMEOUT))?;
    socket.set_tcp_keepalive(&keepalive)
}
