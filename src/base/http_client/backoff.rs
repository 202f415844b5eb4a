//! The pauses between the attempts of one HTTP request: exponential backoff with jitter.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use crate::RETRY_AFTER_MAX;

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const GROWTH: u32 = 4;

/// The retries that one request has left. Their pauses are about 0.05, 0.2, 0.8, 3 and 13 s.
pub struct Backoff {
    retries_left: u32,
    pause: Duration,
}

impl Backoff {
    /// Allows this many `retries` after the first attempt.
    pub fn new(retries: u32) -> Backoff {
        Backoff { retries_left: retries, pause: FIRST_PAUSE }
    }

    /// Returns how long to wait before the next attempt, which is at least the server's
    /// `retry_after`. Returns `None` if no retry is left, or if the server asks for too much.
    pub fn next_pause(&mut self, retry_after: Option<Duration>) -> Option<Duration> {
        if retry_after > Some(RETRY_AFTER_MAX) {
            return None;
        }
        self.retries_left = self.retries_left.checked_sub(1)?;
        // Jitter keeps threads and machines from retrying in lockstep.
        let percent = 50 + (RandomState::new().hash_one(()) % 100) as u32;
        let pause = self.pause * percent / 100;
        self.pause *= GROWTH;
        Some(pause.max(retry_after.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pauses_grow_obey_the_server_and_end() {
        let mut backoff = Backoff::new(3);
        assert!(backoff.next_pause(None) < Some(2 * FIRST_PAUSE));
        assert!(backoff.next_pause(None) >= Some(2 * FIRST_PAUSE));
        assert_eq!(backoff.next_pause(Some(2 * RETRY_AFTER_MAX)), None);
        assert_eq!(backoff.next_pause(Some(RETRY_AFTER_MAX)), Some(RETRY_AFTER_MAX));
        assert_eq!(backoff.next_pause(None), None);
    }
}
