//! The client library that the command line and the HTTP server share.
//!
//! A [`Client`] talks to one node and has at most one request in flight.
//!
//! | module | purpose |
//! |---|---|
//! | [`jobs`] | submits jobs, waits for them and reads their results |
//! | [`datasets`] | uploads, lists and downloads datasets |
//! | [`transfer`] | uploads and downloads SDFS files |
//! | [`registry`] | finds and publishes models |
//! | [`failover`] | fails over to another node |
//! | [`error`] | [`ClientError`] and its [`ErrorKind`] |
//!
//! # Example
//!
//! Classifies the SDFS files `lenet*.png` with LeNet, and prints the result rows:
//!
//! ```no_run
//! use dlc_client::{Client, Keyring, jobs, registry};
//! use dlc_model::postprocess::classification::prediction;
//! use dlc_types::job::JobSpec;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let keyring = Keyring::load("cluster.key".as_ref())?;
//! let mut client = Client::new("127.0.0.1:7001".parse()?, keyring);
//!
//! let model = registry::find(&mut client, "lenet")?.model.key();
//! let job = jobs::submit(&mut client, JobSpec::new(model, "lenet.png"))?;
//! let stats = jobs::wait(&mut client, job)?.stats;
//! println!("job {job} has {} rows for {} inputs", stats.count, stats.total);
//!
//! for row in jobs::results(&mut client, job)?.rows {
//!     let row = row?;
//!     if let Some((label, confidence)) = prediction(&row.outcome)? {
//!         println!("{}: {label} ({confidence:.2})", row.file);
//!     }
//! }
//! # Ok(())
//! # }
//! ```

pub mod datasets;
pub mod error;
pub mod failover;
pub mod jobs;
pub mod registry;
mod skipped;
pub mod transfer;

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dlc_messages::client::{
    ConnectionRequest, NodeRequest, Refusal, Reply, Request, RequestHandler, Role,
};
use dlc_messages::log::Change;
use dlc_messages::peer::Purpose;
use dlc_messages::timeouts::REQUEST_TIMEOUT;
use dlc_messages::{WireError, read_message, send_message};
use dlc_os::progress;
use dlc_sdfs::upload::ATTEMPTS_MAX;
use dlc_transport::secure::Channel;
pub use dlc_transport::secure::Keyring;
use dlc_transport::{Dialer, dial};
use dlc_types::{RequestId, is_shorter};

pub use self::error::{ClientError, ErrorKind};

/// Timeout for connecting to a node.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a node's reply. Exceeds the time that a node waits for a coordinator, so that the
/// node's own refusal arrives first.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
const _: () = assert!(is_shorter(REQUEST_TIMEOUT, REPLY_TIMEOUT));
/// Interval between terminal notices while a reply is overdue.
const NOTICE_PERIOD: Duration = Duration::from_secs(3);

/// A blocking client of one node.
pub struct Client {
    addr: SocketAddr,
    /// Opens the data connections to the nodes that store replicas.
    dialer: Dialer,
    channel: Option<Channel>,
    connect_timeout: Duration,
    reply_timeout: Duration,
    /// Replaces `channel` when the client runs in the node's own process.
    handle: Option<RequestHandler>,
    /// A client of another member, used while this client's node cannot reach the coordinator.
    fallback: Option<Box<Client>>,
    /// Whether the node is a temporary node that this process has started.
    has_own_node: bool,
    /// The client's part of each request id. Random, so that no two clients share request ids.
    id: u128,
    sequence: u64,
}

impl Client {
    /// Creates a client of the node at `addr`. It connects lazily, on the first request.
    pub fn new(addr: SocketAddr, keyring: Keyring) -> Client {
        let mut id = [0; 16];
        // The kernel's generator does not fail once the machine has booted.
        getrandom::fill(&mut id).expect("the kernel provides random bytes");
        Client {
            addr,
            dialer: Dialer::for_client(keyring, addr),
            channel: None,
            connect_timeout: CONNECT_TIMEOUT,
            reply_timeout: REPLY_TIMEOUT,
            handle: None,
            fallback: None,
            has_own_node: false,
            id: u128::from_le_bytes(id),
            sequence: 0,
        }
    }

    /// Creates a client of a temporary node that this process has started. That node reads the
    /// files of models where they are, and loads a model only for a job.
    ///
    /// `connect_timeout` can be long, because the port refuses connections once the node has ended.
    pub fn of_own_node(addr: SocketAddr, keyring: Keyring, connect_timeout: Duration) -> Client {
        Client { connect_timeout, has_own_node: true, ..Client::new(addr, keyring) }
    }

    /// Creates a client that runs in the node's own process and sends requests through `handle`.
    pub fn in_process(addr: SocketAddr, keyring: Keyring, handle: RequestHandler) -> Client {
        let handle = Some(handle);
        Client { handle, ..Client::new(addr, keyring) }
    }

    /// Connects to another member, if necessary through this client's node. Returns `None` if the
    /// member cannot be reached. `timeout` applies to each reply.
    pub(crate) fn of_member(&self, addr: SocketAddr, timeout: Duration) -> Option<Client> {
        let channel = self.dialer.connect_for(Purpose::Client, addr, timeout).ok()?;
        let client = Client::new(addr, self.keyring().clone());
        Some(Client { channel: Some(channel), reply_timeout: timeout, ..client })
    }

    /// Returns the node's address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the cluster keys that authenticate this client.
    pub fn keyring(&self) -> &Keyring {
        &self.dialer.keyring
    }

    /// Returns the dialer that opens connections for transferring blobs.
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Allocates a request id.
    ///
    /// The next `ATTEMPTS_MAX - 1` sequence numbers are reserved too, because an upload uses one
    /// per attempt.
    pub(crate) fn next_request_id(&mut self) -> RequestId {
        self.sequence += ATTEMPTS_MAX;
        RequestId { client: self.id, sequence: self.sequence }
    }

    fn connect(&mut self) -> Result<&mut Channel, ClientError> {
        if self.channel.is_none() {
            let addr = self.addr;
            let keyring = &self.dialer.keyring;
            let purpose = Purpose::Client;
            let channel = dial(addr, purpose, keyring, self.connect_timeout, self.reply_timeout);
            let channel = channel.map_err(|error| match error {
                WireError::KeyRefused(key) => ClientError::KeyRefused { addr, key },
                error => ClientError::NoNode { addr, cause: error },
            })?;
            self.channel = Some(channel);
        }
        Ok(self.channel.as_mut().expect("set above"))
    }

    /// Sends `request` and waits for the reply.
    ///
    /// If this node cannot reach the coordinator but another member can, requests that need the
    /// coordinator are sent to that member.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the node refuses the request, or a connection error.
    pub fn request(&mut self, request: impl Into<Request>) -> Result<Reply, ClientError> {
        let request = request.into();
        // These requests concern this node itself, and need no coordinator.
        if matches!(request, Request::Node(_) | Request::Connection(_)) {
            return self.request_direct(&request);
        }
        if self.fallback.is_none() {
            match self.request_direct(&request) {
                Err(ClientError::Refused(Refusal::NoQuorum(missing))) => {
                    self.fallback = self.find_fallback();
                    if self.fallback.is_none() {
                        return Err(Refusal::NoQuorum(missing).into());
                    }
                }
                result => return result,
            }
        }
        let fallback = self.fallback.as_mut().expect("set above");
        let result = fallback.request_direct(&request);
        // If the fallback has become unreachable, the next request tries this client's own node
        // again.
        if matches!(&result, Err(error) if !matches!(error, ClientError::Refused(_))) {
            self.fallback = None;
        }
        result
    }

    /// Sends a request for which the node may first have to download a file. Repeats the request
    /// and shows the progress until that download has finished.
    pub(crate) fn request_fetched(
        &mut self,
        request: ConnectionRequest,
    ) -> Result<Reply, ClientError> {
        let mut shown = String::new();
        loop {
            match self.request(request.clone())? {
                Reply::Fetching(line) if line.is_empty() || line == shown => {}
                Reply::Fetching(line) => {
                    progress::notice(&line);
                    shown = line;
                }
                reply => return Ok(reply),
            }
        }
    }

    /// Returns a client of a reachable member that knows a coordinator.
    fn find_fallback(&mut self) -> Option<Box<Client>> {
        let list_members =
            |client: &mut Client| match client.request_direct(&NodeRequest::Members.into()) {
                Ok(Reply::Members(members)) => members,
                _ => Vec::new(),
            };
        for candidate in list_members(self).into_iter().filter(|member| member.reachable) {
            let mut other = Client::new(candidate.addr, self.keyring().clone());
            if list_members(&mut other).iter().any(|member| member.role == Role::Coordinator) {
                return Some(Box::new(other));
            }
        }
        None
    }

    fn request_direct(&mut self, request: &Request) -> Result<Reply, ClientError> {
        if let Some(handle) = &self.handle {
            return refusal_to_error(handle(request.clone()));
        }
        // Reconnect if the node has restarted or changed its key. `next_reply` must not do this:
        // follow-up replies arrive only on the connection that carried their request.
        self.channel.take_if(|channel| channel.is_closed());
        self.exchange(|channel| send_message(channel, request))
    }

    /// Sends a change of the replicated state under a new request id, and waits for the reply.
    ///
    /// # Errors
    /// As for [`Client::request`].
    pub fn change(&mut self, change: impl Into<Change>) -> Result<Reply, ClientError> {
        let id = self.next_request_id();
        self.request(Request::Change(id, change.into()))
    }

    /// Waits for the next reply to a request that has a stream of replies.
    ///
    /// # Errors
    /// As for [`Client::request`].
    pub fn next_reply(&mut self) -> Result<Reply, ClientError> {
        self.exchange(|_| Ok(()))
    }

    fn exchange(
        &mut self,
        send: impl FnOnce(&mut Channel) -> Result<(), WireError>,
    ) -> Result<Reply, ClientError> {
        let addr = self.addr;
        let timeout = self.reply_timeout;
        let channel = self.connect()?;
        let reply = send(channel)
            .and_then(|()| wait_for_reply(channel, addr, timeout))
            .and_then(|()| read_message(channel));
        match reply {
            Ok(reply) => refusal_to_error(reply),
            Err(error) => {
                self.channel = None;
                Err(ClientError::ConnectionLost { addr, cause: error })
            }
        }
    }

    /// Returns the error for a reply of the wrong variant.
    pub fn unexpected(&self) -> ClientError {
        ClientError::UnexpectedReply { addr: self.addr }
    }
}

/// Creates an independent client of the same node, with its own connection and request ids.
impl Clone for Client {
    fn clone(&self) -> Client {
        let handle = self.handle.clone();
        let connect_timeout = self.connect_timeout;
        Client { handle, connect_timeout, ..Client::new(self.addr, self.keyring().clone()) }
    }
}

fn refusal_to_error(reply: Reply) -> Result<Reply, ClientError> {
    match reply {
        Reply::Refused(refusal) => Err(refusal.into()),
        reply => Ok(reply),
    }
}

/// Sends a request and extracts the payload of the expected reply variant.
///
/// For example, `ask!(client.request(ReadRequest::Models), Reply::Models)?`. Any other variant
/// yields [`ClientError::UnexpectedReply`].
#[macro_export]
macro_rules! ask {
    ($client:ident.$send:ident($request:expr), $kind:path) => {
        match $client.$send($request) {
            Ok($kind(content)) => Ok(content),
            Ok(_) => Err($client.unexpected()),
            Err(error) => Err(error),
        }
    };
}

/// Blocks until the first bytes of a reply arrive. Prints periodic notices meanwhile.
fn wait_for_reply(
    channel: &mut Channel,
    addr: SocketAddr,
    limit: Duration,
) -> Result<(), WireError> {
    let started = Instant::now();
    loop {
        let remaining = limit.saturating_sub(started.elapsed());
        // The operating system treats a zero timeout as no timeout.
        let timeout = NOTICE_PERIOD.min(remaining).max(Duration::from_millis(1));
        match channel.wait_readable(Some(timeout)) {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::TimedOut && remaining > NOTICE_PERIOD => {
                progress::notice(&format!(
                    "no reply from {addr} for {} of at most {} s: the node may be starting, hung, \
                     or without a coordinator",
                    started.elapsed().as_secs(),
                    limit.as_secs()
                ));
            }
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                let reason = format!(
                    "no reply within {} s; a node that has just started may still be scanning its \
                     disk",
                    limit.as_secs()
                );
                return Err(io::Error::new(io::ErrorKind::TimedOut, reason).into());
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
    }
}
