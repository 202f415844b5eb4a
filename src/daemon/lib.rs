//! A process's threads, sockets and clocks: they run the cores on real machines.
//!
//! The cores (`node`, `membership`) make every decision of a protocol. The threads read the
//! clock, the network and the disk, pass what they read to the cores, and carry out the outputs.
//! One thread owns each core, so that no core needs a lock.
//!
//! # Threads
//!
//! | thread | what it does | module |
//! |---|---|---|
//! | main | waits for a signal or a failed thread, then stops all threads | here |
//! | `ping` | owns the UDP socket and the `membership` core: who is alive | `ping`, `membership_driver` |
//! | `dial-N` | makes membership's requests over TCP | `dial` |
//! | `node` | owns the `node` core: replicated log, files, jobs, and the coordinator while this node leads | `node_driver` |
//! | `log` | appends to the log on disk and syncs it | `writers` |
//! | `disk` | writes the node's identity, and the history of events, removes blobs, watches the free space | `writers` |
//! | `connections` | accepts TCP connections, and limits those of strangers | `connections`, `greetings` |
//! | `connection-N` | makes the handshake, and serves one connection: a member's messages, a client's commands, or file bytes, also for another member | `node_service` |
//! | `pass-on`, `sync` | for a `connection-N` with an upload: send it to other nodes, and sync it to this disk | `node_service` |
//! | `peer-N` | sends this node's messages to one other member | `peers` |
//! | `fetch-N` | copies files from other nodes to this disk | `fetch` |
//! | `link` | measures whether this machine is behind a slow link | `link` |
//! | `results` | sends the result files of jobs to their holders | `result_files` |
//! | `names` | looks up the hosts that the user named | `names` |
//! | `keys` | reads the file of the cluster key again, so that the key can be changed | here |
//! | `scrub` | reads all copies on this disk again and again to find corrupt ones | `copies` |
//! | `load` | loads networks, and compares results with labels | `load` |
//! | `prepare` | reads and decodes the images of a task | `prepare` |
//! | `infer` | runs the networks, one task at a time | `infer` |
//! | `lane-N` | decodes images for `prepare` and computes for `infer`; one for each processor core | `start` |
//! | `http`, `http-client` | serve browsers and scripts | `http` |
//! | `users` | stops a node that `dlc` has started for itself, when no command uses it any more | `bin/node.rs` |
//! | `console` | runs the commands that are typed at the node's prompt | `console::stdin` |
//!
//! `load` and `infer` also wait for the processes of users' networks ([`dlc_util::sandbox`]).
//!
//! An introducer has only `ping`, `keys`, `connections` and `connection-N` (`introducer`).
//!
//! # Channels
//!
//! Every channel between the threads is bounded.
//!
//! | from | to | carries | capacity | when it is full |
//! |---|---|---|---|---|
//! | `ping` | `node` | how a join or a leave proceeds | 16 | `ping` queues them |
//! | `ping` | `node` | the newest view | 1 | the newer view replaces the older one |
//! | `ping` | `dial-N` | TCP requests | 64 | the request counts as timed out |
//! | `ping`, `node` | `disk` | disk commands | 64 | the sender queues them |
//! | `node` | `results` | finished jobs | 1 | `node` queues them |
//! | `node`, `disk`, `dial-N`, `peer-N`, `connection-N`, `names` | `ping` | ping commands | 256 | `node` queues them, `peer-N` drops them, the others wait |
//! | `connection-N`, `link` | `node` | messages from members, and whether the link is slow | 256 | the connection waits |
//! | `connection-N`, `link`, `scrub`, `lane-N`, `load` | `node` | core requests | 256 | after 1 s the client is told `Busy`, and a report of a lost copy is dropped |
//! | `node`, `ping` | `connection-N` | the reply to a request | 1 | cannot happen |
//! | `pass-on`, `sync` | `connection-N` | who has stored an upload | 9 | cannot happen |
//! | `node` | `peer-N` | messages | 256 | the message is lost; the core repeats what matters |
//! | `node` | `log` | log writes | 4 | cannot happen: consensus has at most two in flight |
//! | `node` | `fetch-N` | files to copy | 64 | the core is told that the copy failed, and retries |
//! | `node` | `load` | networks, jobs whose accuracy is to be computed | 4 | `node` queues the jobs, and has one network loaded at a time |
//! | `node` | `prepare` | tasks | 1 | cannot happen: there is one task at a time |
//! | `prepare` | `infer` | decoded tasks | 1 | `prepare` waits |
//! | `log`, `disk`, `fetch-N`, `results`, `load`, `prepare`, `infer`, `peer-N` | `node` | results | 64 | the sender waits |
//! | any | main | why the process ends | 1 | dropped: the first reason counts |
//!
//! **No deadlock.** `node` and `ping` never wait for room in a channel. All other threads wait
//! only for these two, except that `prepare` also waits for `infer`, and both wait for the lanes.
//! `pass-on` waits for other nodes, but each node of an upload only for those behind it.
//!
//! **Stopping.** The only voter gives its vote away (`node::stopping`). The connections end next, while `node` still answers their requests. Then
//! `node` and `ping` end. That closes the channels on which the other threads wait.

mod audit;
mod clock;
pub mod config;
mod counters;
mod history;
mod membership;
mod net;
mod node_driver;
mod node_request;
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
use dlc_model::backend::Encoder;
use dlc_protocol::WireError;
use dlc_protocol::client::{Handle, NodeRequest, PageAddresses, PageWish};
use dlc_protocol::types::{ClusterId, Server};
use dlc_transport::secure::Keyring;
use dlc_util::process::exit;
use dlc_util::signals;
use parking_lot::RwLock;

use self::clock::Clock;
use self::counters::Counters;
use self::history::History;
pub use self::membership::introducer::start_introducer;
pub use self::net::address::outside;
use self::net::connections::Connections;
use self::net::wake::Waker;
pub use self::start::{open_directory, own_address, replace_identity, start};
pub use self::storage::disk::{Journal, last_address};
use self::storage::throttle::InferenceActivity;
pub use self::supervisor::Ending;
use self::supervisor::ThreadSupervisor;
pub use self::worker::accuracy::accuracy;
use crate::storage::disk::DiskError;

/// How often the file of the cluster key is read again.
const KEY_INTERVAL: Duration = Duration::from_millis(200);
/// Time for connections to finish the reply that they are sending.
const CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for all other threads to end.
const THREADS_TIMEOUT: Duration = Duration::from_secs(5);

/// What all threads of a process share.
pub(crate) struct Shared {
    clock: Clock,
    supervisor: ThreadSupervisor,
    counters: Counters,
    history: History,
    inference: InferenceActivity,
    connections: Connections,
    /// This node and its disk. An introducer does not use it.
    me: Server,
    /// Where others reach this process, as far as it knows.
    announced: RwLock<SocketAddr>,
    /// `None` until this node has joined a cluster.
    cluster: RwLock<Option<ClusterId>>,
    keyring: Keyring,
    page: OnceLock<Page>,
    encoder: OnceLock<Encoder>,
}

/// Opens the page to other machines, which reach this one at the given address, or closes it.
pub type Page =
    Box<dyn Fn(PageWish, Option<IpAddr>) -> Result<PageAddresses, String> + Send + Sync>;

impl Shared {
    /// Also returns the channel on which the threads say why the process ends.
    fn new(
        me: Server,
        announced: SocketAddr,
        cluster: Option<ClusterId>,
        keyring: Keyring,
    ) -> (Arc<Shared>, Receiver<Ending>) {
        let clock = Clock::start();
        let (supervisor, endings) = ThreadSupervisor::new(clock);
        let shared = Shared {
            clock,
            supervisor,
            counters: Counters::default(),
            history: History::default(),
            inference: InferenceActivity::default(),
            connections: Connections::default(),
            me,
            announced: RwLock::new(announced),
            cluster: RwLock::new(cluster),
            keyring,
            page: OnceLock::new(),
            encoder: OnceLock::new(),
        };
        (Arc::new(shared), endings)
    }

    fn fail_if_stopping(&self) -> Result<(), WireError> {
        if self.supervisor.is_stopping() {
            Err(std::io::Error::other("this node stops").into())
        } else {
            Ok(())
        }
    }
}

/// Why a process did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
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
pub struct Running {
    /// For clients in this process. An introducer refuses everything.
    pub handle: Handle,
    shared: Arc<Shared>,
    endings: Receiver<Ending>,
    addr: SocketAddr,
    ping: Waker,
    /// Dropped to end the threads `node` and `ping`.
    stop: Option<Sender<()>>,
}

/// Stops a process from another thread: a signal handler or a console.
#[derive(Clone)]
pub struct Stopper(ThreadSupervisor);

impl Stopper {
    pub fn stop(&self) {
        self.0.end_process(Ending::Requested);
    }
}

/// Stops the process in order on the first SIGINT, SIGTERM or SIGHUP, and at once on the second.
pub fn stop_on_signals(stopper: Stopper) -> Result<(), StartError> {
    let signalled = AtomicBool::new(false);
    let handle = move |signal| {
        if signals::interrupt() {
            return;
        }
        log::info!("this process stops, because it got the signal {signal}");
        if signalled.swap(true, Ordering::SeqCst) {
            exit(130);
        }
        stopper.stop();
    };
    signals::on_signals(handle)
        .map_err(|error| StartError::System(format!("cannot handle signals: {error}")))
}

impl Running {
    /// Where programs on this machine reach the process.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Where people on other machines reach this one. `None` without a network.
    pub fn outside(&self) -> Option<IpAddr> {
        outside(self.shared.announced.read().ip())
    }

    /// To be called once, when the web server has started.
    pub fn set_page(&self, page: Page) {
        let _ = self.shared.page.set(page);
    }

    /// To be called once.
    pub fn set_encoder(&self, encoder: Encoder) {
        let _ = self.shared.encoder.set(encoder);
    }

    pub fn stopper(&self) -> Stopper {
        Stopper(self.shared.supervisor.clone())
    }

    /// Waits until the process has a reason to end, stops all threads, and returns the reason.
    pub fn wait(mut self) -> Ending {
        let ending = self.endings.recv().unwrap_or(Ending::Requested);
        let is_orderly = matches!(ending, Ending::Requested | Ending::Left);
        if is_orderly {
            (self.handle)(NodeRequest::PrepareStop.into());
        }
        let late = self.stop_threads();
        if is_orderly && !late.is_empty() {
            // Neither loading a model nor a disk that hangs can be interrupted.
            log::warn!("these threads were still at work: {}", late.join(", "));
        }
        ending
    }

    /// Returns the names of the threads that did not end in time.
    fn stop_threads(&mut self) -> Vec<String> {
        let supervisor = &self.shared.supervisor;
        supervisor.set_stopping();
        self.wake_accept();
        self.shared.connections.end_reading();
        supervisor.join("connection", CONNECTIONS_TIMEOUT);
        self.stop = None;
        self.ping.wake();
        // Connections that still wait for the core tell their clients now that the node stops.
        supervisor.join("connection", CONNECTIONS_TIMEOUT);
        self.shared.connections.end();
        supervisor.join("", THREADS_TIMEOUT)
    }

    /// Connects to this process, because the thread `connections` looks whether it must end only
    /// after it has accepted a connection.
    fn wake_accept(&self) {
        let _ = TcpStream::connect_timeout(&self.addr, Duration::from_secs(1));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.stop.is_some() {
            self.stop_threads();
        }
    }
}

/// Starts the thread `keys`. It keeps the token of scripts in the file `token`, and ends when `stop` closes.
fn start_keys(
    shared: &Arc<Shared>,
    token: Option<PathBuf>,
    stop: Receiver<()>,
) -> Result<(), String> {
    let own = shared.clone();
    shared.supervisor.spawn("keys", move || {
        let write_token = || {
            if let Some(path) = &token
                && let Err(error) = own.keyring.write_token(path)
            {
                log::warn!(
                    "scripts have no token, because {} cannot be written: {error}",
                    path.display()
                );
            }
        };
        write_token();
        let (file, mut changes) = (own.keyring.path().display(), 0);
        while stop.recv_timeout(KEY_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            match own.keyring.reload() {
                Ok(true) => {
                    changes += 1;
                    log::info!("change {changes}: the cluster keys in {file} have changed");
                    own.connections.end_removed_keys(&own.keyring);
                    write_token();
                }
                Err(error) => {
                    log::warn!("the cluster keys stay as they are: {error}");
                }
                Ok(false) => {}
            }
        }
        Ok(())
    })
}

/// Random bytes from the operating system.
fn random<const N: usize>() -> Result<[u8; N], StartError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| {
        StartError::System(format!("cannot get random bytes from the system: {error}"))
    })?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
