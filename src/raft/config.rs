//! The timeouts and limits of the replicated log. All servers of a cluster use the same.

use std::time::Duration;

/// Time between two heartbeats of the leader. Lost messages are repeated with the next heartbeat.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(100);
/// A follower that hears no leader waits for a random time between this minimum and the maximum
/// below, and then starts an election. Until the minimum has passed it votes for nobody.
pub(super) const ELECTION_TIMEOUT_MIN: Duration = Duration::from_millis(600);
/// A leader gives up if no majority has replied for this long.
pub(super) const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(1200);
/// When the failure detector reports the leader as failed, the voters start their elections one
/// after the other, this far apart. A vote and its write usually fit into it.
pub(super) const SUCCESSION_STEP: Duration = Duration::from_millis(50);
/// A disk that finishes no write for this long counts as failing: its server gives up
/// leadership, and clients do not wait for its copy. Long enough for slow disks to take part.
pub(super) const DISK_PATIENCE: Duration = Duration::from_secs(4);

// Otherwise one lost message would start an election.
const _: () = assert!(HEARTBEAT.as_millis() * 3 <= ELECTION_TIMEOUT_MIN.as_millis());
// Without a random wait, two candidates could split the votes again and again.
const _: () = assert!(ELECTION_TIMEOUT_MIN.as_millis() < ELECTION_TIMEOUT_MAX.as_millis());

/// The limits that depend on the use. Tests set low ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Maximum number of bytes of entries in one append. A larger entry is sent alone.
    pub entries_bytes_max: usize,
    /// Maximum number of appends to one server without a reply.
    pub in_flight_max: usize,
    /// Maximum number of writes that the driver has at a time. Later changes share the next write.
    pub writes_max: usize,
    /// A server that lacks more entries than this cannot become a voter.
    pub caught_up_entries: u64,
    /// Bytes of entries that stay in memory after a snapshot, so that a server that lags a little
    /// does not need the whole snapshot.
    pub retained_bytes: usize,
    /// Bytes of a snapshot in one message.
    pub part_bytes: usize,
    /// A part of a snapshot is sent again if there is no reply for this long.
    pub part_timeout: Duration,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            entries_bytes_max: 1 << 20,
            in_flight_max: 16,
            writes_max: 2,
            caught_up_entries: 64,
            retained_bytes: 4 << 20,
            part_bytes: 256 << 10,
            part_timeout: Duration::from_secs(2),
        }
    }
}
