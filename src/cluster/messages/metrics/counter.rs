//! The counters and gauges that a node reports to `stats` and `/metrics`.

use serde::{Deserialize, Serialize};

macro_rules! counters {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// Identifies a counter of one process. In JSON, it is serialized as its [`Counter::name`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Counter {
            $($(#[$doc])* #[serde(rename = $name)] $variant,)*
        }

        impl Counter {
            /// All counters. The index of each is its discriminant.
            pub const ALL: &[Counter] = &[$(Counter::$variant),*];

            /// The name that `stats` prints.
            pub fn name(self) -> &'static str {
                match self {
                    $(Counter::$variant => $name,)*
                }
            }
        }
    };
}

// The names are keys of `stats --json`, which scripts rely on: they are never changed.
counters! {
    /// Authenticated connections accepted.
    ConnectionsAccepted = "connections_accepted",
    /// Connections refused because they failed authentication.
    ConnectionsUnauthenticated = "connections_unauthenticated",
    /// Connections closed because the connection limit was reached.
    ConnectionsRefused = "connections_refused",
    /// Connections currently open (a gauge).
    ConnectionsOpen = "connections_open",
    /// Connections closed because of an invalid frame or `Hello`.
    FramesBad = "frames_bad",
    /// Frames from members that were dropped because they held no valid message.
    MessagesBad = "messages_bad",
    /// Peer connections from another cluster, or addressed to another node.
    PeersRefused = "peers_refused",
    /// UDP datagrams sent.
    DatagramsSent = "datagrams_sent",
    /// UDP payload bytes sent.
    DatagramBytesSent = "datagram_bytes_sent",
    /// UDP datagrams received, valid or not.
    DatagramsReceived = "datagrams_received",
    /// UDP payload bytes received.
    DatagramBytesReceived = "datagram_bytes_received",
    /// Datagrams dropped as unauthenticated, malformed, or from a session before a restart.
    DatagramsBad = "datagrams_bad",
    /// Datagrams that could not be encoded or sent.
    DatagramsUnsent = "datagrams_unsent",
    /// Peer messages dropped because the connection was down or its queue was full.
    MessagesLost = "messages_lost",
    /// Peer messages sent.
    MessagesSent = "messages_sent",
    /// Bytes of Raft messages sent, as whole frames before encryption.
    RaftBytesSent = "raft_bytes_sent",
    /// Bytes of replies sent to clients over TCP, as whole frames before encryption. File contents
    /// are in `BlobBytesRead`.
    ReplyBytesSent = "reply_bytes_sent",
    /// Client requests refused because of overload.
    RequestsRefused = "requests_refused",
    /// Writes to the Raft log, with one sync each.
    LogWrites = "log_writes",
    /// Entries written to the Raft log.
    LogEntries = "log_entries",
    /// Log writes that compacted the log into a snapshot.
    LogSnapshots = "log_snapshots",
    /// Images passed to a model.
    ImagesClassified = "images_classified",
    /// Inference tasks run.
    Tasks = "tasks",
    /// Total task latency from assignment to result, in microseconds.
    TaskUs = "task_us",
    /// Blob bytes received in uploads and stored.
    BlobBytesStored = "blob_bytes_stored",
    /// Blob bytes sent to readers.
    BlobBytesRead = "blob_bytes_read",
    /// Uploads that could not be stored on this disk.
    UploadsRefused = "uploads_refused",
    /// Replicas found corrupt or unreadable.
    BlobsCorrupt = "blobs_corrupt",
    /// Replicas that the scrubber or `fsck` verified as intact.
    ReplicasVerified = "copies_checked",
    /// Total size of the verified replicas, in bytes.
    ReplicaBytesVerified = "copy_bytes_checked",
    /// State machine outputs that were not executed because a channel was full.
    OutputsDropped = "outputs_dropped",
    /// Datagrams dropped because this node was not a member.
    MembershipNotMember = "membership_not_member",
    /// Membership messages addressed to another member or cluster.
    MembershipWrongDestination = "membership_wrong_destination",
    /// Membership messages from processes that are not in this node's member list.
    MembershipUnknownSenders = "membership_unknown_senders",
    /// Membership messages with invalid content.
    MembershipInvalid = "membership_invalid",
    /// Members that were not added because the member list was full.
    MembershipRefusedMembers = "membership_refused_members",
    /// Liveness checks of other members, each with one or more pings.
    Pings = "pings",
    /// Liveness checks of a member that needed more than one ping.
    PingsRepeated = "pings_repeated",
    /// Liveness checks that timed out, or whose connections were refused.
    PingsUnanswered = "pings_unanswered",
    /// Requests for an indirect probe that were dropped because too many were running.
    PingsForOthersIgnored = "pings_for_others_ignored",
    /// Median round-trip time of recent pings, in microseconds (a gauge).
    RoundTripMedianUs = "round_trip_median_us",
    /// Maximum round-trip time of recent pings, in microseconds (a gauge).
    RoundTripMaxUs = "round_trip_max_us",
    /// Suspicions that this node raised.
    Accusations = "accusations",
    /// Suspicions against this node that it refuted.
    Refutations = "refutations",
    /// Members removed from this node's member list.
    Removals = "removals",
    /// Removed members that returned without a restart.
    Flaps = "flaps",
    /// Anti-entropy exchanges of the whole member list.
    FullExchanges = "full_exchanges",
    /// Pauses of this process that the failure detector noticed.
    Pauses = "pauses",
}
