//! The times on which several crates of the cluster depend.
//!
//! Every other timeout is a constant in the module that uses it. If it is only right relative to
//! another, it is derived from that one, or an assertion follows it. To find what a change affects,
//! search for the constant's name, or just compile.

use std::time::Duration;

use dlc_types::is_shorter;

/// All live members learn of a silent failure within this time (guarantee P1).
pub const DETECTION_MAX: Duration = Duration::from_secs(5);

/// Upper bound of Raft's election timeout. A leader steps down if no majority replies within it.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(1200);

/// How long a node lets a client's request wait for the coordinator's reply.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
// A request outlasts the loss of the coordinator.
const _: () =
    assert!(is_shorter(DETECTION_MAX.saturating_add(ELECTION_TIMEOUT_MAX), REQUEST_TIMEOUT));

/// Lower bound of a task's time limit. The inputs of a late task are reassigned.
pub const TASK_DEADLINE_MIN: Duration = Duration::from_secs(10);
// The failure detector notices a dead node first. The deadline is for nodes that hang.
const _: () = assert!(is_shorter(DETECTION_MAX, TASK_DEADLINE_MIN));

/// Kubernetes and Slurm kill a process this long after SIGTERM.
pub const KILL_GRACE: Duration = Duration::from_secs(30);

/// How long a stopping or leaving node waits for its rows to be stored.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
const _: () = assert!(is_shorter(DRAIN_TIMEOUT, KILL_GRACE));

/// How long a stopping node that is the only Raft voter waits for another node to take over its
/// vote. It then stops anyway.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest interval between two requests to inspect a destination, while a job needs a writer.
pub const INSPECTION_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// How late a node may see a file, as with the attribute cache of NFS. The search for a writer
/// neither gives up nor leaves out a silent node before this time.
pub const VISIBILITY_TIME: Duration = Duration::from_secs(10);
// A node gets several chances to see a marker.
const _: () = assert!(is_shorter(INSPECTION_INTERVAL_MAX.saturating_mul(3), VISIBILITY_TIME));
