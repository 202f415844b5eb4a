//! The runtime of a node or an introducer: the threads, sockets, disks and clocks that drive the
//! state machines.
//!
//! The protocols are sans-I/O state machines (`dlc_node`, `dlc_membership`) that make all
//! decisions. The threads in this crate feed them events from the clock, the network and the disk,
//! and execute their outputs. Each state machine is owned by one thread, so none needs a lock.
//!
//! # Threads
//!
//! | thread | role | module |
//! |---|---|---|
//! | main | waits for a signal or a thread failure, then stops all threads | crate root |
//! | `ping` | owns the UDP socket and the membership state machine | `membership` |
//! | `dial-N` | sends membership requests over TCP | `net::dial` |
//! | `node` | owns the node state machine: Raft, SDFS, jobs, coordinator | `node_driver` |
//! | `log` | appends to the write-ahead log and syncs it | `storage::writers` |
//! | `disk` | saves identity and history, removes blobs, monitors space | `storage::writers` |
//! | `connections` | accepts TCP connections, limits pending handshakes | `net::connections` |
//! | `connection-N` | authenticates and serves one connection | `node_service` |
//! | `forward`, `sync` | forward an upload to other nodes, and sync it locally | `node_service` |
//! | `peer-N` | sends this node's messages to one member | `net::peers` |
//! | `fetch-N` | fetches replicas from other nodes | `storage::fetch` |
//! | `bandwidth` | detects whether this machine is behind a slow link | `net::bandwidth` |
//! | `results` | uploads the result files of jobs | `storage::result_files` |
//! | `dns` | re-resolves the configured host names | `net::dns` |
//! | `keys` | reloads the cluster key file, for key rotation | crate root |
//! | `scrub` | periodically verifies all local replicas | `storage::scrub` |
//! | `load` | loads models, computes the accuracy of jobs | `worker::load` |
//! | `preprocess` | reads and decodes the images of a task | `worker::preprocess` |
//! | `infer` | runs the models, one task at a time | `worker::infer` |
//! | `compute-N` | Rayon pool for `preprocess` and `infer`, one thread per core | `start` |
//! | `http`, `http-client` | serve browsers and scripts | `dlc_http` |
//! | `users` | stops a temporary node once no `dlc` command uses it | `bin/node.rs` |
//! | `console` | runs the commands typed at the node's prompt | `dlc_cli` |
//!
//! `load` and `infer` also wait for the subprocesses of untrusted models ([`dlc_util::sandbox`]).
//!
//! An introducer runs only `ping`, `keys`, `connections` and `connection-N`.
//!
//! # Channels
//!
//! Every channel between threads is bounded.
//!
//! | from | to | carries | capacity | when full |
//! |---|---|---|---|---|
//! | `ping` | `node` | join and leave progress | 16 | `ping` queues locally |
//! | `ping` | `node` | the latest view | 1 | the new view replaces the old one |
//! | `ping` | `dial-N` | TCP requests | 64 | the request fails as timed out |
//! | `ping`, `node` | `disk` | disk commands | 64 | the sender queues locally |
//! | `node` | `results` | finished jobs | 1 | `node` queues locally |
//! | `node`, `disk`, `dial-N`, `peer-N`, `connection-N`, `dns` | `ping` | ping commands | 256 | `node` queues locally, `peer-N` drops, the others block |
//! | `connection-N`, `bandwidth` | `node` | peer messages, slow-link events | 256 | the sender blocks |
//! | `connection-N`, `bandwidth`, `scrub`, `compute-N`, `load` | `node` | driver requests | 256 | after 1 s a client gets `Busy`, and a lost-replica report is dropped |
//! | `node`, `ping` | `connection-N` | the reply to a request | 1 | never full |
//! | `forward`, `sync` | `connection-N` | upload acknowledgements | 9 | never full |
//! | `node` | `peer-N` | messages | 256 | dropped; the state machine retransmits as needed |
//! | `node` | `log` | log writes | 4 | never full: Raft has at most two in flight |
//! | `node` | `fetch-N` | blobs to fetch | 64 | reported as failed; the state machine retries |
//! | `node` | `load` | model loads, accuracy computations | 4 | `node` queues the computations, and requests one load at a time |
//! | `node` | `preprocess` | tasks | 1 | never full: one task runs at a time |
//! | `preprocess` | `infer` | decoded tasks | 1 | `preprocess` blocks |
//! | `log`, `disk`, `fetch-N`, `results`, `load`, `preprocess`, `infer`, `peer-N` | `node` | results | 64 | the sender blocks |
//! | any | main | the exit reason | 1 | dropped: the first reason wins |
//!
//! # Deadlock freedom
//!
//! `node` and `ping` never block on a full channel. All other threads block only on these two,
//! except that `preprocess` also waits for `infer`, and both wait for the compute threads.
//! `forward` waits for other nodes, but only for those further down the upload's replication chain.
//!
//! # Shutdown
//!
//! A node that is the only voter first hands over its vote (`dlc_node::shutdown`). Connections end
//! next, while `node` still answers their requests. Then `node` and `ping` exit, which closes the
//! channels that the remaining threads block on.

mod audit;
mod clock;
pub mod config;
mod counters;
mod driver_request;
mod history;
mod membership;
mod net;
mod node_driver;
mod node_service;
mod start;
mod storage;
mod supervisor;
mod worker;

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dlc_model::backend::TextEncoderFn;
use dlc_protocol::WireError;
use dlc_protocol::client::{NodeRequest, PageAction, PageUrls, RequestHandler};
use dlc_protocol::types::{ClusterId, ServerId};
use dlc_transport::secure::Keyring;
use dlc_util::process::exit;
use dlc_util::signals;
use parking_lot::RwLock;

use self::clock::Clock;
use self::counters::Counters;
use self::history::History;
pub use self::membership::introducer::start_introducer;
pub use self::net::address::external_ip;
use self::net::connections::Connections;
use self::net::wake::Waker;
pub use self::start::{initial_address, open_directory, replace_identity, start};
pub use self::storage::disk::{Journal, last_address};
use self::storage::throttle::InferenceActivity;
pub use self::supervisor::ExitReason;
use self::supervisor::ThreadSupervisor;
pub use self::worker::accuracy::accuracy;
use crate::storage::disk::DiskError;

/// How often the cluster key file is reloaded.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_millis(200);
/// Grace period for connections to finish the reply they are sending.
const CONNECTIONS_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Grace period for all other threads to exit.
const THREADS_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// State shared by all threads of a process.
pub(crate) struct Shared {
    clock: Clock,
    supervisor: ThreadSupervisor,
    counters: Counters,
    history: History,
    inference: InferenceActivity,
    connections: Connections,
    /// This node's name and storage id. Unused by an introducer.
    me: ServerId,
    /// The address that this process advertises to others.
    advertised_addr: RwLock<SocketAddr>,
    /// `None` until this node has joined a cluster.
    cluster: RwLock<Option<ClusterId>>,
    keyring: Keyring,
    page_handler: OnceLock<PageHandler>,
    encoder: OnceLock<TextEncoderFn>,
}

/// Enables or disables remote access to the sorter page. The second argument is this machine's
/// external IP address, if it has one.
pub type PageHandler =
    Box<dyn Fn(PageAction, Option<IpAddr>) -> Result<PageUrls, String> + Send + Sync>;

impl Shared {
    /// Creates the shared state, and the channel that receives the exit reason.
    fn new(
        me: ServerId,
        advertised_addr: SocketAddr,
        cluster: Option<ClusterId>,
        keyring: Keyring,
    ) -> (Arc<Shared>, Receiver<ExitReason>) {
        let clock = Clock::start();
        let (supervisor, exit_reasons) = ThreadSupervisor::new(clock);
        let shared = Shared {
            clock,
            supervisor,
            counters: Counters::default(),
            history: History::default(),
            inference: InferenceActivity::default(),
            connections: Connections::default(),
            me,
            advertised_addr: RwLock::new(advertised_addr),
            cluster: RwLock::new(cluster),
            keyring,
            page_handler: OnceLock::new(),
            encoder: OnceLock::new(),
        };
        (Arc::new(shared), exit_reasons)
    }

    fn fail_if_stopping(&self) -> Result<(), WireError> {
        if self.supervisor.is_stopping() {
            Err(std::io::Error::other("this node is shutting down").into())
        } else {
            Ok(())
        }
    }
}

/// Why a process failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be opened or read.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The operating system refused a thread or another resource.
    #[error("{0}")]
    System(String),
}

impl From<String> for StartError {
    fn from(error: String) -> StartError {
        StartError::System(error)
    }
}

/// A running node or introducer. Dropping it stops its threads.
pub struct Daemon {
    /// Request handler for in-process clients. An introducer refuses all requests.
    pub handle: RequestHandler,
    shared: Arc<Shared>,
    exit_reasons: Receiver<ExitReason>,
    addr: SocketAddr,
    ping_waker: Waker,
    /// Dropping it stops the `node` and `ping` threads.
    stop: Option<Sender<()>>,
}

/// Stops the process from another thread, such as a signal handler or the console.
#[derive(Clone)]
pub struct StopHandle(ThreadSupervisor);

impl StopHandle {
    /// Requests a graceful shutdown, without waiting for it.
    pub fn stop(&self) {
        self.0.request_exit(ExitReason::Requested);
    }
}

/// Shuts down gracefully on the first SIGINT, SIGTERM or SIGHUP, and exits immediately on the
/// second.
///
/// # Errors
///
/// Fails if the signal handlers cannot be installed.
pub fn stop_on_signals(stop_handle: StopHandle) -> Result<(), StartError> {
    let signalled = AtomicBool::new(false);
    let handle = move |signal| {
        if signals::interrupt() {
            return;
        }
        log::info!("received signal {signal}, shutting down");
        if signalled.swap(true, Ordering::SeqCst) {
            exit(130);
        }
        stop_handle.stop();
    };
    signals::on_signals(handle)
        .map_err(|error| StartError::System(format!("cannot install signal handlers: {error}")))
}

impl Daemon {
    /// The address at which local clients reach this process.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The IP address at which other machines reach this one, or `None` if it is offline.
    pub fn external_ip(&self) -> Option<IpAddr> {
        external_ip(self.shared.advertised_addr.read().ip())
    }

    /// Registers the handler of `page` requests once the HTTP server has started. Later calls are
    /// ignored.
    pub fn set_page_handler(&self, handler: PageHandler) {
        let _ = self.shared.page_handler.set(handler);
    }

    /// Registers the text encoder. Later calls are ignored.
    pub fn set_encoder(&self, encoder: TextEncoderFn) {
        let _ = self.shared.encoder.set(encoder);
    }

    /// Returns a handle that stops the process from another thread.
    pub fn stop_handle(&self) -> StopHandle {
        StopHandle(self.shared.supervisor.clone())
    }

    /// Blocks until the process has a reason to exit, stops all threads, and returns that reason.
    pub fn wait(mut self) -> ExitReason {
        let reason = self.exit_reasons.recv().unwrap_or(ExitReason::Requested);
        let is_graceful = matches!(reason, ExitReason::Requested | ExitReason::Left);
        if is_graceful {
            (self.handle)(NodeRequest::PrepareStop.into());
        }
        let stragglers = self.stop_threads();
        if is_graceful && !stragglers.is_empty() {
            // Neither a model load nor a hung disk can be interrupted.
            log::warn!("threads still running at shutdown: {}", stragglers.join(", "));
        }
        reason
    }

    /// Returns the names of the threads that did not exit in time.
    fn stop_threads(&mut self) -> Vec<String> {
        let supervisor = &self.shared.supervisor;
        supervisor.set_stopping();
        self.wake_accept();
        self.shared.connections.shutdown_reads();
        supervisor.join("connection", CONNECTIONS_GRACE_PERIOD);
        self.stop = None;
        self.ping_waker.wake();
        // Connections still waiting for the state machine now report the shutdown to their clients.
        supervisor.join("connection", CONNECTIONS_GRACE_PERIOD);
        self.shared.connections.close_all();
        supervisor.join("", THREADS_GRACE_PERIOD)
    }

    /// Connects to this process to unblock `accept`: the `connections` thread checks for shutdown
    /// only after accepting a connection.
    fn wake_accept(&self) {
        let _ = TcpStream::connect_timeout(&self.addr, Duration::from_secs(1));
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if self.stop.is_some() {
            self.stop_threads();
        }
    }
}

/// Starts the `keys` thread, which reloads the cluster keys and keeps the HTTP API token in
/// `token_file` up to date. It exits when `stop` is closed.
fn start_key_reloader(
    shared: &Arc<Shared>,
    token_file: Option<PathBuf>,
    stop: Receiver<()>,
) -> Result<(), String> {
    let thread_shared = shared.clone();
    shared.supervisor.spawn("keys", move || {
        let write_token = || {
            if let Some(path) = &token_file
                && let Err(error) = thread_shared.keyring.write_token(path)
            {
                log::warn!(
                    "cannot write the API token to {}, so scripts cannot authenticate: {error}",
                    path.display()
                );
            }
        };
        write_token();
        let file = thread_shared.keyring.path().display();
        let mut changes = 0;
        while stop.recv_timeout(KEY_RELOAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            match thread_shared.keyring.reload() {
                Ok(true) => {
                    changes += 1;
                    log::info!("reloaded the cluster keys in {file} (change {changes})");
                    thread_shared.connections.close_revoked(&thread_shared.keyring);
                    write_token();
                }
                Err(error) => {
                    log::warn!("cannot reload the cluster keys, keeping the current ones: {error}");
                }
                Ok(false) => {}
            }
        }
        Ok(())
    })
}

/// Returns random bytes from the operating system.
fn random_bytes<const N: usize>() -> Result<[u8; N], StartError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| {
        StartError::System(format!("cannot get random bytes from the system: {error}"))
    })?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
