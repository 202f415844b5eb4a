//! `status`: an overview of members, files and jobs. The dashboard shows the same data.

mod health;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use dlc_client::failover::Failover;
use dlc_client::jobs::stages::{arithmetic_by_node, describe_device, limited_by};
use dlc_client::{Client, ClientError, ask};
use dlc_messages::client::{
    ConnectionRequest, EndedRepair, EventFilter, EventTopic, JobStatus, JobSummary, MemberInfo,
    ModelDevice, NodeRequest, ReadRequest, RecordedEvent, Reply, Role, Straggler, UnderReplicated,
};
use dlc_os::signals::Interruptible;
use dlc_os::terminal::{AlternateScreen, counted};
use dlc_types::metrics::stages::{NodeWork, Stage};
use dlc_types::model::precision::Precision;
use dlc_types::{NodeId, REPLICAS};
use indicatif::{DecimalBytes, HumanCount, HumanDuration};
use serde_json::{Value, json};

use self::health::Health;
use crate::cluster::members::tcp_blocked_message;
use crate::files::{SINGLE_COPY, describe_degraded_nodes};
use crate::output::tables;
use crate::{Caller, CommandError, CommandOutput, command_output};

const REFRESH_PERIOD: Duration = Duration::from_secs(1);
/// Number of recent events in the JSON output.
const EVENTS_MAX: usize = 100;
/// Number of recent events in the text output.
const EVENTS_PRINTED: usize = 5;
/// Number of ended jobs in the text output.
const ENDED_PRINTED: usize = 3;
/// Maximum number of nodes that are named per model and device. Larger groups are only counted.
const NODES_NAMED: usize = 8;

/// The title of each column of the member table, and the JSON field that it shows.
const MEMBER_COLUMNS: [(&str, &str); 4] =
    [("Node", "name"), ("Address", "addr"), ("State", "state"), ("Role", "role")];

/// `status`: shows the members, files and jobs once.
pub(crate) fn show(
    client: &mut Client,
    filter: EventFilter,
) -> Result<CommandOutput, CommandError> {
    Snapshot::fetch(client, filter)?.to_output()
}

/// `status --watch`: refreshes the status until Ctrl-C. Shows it once if stdout is not a terminal.
pub(crate) fn watch(client: &mut Client, caller: &Caller) -> Result<CommandOutput, CommandError> {
    if caller.wants_json || !std::io::stdout().is_terminal() {
        return show(client, caller.events);
    }
    let interruptible = Interruptible::begin();
    let mut failover = Failover::discover(client)?;
    let screen = AlternateScreen::open();
    while interruptible.check().is_ok() {
        let text = match failover.run(client, |client| Snapshot::fetch(client, caller.events)) {
            Ok(snapshot) => snapshot.describe(),
            Err(error) => error.to_string(),
        };
        let text = format!("{text}\n\nPress Ctrl-C to exit.");
        if screen.show(&text).is_err() {
            break;
        }
        std::thread::sleep(REFRESH_PERIOD);
    }
    command_output("", Value::Null)
}

struct Snapshot {
    /// The name of the queried node.
    node: String,
    members: Vec<MemberInfo>,
    health: Health,
    events: Vec<RecordedEvent>,
    /// What the coordinator reports about files, jobs and nodes. `None` if there is no coordinator.
    cluster: Option<CoordinatorView>,
}

struct CoordinatorView {
    files: UnderReplicated,
    jobs: Vec<JobSummary>,
    /// The nodes that are slow or stalled.
    late: Vec<Straggler>,
    devices: Vec<ModelDevice>,
    /// The nodes whose sandbox is off.
    unconfined: Vec<NodeId>,
}

/// What one node has done for all jobs. The field names are part of `status --json`.
#[derive(Default, serde::Serialize)]
struct WorkSum {
    images: u64,
    busy_s: f64,
    gpu_busy_s: f64,
    gpu: Option<String>,
}

impl Snapshot {
    fn fetch(client: &mut Client, filter: EventFilter) -> Result<Snapshot, ClientError> {
        let id = ask!(client.request(NodeRequest::Identity), Reply::Identity)?;
        let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
        let why = ConnectionRequest::Why { node: None, filter };
        let mut events = ask!(client.request(why), Reply::Events)?;
        let log = ask!(client.request(NodeRequest::LogState), Reply::LogState)?;
        let health = Health::new(&members, &log.missing_voters, &events);
        let has_coordinator = members.iter().any(|member| member.role == Role::Coordinator);
        let cluster = if has_coordinator { Some(CoordinatorView::fetch(client)?) } else { None };
        for repair in cluster.iter().flat_map(|cluster| &cluster.files.repairs) {
            let event = describe_repair(repair);
            // Each line starts with a timestamp, so text order is chronological order.
            events.insert(events.partition_point(|other| other.line <= event.line), event);
        }
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
        Ok(Snapshot {
            node: id.split(':').next().unwrap_or_default().into(),
            members,
            health,
            events,
            cluster,
        })
    }

    fn to_output(&self) -> Result<CommandOutput, CommandError> {
        let coordinator = self.members.iter().find(|member| member.role == Role::Coordinator);
        let files = self.cluster.as_ref().map(|CoordinatorView { files, .. }| {
            json!({
                "count": files.versions, "bytes": files.stored_bytes, "under": files.total,
                "missing_bytes": files.missing_bytes, "rate": files.rate, "eta_s": files.seconds_left(),
                "copies": files.target,
            })
        });
        let jobs = self.cluster.iter().flat_map(|cluster| &cluster.jobs);
        let jobs = jobs.map(|summary @ JobSummary { info, stats, .. }| {
            json!({
                "job": info.job, "type": info.model, "dataset": info.dataset,
                "status": info.status, "batch_size": info.batch, "weight": info.weight,
                "count": stats.count, "total": stats.total, "errors": stats.errors,
                "rate_10s": stats.rate_10s, "rate_total": stats.rate_total,
                "estimated_total": stats.estimated_total, "eta_s": summary.seconds_left(),
                "assigned_nodes": stats.assigned_nodes, "held_back_by": summary.held_back_by,
                "submitted_ms": info.submitted, "ended_ms": info.ended,
                "listing": info.is_listing, "problem": info.problem, "seconds": stats.seconds,
                "accuracy": summary.accuracy(), "unchanged": info.unchanged(),
                "computed": info.run().map_or(stats.count, |run| run.computed),
                "limited_by": limited_by(summary), "may_be_trained": info.may_be_trained,
                "precision": info.precision, "arithmetic": arithmetic_by_node(summary),
            })
        });
        let late = self.cluster.iter().flat_map(|cluster| &cluster.late);
        let devices = Vec::from_iter(self.cluster.iter().flat_map(|cluster| &cluster.devices));
        let unconfined = Vec::from_iter(self.cluster.iter().flat_map(|view| &view.unconfined));
        let json = json!({
            "devices": devices, "without_sandbox": unconfined,
            "work": self.cluster.as_ref().map(CoordinatorView::work_by_node).unwrap_or_default(),
            "late": late.collect::<Vec<_>>(), "node": self.node, "members": self.members,
            "coordinator": coordinator.map(|member| &member.name),
            "files": files, "jobs": jobs.collect::<Vec<_>>(),
            "events": Vec::from_iter(self.events.iter().map(|event| &event.line)),
            "event_topics": Vec::from_iter(self.events.iter().map(|event| event.topic)),
            "departed": self.health.departed, "survives_failure": self.health.survives_failure,
            "failover": coordinator.map(|_| self.health.describe_failover()),
        });
        command_output(self.describe(), json)
    }

    fn describe(&self) -> String {
        let mut parts = vec![tables::from_objects(&self.members, &MEMBER_COLUMNS)];
        parts.push(self.health.describe_departures());
        let unreachable = self.members.iter().filter(|member| !member.reachable);
        parts.extend(
            unreachable.map(|member| tcp_blocked_message(&self.node, &member.name, member.addr)),
        );
        match &self.cluster {
            Some(cluster) => parts.extend([
                self.health.describe_failover().into(),
                cluster.describe_late_nodes(),
                cluster.describe_unconfined_nodes(),
                cluster.describe_files(),
                cluster.describe_jobs(),
                cluster.describe_devices(),
                cluster.describe_arithmetic(),
                cluster.describe_problems(),
            ]),
            None => parts.push(
                "No coordinator is known: files and jobs must wait for a majority of the nodes"
                    .into(),
            ),
        }
        let newest = self.events.len().saturating_sub(EVENTS_PRINTED);
        let lines = Vec::from_iter(self.events[newest..].iter().map(|event| event.line.as_str()));
        parts.push(lines.join("\n"));
        parts.retain(|part| !part.is_empty());
        parts.join("\n\n")
    }
}

impl CoordinatorView {
    fn fetch(client: &mut Client) -> Result<CoordinatorView, ClientError> {
        let under = ReadRequest::UnderReplicated;
        Ok(CoordinatorView {
            files: ask!(client.request(under), Reply::UnderReplicated)?,
            jobs: ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?,
            late: ask!(client.request(ReadRequest::Stragglers), Reply::Stragglers)?,
            devices: ask!(client.request(ReadRequest::Devices), Reply::Devices)?,
            unconfined: ask!(client.request(ReadRequest::UnconfinedNodes), Reply::UnconfinedNodes)?,
        })
    }

    /// Sums each node's images and times over the listed jobs. The dashboard derives a node's load
    /// from the growth of these counters. `gpu` is that of the node's latest job on a GPU.
    fn work_by_node(&self) -> Vec<Value> {
        let mut sums: BTreeMap<&NodeId, WorkSum> = BTreeMap::new();
        for job in &self.jobs {
            for (node, NodeWork { images, times }) in &job.stages.nodes {
                let sum = sums.entry(node).or_default();
                sum.images += images;
                sum.busy_s += times.busy().as_secs_f64();
                if times.is_on_gpu {
                    sum.gpu_busy_s += times.get(Stage::Inference).as_secs_f64();
                    sum.gpu = Some(describe_device(job, node));
                }
            }
        }
        let mut nodes = Vec::new();
        for (name, sum) in sums {
            let mut node = json!(sum);
            node["name"] = json!(name);
            nodes.push(node);
        }
        nodes
    }

    fn describe_late_nodes(&self) -> String {
        let describe = |node: &Straggler| format!("{} {}", node.name, node.reason);
        let lines: Vec<String> = self.late.iter().map(describe).collect();
        lines.join("\n")
    }

    fn describe_unconfined_nodes(&self) -> String {
        let describe = |node| format!("{node} runs without a sandbox (DLC_SANDBOX=off)");
        Vec::from_iter(self.unconfined.iter().map(describe)).join("\n")
    }

    fn describe_devices(&self) -> String {
        let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for ModelDevice { node, model, device } in &self.devices {
            groups.entry((model, device)).or_default().push(node.as_str());
        }
        let mut lines = Vec::new();
        for ((model, device), nodes) in groups {
            lines.push(format!("{model} runs on {device}: {}", name_or_count(&nodes)));
        }
        lines.join("\n")
    }

    /// Names the arithmetic of each node, for the jobs that leave the nodes a choice.
    fn describe_arithmetic(&self) -> String {
        let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for job in self.shown_jobs() {
            if job.info.precision == Precision::Full {
                continue;
            }
            for (node, arithmetic) in arithmetic_by_node(job) {
                groups
                    .entry((job.info.job, arithmetic.to_string()))
                    .or_default()
                    .push(node.as_str());
            }
        }
        let mut lines = Vec::new();
        for ((job, arithmetic), nodes) in groups {
            lines.push(format!("job {job} uses {arithmetic}: {}", name_or_count(&nodes)));
        }
        lines.join("\n")
    }

    /// Returns the most recent of the ended jobs, followed by all active jobs.
    fn shown_jobs(&self) -> Vec<&JobSummary> {
        let (ended, active): (Vec<_>, Vec<_>) =
            self.jobs.iter().partition(|job| job.info.status.has_ended());
        let hidden = ended.len().saturating_sub(ENDED_PRINTED);
        [&ended[hidden..], &active].concat()
    }

    /// Describes why jobs are waiting, and why recent jobs have failed.
    fn describe_problems(&self) -> String {
        let mut lines = Vec::new();
        for JobSummary { info, .. } in self.shown_jobs() {
            let Some(problem) = &info.problem else { continue };
            if !info.status.has_ended() {
                lines.push(format!("job {} waits: {problem}", info.job));
            } else {
                lines.push(format!("job {} has failed: {problem}", info.job));
            }
        }
        lines.join("\n")
    }

    fn describe_files(&self) -> String {
        let files = &self.files;
        let count = HumanCount(files.versions);
        let bytes = DecimalBytes(files.stored_bytes);
        // `total` counts only the under-replicated versions.
        let replication = match (files.total, files.seconds_left()) {
            (0, _) if files.target == 1 => SINGLE_COPY.into(),
            (0, _) if (files.target as usize) < REPLICAS => {
                format!("{} copies of each", files.target)
            }
            (0, _) => "all fully replicated".into(),
            (total, Some(seconds)) => format!("{total} under-replicated, {seconds} s left"),
            (total, None) => format!("{total} under-replicated: see `under`"),
        };
        format!("Files: {count} versions, {bytes}, {replication}{}", describe_degraded_nodes(files))
    }

    fn describe_jobs(&self) -> String {
        if self.jobs.is_empty() {
            return String::new();
        }
        let shown = self.shown_jobs();
        let rows = shown.iter().map(|summary @ JobSummary { info, stats, .. }| {
            let rate = match info.status {
                status if status.has_ended() => stats.rate_total,
                _ => stats.rate_10s,
            };
            let left = summary
                .seconds_left()
                .map(|seconds| HumanDuration(Duration::from_secs(seconds)).to_string());
            vec![
                info.job.to_string(),
                info.model.to_string(),
                tables::cell(&info.status),
                describe_share_done(summary),
                format!("{rate:.1}"),
                left.unwrap_or_default(),
            ]
        });
        let titles = ["Job", "Model", "Status", "Done", "Images/s", "Time left"];
        tables::table(&titles, rows)
    }
}

fn describe_repair(EndedRepair { at, replicas, bytes }: &EndedRepair) -> RecordedEvent {
    let copied = format!("{}, {}", counted(*replicas, "replica"), DecimalBytes(*bytes));
    let line = format!("{} a repair has copied {copied}", at.format_datetime());
    RecordedEvent { node: String::new(), topic: EventTopic::Repair, line }
}

fn name_or_count(nodes: &[&str]) -> String {
    match nodes.len() {
        ..=NODES_NAMED => nodes.join(", "),
        count => format!("{count} nodes"),
    }
}

/// Formats the share of a job's inputs that have a row, and says if their total is not exact.
fn describe_share_done(summary @ JobSummary { info, stats, .. }: &JobSummary) -> String {
    // A repeated run may have had nothing to compute.
    if info.status == JobStatus::Completed {
        return "100 %".into();
    }
    let total = summary.expected_total().unwrap_or(stats.total);
    let percent = 100.0 * stats.count as f64 / total.max(1) as f64;
    match stats.estimated_total {
        Some(_) => format!("about {percent:.0} %"),
        None if info.is_listing && stats.count > 0 => format!("at most {percent:.0} %"),
        None => format!("{percent:.0} %"),
    }
}
