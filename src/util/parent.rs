//! Serves a program that runs this one, as the Python package does.
//!
//! It sets `DLC_PARENT` to its process id. This process then ends when that one does, and reports its
//! progress, its notices and its error as JSON lines on stderr.

use std::io::Write as _;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::process::{self, Pid, Signal};
use serde_json::Value;

const POLL_PERIOD: Duration = Duration::from_millis(200);

/// `None` also if the variable was only inherited from a more distant process.
static PARENT: LazyLock<Option<Pid>> = LazyLock::new(|| {
    let named = Pid::from_raw(std::env::var("DLC_PARENT").ok()?.parse().ok()?)?;
    let is_dead = process::test_kill_process(named).is_err();
    (is_dead || process::getppid() == Some(named)).then_some(named)
});

/// Returns whether a program, rather than a person, reads this one's messages.
pub fn is_program() -> bool {
    PARENT.is_some()
}

/// Sends this process `SIGTERM` once that program has ended, however it has. The kernel's parent death
/// signal would come already when the *thread* ends that has started this process.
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

/// Writes one message. Errors are ignored, since the program may be gone.
pub fn report(message: &Value) {
    let _ = std::io::stderr().write_all(format!("{message}\n").as_bytes());
}
