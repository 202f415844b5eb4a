//! Decides when one host gets its next request, and when it is *given up*, so that its URLs fail
//! without a request.
//!
//! The number of concurrent requests follows AIMD (additive increase, multiplicative decrease). A
//! host that asks for a pause, or fails for many URLs in a row, gets exponential back-off, with a
//! single request after each pause.

use std::time::{Duration, Instant};

use super::error::WebError;
use dlc_http_client::RETRY_AFTER_MAX;

/// The most concurrent requests, not counting stuck requests (see [`STUCK_AGE`]).
const WINDOW_MAX: f32 = 16.0;
/// The most concurrent requests to a host, including stuck requests.
const CONNECTIONS_MAX: usize = 64;
/// A request of this age is stuck if a later one was answered: its URL is slow, and not the host.
const STUCK_AGE: Duration = Duration::from_secs(3);
/// Back-off begins when this many URLs in a row have failed.
const FAILURES_MAX: u32 = 8;
/// A host is given up when this many URLs in a row have timed out, which takes three rounds of up
/// to 16 concurrent requests.
const TIMEOUTS_MAX: u32 = 33;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// How long a host that keeps throttling requests is retried with back-off before it is given up.
const THROTTLED_BACKOFF_TIME: Duration = Duration::from_secs(90);
/// How long back-off lasts for a host that was never reached.
const UNREACHED_BACKOFF_TIME: Duration = Duration::from_secs(6);
/// The total time for which requests are retried with back-off after transient errors, unless the
/// host throttles requests or was never reached.
pub(super) const BACKOFF_TIME: Duration = Duration::from_secs(45);
/// For this long, the URLs of a host that was given up fail without a request.
pub(super) const GIVEN_UP_TIME: Duration = Duration::from_secs(60);

/// The failures since a host's last answer.
#[derive(Default)]
struct FailureStreak {
    failures: u32,
    timeouts: u32,
    last_error: Option<WebError>,
    /// When the back-off began.
    since: Option<Instant>,
    /// Whether the host was still failing when the back-off ended. Each of its URLs then gets one
    /// request, without retries.
    is_lasting: bool,
    given_up_at: Option<Instant>,
}

/// The concurrency limit and the back-off state of one host.
pub(super) struct Pacing {
    /// When each running request began.
    running: Vec<Instant>,
    /// The current limit on concurrent requests. Each answer raises it by a fraction.
    window: f32,
    /// The start time of the newest request that the host has answered.
    newest_answered: Option<Instant>,
    paused_until: Instant,
    streak: FailureStreak,
}

impl Pacing {
    pub(super) fn new(now: Instant) -> Pacing {
        Pacing {
            running: Vec::new(),
            window: WINDOW_MAX,
            newest_answered: None,
            paused_until: now,
            streak: FailureStreak::default(),
        }
    }

    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.running.is_empty() && self.paused_until <= now
    }

    pub(super) fn is_backing_off(&self) -> bool {
        self.streak.since.is_some() && !self.streak.is_lasting
    }

    /// Returns whether the host has failed for so long that retries are useless.
    pub(super) fn is_broken(&self) -> bool {
        self.streak.is_lasting
    }

    /// Returns the last failure, unless an answer has followed it.
    pub(super) fn last_error(&self) -> Option<&WebError> {
        self.streak.last_error.as_ref()
    }

    /// Returns the error with which all waiting URLs fail without a request, if the host is
    /// considered down and no request is running.
    pub(super) fn refusal(&self, now: Instant) -> Option<WebError> {
        // The answer to a running request may still show that only some URLs are bad.
        if !self.is_given_up(now) || !self.running.is_empty() {
            return None;
        }
        Some(WebError::HostGivenUp(self.last_error()?.clone().into()))
    }

    fn is_given_up(&self, now: Instant) -> bool {
        self.streak.given_up_at.is_some_and(|at| now < at + GIVEN_UP_TIME)
    }

    /// Returns whether another request to the host may start now.
    pub(super) fn has_room(&self, now: Instant) -> bool {
        if now < self.paused_until || self.is_given_up(now) {
            return false;
        }
        let is_stuck =
            |started: Instant| Some(started) < self.newest_answered && started + STUCK_AGE <= now;
        let active = self.running.iter().filter(|started| !is_stuck(**started)).count();
        let window = if self.is_backing_off() { 1 } else { self.window as usize };
        active < window && self.running.len() < CONNECTIONS_MAX
    }

    pub(super) fn begin(&mut self, now: Instant) {
        self.running.push(now);
    }

    /// Records the result of the request that began at `started`. `earlier_failures` counts the
    /// failed attempts for the same URL.
    pub(super) fn end(
        &mut self,
        now: Instant,
        started: Instant,
        earlier_failures: u32,
        error: Option<&WebError>,
    ) {
        if let Some(position) = self.running.iter().position(|other| *other == started) {
            self.running.swap_remove(position);
        }
        match error {
            // A later request was answered, so only this URL is slow.
            Some(WebError::TimedOut) if Some(started) < self.newest_answered => {}
            Some(WebError::TimedOut) => {
                self.streak.last_error = Some(WebError::TimedOut);
                self.streak.timeouts += 1;
                // Leave back-off: with one request at a time, reaching `TIMEOUTS_MAX` would take
                // too long.
                self.streak.since = None;
                self.window = WINDOW_MAX;
                if self.streak.timeouts >= TIMEOUTS_MAX {
                    self.streak.given_up_at = Some(now);
                }
            }
            Some(error) if error.is_transient() => {
                self.streak.last_error = Some(error.clone());
                // The retries of a few bad URLs say nothing about their host.
                self.streak.failures += u32::from(earlier_failures == 0);
                let is_throttled = matches!(error, WebError::Throttled { .. });
                if is_throttled || self.streak.failures >= FAILURES_MAX {
                    self.back_off(now, started, error);
                }
            }
            // The request has failed on this node, and so says nothing about the host.
            Some(WebError::NotShared | WebError::Overloaded | WebError::Proxy(_)) => {}
            _ => {
                // Any other result, even an error such as 404, counts as an answer of the host.
                self.newest_answered = self.newest_answered.max(Some(started));
                self.window = WINDOW_MAX.min(self.window + 1.0 / self.window);
                self.streak = FailureStreak::default();
            }
        }
    }

    fn back_off(&mut self, now: Instant, started: Instant, error: &WebError) {
        // Requests that ran together halve the window only once.
        if self.streak.since.is_none() && self.paused_until <= started {
            self.window = (self.window / 2.0).max(1.0);
        }
        let duration = now - *self.streak.since.get_or_insert(now);
        let (backoff_time, asked) = match error {
            WebError::Throttled { pause, .. } => (THROTTLED_BACKOFF_TIME, *pause),
            WebError::Unreachable(_) if self.newest_answered.is_none() => {
                (UNREACHED_BACKOFF_TIME, None)
            }
            _ => (BACKOFF_TIME, None),
        };
        // Unless the host has asked for a specific pause, the pause equals the time spent in
        // back-off so far, and so grows exponentially: about 1, 1, 2, 4 and 8 s.
        let pause = asked.unwrap_or(duration.min(PAUSE_MAX)).max(PAUSE_MIN);
        if duration < backoff_time && pause <= RETRY_AFTER_MAX {
            self.paused_until = self.paused_until.max(now + pause);
        } else if matches!(error, WebError::Throttled { .. } | WebError::Unreachable(_)) {
            self.streak.given_up_at = Some(now);
        } else {
            // The back-off is over. Other transient errors may concern only some URLs, so the host
            // is not given up, and each URL still gets one request.
            self.streak.is_lasting = true;
        }
    }
}
