//! Process-wide counters for `stats` and `/metrics`. No protocol decision depends on them.
//!
//! The field names are the keys of `stats --json`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// The counters of one process.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[$doc])* pub $name: AtomicU64,)*
        }

        impl Counters {
            /// The current values, by name.
            pub fn snapshot(&self) -> BTreeMap<String, u64> {
                BTreeMap::from([
                    $((stringify!($name).to_string(), self.$name.load(Ordering::Relaxed)),)*
                ])
            }
        }
    };
}

counters! {
    /// Authenticated connections accepted.
    connections_accepted,
    /// Connections refused because they failed authentication.
    strangers_refused,
    /// Connections closed because the connection limit was reached.
    connections_refused,
    /// Connections currently open (a gauge).
    connections_open,
    /// Connections closed because of an invalid frame or `Hello`.
    frames_bad,
    /// Frames from members that were dropped because they held no valid message.
    messages_bad,
    /// Peer connections from another cluster, or addressed to another node.
    peers_refused,
    /// UDP datagrams sent.
    datagrams_sent,
    /// UDP payload bytes sent.
    datagram_bytes_sent,
    /// UDP datagrams received, valid or not.
    datagrams_received,
    /// UDP payload bytes received.
    datagram_bytes_received,
    /// Datagrams dropped as unauthenticated, malformed, or from a session before a restart.
    datagrams_bad,
    /// Datagrams that could not be encoded or sent.
    datagrams_unsent,
    /// Peer messages dropped because the connection was down or its queue was full.
    messages_lost,
    /// Peer messages sent.
    messages_sent,
    /// Client requests refused because of overload.
    requests_refused,
    /// Writes to the Raft log, with one sync each.
    log_writes,
    /// Entries written to the Raft log.
    log_entries,
    /// Log writes that compacted the log into a snapshot.
    log_snapshots,
    /// Images passed to a model.
    images_classified,
    /// Inference tasks run.
    tasks,
    /// Total task latency from assignment to result, in microseconds.
    task_us,
    /// Blob bytes received in uploads and stored.
    blob_bytes_stored,
    /// Blob bytes sent to readers.
    blob_bytes_read,
    /// Uploads that could not be stored on this disk.
    uploads_refused,
    /// Replicas found corrupt or unreadable.
    blobs_corrupt,
    /// Replicas that the scrubber or `fsck` verified as intact.
    copies_checked,
    /// Total size of the verified replicas, in bytes.
    copy_bytes_checked,
    /// State machine outputs that were not executed because a channel was full.
    orders_refused,
}

/// Adds 1 to `counter`.
pub fn increment(counter: &AtomicU64) {
    add(counter, 1);
}

/// Adds `amount` to `counter`.
pub fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}
