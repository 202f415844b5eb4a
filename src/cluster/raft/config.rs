//! Raft timeouts and limits. They must be the same on all servers of a cluster.

use std::time::Duration;

pub(crate) use dlc_messages::timeouts::ELECTION_TIMEOUT_MAX;

/// Interval between the leader's heartbeats. Heartbeats also trigger retransmission.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between the heartbeats for observers (servers that only read the log), of which a
/// cluster may have hundreds.
pub(super) const OBSERVER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// Lower bound of the randomized election timeout. A follower that has heard from its leader within
/// this time refuses all votes (leader stickiness).
pub(super) const ELECTION_TIMEOUT_MIN: Duration = Duration::from_millis(600);
/// Delay between the voters' staggered elections after the failure detector reports the leader as
/// failed. Usually long enough for one vote, including its disk write.
pub(super) const ELECTION_STAGGER: Duration = Duration::from_millis(50);
/// A disk that completes no write for this long is considered stalled: its server steps down as
/// leader, and clients do not wait for its replica. Long enough for slow disks to participate.
pub const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(4);

// A single lost heartbeat must not trigger an election.
const _: () = assert!(HEARTBEAT_INTERVAL.as_millis() * 3 <= ELECTION_TIMEOUT_MIN.as_millis());
// A single lost heartbeat must not make an observer forget the leader.
const _: () =
    assert!(OBSERVER_HEARTBEAT_INTERVAL.as_millis() * 3 <= ELECTION_TIMEOUT_MIN.as_millis());
// Without randomization, two candidates could split the vote indefinitely.
const _: () = assert!(ELECTION_TIMEOUT_MIN.as_millis() < ELECTION_TIMEOUT_MAX.as_millis());

/// Tunable limits of a Raft server. Tests lower them to reach edge cases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Maximum total size of the entries in one append, in bytes. A larger entry is sent alone.
    pub entries_bytes_max: usize,
    /// Maximum number of unacknowledged appends per peer.
    pub in_flight_max: usize,
    /// Maximum number of outstanding disk writes. Further changes are batched into the next one.
    pub writes_max: usize,
    /// Maximum number of entries by which a server may lag and still be promoted to voter.
    pub promotion_lag_max: u64,
    /// Bytes of entries retained in memory after compaction, so that a slightly lagging server can
    /// catch up without a snapshot.
    pub retained_bytes: usize,
    /// Maximum size of a snapshot chunk, in bytes.
    pub chunk_bytes: usize,
    /// Time after which an unacknowledged snapshot chunk is retransmitted.
    pub chunk_timeout: Duration,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            entries_bytes_max: 1 << 20,
            in_flight_max: 16,
            writes_max: 2,
            promotion_lag_max: 64,
            retained_bytes: 4 << 20,
            chunk_bytes: 256 << 10,
            chunk_timeout: Duration::from_secs(2),
        }
    }
}
