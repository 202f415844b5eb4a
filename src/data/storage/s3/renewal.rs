//! Caches the temporary credentials of an AWS IAM role, and renews them before they expire.
//!
//! After each attempt, the next one is due when half of the remaining lifetime has passed. One
//! thread makes it, while the others go on with the current credentials.

use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rusty_s3::Credentials;

use super::roles::{Role, RoleError, Session};

/// The least time between two attempts.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// How long requests are unsigned before the instance metadata service is asked again.
const ANONYMOUS_TTL: Duration = Duration::from_secs(60);
/// Threads wait for a running renewal if their credentials expire sooner than this.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);

/// The result of asking for credentials. `Ok(None)` means that this machine has no role, and that
/// requests are unsigned.
type Outcome = Result<Option<Credentials>, RoleError>;

/// The credentials of the role that was used last.
#[derive(Default)]
pub(super) struct SessionCache {
    /// The latest attempt to get credentials. This lock is never held during an attempt.
    latest: Mutex<Option<Attempt>>,
    /// Held during an attempt, so that only one thread renews the credentials.
    renewing: Mutex<()>,
}

#[derive(Clone)]
struct Attempt {
    role: Role,
    /// The newest credentials, which may come from an earlier attempt.
    session: Option<Session>,
    error: Option<RoleError>,
    ended_at: SystemTime,
}

impl SessionCache {
    /// Returns the credentials of `role`, and calls `assume` if a renewal is due. `clock` is the
    /// wall clock, which also runs while the machine is suspended.
    pub(super) fn credentials(
        &self,
        role: &Role,
        clock: impl Fn() -> SystemTime,
        assume: impl FnOnce() -> Result<Session, RoleError>,
    ) -> Outcome {
        let latest = || self.latest.lock().clone().filter(|attempt| attempt.role == *role);
        let _renewing = match latest() {
            Some(attempt) if !attempt.is_due(clock()) => return attempt.outcome(clock()),
            Some(attempt) if attempt.is_usable(clock() + EXPIRY_MARGIN) => {
                let Some(guard) = self.renewing.try_lock() else { return attempt.outcome(clock()) };
                guard
            }
            _ => self.renewing.lock(),
        };
        // Another thread may have made an attempt in the meantime.
        let previous = match latest() {
            Some(attempt) if !attempt.is_due(clock()) => return attempt.outcome(clock()),
            attempt => attempt.and_then(|attempt| attempt.session),
        };
        let (session, error) = match assume() {
            Ok(session) => (Some(session), None),
            Err(error) => (previous, Some(error)),
        };
        match (&session, &error) {
            (Some(_), Some(error)) => {
                log::warn!("cannot renew the AWS credentials: {role} {error}")
            }
            (None, Some(error)) => log::debug!("no AWS credentials: {role} {error}"),
            (_, None) => log::debug!("got AWS credentials from {role}"),
        }
        let attempt = Attempt { role: role.clone(), session, error, ended_at: clock() };
        self.latest.lock().insert(attempt).outcome(clock())
    }
}

impl Attempt {
    /// Returns whether requests are unsigned, because the machine has no instance role. A machine
    /// that has had a role never falls back to unsigned requests.
    fn is_anonymous(&self) -> bool {
        self.session.is_none() && matches!(self.error, Some(RoleError::NoInstanceRole(_)))
    }

    /// Returns how long the credentials remain valid after `now`, or zero if there are none.
    fn lifetime(&self, now: SystemTime) -> Duration {
        let Some(session) = &self.session else { return Duration::ZERO };
        session.expires_at.map_or(Duration::MAX, |end| end.duration_since(now).unwrap_or_default())
    }

    fn is_usable(&self, at: SystemTime) -> bool {
        self.is_anonymous() || !self.lifetime(at).is_zero()
    }

    /// Returns whether it is time for the next attempt to get credentials.
    fn is_due(&self, now: SystemTime) -> bool {
        let pause =
            if self.is_anonymous() { ANONYMOUS_TTL } else { self.lifetime(self.ended_at) / 2 };
        // The clock may have been set back.
        now.duration_since(self.ended_at).map_or(true, |age| age >= pause.max(PAUSE_MIN))
    }

    /// Returns the credentials. If this renewal has failed, returns the previous credentials while
    /// they are usable, and otherwise the error. New credentials are used even if this node's clock
    /// says that they have expired.
    fn outcome(&self, now: SystemTime) -> Outcome {
        match &self.error {
            Some(error) if !self.is_usable(now) => Err(error.clone()),
            _ => Ok(self.session.as_ref().map(|session| session.credentials.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn session(key: &str, expires_at: u64) -> Result<Session, RoleError> {
        Ok(Session { credentials: Credentials::new(key, "s"), expires_at: Some(time(expires_at)) })
    }

    fn absent() -> Result<Session, RoleError> {
        Err(RoleError::NoInstanceRole(RoleError::Malformed.into()))
    }

    fn not_due() -> Result<Session, RoleError> {
        panic!("no attempt is due")
    }

    /// Returns the access key at the time `now`.
    fn key(
        cache: &SessionCache,
        now: u64,
        assume: impl FnOnce() -> Result<Session, RoleError>,
    ) -> String {
        let role = Role::Instance("http://unused".parse().unwrap());
        match cache.credentials(&role, || time(now), assume) {
            Ok(Some(credentials)) => credentials.key().into(),
            Ok(None) => "unsigned".into(),
            Err(_) => "error".into(),
        }
    }

    #[test]
    fn one_thread_renews_early_while_the_others_go_on() {
        let cache = SessionCache::default();
        assert_eq!(key(&cache, 0, || session("A", 3600)), "A");
        assert_eq!(key(&cache, 1799, not_due), "A");
        let renew = || {
            assert_eq!(key(&cache, 1800, not_due), "A");
            session("B", 5400)
        };
        assert_eq!(key(&cache, 1800, renew), "B");
    }

    #[test]
    fn credentials_outlast_failed_renewals_until_they_expire() {
        let cache = SessionCache::default();
        assert_eq!(key(&cache, 0, || session("A", 3600)), "A");
        assert_eq!(key(&cache, 3000, absent), "A");
        assert_eq!(key(&cache, 3299, not_due), "A");
        assert_eq!(key(&cache, 3600, absent), "error");
        assert_eq!(key(&cache, 3600, not_due), "error");
        assert_eq!(key(&cache, 3601, || session("B", 7200)), "B");
    }

    #[test]
    fn the_lack_of_an_instance_role_is_remembered_for_a_while() {
        let cache = SessionCache::default();
        assert_eq!(key(&cache, 0, absent), "unsigned");
        assert_eq!(key(&cache, 59, not_due), "unsigned");
        assert_eq!(key(&cache, 60, || session("A", 3600)), "A");
    }
}
