//! Timeouts and bounds of a member. All members of a cluster use the same.
//!
//! The assertions at the end check the relations that the promises P1 and P2 depend on. What happens when a timeout or
//! a bound is reached is decided where it is used.

use std::time::Duration;

use dlc_protocol::types::SUCCESSORS;

use crate::introducer::FORMING_TIMEOUT;

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// How often a member pings each of its successors. A longer period means less traffic, and
/// detection that is later by the same time.
pub const PROBE_PERIOD: Duration = millis(1000);
/// An unanswered ping is repeated after this time.
pub const RETRY_INTERVAL: Duration = millis(100);
/// After this time without an answer, the monitor also asks helpers to probe the target. It must be
/// well above the round-trip time.
pub const ACK_TIMEOUT: Duration = millis(300);
/// Time from the first unanswered ping to the accusation. It is long enough that a process that
/// pauses for 1 s is not even suspected if the pings before the pause were lost.
pub const PROBE_WINDOW: Duration = millis(1750);
/// A monitor tries to reach a silent target over TCP after this time, and again each time it has
/// passed.
pub const CONNECT_INTERVAL: Duration = millis(600);
/// A monitor that received nothing from anyone during a probe may itself be the faulty one. It
/// continues to probe for this long before it accuses.
pub const SELF_DOUBT_SPAN: Duration = millis(300);
/// Each point of the health score lengthens the probe window by this much. The score rises with each
/// pause of this process and each probe during which it received nothing (Lifeguard, section 3.1).
pub const HEALTH_STEP: Duration = millis(100);
/// Upper bound of the health score.
pub const HEALTH_MAX: u32 = 3;
/// A suspected member is removed after this time, unless it refutes the suspicion. A second accuser
/// removes it at once.
pub const SUSPICION_TIMEOUT: Duration = millis(1500);
/// Replaces `SUSPICION_TIMEOUT` if no third member is left that could agree, or if the suspect's
/// host reported that the process is gone.
pub const SUSPICION_TIMEOUT_SHORT: Duration = millis(300);
/// How many helpers are asked in each round of indirect probes.
pub const HELPERS: usize = 3;
/// Helpers are chosen among this many nearest predecessors of the target: twice the number of
/// monitors, so that helpers remain if a member and its three monitors die at once.
pub const HELPER_CANDIDATES: usize = 2 * SUCCESSORS;
/// If a timer fires later than this, the process was paused. What it did not receive in that time is
/// no evidence against others.
pub const PAUSE_TOLERANCE: Duration = millis(300);
/// Two members whose views differ for this long exchange everything they believe.
pub const SYNC_AFTER: Duration = millis(2000);
/// How often a member pings one of the removed members, so that the parts of a partitioned cluster
/// find each other. Five times as long once the newest removal is older than a minute.
pub const RECONNECT_PERIOD: Duration = millis(1000);
/// How often a member announces itself to each introducer.
pub const ANNOUNCE_PERIOD: Duration = millis(1000);
/// Wait after the first unsuccessful round of join requests. Doubles with each round.
pub const JOIN_BACKOFF: Duration = millis(100);
/// Upper bound of that wait.
pub const JOIN_BACKOFF_MAX: Duration = millis(1000);
/// A node that belongs to a cluster and finds nobody of it becomes a member alone after this time, or up to twice as
/// long. By then, other machines have started after a power cut, and the original of a copied data directory answers.
pub const ALONE_AFTER: Duration = millis(2000);
/// How many addresses of members that were not found since the start are remembered for the next one.
pub const FORMER_MEMBERS_KEPT: usize = 10;
/// How many former members a joining node asks in each round.
pub const FORMER_MEMBERS_ASKED: usize = 5;
/// If a member cannot connect to a new node, this many others try.
pub const OTHERS_ASKED: usize = 2;
/// A node asks a member again after this time whether it was checked.
pub const CHECK_INTERVAL: Duration = millis(100);
/// How long a member remembers whether it can connect to a new node. So a node that asks all the time costs little.
pub const CHECK_LIFETIME: Duration = millis(5000);
/// How many new nodes a member checks at once. Others must ask again.
pub const CHECKS_MAX: usize = 64;
/// A TCP exchange without a result has failed after this time.
pub const EXCHANGE_TIMEOUT: Duration = millis(3000);
/// How many times a leaving member announces that it leaves.
pub const LEAVE_ROUNDS: u32 = 3;
/// Time between those announcements.
pub const LEAVE_INTERVAL: Duration = millis(100);
/// How many removed members are remembered. Beyond that, the oldest is forgotten.
pub const TOMBSTONES_MAX: usize = 1000;
/// How long a removed member is remembered.
pub const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How many live members are admitted. Others are ignored and counted.
pub const MEMBERS_MAX: usize = 4096;
/// How many targets are probed for other members at once. Further requests are ignored and counted.
pub const REQUESTED_PROBES_MAX: usize = 32;
/// How many events wait for [`Membership::take_events`](crate::Membership::take_events). Beyond that, the oldest one is
/// dropped.
pub const EVENTS_MAX: usize = 1000;
/// How many pings and acks of one member carry the same update: enough to reach each of the six ring
/// neighbours twice.
pub const PIGGYBACK_MAX: u32 = 4 * SUCCESSORS as u32;
/// An update is dropped after this time, even if fewer pings and acks carried it.
pub const PIGGYBACK_LIFETIME: Duration = millis(10_000);

/// All live members must know of a silent failure within this time (promise P1).
const DETECTION_MAX: Duration = millis(5000);

const _: () = {
    let detection = PROBE_PERIOD.as_millis()
        + PROBE_WINDOW.as_millis()
        + HEALTH_STEP.as_millis() * HEALTH_MAX as u128
        + SELF_DOUBT_SPAN.as_millis()
        + SUSPICION_TIMEOUT.as_millis();
    assert!(detection <= DETECTION_MAX.as_millis());
    assert!(SUSPICION_TIMEOUT_SHORT.as_millis() <= SUSPICION_TIMEOUT.as_millis());
    assert!(RETRY_INTERVAL.as_millis() < ACK_TIMEOUT.as_millis());
    assert!(ACK_TIMEOUT.as_millis() < PROBE_WINDOW.as_millis());
    // Otherwise a node could accept an expired permission to form a cluster.
    assert!(EXCHANGE_TIMEOUT.as_millis() < FORMING_TIMEOUT.as_millis());
};
