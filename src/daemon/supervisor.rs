//! The threads of a process: how they start, and what happens when one of them fails.
//!
//! A thread that fails or panics ends the whole process, with an error that names the thread: the
//! cluster recovers from the loss of a process, and not from half a process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_protocol::types::NodeId;
use parking_lot::Mutex;

use crate::clock::Clock;
use crate::worker::priority::Priority;

/// Why the process ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// A user or a signal stopped it.
    Requested,
    /// The node has left the cluster.
    Left,
    /// The live node at this address has this node's identity. The process must start again as a new node with this name.
    Replaced(NodeId, SocketAddr),
    /// A thread failed: its name and the error.
    Failed(String),
}

/// Starts threads and watches them.
#[derive(Clone, Debug)]
pub struct ThreadSupervisor {
    clock: Clock,
    handles: Arc<Mutex<Vec<JoinHandle<()>>>>,
    ending: Sender<Ending>,
    stopping: Arc<AtomicBool>,
}

/// Reports how a thread ended when it is dropped, which happens after a panic too.
struct ExitReport {
    supervisor: ThreadSupervisor,
    name: String,
    /// The thread must run until the process stops.
    permanent: bool,
    result: Result<(), String>,
}

impl Drop for ExitReport {
    fn drop(&mut self) {
        let stopping = self.supervisor.is_stopping();
        let error = match &self.result {
            _ if thread::panicking() => "panicked; see the message above".to_string(),
            Err(error) => error.clone(),
            Ok(()) if self.permanent && !stopping => "ended while the process runs".to_string(),
            Ok(()) => return,
        };
        let failed = Ending::Failed(format!("thread {} failed: {error}", self.name));
        self.supervisor.end_process(failed);
    }
}

impl ThreadSupervisor {
    /// Also returns the channel that gets the first reason to end the process.
    pub fn new(clock: Clock) -> (ThreadSupervisor, Receiver<Ending>) {
        let (ending, endings) = bounded(1);
        let supervisor =
            ThreadSupervisor { clock, handles: Arc::default(), ending, stopping: Arc::default() };
        (supervisor, endings)
    }

    /// Starts a thread that runs until the process stops.
    pub fn spawn(
        &self,
        name: &str,
        body: impl FnOnce() -> Result<(), String> + Send + 'static,
    ) -> Result<(), String> {
        self.start(name, true, body)
    }

    /// Starts a thread that ends when its work is done.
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
        let report =
            ExitReport { supervisor: self.clone(), name: name.into(), permanent, result: Ok(()) };
        let handle = thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                // The thread owns the report, so that a panic in `body` drops it here.
                let mut report = report;
                Priority::Responsive.apply();
                report.result = body();
            })
            .map_err(|error| {
                format!("cannot start thread {name}: {error}: raise the limit on threads")
            })?;
        let mut handles = self.handles.lock();
        handles.retain(|handle| !handle.is_finished());
        handles.push(handle);
        Ok(())
    }

    /// Makes the main thread stop the process in order. Only the first reason counts.
    pub fn end_process(&self, ending: Ending) {
        let _ = self.ending.try_send(ending);
    }

    /// From now on, permanent threads may end without an error.
    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Waits until all threads whose names start with `prefix` have ended. Returns the names of
    /// those that still run after `timeout`.
    pub fn join(&self, prefix: &str, timeout: Duration) -> Vec<String> {
        let deadline = self.clock.now() + timeout;
        loop {
            let mut handles = self.handles.lock();
            handles.retain(|handle| !handle.is_finished());
            let late: Vec<String> = handles
                .iter()
                .filter_map(|handle| handle.thread().name())
                .filter(|name| name.starts_with(prefix))
                .map(String::from)
                .collect();
            drop(handles);
            if late.is_empty() || self.clock.now() > deadline {
                return late;
            }
            thread::sleep(Duration::from_millis(2));
        }
    }
}
