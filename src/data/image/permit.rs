//! The memory budget that the large images of a process share.
//!
//! The budget works like a semaphore, except that a permit can be revoked from a thread that will
//! never return it.

use std::thread::{self, ThreadId};

use dlc_os::memory::available_memory;
use parking_lot::{Condvar, Mutex};

use crate::error::ImageError;

/// The available memory is divided by this number to get the budget for large images.
const MEMORY_DIVISOR: u64 = 4;

static BUDGET: Budget = Budget::new();

struct Budget {
    state: Mutex<State>,
    /// Notified whenever a permit is dropped or revoked.
    returned: Condvar,
    /// The lock held by the thread that is served next, so that smaller images cannot starve a
    /// larger image.
    turn: Mutex<()>,
}

struct State {
    /// The thread and the bytes of each memory reservation.
    permits: Vec<(ThreadId, u64)>,
    /// The threads that may reserve no more memory. See [`revoke_permits`].
    revoked: Vec<ThreadId>,
}

impl Budget {
    const fn new() -> Budget {
        let state = Mutex::new(State { permits: Vec::new(), revoked: Vec::new() });
        Budget { state, returned: Condvar::new(), turn: Mutex::new(()) }
    }

    fn acquire(&'static self, bytes: u64, capacity: u64) -> Result<Permit, ImageError> {
        let me = thread::current().id();
        // A thread that already holds a permit never waits, because two such threads could
        // deadlock. Permits nest when a strip of a large TIFF is itself a large JPEG.
        let may_wait = self.state.lock().permits.iter().all(|(holder, _)| *holder != me);
        let _turn = may_wait.then(|| self.turn.lock());
        let mut state = self.state.lock();
        self.returned.wait_while(&mut state, |state| {
            let used: u64 = state.permits.iter().map(|(_, bytes)| bytes).sum();
            may_wait && used > 0 && used + bytes > capacity
        });
        if state.revoked.contains(&me) {
            return Err(ImageError::TimeLimit);
        }
        state.permits.push((me, bytes));
        Ok(Permit { budget: self, entry: (me, bytes) })
    }
}

/// A reservation in the process's memory budget, held while a large image is in memory.
pub(crate) struct Permit {
    budget: &'static Budget,
    entry: (ThreadId, u64),
}

impl Permit {
    /// Blocks until `bytes` fit the budget, or no other thread has a permit. Fails after
    /// [`revoke_permits`].
    pub(crate) fn acquire(bytes: u64) -> Result<Permit, ImageError> {
        BUDGET.acquire(bytes, available_memory().unwrap_or(0) / MEMORY_DIVISOR)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let permits = &mut self.budget.state.lock().permits;
        if let Some(index) = permits.iter().position(|entry| *entry == self.entry) {
            permits.swap_remove(index);
        }
        self.budget.returned.notify_all();
    }
}

/// Releases the memory reservations of `thread`, which may never finish, so that no decoder waits
/// for it. From now on that thread fails to decode large images.
pub fn revoke_permits(thread: ThreadId) {
    let mut state = BUDGET.state.lock();
    state.permits.retain(|(holder, _)| *holder != thread);
    state.revoked.push(thread);
    BUDGET.returned.notify_all();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_wait_only_while_they_exceed_the_budget_together() {
        static BUDGET: Budget = Budget::new();
        let elsewhere = |bytes| thread::spawn(move || BUDGET.acquire(bytes, 100).unwrap());
        let first = elsewhere(60).join().unwrap();
        let second = elsewhere(40).join().unwrap();
        let oversized = elsewhere(500);
        while !BUDGET.turn.is_locked() {
            thread::yield_now();
        }
        drop(first);
        assert_eq!(BUDGET.state.lock().permits, [second.entry]);
        drop(second);
        drop(oversized.join().unwrap());
        let _own = BUDGET.acquire(90, 100).unwrap();
        let _nested = BUDGET.acquire(90, 100).unwrap();
    }
}
