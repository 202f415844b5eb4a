//! The handle of a running node or introducer, and its shutdown sequence.

use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use dlc_messages::client::{DashboardAddress, NodeRequest, RequestHandler};
use dlc_messages::timeouts::{DRAIN_TIMEOUT, HANDOVER_TIMEOUT, KILL_GRACE};
use dlc_os::process::exit;
use dlc_os::signals;
use dlc_types::is_shorter;

use crate::disk::DiskError;
use crate::net::address::external_ip;
use crate::ping_handle::{PingCommand, PingHandle};
use crate::shared::Shared;
use crate::supervisor::{ExitReason, ThreadSupervisor};
use crate::system::SystemError;

/// Grace period for connections to finish the reply they are sending.
const CONNECTIONS_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How long shutdown waits for the remaining threads, after the connections have been closed.
const THREADS_GRACE_PERIOD: Duration = Duration::from_secs(5);
// A node that drains, hands over its vote, and then waits for its connections and threads still
// ends before it is killed. It waits for connections twice, and once for its listener.
const _: () = {
    let state_machine = DRAIN_TIMEOUT.saturating_add(HANDOVER_TIMEOUT);
    let threads = CONNECTIONS_GRACE_PERIOD.saturating_mul(3).saturating_add(THREADS_GRACE_PERIOD);
    assert!(is_shorter(state_machine.saturating_add(threads), KILL_GRACE));
};

/// Why a process failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be opened or read.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The operating system refused a thread or another resource.
    #[error(transparent)]
    System(#[from] SystemError),
}

/// A running node or introducer. Dropping it stops its threads.
pub struct Daemon {
    /// Request handler for in-process clients. An introducer refuses all requests.
    pub handle: RequestHandler,
    pub(crate) shared: Arc<Shared>,
    pub(crate) exit_reasons: Receiver<ExitReason>,
    pub(crate) addr: SocketAddr,
    pub(crate) ping: PingHandle,
    /// The introducer that this node hosts.
    pub(crate) introducer: Option<Box<Daemon>>,
    /// The shutdown signal. Dropping this sender stops the `node` and `ping` threads.
    pub(crate) stop: Option<Sender<()>>,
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
pub fn stop_on_signals(stop_handle: StopHandle) -> Result<(), SystemError> {
    let signalled = AtomicBool::new(false);
    let handle = move |signal| {
        // If the console is running a command, the signal cancels only that command.
        if signals::interrupt() {
            return;
        }
        log::info!("received signal {signal}, shutting down");
        if signalled.swap(true, Ordering::SeqCst) {
            // The shell's conventional status after Ctrl-C: 128 + SIGINT.
            exit(130);
        }
        stop_handle.stop();
    };
    signals::on_signals(handle).map_err(SystemError::Signals)
}

impl Daemon {
    /// The address at which local clients reach this process.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The IP address at which other machines reach this machine, or `None` if it is offline.
    pub fn external_ip(&self) -> Option<IpAddr> {
        external_ip(self.shared.advertised_addr.read().ip())
    }

    /// Records where the web server listens. Later calls are ignored.
    pub fn set_dashboard(&self, address: DashboardAddress) {
        let _ = self.shared.dashboard.set(address);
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
            self.ping.call(|reply| PingCommand::Stop { reply });
        }
        let stragglers = self.stop_threads();
        if is_graceful && !stragglers.is_empty() {
            // Neither a model load nor a hung disk can be interrupted.
            log::warn!("threads still running at shutdown: {}", stragglers.join(", "));
        }
        reason
    }

    /// Stops all threads, and returns the names of the threads that did not exit in time.
    fn stop_threads(&mut self) -> Vec<String> {
        if let Some(introducer) = self.introducer.take() {
            // This ends the `introducer` thread, which waits for the introducer's exit reason.
            introducer.stop_handle().stop();
        }
        let supervisor = &self.shared.supervisor;
        supervisor.set_stopping();
        self.wake_accept();
        self.shared.connections.shutdown(Shutdown::Read);
        // The prefix matches both `connections` and `connection-N`.
        supervisor.join("connection", CONNECTIONS_GRACE_PERIOD);
        self.stop = None;
        self.ping.waker.wake();
        // Connections still waiting for the state machine now report the shutdown to their clients.
        supervisor.join("connection", CONNECTIONS_GRACE_PERIOD);
        self.shared.connections.shutdown(Shutdown::Both);
        // The empty prefix matches all threads.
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
