//! Binds a process's TCP listener and UDP socket to the same port number.
//!
//! Any listen address other than loopback binds all interfaces.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use dlc_types::NodeId;
use rustix::process::{Resource, getrlimit, setrlimit};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

/// Maximum length of the accept queue.
const BACKLOG: i32 = 1024;
/// Attempts to find a port that is free for both TCP and UDP.
const PORT_ATTEMPTS: u32 = 64;
/// Size of the UDP receive buffer, in bytes. It holds datagrams while the process is paused.
const DATAGRAM_BUFFER_BYTES: usize = 1 << 20;

/// A process's bound TCP listener and UDP socket, before they are handed to its threads.
#[derive(Debug)]
pub struct BoundSockets {
    /// The TCP listener.
    pub listener: TcpListener,
    /// The non-blocking UDP socket.
    pub socket: UdpSocket,
    /// The address at which programs on this machine reach the process.
    pub addr: SocketAddr,
    /// The requested listen address, with the port that was actually bound.
    pub listen: SocketAddr,
}

/// An error from [`bind`].
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another socket is bound to the port.
    #[error(
        "{protocol} port {} is in use on {}: stop the process that uses it, or specify another \
         --listen address (port 0 picks a free port)",
        .addr.port(), .addr.ip()
    )]
    InUse {
        /// `"TCP"` or `"UDP"`.
        protocol: &'static str,
        /// The address that could not be bound.
        addr: SocketAddr,
    },
    /// Binding failed for another reason, such as missing permission.
    #[error("cannot listen on {protocol} {addr}: {cause}: specify another --listen address")]
    Refused {
        /// `"TCP"` or `"UDP"`.
        protocol: &'static str,
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The error from the operating system.
        cause: io::Error,
    },
}

/// Binds TCP and UDP to the port of `listen`. Port 0 picks a port that is free for both.
///
/// Unless `listen` is a loopback address, the sockets are bound to the wildcard address, because
/// the machine's addresses may change. Also raises the limit on open files.
///
/// # Errors
///
/// Fails if either socket cannot be bound.
pub fn bind(listen: SocketAddr) -> Result<BoundSockets, BindError> {
    raise_descriptor_limit();
    let bind_error = |protocol, port| {
        let addr = SocketAddr::new(listen.ip(), port);
        move |cause: io::Error| match cause.kind() {
            io::ErrorKind::AddrInUse => BindError::InUse { protocol, addr },
            _ => BindError::Refused { protocol, addr, cause },
        }
    };
    let mut attempts = 1;
    loop {
        let port = listen.port();
        let listener =
            if listen.ip().is_loopback() { bind_tcp(listen) } else { listen_on_wildcard(port) };
        let listener = listener.map_err(bind_error("TCP", port))?;
        let bound = listener.local_addr().map_err(bind_error("TCP", port))?;
        let port = bound.port();
        match bind_udp(bound).map_err(bind_error("UDP", port)) {
            Ok(socket) => {
                let mut addr = bound;
                if bound.ip().is_unspecified() {
                    addr.set_ip(Ipv4Addr::LOCALHOST.into());
                }
                return Ok(BoundSockets {
                    listener,
                    socket,
                    addr,
                    listen: SocketAddr::new(listen.ip(), port),
                });
            }
            Err(BindError::InUse { .. }) if listen.port() == 0 && attempts < PORT_ATTEMPTS => {
                attempts += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Listens for TCP connections on the wildcard address.
///
/// # Errors
///
/// Fails if the port cannot be bound.
pub fn listen_on_wildcard(port: u16) -> io::Result<TcpListener> {
    // A dual-stack socket accepts IPv4 too, but cannot be created on a machine without IPv6.
    bind_tcp((Ipv6Addr::UNSPECIFIED, port).into()).or_else(|error| match error.kind() {
        io::ErrorKind::AddrInUse => Err(error),
        _ => bind_tcp((Ipv4Addr::UNSPECIFIED, port).into()),
    })
}

/// Raises the soft limit on open files to the hard limit. Unauthenticated connections alone may use
/// a thousand descriptors, and the default is only 1,024, for the sake of programs using `select`.
fn raise_descriptor_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // Raising the soft limit up to the hard limit is always permitted.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Creates a socket for `addr`, which is dual-stack if that is the IPv6 wildcard address.
fn new_socket(addr: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, Some(protocol))?;
    if addr.is_ipv6() && addr.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }
    Ok(socket)
}

fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = new_socket(addr, Type::STREAM, Protocol::TCP)?;
    // Otherwise a restarted node could not bind its port while old connections are in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.bind(&SockAddr::from(addr))?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn bind_udp(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = new_socket(addr, Type::DGRAM, Protocol::UDP)?;
    socket.bind(&SockAddr::from(addr))?;
    // The kernel may grant a smaller buffer, which is not an error.
    let _ = socket.set_recv_buffer_size(DATAGRAM_BUFFER_BYTES);
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Returns the host name as a node name, with invalid characters replaced by `-`.
pub fn host_name() -> NodeId {
    let system = rustix::system::uname();
    let sanitize = |c: char| {
        if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' }
    };
    let name = system.nodename().to_string_lossy();
    // A node name has at most 63 characters. Leave room for a numeric suffix.
    let name: String = name.chars().take(60).map(sanitize).collect();
    NodeId::new(&name).unwrap_or_else(|_| NodeId::new("node").expect("a valid name"))
}
