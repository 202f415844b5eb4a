//! Thread supervision with fail-stop semantics.
//!
//! A thread that fails or panics terminates the whole process, with an error that names the
//! thread. The cluster tolerates a crashed process, but not a partially working one.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_messages::membership::JoinRefusal;
use dlc_types::NodeId;
use parking_lot::Mutex;

use crate::clock::Clock;
use crate::disk::DiskError;
use crate::system::SystemError;
use dlc_os::priority::Priority;

/// Why the process exits.
#[derive(Debug)]
pub enum ExitReason {
    /// A user or a signal stopped the process.
    Requested,
    /// The node has left the cluster.
    Left,
    /// The live node at this address has the same name, or runs on a copy of the data directory.
    /// The process must restart as a new node with this name.
    Replaced(NodeId, SocketAddr),
    /// A thread failed.
    Failed(ThreadFailure),
}

/// The failure of a thread, which terminates the process.
#[derive(Debug, thiserror::Error)]
#[error("thread {thread} failed: {cause}")]
pub struct ThreadFailure {
    /// The name of the thread.
    pub(crate) thread: String,
    /// Why the thread failed.
    pub(crate) cause: ThreadError,
}

/// Why a thread cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum ThreadError {
    /// A write of the Raft log or of `identity.json` failed, and may have lost data.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The socket of the failure detector cannot be polled or read.
    #[error("the UDP socket failed: {0}: restart the process")]
    UdpSocket(io::Error),
    /// The cluster no longer accepts this node.
    #[error("{0}")]
    Evicted(JoinRefusal),
    /// The channel to the thread with this name should always have capacity, but is full or closed.
    #[error("the channel to thread {0} is full or closed: restart the process")]
    ChannelUnavailable(&'static str),
    /// The thread panicked.
    #[error("panicked; see the message above")]
    Panicked,
    /// The thread returned before the shutdown.
    #[error("exited unexpectedly")]
    Exited,
}

/// When a thread may exit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    UntilShutdown,
    UntilDone,
}

/// Spawns threads, and shuts the process down when one of them fails.
#[derive(Clone, Debug)]
pub(crate) struct ThreadSupervisor {
    clock: Clock,
    handles: Arc<Mutex<Vec<JoinHandle<()>>>>,
    exit_sender: Sender<ExitReason>,
    stopping: Arc<AtomicBool>,
}

/// Reports a thread's outcome on drop, so that panics are reported too.
struct ExitGuard {
    supervisor: ThreadSupervisor,
    name: String,
    lifetime: Lifetime,
    error: Option<ThreadError>,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        let must_run = self.lifetime == Lifetime::UntilShutdown && !self.supervisor.is_stopping();
        let cause = match self.error.take() {
            _ if thread::panicking() => ThreadError::Panicked,
            Some(error) => error,
            None if must_run => ThreadError::Exited,
            None => return,
        };
        let failure = ThreadFailure { thread: self.name.clone(), cause };
        self.supervisor.request_exit(ExitReason::Failed(failure));
    }
}

impl ThreadSupervisor {
    /// Creates a supervisor, and the channel that receives the first exit reason.
    pub(crate) fn new(clock: Clock) -> (ThreadSupervisor, Receiver<ExitReason>) {
        let (exit_sender, exit_reasons) = bounded(1);
        let supervisor = ThreadSupervisor {
            clock,
            handles: Arc::default(),
            exit_sender,
            stopping: Arc::default(),
        };
        (supervisor, exit_reasons)
    }

    /// Spawns a thread that must run until shutdown. Returning earlier counts as a failure.
    pub(crate) fn spawn(
        &self,
        name: &str,
        body: impl FnOnce() + Send + 'static,
    ) -> Result<(), SystemError> {
        self.start(name, Lifetime::UntilShutdown, || {
            body();
            Ok(())
        })
    }

    /// Like [`ThreadSupervisor::spawn`], for a thread whose error terminates the process.
    pub(crate) fn spawn_fallible(
        &self,
        name: &str,
        body: impl FnOnce() -> Result<(), ThreadError> + Send + 'static,
    ) -> Result<(), SystemError> {
        self.start(name, Lifetime::UntilShutdown, body)
    }

    /// Spawns a thread that may exit when its work is done.
    pub(crate) fn spawn_temporary(
        &self,
        name: &str,
        body: impl FnOnce() + Send + 'static,
    ) -> Result<(), SystemError> {
        self.start(name, Lifetime::UntilDone, || {
            body();
            Ok(())
        })
    }

    fn start(
        &self,
        name: &str,
        lifetime: Lifetime,
        body: impl FnOnce() -> Result<(), ThreadError> + Send + 'static,
    ) -> Result<(), SystemError> {
        let guard =
            ExitGuard { supervisor: self.clone(), name: name.into(), lifetime, error: None };
        let handle = thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                // Move the whole guard into the thread, so that a panic in `body` drops it here.
                let mut guard = guard;
                Priority::Responsive.apply();
                guard.error = body().err();
            })
            .map_err(|cause| SystemError::Thread { name: name.into(), cause })?;
        let mut handles = self.handles.lock();
        handles.retain(|handle| !handle.is_finished());
        handles.push(handle);
        Ok(())
    }

    /// Asks the main thread to shut the process down. The first reason wins.
    pub(crate) fn request_exit(&self, reason: ExitReason) {
        let _ = self.exit_sender.try_send(reason);
    }

    /// Marks the start of shutdown, after which all threads may exit.
    pub(crate) fn set_stopping(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }

    /// Whether shutdown has begun.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Waits for all threads whose names start with `prefix` to exit. Returns the names of those
    /// still running after `timeout`.
    pub(crate) fn join(&self, prefix: &str, timeout: Duration) -> Vec<String> {
        let deadline = self.clock.now() + timeout;
        loop {
            let mut handles = self.handles.lock();
            handles.retain(|handle| !handle.is_finished());
            let running: Vec<String> = handles
                .iter()
                .filter_map(|handle| handle.thread().name())
                .filter(|name| name.starts_with(prefix))
                .map(String::from)
                .collect();
            drop(handles);
            if running.is_empty() || self.clock.now() > deadline {
                return running;
            }
            thread::sleep(Duration::from_millis(2));
        }
    }
}
