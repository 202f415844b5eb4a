//! The network model: partitions, loss, duplication and delay, drawn from a dedicated random
//! stream.
//!
//! `connections` builds TCP on top of it, where loss only adds delay. `host` sends the datagrams.

use std::time::Duration;

use dlc_protocol::types::{Rng, Time};

/// Microseconds per byte on a slow link.
pub const SLOW_MICROS: u64 = 8;

/// Index of a machine in `Sim::hosts`.
pub type HostId = usize;

/// Packet behaviour on unblocked links. Probabilities are in percent.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    pub loss: u64,
    pub duplication: u64,
    /// Probability that a datagram is delayed further, by up to `extra_delay_max`.
    pub lateness: u64,
    pub late: Duration,
    /// Minimum and maximum base delay.
    pub delay: (Duration, Duration),
}

pub struct Network {
    random: Rng,
    hosts: usize,
    /// `blocked[from * host_count + to]`: all packets are dropped.
    blocked: Vec<bool>,
    /// Indexed like `blocked`: a firewall drops new TCP connections. Established connections and
    /// datagrams are unaffected.
    filtered: Vec<bool>,
    /// Per host: whether it is behind a 1 Mbit/s link with 100 ms latency.
    pub slow: Vec<bool>,
    /// When the last slow link recovers.
    pub slow_until: Time,
    pub conditions: Conditions,
    /// The conditions in the absence of faults.
    pub usual: Conditions,
}

impl Network {
    /// A network with all links open.
    pub fn new(hosts: usize, mut random: Rng) -> Network {
        let low = Duration::from_micros(20 + random.below(300));
        let high = low + Duration::from_micros(50 + random.below(3000));
        let usual = Conditions {
            loss: random.below(2),
            duplication: random.below(3),
            lateness: random.below(4),
            late: Duration::from_millis(1 + random.below(30)),
            delay: (low, high),
        };
        Network {
            random,
            hosts,
            blocked: vec![false; hosts * hosts],
            filtered: vec![false; hosts * hosts],
            slow: vec![false; hosts],
            slow_until: Time(0),
            conditions: usual,
            usual,
        }
    }

    pub fn is_open(&self, from: HostId, to: HostId) -> bool {
        !self.blocked[from * self.hosts + to]
    }

    pub fn is_open_both_ways(&self, a: HostId, b: HostId) -> bool {
        self.is_open(a, b) && self.is_open(b, a)
    }

    /// Whether `from` can open a TCP connection to `to`.
    pub fn connects(&self, from: HostId, to: HostId) -> bool {
        self.is_open_both_ways(from, to) && !self.filtered[from * self.hosts + to]
    }

    /// Sets whether new TCP connections are dropped in one direction.
    pub fn set_filtered(&mut self, from: HostId, to: HostId, filtered: bool) {
        if from != to {
            self.filtered[from * self.hosts + to] = filtered;
        }
    }

    /// Blocks or unblocks a link in one direction.
    pub fn set_blocked(&mut self, from: HostId, to: HostId, blocked: bool) {
        if from != to {
            self.blocked[from * self.hosts + to] = blocked;
        }
    }

    /// Opens all links and restores the baseline conditions.
    pub fn heal(&mut self) {
        self.blocked.fill(false);
        self.filtered.fill(false);
        self.slow.fill(false);
        self.conditions = self.usual;
    }

    pub fn is_whole(&self) -> bool {
        !self.blocked.contains(&true) && !self.filtered.contains(&true)
    }

    fn delay(&mut self) -> Duration {
        let (low, high) = self.conditions.delay;
        self.random.span(low, high)
    }

    /// Samples the one-way delay of a TCP segment, including retransmissions.
    pub fn segment_delay(&mut self) -> Duration {
        let mut delay = self.delay();
        let mut wait = Duration::from_millis(200);
        while self.random.chance(self.conditions.loss) && wait < Duration::from_secs(2) {
            delay += wait;
            wait *= 2;
        }
        delay
    }

    /// Samples the delays of a datagram's deliveries: none if it is lost, two if it is duplicated.
    pub fn datagram_delays(&mut self) -> [Option<Duration>; 2] {
        if self.random.chance(self.conditions.loss) {
            return [None, None];
        }
        let first = Some(self.datagram_delay());
        let again = self.random.chance(self.conditions.duplication);
        [first, again.then(|| self.datagram_delay())]
    }

    fn datagram_delay(&mut self) -> Duration {
        let mut delay = self.delay();
        if self.random.chance(self.conditions.lateness) {
            delay += self.random.span(Duration::ZERO, self.conditions.late);
        }
        delay
    }

    /// Extra time to transfer `bytes` if either host is behind a slow link.
    pub fn slow_time(&self, a: HostId, b: HostId, bytes: u64) -> Duration {
        let is_slow = a != b && (self.slow[a] || self.slow[b]);
        Duration::from_micros(100_000 + SLOW_MICROS * bytes) * is_slow.into()
    }

    /// Samples the time to transfer `bytes` at 100 MB/s.
    pub fn transfer(&mut self, bytes: u64) -> Duration {
        self.segment_delay() + Duration::from_nanos(bytes * 10)
    }
}
