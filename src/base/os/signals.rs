//! Signal handling and cooperative cancellation of commands.
//!
//! During a long-running command, the first Ctrl-C or `SIGTERM` cancels the command rather than the
//! process. A second signal ends the process.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::signal_name;

/// A SIGTERM or SIGHUP that follows another within this time is no second request. `timeout`
/// signals both its command and that command's process group.
const ECHO_TIME_MAX: Duration = Duration::from_millis(250);

static IS_RUNNING: AtomicBool = AtomicBool::new(false);
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Calls `handle` with the signal's name for every `SIGINT`, `SIGTERM` and `SIGHUP`. `SIGHUP` stays
/// ignored under `nohup`.
///
/// Afterwards the calling thread and its new threads block these signals. The kernel would
/// otherwise deliver one to a thread that waits for a hanging mount, where no handler runs.
///
/// # Errors
///
/// Fails if a handler cannot be installed or its thread cannot be spawned.
pub fn on_signals(handle: impl Fn(&'static str) + Send + Sync + 'static) -> io::Result<()> {
    // The signals may be blocked, because a process inherits the signal mask of the thread that has
    // started it. The handler threads that start below must have them unblocked.
    change_mask(libc::SIG_UNBLOCK);
    let handle = Arc::new(handle);
    let on_interrupt = handle.clone();
    ctrlc::set_handler(move || on_interrupt("SIGINT")).map_err(io::Error::other)?;
    let mut signals = Signals::new([SIGTERM])?;
    if !is_ignored(SIGHUP) {
        signals.add_signal(SIGHUP)?;
    }
    let run = move || {
        let mut last: Option<Instant> = None;
        for name in signals.forever().filter_map(signal_name) {
            if last.is_none_or(|last| last.elapsed() > ECHO_TIME_MAX) {
                last = Some(Instant::now());
                handle(name);
            }
        }
    };
    std::thread::Builder::new().name("signals".into()).spawn(run)?;
    change_mask(libc::SIG_BLOCK);
    Ok(())
}

/// Blocks or unblocks the handled signals on the calling thread.
pub(crate) fn change_mask(how: i32) {
    // SAFETY: `sigemptyset` initializes the set, and the calls retain no pointers.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            libc::sigaddset(&mut set, signal);
        }
        libc::pthread_sigmask(how, &set, std::ptr::null_mut());
    }
}

/// Returns whether this process inherited `signal` as ignored. Returns `false` without `/proc`.
fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.unwrap_or(0) >> (signal - 1) & 1 == 1
}

/// Requests cancellation of the running command. Call it on Ctrl-C.
///
/// Returns `false` if the process should exit instead, because no interruptible command is running
/// or cancellation was already requested.
pub fn interrupt() -> bool {
    IS_RUNNING.load(Ordering::SeqCst) && !IS_INTERRUPTED.swap(true, Ordering::SeqCst)
}

/// The error of a command that the user canceled with Ctrl-C.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub struct Interrupted;

/// A guard that marks the running command as cancelable by [`interrupt`].
pub struct Interruptible(());

impl Interruptible {
    /// Starts an interruptible section and clears any earlier interrupt.
    pub fn begin() -> Interruptible {
        IS_INTERRUPTED.store(false, Ordering::SeqCst);
        IS_RUNNING.store(true, Ordering::SeqCst);
        Interruptible(())
    }

    /// Polls for cancellation.
    ///
    /// # Errors
    ///
    /// Returns [`Interrupted`] if [`interrupt`] was called since the section began.
    pub fn check(&self) -> Result<(), Interrupted> {
        if IS_INTERRUPTED.load(Ordering::SeqCst) { Err(Interrupted) } else { Ok(()) }
    }
}

impl Drop for Interruptible {
    fn drop(&mut self) {
        IS_RUNNING.store(false, Ordering::SeqCst);
    }
}
