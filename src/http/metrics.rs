//! `/metrics`: this node's metrics in the Prometheus text exposition format, version 0.0.4. The
//! counters are those of `dlc --json stats`.

use std::collections::BTreeMap;

/// One time series: the suffix or labels that follow the metric name, and the key of its value.
type Series = (&'static str, &'static str);

const VERSION: &str = concat!("{version=\"", env!("CARGO_PKG_VERSION"), "\"}");

/// The name, type, help text and series of each metric.
#[rustfmt::skip]
const METRICS: &[(&str, &str, &str, &[Series])] = &[
    ("dlc_build_info", "gauge", "The version of this node", &[(VERSION, "one")]),
    ("dlc_queries_total", "counter", "Images classified by this node", &[("", "images_classified")]),
    ("dlc_received_file_bytes_total", "counter", "File bytes received and stored", &[("", "blob_bytes_stored")]),
    ("dlc_sent_file_bytes_total", "counter", "File bytes sent", &[("", "blob_bytes_read")]),
    ("dlc_corrupt_replicas_total", "counter", "Replicas found corrupt or unreadable", &[("", "blobs_corrupt")]),
    ("dlc_checked_replicas_total", "counter", "Replicas read in full and found intact", &[("", "copies_checked")]),
    ("dlc_refused_uploads_total", "counter", "Uploads that this node's disk could not store", &[("", "uploads_refused")]),
    ("dlc_log_writes_total", "counter", "Synced writes to the Raft log", &[("", "log_writes")]),
    ("dlc_log_entries_total", "counter", "Raft log entries written", &[("", "log_entries")]),
    ("dlc_datagram_sent_bytes_total", "counter", "Bytes sent by the failure detector", &[("", "datagram_bytes_sent")]),
    ("dlc_datagram_received_bytes_total", "counter", "Bytes received by the failure detector", &[("", "datagram_bytes_received")]),
    ("dlc_pings_total", "counter", "Pings sent to other members", &[("", "pings")]),
    ("dlc_unanswered_pings_total", "counter", "Pings that timed out", &[("", "pings_unanswered")]),
    ("dlc_removed_members_total", "counter", "Members removed from the cluster", &[("", "removals")]),
    ("dlc_lost_messages_total", "counter", "Messages to members that could not be sent", &[("", "messages_lost")]),
    ("dlc_refused_requests_total", "counter", "Requests rejected because too many were queued", &[("", "requests_refused")]),
    ("dlc_refused_unauthenticated_total", "counter", "Connections rejected for lack of the cluster key", &[("", "strangers_refused")]),
    ("dlc_open_connections", "gauge", "Open connections", &[("", "connections_open")]),
    ("dlc_round_trip_seconds", "gauge", "Median round-trip time of pings", &[("", "round_trip_median_us")]),
    ("dlc_task_duration_seconds", "summary", "Task latency, from arrival to results", &[("_sum", "task_us"), ("_count", "tasks")]),
    ("dlc_stored_bytes", "gauge", "Total size of the replicas on this node's disk", &[("", "stored")]),
    ("dlc_members", "gauge", "Cluster members by state, as seen by this node", &[("{state=\"alive\"}", "alive"), ("{state=\"suspect\"}", "suspect")]),
    ("dlc_has_coordinator", "gauge", "1 if this node knows a coordinator", &[("", "has_coordinator")]),
    ("dlc_is_coordinator", "gauge", "1 if this node is the coordinator", &[("", "is_coordinator")]),
];

/// Renders all metrics. Values whose keys end in `_us` are converted from microseconds to seconds.
/// A missing key is exported as 0.
pub fn render(values: &BTreeMap<String, u64>) -> String {
    let mut text = String::new();
    for (name, kind, help, series) in METRICS {
        text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        for (suffix, key) in *series {
            let unit = if key.ends_with("_us") { 1e6 } else { 1.0 };
            let value = values.get(*key).copied().unwrap_or_default() as f64 / unit;
            text += &format!("{name}{suffix} {value}\n");
        }
    }
    text
}
