//! A fixed-window rate limiter for work that an attacker can cause.
//!
//! An *event* is a reply to a handshake, or to a datagram that cannot be decrypted.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use dlc_types::Time;

const WINDOW: Duration = Duration::from_secs(1);
/// Maximum replies per second. This many key exchanges take roughly a tenth of a core.
pub(super) const TOTAL_MAX: usize = 1000;
/// Maximum replies per second for one IP address, so that a host cannot starve the others by using
/// many ports. It is large because one host may run many nodes.
pub(super) const PER_HOST_MAX: usize = 250;
/// Maximum replies per second for one port, so that it cannot starve the others on its host.
pub(super) const PER_ADDRESS_MAX: usize = 10;

/// Limits the replies per second: in total, per IP address, and per IP address and port.
#[derive(Default)]
pub(super) struct RateLimiter {
    window_start: Time,
    total: usize,
    /// The events in this window by IP address, with at most [`TOTAL_MAX`] entries.
    per_host: BTreeMap<IpAddr, usize>,
    /// The events in this window by IP address and port, with at most [`TOTAL_MAX`] entries.
    per_address: BTreeMap<SocketAddr, usize>,
}

impl RateLimiter {
    /// Returns whether a reply to `addr` is within all limits, and counts it if so.
    pub(super) fn allow(&mut self, now: Time, addr: SocketAddr) -> bool {
        if now.since(self.window_start) >= WINDOW {
            *self = RateLimiter { window_start: now, ..RateLimiter::default() };
        }
        if self.total == TOTAL_MAX
            || self.per_host.get(&addr.ip()) == Some(&PER_HOST_MAX)
            || self.per_address.get(&addr) == Some(&PER_ADDRESS_MAX)
        {
            return false;
        }
        self.total += 1;
        *self.per_host.entry(addr.ip()).or_default() += 1;
        *self.per_address.entry(addr).or_default() += 1;
        true
    }
}
