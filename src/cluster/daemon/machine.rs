//! Checks at startup that the machine has the resource limits and kernel features that jobs need.
//!
//! Without this check, a node would fail much later, in any thread, and with a symptom that
//! suggests a full disk or a lost connection.

use std::fs::File;
use std::io;
use std::time::Duration;

use dlc_os::compute_threads::{self, OTHER_THREADS};
use dlc_sandbox::TimeLimit;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Resource, getrlimit};

/// How many of the [`OTHER_THREADS`] a node and its client have already started when
/// `check_machine` tests whether the remaining threads can start.
const STARTED_THREADS: usize = 8;
/// The resource limits that a job needs: the resource, its minimum, and the text for the error.
const LIMITS: [(Resource, u64, &str); 3] = [
    (Resource::Nofile, 64, "64 open files (ulimit -n)"),
    // The memory that a node shares with a model's subprocess counts as a file.
    (Resource::Fsize, 256 << 20, "files of 256 MiB (ulimit -f)"),
    // Most virtual memory is only reserved, for stacks and by the allocators.
    (Resource::As, 2_400 << 20, "2,400 MiB of virtual memory (ulimit -v)"),
];

/// Why a machine cannot run jobs.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// A resource limit is too low.
    #[error("a job needs at least {0}: raise that limit")]
    Limit(String),
    /// The kernel or the container lacks a feature. The fields are its name and the error message.
    #[error("a job needs {0}, which is unavailable here: {1}")]
    Unavailable(&'static str, String),
}

/// Checks that this process could run a job. Call it once the limit on open files has been raised.
///
/// # Errors
///
/// Returns the first limit that is too low, or the first feature that is unavailable.
pub fn check_machine() -> Result<(), MachineError> {
    for (resource, least, need) in LIMITS {
        if getrlimit(resource).current.is_some_and(|limit| limit < least) {
            return Err(MachineError::Limit(need.into()));
        }
    }
    let further = OTHER_THREADS - STARTED_THREADS;
    // Briefly start `further` idle threads at once, and count how many the system allows.
    if compute_threads::startable(further, 1, 0) < further {
        let need = format!("{OTHER_THREADS} threads (ulimit -u, or a container's limit on PIDs)");
        return Err(MachineError::Limit(need));
    }
    require("/dev/null", File::open("/dev/null"))?;
    require("memfd_create", memfd_create("check", MemfdFlags::CLOEXEC).map_err(io::Error::from))?;
    require("timer_create (ulimit -i)", TimeLimit::of_thread(Duration::from_secs(60)))
}

fn require<T>(name: &'static str, attempt: Result<T, impl ToString>) -> Result<(), MachineError> {
    attempt.map(drop).map_err(|cause| MachineError::Unavailable(name, cause.to_string()))
}
