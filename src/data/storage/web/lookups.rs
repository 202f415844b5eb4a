//! Decides when the name of a host is looked up. It does no I/O and reads no clock.
//!
//! A name server drops queries if it gets too many, so each look-up needs one of a few *slots*. But
//! an unanswered look-up takes ten seconds to time out, and a few of those must not hold up all
//! others. So at a steady rate, the oldest look-up gives up its slot and runs on without one. That
//! would also keep feeding queries to an overloaded server. Such a server shows itself by answering
//! late rather than never, so late answers lower the rate.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::error::WebError;
use super::pacing::{BACKOFF_TIME, GIVEN_UP_TIME};
use super::resolver::CACHE_TIME;
use super::target::Target;

/// The most look-ups in flight, not counting slow look-ups that were set aside to let others start.
const SLOTS: usize = 16;
/// A running DNS look-up counts toward the concurrency limit for at least this long.
const SLOT_TIME_MIN: Duration = Duration::from_secs(1);
/// In each such interval, one slow DNS look-up stops counting toward the concurrency limit.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// Each late DNS answer postpones the next release of a slow look-up's concurrency slot by this
/// much, up to [`PAUSE_MAX`] from now.
const LATE_ANSWER_PAUSE: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How often a name is looked up before its host is given up.
const ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long after a DNS answer HTTP requests may start without a new look-up. This is shorter than
/// the resolver's cache time, so that they still find the answer cached.
const RESOLVED_TIME: Duration = CACHE_TIME.saturating_sub(Duration::from_secs(10));

/// A queued or running DNS lookup.
pub(super) struct NameLookup {
    /// A URL of the host to look up. The lookup is skipped if this URL goes through a proxy, unless
    /// `--share` restricts the URL to public IP addresses.
    pub(super) target: Target,
    pub(super) origin: String,
    failures: u32,
    not_before: Instant,
    /// The time until which all failures are retried as a DNS outage. Set if the name has resolved
    /// before.
    outage_until: Option<Instant>,
}

enum Name {
    Pending,
    Resolved(Instant),
    Failed(Instant, WebError),
}

struct Slot {
    origin: String,
    taken: Instant,
}

/// The look-ups of one node. A host is named by its origin: the scheme, host and port.
#[derive(Default)]
pub(super) struct Lookups {
    names: HashMap<String, Name>,
    queue: VecDeque<NameLookup>,
    /// The running DNS look-ups that count toward the concurrency limit, oldest first.
    slots: VecDeque<Slot>,
    next_release: Option<Instant>,
}

impl Lookups {
    /// Returns whether a request for `target` can start without a look-up.
    pub(super) fn is_resolved(&self, now: Instant, origin: &str, target: &Target) -> bool {
        match self.names.get(origin) {
            Some(Name::Resolved(at)) => now < *at + RESOLVED_TIME,
            // A URL with an IP address needs no look-up.
            _ => target.url.domain().is_none(),
        }
    }

    /// Returns the error with which all URLs of `origin` fail, if the DNS look-up of its host has
    /// failed and is no longer retried.
    pub(super) fn refusal(&self, origin: &str) -> Option<WebError> {
        match self.names.get(origin)? {
            Name::Failed(_, error) => Some(error.clone()),
            Name::Pending | Name::Resolved(_) => None,
        }
    }

    /// Queues a look-up for the host of `target`, unless a look-up is already pending.
    pub(super) fn request(&mut self, now: Instant, target: Target) {
        let origin = target.origin();
        let earlier = self.names.insert(origin.clone(), Name::Pending);
        let lookup =
            NameLookup { target, origin, failures: 0, not_before: now, outage_until: None };
        match earlier {
            Some(Name::Pending) => {}
            // A host that is in use must not wait behind thousands of new names.
            Some(Name::Resolved(_)) => self
                .queue
                .push_front(NameLookup { outage_until: Some(now + BACKOFF_TIME), ..lookup }),
            Some(Name::Failed(..)) | None => self.queue.push_back(lookup),
        }
    }

    /// Takes the next DNS look-up that is due from the queue, if the concurrency limit allows. The
    /// caller must perform the look-up, and pass it to [`Lookups::finish`].
    pub(super) fn start(&mut self, now: Instant) -> Option<NameLookup> {
        if self.slots.len() == SLOTS && !self.release_oldest_slot(now) {
            return None;
        }
        let position = self.queue.iter().position(|lookup| lookup.not_before <= now)?;
        let lookup = self.queue.remove(position)?;
        self.slots.push_back(Slot { origin: lookup.origin.clone(), taken: now });
        Some(lookup)
    }

    /// Stops counting the oldest DNS look-up toward the concurrency limit, if it is slow and the
    /// rate limit on such releases allows it. Returns whether a slot was freed.
    fn release_oldest_slot(&mut self, now: Instant) -> bool {
        let due = self.next_release.unwrap_or(now);
        if now < due || now < self.slots[0].taken + SLOT_TIME_MIN {
            return false;
        }
        self.slots.pop_front();
        // A call that comes a little late does not lower the rate.
        self.next_release = Some(now.max(due + RELEASE_INTERVAL));
        true
    }

    /// Frees the slot of a look-up that has ended with this `result`.
    fn free_slot(&mut self, now: Instant, lookup: &NameLookup, result: &Result<(), WebError>) {
        let position = self.slots.iter().position(|slot| slot.origin == lookup.origin);
        let slot = position.and_then(|position| self.slots.remove(position));
        let is_prompt = slot.is_some_and(|slot| now < slot.taken + SLOT_TIME_MIN);
        let is_answer = matches!(result, Ok(()) | Err(WebError::UnknownHost));
        if is_answer && (!is_prompt || lookup.failures > 0) {
            let due = self.next_release.unwrap_or(now).max(now);
            self.next_release = Some((due + LATE_ANSWER_PAUSE).min(now + PAUSE_MAX));
        }
    }

    /// Records the `result` of a look-up. Returns whether it is final, and not retried.
    pub(super) fn finish(
        &mut self,
        now: Instant,
        mut lookup: NameLookup,
        result: Result<(), WebError>,
    ) -> bool {
        self.free_slot(now, &lookup, &result);
        let Err(error) = result else {
            self.names.insert(lookup.origin, Name::Resolved(now));
            return true;
        };
        // A lack of threads is no fault of the name.
        let is_overloaded = error == WebError::Overloaded;
        lookup.failures += u32::from(!is_overloaded);
        let is_outage = lookup.outage_until.is_some_and(|until| now < until);
        if is_overloaded || is_outage || error.is_transient() && lookup.failures < ATTEMPTS {
            self.queue.push_back(NameLookup { not_before: now + RETRY_DELAY, ..lookup });
            return false;
        }
        self.names.insert(lookup.origin, Name::Failed(now, error));
        true
    }

    /// Forgets old results, and drops the queued look-ups that no URL waits for.
    pub(super) fn prune(&mut self, now: Instant, is_awaited: impl Fn(&str) -> bool) {
        self.queue.retain(|lookup| {
            let stays = is_awaited(&lookup.origin);
            if !stays {
                self.names.remove(&lookup.origin);
            }
            stays
        });
        self.names.retain(|_, name| match name {
            Name::Pending => true,
            Name::Resolved(at) | Name::Failed(at, _) => now < *at + GIVEN_UP_TIME,
        });
    }

    /// Lets the names that were given up be looked up again.
    pub(super) fn forget_failures(&mut self) {
        self.names.retain(|_, name| !matches!(name, Name::Failed(..)));
    }
}
