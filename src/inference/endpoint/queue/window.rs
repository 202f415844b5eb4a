//! How many calls a server gets at once: additive increase and multiplicative decrease, as in TCP.

use std::time::{Duration, Instant};

use crate::reply::{Failure, FailureKind, Reply};

/// How much each answer widens the window, in calls.
const GROWTH: f64 = 0.25;
/// The pause after a server has said that it is busy, unless it names a time. It doubles until the
/// next answer.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The longest pause that a server can ask for. After that, it is asked again.
const REQUESTED_PAUSE_MAX: Duration = Duration::from_secs(300);

/// The number of calls that may be in flight.
pub(super) struct Window {
    /// The value of `--endpoint-requests`, which `size` never exceeds.
    limit: usize,
    size: f64,
    in_flight: usize,
    /// When the window was last halved. The calls from before then do not halve it again.
    halved: Option<Instant>,
    pause_end: Instant,
    next_pause: Duration,
}

impl Window {
    pub(super) fn new(limit: usize, now: Instant) -> Window {
        assert!(limit > 0, "a server gets at least one request");
        let size = limit as f64;
        Window { limit, size, in_flight: 0, halved: None, pause_end: now, next_pause: PAUSE_MIN }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight == 0
    }

    pub(super) fn has_room(&self, now: Instant) -> bool {
        self.pause_end <= now && self.in_flight < self.size as usize
    }

    /// Returns the end of the current pause, if there is a pause.
    pub(super) fn pause_end(&self, now: Instant) -> Option<Instant> {
        (now < self.pause_end).then_some(self.pause_end)
    }

    pub(super) fn begin_call(&mut self) {
        self.in_flight += 1;
        assert!(self.in_flight <= self.limit, "the limit on requests is exceeded");
    }

    /// Records the `reply` to a call that was `sent` at that time.
    pub(super) fn end_call(&mut self, now: Instant, sent: Instant, reply: &Reply) {
        self.in_flight -= 1;
        let requested_pause = match reply {
            Reply::Answer(_) => {
                self.size = (self.size + GROWTH).min(self.limit as f64);
                self.next_pause = PAUSE_MIN;
                return;
            }
            Reply::Busy { pause, .. } => *pause,
            Reply::Failed(Failure {
                kind: FailureKind::Overloaded | FailureKind::TimedOut,
                ..
            }) => Some(Duration::ZERO),
            Reply::Failed(_) => return,
        };
        let mut pause = requested_pause.unwrap_or(self.next_pause).min(REQUESTED_PAUSE_MAX);
        if matches!(reply, Reply::Busy { .. }) {
            // "Retry-After: 0" must not cause a busy loop.
            pause = pause.max(PAUSE_MIN);
        }
        self.pause_end = self.pause_end.max(now + pause);
        if self.halved.is_none_or(|halved| halved < sent) {
            self.halved = Some(now);
            self.size = (self.size / 2.0).max(1.0);
            self.next_pause = PAUSE_MAX.min(2 * self.next_pause);
        }
    }
}
