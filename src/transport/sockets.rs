//! Binds the TCP and the UDP socket of a process, on one port number.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use dlc_protocol::types::NodeId;
use rustix::process::{Resource, getrlimit, setrlimit};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

/// Connections that wait for `accept`.
const BACKLOG: i32 = 1024;
/// Attempts to find a port that is free for both TCP and UDP.
const PORT_ATTEMPTS: u32 = 64;
/// Receive buffer for datagrams, in bytes. It keeps them while the process is paused.
const DATAGRAM_BUFFER_BYTES: usize = 1 << 20;

/// The sockets of a process before its threads use them.
#[derive(Debug)]
pub struct Bound {
    pub listener: TcpListener,
    pub socket: UdpSocket,
    /// Where programs on this machine reach the process.
    pub addr: SocketAddr,
    /// What the user asked for, with the actual port.
    pub listen: SocketAddr,
}

/// Why the process cannot listen.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "{protocol} port {} is in use on {}: stop the process that uses it, or give another \
         --listen address (port 0 takes a free port)",
        .addr.port(), .addr.ip()
    )]
    InUse { protocol: &'static str, addr: SocketAddr },
    #[error("cannot listen on {protocol} {addr}: {cause}: give another --listen address")]
    Refused { protocol: &'static str, addr: SocketAddr, cause: io::Error },
}

/// Binds TCP and UDP to the port of `listen`. Port 0 takes any port that is free for both. The sockets get the packets for
/// all addresses of this machine, which may change, unless `listen` is for this machine only.
pub fn bind(listen: SocketAddr) -> Result<Bound, BindError> {
    raise_descriptor_limit();
    let failed = |protocol, port| {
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
            if listen.ip().is_loopback() { bind_tcp(listen) } else { listen_everywhere(port) };
        let listener = listener.map_err(failed("TCP", port))?;
        let bound = listener.local_addr().map_err(failed("TCP", port))?;
        let port = bound.port();
        match bind_udp(bound).map_err(failed("UDP", port)) {
            Ok(socket) => {
                let mut addr = bound;
                if bound.ip().is_unspecified() {
                    addr.set_ip(Ipv4Addr::LOCALHOST.into());
                }
                return Ok(Bound {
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

/// Takes connections to all addresses of this machine.
pub fn listen_everywhere(port: u16) -> io::Result<TcpListener> {
    // Takes IPv4 too. It fails on a machine without IPv6.
    bind_tcp((Ipv6Addr::UNSPECIFIED, port).into()).or_else(|error| match error.kind() {
        io::ErrorKind::AddrInUse => Err(error),
        _ => bind_tcp((Ipv4Addr::UNSPECIFIED, port).into()),
    })
}

/// Strangers alone may take a thousand descriptors. The usual limit is 1,024, for the sake of programs that call `select`.
fn raise_descriptor_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // Fails for no limit below the maximum.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// A new socket for `addr`. One for all addresses takes both IPv4 and IPv6.
fn new_socket(addr: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, Some(protocol))?;
    if addr.is_ipv6() && addr.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }
    Ok(socket)
}

fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = new_socket(addr, Type::STREAM, Protocol::TCP)?;
    // Otherwise a restarted node could not bind its port while old connections time out.
    socket.set_reuse_address(true)?;
    socket.bind(&SockAddr::from(addr))?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn bind_udp(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = new_socket(addr, Type::DGRAM, Protocol::UDP)?;
    socket.bind(&SockAddr::from(addr))?;
    // The kernel may give less, which is not an error.
    let _ = socket.set_recv_buffer_size(DATAGRAM_BUFFER_BYTES);
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// The machine's host name, with `-` for characters that a node name cannot have.
pub fn host_name() -> NodeId {
    let system = rustix::system::uname();
    let valid = |c: char| {
        if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' }
    };
    let name = system.nodename().to_string_lossy();
    // A number may follow.
    let name: String = name.chars().take(60).map(valid).collect();
    NodeId::new(&name).unwrap_or_else(|_| NodeId::new("node").expect("a valid name"))
}
