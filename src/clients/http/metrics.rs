//! `/metrics`: this node's metrics in the Prometheus text exposition format, version 0.0.4. The
//! counters are those of `dlc --json stats`.

mod cluster;

use std::collections::BTreeMap;

use dlc_messages::Counter;

pub(crate) use self::cluster::ClusterSnapshot;

const VERSION: &str = concat!("{version=\"", env!("CARGO_PKG_VERSION"), "\"}");

/// The state of a node at the time of a scrape.
pub(crate) struct NodeSnapshot {
    /// The reply to `stats`.
    pub(crate) counters: BTreeMap<Counter, u64>,
    /// Total size of the replicas on the node's disk.
    pub(crate) stored_bytes: u64,
    /// Number of members that the node considers alive.
    pub(crate) alive_members: usize,
    /// Number of members that the node suspects of having failed.
    pub(crate) suspect_members: usize,
    /// Whether the node knows a coordinator.
    pub(crate) has_coordinator: bool,
    /// Whether the node is the coordinator.
    pub(crate) is_coordinator: bool,
    /// The Raft term of the newest entry in the node's log.
    pub(crate) term: u64,
    /// The cluster-wide state. Only the coordinator reports it, so that each series exists once.
    pub(crate) cluster: Option<ClusterSnapshot>,
}

impl NodeSnapshot {
    /// Returns the value of `counter`, or NaN if it is missing. In practice a node reports all
    /// counters.
    fn count(&self, counter: Counter) -> f64 {
        self.counters.get(&counter).map_or(f64::NAN, |value| *value as f64)
    }

    /// Returns the value of a microsecond counter in seconds.
    fn seconds(&self, counter: Counter) -> f64 {
        self.count(counter) / 1e6
    }
}

/// The counters that are exported as they are, each with its metric's name and help text.
const COUNTERS: &[(Counter, &str, &str)] = &[
    (Counter::ImagesClassified, "dlc_queries_total", "Images classified by this node"),
    (Counter::BlobBytesStored, "dlc_received_file_bytes_total", "File bytes received and stored"),
    (Counter::BlobBytesRead, "dlc_sent_file_bytes_total", "File bytes sent"),
    (Counter::BlobsCorrupt, "dlc_corrupt_replicas_total", "Replicas found corrupt or unreadable"),
    (
        Counter::ReplicasVerified,
        "dlc_checked_replicas_total",
        "Replicas read in full and found intact",
    ),
    (
        Counter::UploadsRefused,
        "dlc_refused_uploads_total",
        "Uploads that this node's disk could not store",
    ),
    (Counter::LogWrites, "dlc_log_writes_total", "Synced writes to the Raft log"),
    (Counter::LogEntries, "dlc_log_entries_total", "Raft log entries written"),
    (
        Counter::DatagramBytesSent,
        "dlc_datagram_sent_bytes_total",
        "Bytes sent by the failure detector",
    ),
    (
        Counter::DatagramBytesReceived,
        "dlc_datagram_received_bytes_total",
        "Bytes received by the failure detector",
    ),
    (Counter::Pings, "dlc_pings_total", "Pings sent to other members"),
    (Counter::PingsUnanswered, "dlc_unanswered_pings_total", "Pings that timed out"),
    (Counter::Removals, "dlc_removed_members_total", "Members removed from the cluster"),
    (
        Counter::MessagesLost,
        "dlc_lost_messages_total",
        "Messages to members that could not be sent",
    ),
    (
        Counter::RequestsRefused,
        "dlc_refused_requests_total",
        "Requests rejected because too many were queued",
    ),
    (
        Counter::ConnectionsUnauthenticated,
        "dlc_refused_unauthenticated_total",
        "Connections rejected for lack of the cluster key",
    ),
];

/// Renders all metrics.
pub(crate) fn render(node: &NodeSnapshot) -> String {
    let mut text = String::new();
    text += &metric("dlc_build_info", "gauge", "The version of this node", &[(VERSION, 1.0)]);
    for (counter, name, help) in COUNTERS {
        text += &metric(name, "counter", help, &[("", node.count(*counter))]);
    }
    text +=
        &gauge("dlc_open_connections", "Open connections", node.count(Counter::ConnectionsOpen));
    text += &gauge(
        "dlc_round_trip_seconds",
        "Median round-trip time of pings",
        node.seconds(Counter::RoundTripMedianUs),
    );
    text += &metric(
        "dlc_task_duration_seconds",
        "summary",
        "Task latency, from arrival to results",
        &[("_sum", node.seconds(Counter::TaskUs)), ("_count", node.count(Counter::Tasks))],
    );
    text += &gauge(
        "dlc_stored_bytes",
        "Total size of the replicas on this node's disk",
        node.stored_bytes as f64,
    );
    text += &metric(
        "dlc_members",
        "gauge",
        "Cluster members by state, as seen by this node",
        &[
            ("{state=\"alive\"}", node.alive_members as f64),
            ("{state=\"suspect\"}", node.suspect_members as f64),
        ],
    );
    text += &gauge(
        "dlc_has_coordinator",
        "1 if this node knows a coordinator",
        node.has_coordinator.into(),
    );
    text += &gauge(
        "dlc_is_coordinator",
        "1 if this node is the coordinator",
        node.is_coordinator.into(),
    );
    text += &gauge(
        "dlc_coordinator_term",
        "The Raft term of the newest coordinator that this node has heard from",
        node.term as f64,
    );
    text.extend(node.cluster.as_ref().map(cluster::render));
    text
}

fn gauge(name: &str, help: &str, value: f64) -> String {
    metric(name, "gauge", help, &[("", value)])
}

/// Renders a metric. Each series has the suffix or the labels that follow the name, and a value.
fn metric(name: &str, kind: &str, help: &str, series: &[(&str, f64)]) -> String {
    let mut text = declare(name, kind, help);
    text.extend(series.iter().map(|(suffix, value)| format!("{name}{suffix} {value}\n")));
    text
}

fn declare(name: &str, kind: &str, help: &str) -> String {
    format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")
}
