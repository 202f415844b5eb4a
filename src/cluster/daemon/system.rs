//! Resources that the operating system may refuse, and the error when it does.

use std::io;

/// The operating system refused a resource.
#[derive(Debug, thiserror::Error)]
pub enum SystemError {
    /// A thread cannot be spawned.
    #[error("cannot start thread {name}: {cause}: raise the thread limit")]
    Thread {
        /// The name of the thread.
        name: String,
        /// The error from the operating system.
        cause: io::Error,
    },
    /// The process is out of file descriptors.
    #[error("cannot create an eventfd: {0}: raise the open file limit")]
    EventFd(io::Error),
    /// The listener's epoll instance cannot be set up, usually for lack of file descriptors.
    #[error("cannot create an epoll instance: {0}: raise the open file limit")]
    Epoll(io::Error),
    /// The random number generator is unavailable.
    #[error("cannot get random bytes from the system: {0}")]
    Random(getrandom::Error),
    /// The signal handlers cannot be installed.
    #[error("cannot install signal handlers: {0}")]
    Signals(io::Error),
}

/// Returns random bytes from the operating system.
pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], SystemError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(SystemError::Random)?;
    Ok(bytes)
}
