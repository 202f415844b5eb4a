//! `/metrics`: the figures of this node in the text format of Prometheus. They are those of `dlc --json`.

use std::collections::BTreeMap;

/// What follows the name of a metric on one of its lines, and the figure that the line shows.
type Line = (&'static str, &'static str);

const VERSION: &str = concat!("{version=\"", env!("CARGO_PKG_VERSION"), "\"}");

/// The name, the type, the meaning and the lines of each metric.
#[rustfmt::skip]
const METRICS: &[(&str, &str, &str, &[Line])] = &[
    ("dlc_build_info", "gauge", "The version of this node", &[(VERSION, "one")]),
    ("dlc_queries_total", "counter", "Images that this node has classified", &[("", "images_classified")]),
    ("dlc_received_file_bytes_total", "counter", "Bytes of files that were received and stored", &[("", "blob_bytes_stored")]),
    ("dlc_sent_file_bytes_total", "counter", "Bytes of files that were sent", &[("", "blob_bytes_read")]),
    ("dlc_corrupt_copies_total", "counter", "Copies that were damaged or could not be read", &[("", "blobs_corrupt")]),
    ("dlc_checked_copies_total", "counter", "Copies that were read to the end and found intact", &[("", "copies_checked")]),
    ("dlc_refused_uploads_total", "counter", "Uploads that this disk could not store", &[("", "uploads_refused")]),
    ("dlc_log_writes_total", "counter", "Synced writes to the replicated log", &[("", "log_writes")]),
    ("dlc_log_entries_total", "counter", "Entries of the replicated log that were written", &[("", "log_entries")]),
    ("dlc_datagram_sent_bytes_total", "counter", "Bytes of the failure detector that were sent", &[("", "datagram_bytes_sent")]),
    ("dlc_datagram_received_bytes_total", "counter", "Bytes of the failure detector that arrived", &[("", "datagram_bytes_received")]),
    ("dlc_pings_total", "counter", "Pings to other members", &[("", "pings")]),
    ("dlc_unanswered_pings_total", "counter", "Pings that got no answer in time", &[("", "pings_unanswered")]),
    ("dlc_removed_members_total", "counter", "Members that were removed", &[("", "removals")]),
    ("dlc_lost_messages_total", "counter", "Messages to members that could not be sent", &[("", "messages_lost")]),
    ("dlc_refused_requests_total", "counter", "Commands that were refused because too many waited", &[("", "requests_refused")]),
    ("dlc_refused_strangers_total", "counter", "Connections without the cluster key", &[("", "strangers_refused")]),
    ("dlc_open_connections", "gauge", "Connections that are open", &[("", "connections_open")]),
    ("dlc_round_trip_seconds", "gauge", "Median time until a ping is answered", &[("", "round_trip_median_us")]),
    ("dlc_task_duration_seconds", "summary", "Time from the arrival of a task to its results", &[("_sum", "task_us"), ("_count", "tasks")]),
    ("dlc_stored_bytes", "gauge", "Bytes of the files on this node's disk", &[("", "stored")]),
    ("dlc_members", "gauge", "Members of the cluster, as this node sees them", &[("{state=\"alive\"}", "alive"), ("{state=\"suspect\"}", "suspect")]),
    ("dlc_has_coordinator", "gauge", "1 if this node knows a coordinator", &[("", "has_coordinator")]),
    ("dlc_is_coordinator", "gauge", "1 if this node is the coordinator", &[("", "is_coordinator")]),
];

/// Figures whose names end in `_us` are microseconds, and are shown as seconds.
pub fn page(figures: &BTreeMap<String, u64>) -> String {
    let mut page = String::new();
    for (name, kind, meaning, lines) in METRICS {
        page += &format!("# HELP {name} {meaning}\n# TYPE {name} {kind}\n");
        for (rest, figure) in *lines {
            let unit = if figure.ends_with("_us") { 1e6 } else { 1.0 };
            let value = figures.get(*figure).copied().unwrap_or_default() as f64 / unit;
            page += &format!("{name}{rest} {value}\n");
        }
    }
    page
}
