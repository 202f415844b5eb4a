//! Ctrl-C during a long command ends the command, not the process. `kill` does the same: the second signal ends the
//! process.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::signal_name;

static IS_RUNNING: AtomicBool = AtomicBool::new(false);
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Calls `handle` with the name of each signal that asks this process to end. Under `nohup`, the process ignores the end of
/// its terminal.
pub fn on_signals(handle: impl Fn(&'static str) + Send + Sync + 'static) -> io::Result<()> {
    let handle = Arc::new(handle);
    let on_interrupt = handle.clone();
    ctrlc::set_handler(move || on_interrupt("SIGINT")).map_err(io::Error::other)?;
    let mut signals = Signals::new([SIGTERM])?;
    if !ignores(SIGHUP) {
        signals.add_signal(SIGHUP)?;
    }
    let run = move || signals.forever().filter_map(signal_name).for_each(&*handle);
    std::thread::Builder::new().name("signals".into()).spawn(run).map(drop)
}

/// Whether this process was started with `signal` ignored. Without `/proc`, nobody knows.
fn ignores(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.unwrap_or(0) >> (signal - 1) & 1 == 1
}

/// To be called when the user types Ctrl-C. Returns whether a command ends because of that. Otherwise the process
/// should end: it runs no such command, or has been asked a second time.
pub fn interrupt() -> bool {
    IS_RUNNING.load(Ordering::SeqCst) && !IS_INTERRUPTED.swap(true, Ordering::SeqCst)
}

/// The user has typed Ctrl-C.
pub struct Interrupted;

/// Exists while a command runs that [`interrupt`] can end.
pub struct Interruptible(());

impl Interruptible {
    pub fn begin() -> Interruptible {
        IS_INTERRUPTED.store(false, Ordering::SeqCst);
        IS_RUNNING.store(true, Ordering::SeqCst);
        Interruptible(())
    }

    pub fn check(&self) -> Result<(), Interrupted> {
        if IS_INTERRUPTED.load(Ordering::SeqCst) { Err(Interrupted) } else { Ok(()) }
    }
}

impl Drop for Interruptible {
    fn drop(&mut self) {
        IS_RUNNING.store(false, Ordering::SeqCst);
    }
}
