//! Thread supervision with fail-stop semantics.
//!
//! A thread that fails or panics terminates the whole process, with an error that names the
//! thread. The cluster tolerates a crashed process, but not a partially working one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_protocol::types::NodeId;
use parking_lot::Mutex;

use crate::clock::Clock;
use crate::priority::Priority;

/// Why the process exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// A user or a signal stopped it.
    Requested,
    /// The node has left the cluster.
    Left,
    /// The live node at this address has the same identity. The process must restart as a new node
    /// with this name.
    Replaced(NodeId, SocketAddr),
    /// A thread failed. The message contains its name and the error.
    Failed(String),
}

/// Spawns threads, and shuts the process down when one of them fails.
#[derive(Clone, Debug)]
pub struct ThreadSupervisor {
    clock: Clock,
    handles: Arc<Mutex<Vec<JoinHandle<()>>>>,
    exit_sender: Sender<ExitReason>,
    stopping: Arc<AtomicBool>,
}

/// Reports a thread's outcome on drop, so that panics are reported too.
struct ExitGuard {
    supervisor: ThreadSupervisor,
    name: String,
    /// Whether the thread must keep running until shutdown.
    permanent: bool,
    result: Result<(), String>,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        let stopping = self.supervisor.is_stopping();
        let error = match &self.result {
            _ if thread::panicking() => "panicked; see the message above".to_string(),
            Err(error) => error.clone(),
            Ok(()) if self.permanent && !stopping => "exited unexpectedly".to_string(),
            Ok(()) => return,
        };
        let failed = ExitReason::Failed(format!("thread {} failed: {error}", self.name));
        self.supervisor.request_exit(failed);
    }
}

impl ThreadSupervisor {
    /// Creates a supervisor, and the channel that receives the first exit reason.
    pub fn new(clock: Clock) -> (ThreadSupervisor, Receiver<ExitReason>) {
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
    pub fn spawn(
        &self,
        name: &str,
        body: impl FnOnce() -> Result<(), String> + Send + 'static,
    ) -> Result<(), String> {
        self.start(name, true, body)
    }

    /// Spawns a thread that may exit when its work is done.
    pub fn spawn_temporary(
        &self,
        name: &str,
        body: impl FnOnce() -> Result<(), String> + Send + 'static,
    ) -> Result<(), String> {
        self.start(name, false, body)
    }

    fn start(
        &self,
        name: &str,
        permanent: bool,
        body: impl FnOnce() -> Result<(), String> + Send + 'static,
    ) -> Result<(), String> {
        let guard =
            ExitGuard { supervisor: self.clone(), name: name.into(), permanent, result: Ok(()) };
        let handle = thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                // Move the whole guard into the thread, so that a panic in `body` drops it here.
                let mut guard = guard;
                Priority::Responsive.apply();
                guard.result = body();
            })
            .map_err(|error| {
                format!("cannot start thread {name}: {error}: raise the thread limit")
            })?;
        let mut handles = self.handles.lock();
        handles.retain(|handle| !handle.is_finished());
        handles.push(handle);
        Ok(())
    }

    /// Asks the main thread to shut the process down. The first reason wins.
    pub fn request_exit(&self, reason: ExitReason) {
        let _ = self.exit_sender.try_send(reason);
    }

    /// Marks the start of shutdown, after which permanent threads may exit.
    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }

    /// Whether shutdown has begun.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Waits for all threads whose names start with `prefix` to exit. Returns the names of those
    /// still running after `timeout`.
    pub fn join(&self, prefix: &str, timeout: Duration) -> Vec<String> {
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
