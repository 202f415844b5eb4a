//! Support for running as the subprocess of another program, such as the Python package.
//!
//! The parent sets `DLC_PARENT` to its process id. This process then ends when the parent ends, and
//! reports its progress, notices and errors as JSON lines on stderr.

use std::io::Write as _;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::process::{self, Pid, Signal};
use serde_json::Value;

const POLL_PERIOD: Duration = Duration::from_millis(200);

/// The process id in `DLC_PARENT`. `None` if the variable is unset, or was merely inherited and
/// names a live process that is not the direct parent.
static PARENT: LazyLock<Option<Pid>> = LazyLock::new(|| {
    let named = Pid::from_raw(std::env::var("DLC_PARENT").ok()?.parse().ok()?)?;
    let is_dead = process::test_kill_process(named).is_err();
    (is_dead || process::getppid() == Some(named)).then_some(named)
});

/// Returns whether a parent program, rather than a person, reads the messages of this process.
pub fn is_program() -> bool {
    PARENT.is_some()
}

/// Starts a thread that sends this process `SIGTERM` once the parent in `DLC_PARENT`, if any, has
/// ended. The kernel's parent death signal is unsuitable, because it fires as soon as the *thread*
/// that started this process ends.
///
/// # Errors
///
/// Fails if the thread cannot be spawned.
pub fn end_with_it() -> std::io::Result<()> {
    let Some(parent) = *PARENT else { return Ok(()) };
    let watch = move || {
        while process::getppid() == Some(parent) {
            std::thread::sleep(POLL_PERIOD);
        }
        let _ = process::kill_process(process::getpid(), Signal::TERM);
    };
    std::thread::Builder::new().name("parent".into()).spawn(watch).map(drop)
}

/// Writes `message` as a JSON line to stderr. Errors are ignored, since the parent may be gone.
pub fn report(message: &Value) {
    let _ = std::io::stderr().write_all(format!("{message}\n").as_bytes());
}
