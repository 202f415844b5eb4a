//! What a process counts for the command `stats`. No protocol depends on these numbers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[$doc])* pub $name: AtomicU64,)*
        }

        impl Counters {
            pub fn snapshot(&self) -> BTreeMap<String, u64> {
                BTreeMap::from([
                    $((stringify!($name).to_string(), self.$name.load(Ordering::Relaxed)),)*
                ])
            }
        }
    };
}

counters! {
    /// Connections of processes that have the cluster key.
    connections_accepted,
    /// Connections of processes that do not have the cluster key.
    strangers_refused,
    /// Closed, because too many connections were open.
    connections_refused,
    /// Open now.
    connections_open,
    /// Connections that were closed because of an invalid frame or `Hello`.
    frames_bad,
    /// Frames from members that held no valid message. They were dropped.
    messages_bad,
    /// Connections from a process of another cluster, or meant for another node.
    peers_refused,
    datagrams_sent,
    datagram_bytes_sent,
    datagrams_received,
    datagram_bytes_received,
    /// Datagrams that were dropped: from strangers, or from before a restart.
    datagrams_bad,
    /// Datagrams that the operating system refused to send.
    datagrams_unsent,
    /// Messages to members that were lost, because the connection was down or its queue full.
    messages_lost,
    /// Messages to members.
    messages_sent,
    /// Client commands that were refused, because too many were waiting.
    requests_refused,
    /// Writes to the log, with one sync each.
    log_writes,
    log_entries,
    /// Log writes that replaced the log by a snapshot.
    log_snapshots,
    /// Images that a network has classified.
    images_classified,
    tasks,
    /// Time from the arrival of the tasks to their results, in microseconds.
    task_us,
    /// Bytes of files that were received and stored.
    blob_bytes_stored,
    /// Bytes of files that were sent.
    blob_bytes_read,
    /// Uploads that this disk could not store.
    uploads_refused,
    /// Copies that were corrupt or that the disk could not read.
    blobs_corrupt,
    /// Copies that the scrub or `fsck` read to the end and found intact.
    copies_checked,
    copy_bytes_checked,
    /// Outputs of a core that were not carried out, because a channel was full.
    orders_refused,
}

pub fn count(counter: &AtomicU64) {
    add(counter, 1);
}

pub fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}
