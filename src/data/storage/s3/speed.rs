//! Recognizes a download that trickles. A new connection usually reaches a healthy server.

use std::time::Duration;

/// The longest time that a healthy download takes for [`WINDOW_BYTES_MIN`].
const WINDOW: Duration = Duration::from_secs(10);
/// A download trickles if fewer bytes than this arrive within a [`WINDOW`].
const WINDOW_BYTES_MIN: usize = 256 << 10;

/// Measures the speed of one download.
#[derive(Default)]
pub(super) struct SpeedCheck {
    bytes: usize,
    waited: Duration,
}

impl SpeedCheck {
    /// Records that the reader has `waited` for these `bytes`.
    pub(super) fn record(&mut self, bytes: usize, waited: Duration) {
        self.bytes += bytes;
        self.waited += waited;
        if self.bytes >= WINDOW_BYTES_MIN {
            *self = SpeedCheck::default();
        }
    }

    pub(super) fn is_trickling(&self) -> bool {
        self.waited >= WINDOW
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fast_start_does_not_hide_a_later_trickle() {
        let mut check = SpeedCheck::default();
        for _ in 0..60 {
            check.record(100_000, Duration::from_secs(1));
            assert!(!check.is_trickling());
        }
        for _ in 0..10 {
            check.record(2_000, Duration::from_secs(1));
        }
        assert!(check.is_trickling());
    }
}
