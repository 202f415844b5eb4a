//! The TCP accept loop (`connections` thread), with one `connection-N` thread per connection.
//!
//! This module authenticates connections, and enforces the connection limits and I/O timeouts. A
//! [`Service`] implements the application protocol.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_messages::client::{Refusal, Reply};
use dlc_messages::membership::{MembershipReply, MembershipRequest};
use dlc_messages::peer::{Hello, Purpose};
use dlc_messages::{Counter, PROTOCOL_VERSION, WireError, read_message, send_message};
use dlc_transport::secure::Channel;
use dlc_transport::{canonical, set_tcp_options};

use super::waiting_room::{Arrival, WaitingRoom};
use crate::ping_handle::{PingCommand, PingHandle};
use crate::shared::{ConnectionId, Pool, PoolFull, Shared};
use crate::system::SystemError;

/// Timeout of each read within a frame, and of each write.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after a failed `accept`, for example when file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The application protocol on inbound connections.
pub(crate) trait Service: Send + Sync + 'static {
    /// Serves one connection until it closes. The caller counts and logs errors.
    fn serve(&self, connection: &mut Connection, purpose: Purpose) -> Result<(), WireError>;
}

/// An authenticated connection whose first message, which states its purpose, has been read.
pub(crate) struct Connection {
    pub(crate) channel: Channel,
    pub(crate) from: SocketAddr,
    /// The local address.
    pub(crate) to: SocketAddr,
}

impl Connection {
    /// Whether the peer is on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.from.ip() == self.to.ip()
    }
}

pub(crate) fn send_reply<T: serde::Serialize>(
    connection: &mut Connection,
    reply: &T,
) -> Result<(), WireError> {
    send_message(&mut connection.channel, reply)
}

/// Reads one request and passes it to the membership state machine. Returns `None` on timeout.
pub(crate) fn call_membership(
    connection: &mut Connection,
    ping: &PingHandle,
) -> Result<Option<MembershipReply>, WireError> {
    let request: MembershipRequest = read_message(&mut connection.channel)?;
    let is_local = connection.is_local();
    Ok(ping.call(|reply| PingCommand::Request { request, is_local, reply }))
}

fn log_refusal(from: SocketAddr, reason: &str) {
    log::warn!("refused connection from {from}: {reason} (counted in `stats`)");
}

/// Unregisters a connection when its thread exits or panics.
struct ConnectionGuard {
    shared: Arc<Shared>,
    id: ConnectionId,
}

impl ConnectionGuard {
    fn new(shared: &Arc<Shared>, pool: Pool, channel: &Channel) -> Result<Self, PoolFull> {
        let id = shared.connections.add(pool, channel.stream(), channel.key())?;
        shared.counters.increment(Counter::ConnectionsAccepted);
        shared.counters.increment(Counter::ConnectionsOpen);
        Ok(ConnectionGuard { shared: shared.clone(), id })
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.shared.connections.remove(self.id);
        self.shared.counters.decrement(Counter::ConnectionsOpen);
    }
}

/// Starts the `connections` thread.
pub(crate) fn start<S: Service>(
    listener: TcpListener,
    shared: &Arc<Shared>,
    service: Arc<S>,
) -> Result<(), SystemError> {
    let thread_shared = shared.clone();
    let room = WaitingRoom::new(listener).map_err(SystemError::Epoll)?;
    shared.supervisor.spawn("connections", move || run(room, thread_shared, service))
}

/// Accepts connections until shutdown, when the process connects to itself to end the wait.
fn run<S: Service>(mut room: WaitingRoom, shared: Arc<Shared>, service: Arc<S>) {
    loop {
        let accepted = room.next(&shared.connections.handshakes);
        if shared.supervisor.is_stopping() {
            shared.connections.handshakes.close_all();
            return;
        }
        // After an error, the client has disconnected or a resource is temporarily exhausted.
        match accepted {
            Ok(None) => continue,
            Ok(Some(arrival)) => match spawn_connection(arrival, &shared, &service) {
                Ok(()) => continue,
                Err(error) => log::warn!("cannot serve a connection: {error}"),
            },
            Err(error) => log::warn!("cannot accept a connection: {error}"),
        }
        std::thread::sleep(ACCEPT_BACKOFF);
    }
}

fn spawn_connection<S: Service>(
    Arrival { stream, from, deadline }: Arrival,
    shared: &Arc<Shared>,
    service: &Arc<S>,
) -> Result<(), SystemError> {
    let handshakes = &shared.connections.handshakes;
    let thread_stream = stream.clone();
    let shared = shared.clone();
    let service = service.clone();
    let supervisor = shared.supervisor.clone();
    // Linux limits thread names to 15 bytes.
    let name = format!("connection-{}", from.port() % 10_000);
    let started = supervisor.spawn_temporary(&name, move || {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let authenticated = Channel::accept(&thread_stream, &shared.keyring, timeout);
        shared.connections.handshakes.remove(&thread_stream);
        if let Err(error) =
            authenticated.and_then(|channel| serve(channel, from, &shared, &*service))
        {
            report_error(&error, from, &shared);
        }
    });
    started.inspect_err(|_| handshakes.remove(&stream))
}

/// Counts and logs the error that ended a connection.
fn report_error(error: &WireError, from: SocketAddr, shared: &Shared) {
    match error {
        WireError::Io(error) => log::debug!("connection from {from}: {error}"),
        WireError::Unauthenticated => {
            shared.counters.increment(Counter::ConnectionsUnauthenticated);
            let reason = "authentication failed: the peer does not have the cluster key";
            log_refusal(from, reason);
        }
        error => {
            shared.counters.increment(Counter::FramesBad);
            log::warn!("connection from {from} closed: {error}");
        }
    }
}

fn serve(
    mut channel: Channel,
    from: SocketAddr,
    shared: &Arc<Shared>,
    service: &impl Service,
) -> Result<(), WireError> {
    let purpose = read_hello(&mut channel, shared)?;
    let _guard = match ConnectionGuard::new(shared, Pool::of(&purpose), &channel) {
        Ok(guard) => guard,
        Err(full) => {
            shared.counters.increment(Counter::ConnectionsRefused);
            log_refusal(from, &full.to_string());
            return match purpose {
                Purpose::Client => send_message(&mut channel, &Reply::Refused(Refusal::Busy)),
                _ => Ok(()),
            };
        }
    };
    // A concurrent shutdown or key revocation may have missed this connection.
    if shared.supervisor.is_stopping() || !shared.keyring.contains(channel.key()) {
        return Ok(());
    }
    let to = canonical(channel.stream().local_addr()?);
    let mut connection = Connection { channel, from, to };
    service.serve(&mut connection, purpose)
}

/// Reads a connection's first message, and returns its purpose. Fails if the peer has another
/// protocol version, or has dialed an address that is not this process's.
fn read_hello(channel: &mut Channel, shared: &Shared) -> Result<Purpose, WireError> {
    set_tcp_options(channel.stream())?;
    channel.stream().set_write_timeout(Some(FRAME_TIMEOUT))?;
    channel.stream().set_read_timeout(Some(FRAME_TIMEOUT))?;
    let hello: Hello = read_message(channel)?;
    if hello.version != PROTOCOL_VERSION {
        return Err(WireError::VersionMismatch(hello.version));
    }
    let local_addr = canonical(channel.stream().local_addr()?);
    // A client behind a tunnel dials a loopback address on its own machine.
    let is_client = matches!(hello.purpose, Purpose::Client | Purpose::Relay(_));
    let is_tunnel = is_client && hello.to.ip().is_loopback() && !local_addr.ip().is_loopback();
    // The advertised address may belong to a router that forwards a port.
    let is_forwarded = hello.to == *shared.advertised_addr.read();
    if hello.to == local_addr || is_forwarded || is_tunnel {
        Ok(hello.purpose)
    } else {
        Err(WireError::Redirected(hello.to, local_addr))
    }
}
