//! Timeouts and limits of the membership protocol. They must be the same on all members.
//!
//! Compile-time assertions at the end check the relations that two guarantees depend on: all live
//! members learn of a silent machine within 5 s, and neither 30 % packet loss nor a pause of 1 s
//! removes a live member.

use std::time::Duration;

use dlc_messages::timeouts::DETECTION_MAX;
use dlc_types::SUCCESSORS;

use crate::introducer::{BOOTSTRAP_TIMEOUT, SILENCE_TIMEOUT, STARTUP_WAIT};

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Interval at which a member pings each of its successors. Lengthening it reduces traffic and
/// delays detection by the same amount.
pub(crate) const PROBE_PERIOD: Duration = millis(1000);
/// Interval between retries of an unacknowledged ping.
pub(crate) const RETRY_INTERVAL: Duration = millis(100);
/// Time without an ack after which the pinging member also requests indirect probes. Must be well
/// above the round-trip time.
pub(crate) const ACK_TIMEOUT: Duration = millis(300);
/// Time from the first unacknowledged ping until the target is declared suspect. Long enough that a
/// process which pauses for 1 s is not suspected, even if the pings just before the pause were
/// lost.
pub(crate) const PROBE_WINDOW: Duration = millis(1750);
/// Interval between TCP probes of a silent target, and the delay before the first one.
pub(crate) const CONNECT_INTERVAL: Duration = millis(600);
/// Extra time for a probe during which this node received nothing from anyone, because this node
/// itself may be the faulty member.
pub(crate) const ISOLATION_GRACE: Duration = millis(300);
/// Time added to the probe window for each point of the local health score. The score rises with
/// each pause of this process and each probe during which it received nothing (Lifeguard, section
/// 3.1).
pub(crate) const LOCAL_HEALTH_STEP: Duration = millis(100);
/// Maximum of Lifeguard's local health score. A higher score makes this node wait longer for acks.
pub(crate) const LOCAL_HEALTH_MAX: u32 = 3;
/// Time after which a suspect is removed unless it refutes the suspicion. It is removed immediately
/// if a second member suspects it.
pub(crate) const SUSPICION_TIMEOUT: Duration = millis(1500);
/// Time after which a suspect is removed if no third member is left to confirm the suspicion, or if
/// the suspect's host refuses connections.
pub(crate) const SUSPICION_TIMEOUT_SHORT: Duration = millis(300);
/// Number of other members that are asked to ping the target in each round of indirect probes.
pub(crate) const HELPERS: usize = 3;
/// Number of a target's nearest predecessors that may be asked to probe it indirectly. Some of them
/// remain even if the target and the three members that ping it fail together.
pub(crate) const HELPER_CANDIDATES: usize = 2 * SUCCESSORS;
/// A timer that fires later than this indicates that the process was paused. Acks missed during the
/// pause are not evidence against other members.
pub(crate) const PAUSE_TOLERANCE: Duration = millis(300);
/// How long the member lists of two nodes may differ before they perform a full state sync.
pub(crate) const SYNC_AFTER: Duration = millis(2000);
/// Interval at which a member pings one removed member, to heal partitions. Five times as long once
/// the latest removal is more than a minute old.
pub(crate) const RECONNECT_PERIOD: Duration = millis(1000);
/// Interval at which a member announces itself to each introducer.
pub(crate) const ANNOUNCE_PERIOD: Duration = millis(1000);
/// Backoff after the first unsuccessful round of join requests. Doubles with each round.
pub(crate) const JOIN_BACKOFF: Duration = millis(100);
/// Maximum backoff between rounds of join requests.
pub(crate) const JOIN_BACKOFF_MAX: Duration = millis(1000);
/// A node that reaches no member of its cluster starts alone after a random time between this and
/// twice this. That lets other machines boot after a power outage. If the node's data directory is
/// a copy, it also gives the node with the original directory time to respond.
pub(crate) const START_ALONE_AFTER: Duration = millis(2000);
/// Maximum number of former members not seen since startup that are saved for the next start.
pub(crate) const FORMER_MEMBERS_SAVED_MAX: usize = 10;
/// Number of former members that a joining node contacts in each round.
pub(crate) const FORMER_MEMBERS_PER_ROUND: usize = 5;
/// Number of other members that try to connect to a joining node if the first one cannot.
pub(crate) const REFERRALS_MAX: usize = 2;
/// Interval at which a joining node polls a member that is checking whether the node is reachable,
/// or whether its name is still in use.
pub(crate) const CHECK_INTERVAL: Duration = millis(100);
/// How long a member remembers whether it could connect to a joining node, so that repeated join
/// requests are cheap.
pub(crate) const CHECK_LIFETIME: Duration = millis(5000);
/// Maximum number of concurrent reachability checks. Further joining nodes must retry.
pub(crate) const CHECKS_MAX: usize = 64;
/// Timeout of a membership request over TCP, including its reply.
pub const EXCHANGE_TIMEOUT: Duration = millis(3000);
/// Number of times that a leaving member announces its departure.
pub(crate) const LEAVE_ROUNDS: u32 = 3;
/// Interval between a leaving member's announcements of its departure.
pub(crate) const LEAVE_INTERVAL: Duration = millis(100);
/// Maximum number of tombstones (records of removed members). The oldest is dropped first.
pub(crate) const TOMBSTONES_MAX: usize = 1000;
/// How long a tombstone is retained.
pub(crate) const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of live members. Updates about further ones are dropped and counted.
pub(crate) const MEMBERS_MAX: usize = 4096;
/// Maximum number of concurrent indirect probes. Further requests are dropped and counted.
pub(crate) const INDIRECT_PROBES_MAX: usize = 32;
/// Maximum number of events buffered for `Membership::take_events`. The oldest is dropped first.
pub(crate) const EVENTS_MAX: usize = 1000;
/// Number of pings and acks on which a member piggybacks each update: enough to reach each of its
/// six ring neighbours twice.
pub(crate) const PIGGYBACK_MAX: u32 = 4 * SUCCESSORS as u32;
/// Time after which an update leaves the gossip queue, however rarely it was piggybacked.
pub(crate) const PIGGYBACK_LIFETIME: Duration = millis(10_000);

const _: () = {
    let detection = PROBE_PERIOD.as_millis()
        + PROBE_WINDOW.as_millis()
        + LOCAL_HEALTH_STEP.as_millis() * LOCAL_HEALTH_MAX as u128
        + ISOLATION_GRACE.as_millis()
        + SUSPICION_TIMEOUT.as_millis();
    assert!(detection <= DETECTION_MAX.as_millis());
    assert!(SUSPICION_TIMEOUT_SHORT.as_millis() <= SUSPICION_TIMEOUT.as_millis());
    assert!(RETRY_INTERVAL.as_millis() < ACK_TIMEOUT.as_millis());
    assert!(ACK_TIMEOUT.as_millis() < PROBE_WINDOW.as_millis());
    // Otherwise a node could act on an expired permission to bootstrap a cluster.
    assert!(EXCHANGE_TIMEOUT.as_millis() < BOOTSTRAP_TIMEOUT.as_millis());
    // An introducer hears from a live member before it begins a cluster, or forgets that member.
    assert!(2 * ANNOUNCE_PERIOD.as_millis() < STARTUP_WAIT.as_millis());
    assert!(3 * ANNOUNCE_PERIOD.as_millis() < SILENCE_TIMEOUT.as_millis());
};
