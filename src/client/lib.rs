//! What commands and the web server both need to use a cluster. A [`Client`] speaks with one node: one request, one reply at a time.
//!
//! | module | what it does |
//! |---|---|
//! | [`transfer`] | uploads and downloads files |
//! | [`networks`] | finds and publishes networks |
//! | [`images`] | has images computed, keeps the answers, and gives them labels |
//! | [`nodes`] | turns to another node if the client's own one is gone |
//! | [`atomic_file`] | writes local files that appear whole or not at all |
//! | [`progress`] | shows how far long work is |

pub mod images;
pub mod nodes;
pub mod probe;
pub mod registry;
pub mod transfer;

use std::fmt::Display;
use std::io::{ErrorKind, IsTerminal, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dlc_protocol::client::{Handle, NodeRequest, Refusal, Reply, Request, Role};
use dlc_protocol::peer::{Change, Purpose};
use dlc_protocol::types::{ModelName, NameError, RequestId};
use dlc_protocol::{WireError, read_message, write_message};
use dlc_sdfs::upload::ATTEMPTS_MAX;
use dlc_transport::secure::{Channel, Keyring};
use dlc_transport::{Dialer, dial};
use dlc_util::signals::Interrupted;

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than a node itself waits for a coordinator.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a person is told that the reply is late.
const NOTICE_PERIOD: Duration = Duration::from_secs(3);

/// Why a command failed. `dlc` exits with status 2 for `NoNode` and `KeyRefused`, with 3 for `ErrorRows`,
/// with 130 for `Interrupted`, and with 1 for the others.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("no node answers at {addr} ({why}): start one, or name another with --node HOST:PORT")]
    NoNode { addr: SocketAddr, why: String },
    #[error(
        "the connection to {addr} was closed: the node has just stopped, it has too many connections, nothing is behind a \
         tunnel, or the node's cluster key differs from {}. If so, copy the key file from a machine where the cluster works, or give its path with \
         --cluster-key", .key.display()
    )]
    KeyRefused { addr: SocketAddr, key: PathBuf },
    #[error(
        "the connection to the node at {addr} was lost ({why}). If the command changes something, check \
         whether it was carried out before you repeat it. --node HOST:PORT asks another node"
    )]
    ConnectionLost { addr: SocketAddr, why: String },
    #[error("{0}")]
    Refused(#[from] Refusal),
    #[error(
        "the node at {addr} sent a reply that does not fit the request: run the same version \
         on both"
    )]
    UnexpectedReply { addr: SocketAddr },
    /// A model in the node's model directory has an invalid manifest, or lacks its weights.
    #[error("cannot publish {name}: {problem}")]
    IncompleteModel { name: ModelName, problem: String },
    #[error("cannot save trained models ({cause}): set XDG_DATA_HOME to a writable directory")]
    ProbesUnwritable { cause: String },
    #[error("there is no model {0} to remove: `models` lists them")]
    NothingToRemove(ModelName),
    /// `classify` has written all rows, but not every image has a label.
    #[error("{errors} of {images} images have no label: their rows say why")]
    ErrorRows { errors: usize, images: usize },
    /// The program that reads the output has ended, as `| head` does.
    #[error("nobody reads the rest of the output")]
    Unread,
    /// The node has left. It has the only copies of so many versions.
    #[error(
        "this node has left, but no other live node has copies of {0} versions of files: keep its data directory, \
         and let the node join again if you need them. If it was the last member, it must join \
         before any new node does, which would begin another cluster"
    )]
    OnlyHere(u64),
    #[error("interrupted: run the same command again to continue")]
    Interrupted,
    /// A local file could not be written.
    #[error(transparent)]
    Write(#[from] dlc_util::atomic_file::WriteError),
    #[error("{0}")]
    Other(String),
}

impl ClientError {
    /// Something is wrong with a file or folder on the client's machine.
    pub fn local(path: impl AsRef<Path>, why: impl Display) -> ClientError {
        ClientError::Other(format!("{}: {why}", path.as_ref().display()))
    }

    /// Whether the node does not answer. A node that dies during the handshake seems to refuse the key.
    pub fn is_node_gone(&self) -> bool {
        use ClientError::{ConnectionLost, KeyRefused, NoNode};
        matches!(self, NoNode { .. } | KeyRefused { .. } | ConnectionLost { .. })
    }
}

impl From<Interrupted> for ClientError {
    fn from(_: Interrupted) -> ClientError {
        ClientError::Interrupted
    }
}

impl From<NameError> for ClientError {
    fn from(error: NameError) -> ClientError {
        ClientError::Other(error.to_string())
    }
}

pub struct Client {
    addr: SocketAddr,
    /// To the nodes that hold files.
    dialer: Dialer,
    channel: Option<Channel>,
    /// Takes the place of the channel in the node's own process.
    handle: Option<Handle>,
    /// To a member that reaches the coordinator, if the node of this client does not.
    detour: Option<Box<Client>>,
    /// Random, so that no two clients share request ids.
    id: u128,
    sequence: u64,
}

impl Client {
    /// Connects only with the first request.
    pub fn new(addr: SocketAddr, keyring: Keyring) -> Client {
        let mut id = [0; 16];
        // The kernel's generator does not fail once the machine has booted.
        getrandom::fill(&mut id).expect("kernel randomness");
        Client {
            addr,
            dialer: Dialer::new(keyring, Some(addr)),
            channel: None,
            handle: None,
            detour: None,
            id: u128::from_le_bytes(id),
            sequence: 0,
        }
    }

    /// A client in the process of its node.
    pub fn inside(addr: SocketAddr, keyring: Keyring, handle: Handle) -> Client {
        let handle = Some(handle);
        Client { handle, ..Client::new(addr, keyring) }
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    pub fn keyring(&self) -> &Keyring {
        &self.dialer.keyring
    }

    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// A new request id. The ids of the next `ATTEMPTS_MAX - 1` sequence numbers stay free, because
    /// an upload uses one for each attempt.
    pub fn request_id(&mut self) -> RequestId {
        self.sequence += ATTEMPTS_MAX;
        RequestId { client: self.id, sequence: self.sequence }
    }

    fn connect(&mut self) -> Result<&mut Channel, ClientError> {
        if self.channel.is_none() {
            let (addr, keyring, purpose) = (self.addr, &self.dialer.keyring, Purpose::Client);
            let channel = dial(addr, purpose, keyring, CONNECT_TIMEOUT, REPLY_TIMEOUT);
            let channel = channel.map_err(|error| match error {
                WireError::KeyRefused(key) => ClientError::KeyRefused { addr, key },
                error => ClientError::NoNode { addr, why: error.to_string() },
            })?;
            self.channel = Some(channel);
        }
        Ok(self.channel.as_mut().expect("set above"))
    }

    /// Returns the reply to `request`. A refusal is an error. If this node does not reach the coordinator and another
    /// one does, that one gets the requests that only the coordinator can answer.
    pub fn request(&mut self, request: impl Into<Request>) -> Result<Reply, ClientError> {
        let request = request.into();
        if matches!(request, Request::Node(_) | Request::Connection(_)) {
            return self.request_here(&request);
        }
        if self.detour.is_none() {
            match self.request_here(&request) {
                Err(ClientError::Refused(Refusal::NoQuorum(missing))) => {
                    self.detour = self.find_detour();
                    if self.detour.is_none() {
                        return Err(Refusal::NoQuorum(missing).into());
                    }
                }
                result => return result,
            }
        }
        let detour = self.detour.as_mut().expect("set above");
        let result = detour.request_here(&request);
        if matches!(&result, Err(error) if !matches!(error, ClientError::Refused(_))) {
            self.detour = None;
        }
        result
    }

    /// A member that knows a coordinator.
    fn find_detour(&mut self) -> Option<Box<Client>> {
        let ask = |client: &mut Client| match client.request_here(&NodeRequest::Members.into()) {
            Ok(Reply::Members(members)) => members,
            _ => Vec::new(),
        };
        let others = ask(self).into_iter().filter(|member| member.reachable);
        let mut others = others.map(|member| Client::new(member.addr, self.keyring().clone()));
        let is_led = |other: &mut Client| ask(other).iter().any(|it| it.role == Role::Coordinator);
        others.find_map(|mut other| is_led(&mut other).then(|| Box::new(other)))
    }

    fn request_here(&mut self, request: &Request) -> Result<Reply, ClientError> {
        if let Some(handle) = &self.handle {
            return accepted(handle(request.clone()));
        }
        // The node may have been restarted, or has a new key. Further replies to an earlier request only come
        // on its own connection, so `next_reply` keeps that.
        self.channel.take_if(|channel| channel.is_closed());
        self.exchange(|channel| {
            write_message(channel, request)?;
            Ok(channel.flush()?)
        })
    }

    /// Sends a request that changes the cluster. The same as [`Client::request`] otherwise.
    pub fn change(&mut self, change: impl Into<Change>) -> Result<Reply, ClientError> {
        let id = self.request_id();
        self.request(Request::Change(id, change.into()))
    }

    /// Returns the next reply to the last request, if that has several.
    pub fn next_reply(&mut self) -> Result<Reply, ClientError> {
        self.exchange(|_| Ok(()))
    }

    fn exchange(
        &mut self,
        send: impl FnOnce(&mut Channel) -> Result<(), WireError>,
    ) -> Result<Reply, ClientError> {
        let addr = self.addr;
        let channel = self.connect()?;
        let reply = send(channel)
            .and_then(|()| wait_for_reply(channel, addr))
            .and_then(|()| read_message(channel));
        match reply {
            Ok(reply) => accepted(reply),
            Err(error) => {
                self.channel = None;
                Err(ClientError::ConnectionLost { addr, why: error.to_string() })
            }
        }
    }

    /// The error for a reply of the wrong kind.
    pub fn unexpected(&self) -> ClientError {
        ClientError::UnexpectedReply { addr: self.addr }
    }
}

/// Another client of the same node, with requests of its own.
impl Clone for Client {
    fn clone(&self) -> Client {
        let handle = self.handle.clone();
        Client { handle, ..Client::new(self.addr, self.keyring().clone()) }
    }
}

fn accepted(reply: Reply) -> Result<Reply, ClientError> {
    match reply {
        Reply::Refused(refusal) => Err(refusal.into()),
        reply => Ok(reply),
    }
}

/// Returns the content of the reply, as in `ask!(client.request(ReadRequest::Kept), Reply::Kept)?`. A reply of
/// another kind is an error.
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

/// Waits until a reply begins to arrive. Tells a person at a terminal when it is late.
fn wait_for_reply(channel: &mut Channel, addr: SocketAddr) -> Result<(), WireError> {
    let started = Instant::now();
    loop {
        let left = REPLY_TIMEOUT.saturating_sub(started.elapsed());
        // The operating system takes a timeout of 0 for none.
        let timeout = NOTICE_PERIOD.min(left).max(Duration::from_millis(1));
        match channel.wait(Some(timeout)) {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::TimedOut && left > NOTICE_PERIOD => {
                if std::io::stderr().is_terminal() {
                    eprintln!(
                        "no reply from {addr} for {} of at most {} s: the node may be starting, \
                         hang, or have no coordinator",
                        started.elapsed().as_secs(),
                        REPLY_TIMEOUT.as_secs()
                    );
                }
            }
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                let why = format!(
                    "no reply within {} s; a node that has just started may still read its disk",
                    REPLY_TIMEOUT.as_secs()
                );
                return Err(std::io::Error::new(ErrorKind::TimedOut, why).into());
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
    }
}
