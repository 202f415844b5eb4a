//! The exit of a process that has loaded native libraries.

/// Terminates the process immediately, without running exit handlers.
///
/// A normal exit would tear down those libraries and crash threads that still use them.
pub fn exit(status: i32) -> ! {
    // SAFETY: `_exit` only makes a system call.
    unsafe { libc::_exit(status) }
}
