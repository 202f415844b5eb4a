//! The network model: partitions, loss, duplication and delay, drawn from a dedicated random
//! stream.
//!
//! `connections` builds TCP on top of it, where loss only adds delay. `host` sends the datagrams.

use std::time::Duration;

use dlc_types::{Rng, Time};

/// Microseconds per byte on a slow link.
pub const SLOW_LINK_MICROS_PER_BYTE: u64 = 8;

/// Index of a machine in `Sim::hosts`.
pub type HostId = usize;

/// Packet behaviour on unblocked links. Probabilities are in percent.
#[derive(Clone, Copy, Debug)]
pub struct LinkConditions {
    pub loss: u64,
    pub duplication: u64,
    /// Probability that a datagram is delayed further, by up to `extra_delay_max`.
    pub extra_delay_percent: u64,
    pub extra_delay_max: Duration,
    /// Minimum and maximum base delay.
    pub delay: (Duration, Duration),
}

pub struct Network {
    rng: Rng,
    host_count: usize,
    /// Whether each link drops all packets, indexed by `from * host_count + to`.
    blocked: Vec<bool>,
    /// Whether a firewall drops new TCP connections on each link, indexed by
    /// `from * host_count + to`. Established connections and datagrams are unaffected.
    filtered: Vec<bool>,
    /// Per host: whether it is behind a 1 Mbit/s link with 100 ms latency.
    pub slow: Vec<bool>,
    /// When the last slow link recovers.
    pub slow_until: Time,
    pub conditions: LinkConditions,
    /// The conditions in the absence of faults.
    pub baseline: LinkConditions,
}

impl Network {
    /// A network with all links open.
    pub fn new(host_count: usize, mut rng: Rng) -> Network {
        let low = Duration::from_micros(20 + rng.below(300));
        let high = low + Duration::from_micros(50 + rng.below(3000));
        let baseline = LinkConditions {
            loss: rng.below(2),
            duplication: rng.below(3),
            extra_delay_percent: rng.below(4),
            extra_delay_max: Duration::from_millis(1 + rng.below(30)),
            delay: (low, high),
        };
        Network {
            rng,
            host_count,
            blocked: vec![false; host_count * host_count],
            filtered: vec![false; host_count * host_count],
            slow: vec![false; host_count],
            slow_until: Time(0),
            conditions: baseline,
            baseline,
        }
    }

    pub fn is_open(&self, from: HostId, to: HostId) -> bool {
        !self.blocked[from * self.host_count + to]
    }

    pub fn is_open_both_ways(&self, a: HostId, b: HostId) -> bool {
        self.is_open(a, b) && self.is_open(b, a)
    }

    /// Whether `from` can open a TCP connection to `to`.
    pub fn can_connect(&self, from: HostId, to: HostId) -> bool {
        self.is_open_both_ways(from, to) && !self.filtered[from * self.host_count + to]
    }

    /// Sets whether new TCP connections are dropped in one direction.
    pub fn set_filtered(&mut self, from: HostId, to: HostId, filtered: bool) {
        if from != to {
            self.filtered[from * self.host_count + to] = filtered;
        }
    }

    /// Blocks or unblocks a link in one direction.
    pub fn set_blocked(&mut self, from: HostId, to: HostId, blocked: bool) {
        if from != to {
            self.blocked[from * self.host_count + to] = blocked;
        }
    }

    /// Opens all links and restores the baseline conditions.
    pub fn heal(&mut self) {
        self.blocked.fill(false);
        self.filtered.fill(false);
        self.slow.fill(false);
        self.conditions = self.baseline;
    }

    pub fn is_fully_connected(&self) -> bool {
        !self.blocked.contains(&true) && !self.filtered.contains(&true)
    }

    fn delay(&mut self) -> Duration {
        let (low, high) = self.conditions.delay;
        self.rng.duration_between(low, high)
    }

    /// Samples the one-way delay of a TCP segment, including retransmissions.
    pub fn segment_delay(&mut self) -> Duration {
        let mut delay = self.delay();
        let mut backoff = Duration::from_millis(200);
        while self.rng.chance(self.conditions.loss) && backoff < Duration::from_secs(2) {
            delay += backoff;
            backoff *= 2;
        }
        delay
    }

    /// Samples the delays of a datagram's deliveries: none if it is lost, two if it is duplicated.
    pub fn datagram_delays(&mut self) -> [Option<Duration>; 2] {
        if self.rng.chance(self.conditions.loss) {
            return [None, None];
        }
        let first = Some(self.datagram_delay());
        let is_duplicated = self.rng.chance(self.conditions.duplication);
        [first, is_duplicated.then(|| self.datagram_delay())]
    }

    fn datagram_delay(&mut self) -> Duration {
        let mut delay = self.delay();
        if self.rng.chance(self.conditions.extra_delay_percent) {
            delay += self.rng.duration_between(Duration::ZERO, self.conditions.extra_delay_max);
        }
        delay
    }

    /// Extra time to transfer `bytes` if either host is behind a slow link.
    pub fn slow_link_delay(&self, a: HostId, b: HostId, bytes: u64) -> Duration {
        let is_slow = a != b && (self.slow[a] || self.slow[b]);
        Duration::from_micros(100_000 + SLOW_LINK_MICROS_PER_BYTE * bytes) * is_slow.into()
    }

    /// Samples the time to transfer `bytes` at 100 MB/s.
    pub fn transfer_time(&mut self, bytes: u64) -> Duration {
        self.segment_delay() + Duration::from_nanos(bytes * 10)
    }
}
