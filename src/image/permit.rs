//! Lets one thread of a process at a time have a large image in memory.
//!
//! Unlike a mutex, the permit can be taken from a thread that will never return it.

use std::thread::{self, ThreadId};

use parking_lot::{Condvar, Mutex};

use crate::error::ImageError;

struct State {
    /// One entry per permit, all of the same thread: a strip of a large TIFF may be a large JPEG.
    holders: Vec<ThreadId>,
    revoked: Vec<ThreadId>,
}

static STATE: Mutex<State> = Mutex::new(State { holders: Vec::new(), revoked: Vec::new() });
static RETURNED: Condvar = Condvar::new();

/// Held while a large image is in memory.
pub(crate) struct Permit(ThreadId);

impl Permit {
    /// Blocks until no other thread has a permit. Fails after [`revoke_permits`].
    pub(crate) fn acquire() -> Result<Permit, ImageError> {
        let me = thread::current().id();
        let mut state = STATE.lock();
        RETURNED.wait_while(&mut state, |state| state.holders.iter().any(|holder| *holder != me));
        if state.revoked.contains(&me) {
            return Err(ImageError::TimeLimit);
        }
        state.holders.push(me);
        Ok(Permit(me))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        STATE.lock().holders.pop_if(|holder| *holder == self.0);
        RETURNED.notify_all();
    }
}

/// Ensures that no decoder ever waits for `thread` again, because it may never finish. From now on
/// that thread fails to decode large images.
pub fn revoke_permits(thread: ThreadId) {
    let mut state = STATE.lock();
    state.holders.retain(|holder| *holder != thread);
    state.revoked.push(thread);
    RETURNED.notify_all();
}
