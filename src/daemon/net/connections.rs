//! Thread `connections`, which accepts TCP connections, and a thread `connection-N` for each of them.
//!
//! This module limits the number of connections and the
//! time that each may keep its thread waiting, and ends them when the process stops. A [`Service`] decides
//! what is said on them.

use std::collections::BTreeMap;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dlc_protocol::peer::{Hello, Purpose};
use dlc_protocol::{PROTOCOL_VERSION, WireError, read_message};
use dlc_transport::secure::{Channel, Key, Keyring};
use dlc_transport::{canonical, set_options};
use parking_lot::Mutex;

use super::handshakes::{GREETING_TIMEOUT, Greetings};
use crate::Shared;
use crate::counters::count;

/// Open connections of processes that have the cluster key. A further one is closed.
pub(crate) const CONNECTIONS_MAX: usize = 256;
/// For each read within a frame, and for each write.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before the next `accept` after an error, for example when no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// What a process does on the connections that others make to it.
pub(crate) trait Service: Send + Sync + 'static {
    /// Serves one connection until it ends. An error ends it, and is counted and logged.
    fn serve(&self, connection: &mut Connection, purpose: Purpose) -> Result<(), WireError>;
}

/// A connection whose `Hello` has been read.
pub(crate) struct Connection {
    pub(crate) channel: Channel,
    pub(crate) from: SocketAddr,
    /// Where it has arrived.
    pub(crate) to: SocketAddr,
    /// The lowest number, from 0, that was free among the open connections.
    pub(crate) number: usize,
}

impl Connection {
    /// Whether the other side is on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.from.ip() == self.to.ip()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Connections {
    greetings: Greetings,
    /// By their numbers, with the keys that their handshakes used.
    open: Mutex<BTreeMap<usize, (Arc<TcpStream>, Key)>>,
}

fn warn(from: SocketAddr, what: &str) {
    log::warn!("connection from {from} refused: {what} (`stats` counts them)");
}

impl Connections {
    /// Returns the number of the new connection, or `None` if too many are open.
    fn add(&self, stream: &Arc<TcpStream>, key: &Key) -> Option<usize> {
        let mut open = self.open.lock();
        let number = (0..CONNECTIONS_MAX).find(|number| !open.contains_key(number))?;
        open.insert(number, (stream.clone(), key.clone()));
        Some(number)
    }

    /// Ends the connections whose key was removed from the key file.
    pub(crate) fn end_removed_keys(&self, keyring: &Keyring) {
        for (stream, key) in self.open.lock().values() {
            if !keyring.has(key) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        }
    }

    /// Ends the reading side of all connections. Replies can still be written.
    pub(crate) fn end_reading(&self) {
        for (stream, _) in self.open.lock().values() {
            let _ = stream.shutdown(Shutdown::Read);
        }
    }

    pub(crate) fn end(&self) {
        for (stream, _) in self.open.lock().values() {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

/// Removes a connection from the open ones when its thread ends or panics.
struct OpenConnection {
    shared: Arc<Shared>,
    number: usize,
}

impl OpenConnection {
    /// `None` if too many are open.
    fn new(shared: &Arc<Shared>, stream: &Arc<TcpStream>, key: &Key) -> Option<OpenConnection> {
        let number = shared.connections.add(stream, key)?;
        count(&shared.counters.connections_accepted);
        count(&shared.counters.connections_open);
        Some(OpenConnection { shared: shared.clone(), number })
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.shared.connections.open.lock().remove(&self.number);
        let open = &self.shared.counters.connections_open;
        open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Starts the thread `connections`.
pub(crate) fn start<S: Service>(
    listener: TcpListener,
    shared: &Arc<Shared>,
    service: Arc<S>,
) -> Result<(), String> {
    let own = shared.clone();
    shared.supervisor.spawn("connections", move || run(listener, own, service))
}

/// Accepts connections until the process stops. To stop, the process connects to itself, because this thread waits until
/// something arrives.
fn run<S: Service>(
    listener: TcpListener,
    shared: Arc<Shared>,
    service: Arc<S>,
) -> Result<(), String> {
    loop {
        let accepted = listener.accept().map_err(|error| error.to_string());
        if shared.supervisor.is_stopping() {
            shared.connections.greetings.end();
            return Ok(());
        }
        let started = accepted
            .and_then(|(stream, from)| start_one(stream, canonical(from), &shared, &service));
        // The caller has gone, or a resource is short for a moment, for example threads.
        if let Err(error) = started {
            log::warn!("cannot serve a connection: {error}");
            std::thread::sleep(ACCEPT_PAUSE);
        }
    }
}

fn start_one<S: Service>(
    stream: TcpStream,
    from: SocketAddr,
    shared: &Arc<Shared>,
    service: &Arc<S>,
) -> Result<(), String> {
    let (stream, greetings) = (Arc::new(stream), &shared.connections.greetings);
    greetings.add(from.ip(), &stream);
    let (own, shared, service) = (stream.clone(), shared.clone(), service.clone());
    let supervisor = shared.supervisor.clone();
    // Linux allows 15 characters for the name of a thread.
    let name = format!("connection-{}", from.port() % 10_000);
    let started = supervisor.spawn_temporary(&name, move || {
        let greeted = Channel::accept(&own, &shared.keyring, GREETING_TIMEOUT);
        shared.connections.greetings.remove(&own);
        if let Err(error) = greeted.and_then(|channel| serve(channel, from, &shared, &*service)) {
            report(&error, from, &shared);
        }
        Ok(())
    });
    started.inspect_err(|_| greetings.remove(&stream))
}

/// Counts and logs why a connection has ended.
fn report(error: &WireError, from: SocketAddr, shared: &Shared) {
    match error {
        WireError::Io(error) => log::debug!("connection from {from}: {error}"),
        WireError::Stranger => {
            count(&shared.counters.strangers_refused);
            let what = "it does not have the cluster key of this process";
            warn(from, what);
        }
        error => {
            count(&shared.counters.frames_bad);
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
    let Some(open) = OpenConnection::new(shared, channel.stream(), channel.key()) else {
        count(&shared.counters.connections_refused);
        let what = "too many connections are open, so close some clients";
        warn(from, what);
        return Ok(());
    };
    // The thread that ended connections a moment ago may have missed this one.
    if shared.supervisor.is_stopping() || !shared.keyring.has(channel.key()) {
        return Ok(());
    }
    let mut connection = Connection {
        from,
        to: canonical(channel.stream().local_addr()?),
        channel,
        number: open.number,
    };
    service.serve(&mut connection, purpose)
}

fn read_hello(channel: &mut Channel, shared: &Shared) -> Result<Purpose, WireError> {
    set_options(channel.stream())?;
    channel.stream().set_write_timeout(Some(FRAME_TIMEOUT))?;
    channel.stream().set_read_timeout(Some(FRAME_TIMEOUT))?;
    let hello: Hello = read_message(channel)?;
    if hello.version != PROTOCOL_VERSION {
        return Err(WireError::Version(hello.version));
    }
    let own = canonical(channel.stream().local_addr()?);
    // Through a tunnel, a client connects to its own machine.
    let is_client = matches!(hello.purpose, Purpose::Client | Purpose::Relay(_));
    let is_tunnel = is_client && hello.to.ip().is_loopback() && !own.ip().is_loopback();
    // The announced address may be that of a router which forwards a port.
    let is_forwarded = hello.to == *shared.announced.read();
    if hello.to == own || is_forwarded || is_tunnel {
        Ok(hello.purpose)
    } else {
        Err(WireError::Redirected(hello.to, own))
    }
}
