//! The commands for membership and for the node itself: `join`, `leave`, `list_mem`, `list_self`,
//! `why` and `stats`.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dlc_client::{Client, ClientError, ErrorKind, ask};
use dlc_messages::client::{
    ConnectionRequest, EventFilter, MemberInfo, NodeRequest, Refusal, Reply, Role,
};
use dlc_os::progress;
use dlc_types::{DiskState, NodeId, SLOW_LINK_WARNING};
use serde_json::json;

use crate::error::Failure;
use crate::output::tables;
use crate::{CommandError, CommandOutput, command_output};

/// Interval between retries of `join`.
const POLL_PERIOD: Duration = Duration::from_millis(200);
/// How long `join` waits for a node that restarts.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);

/// What `join` does on a node that belongs to no cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinMode {
    /// The node joins an existing cluster through the introducer.
    Existing,
    /// The node starts a new cluster.
    New,
}

/// `join`: makes the node a member.
///
/// # Errors
/// The node is unreachable, or cannot join.
pub(crate) fn join(client: &mut Client, mode: JoinMode) -> Result<CommandOutput, CommandError> {
    let Reply::Identity(id) = request_join(client, mode)? else {
        return Err(client.unexpected().into());
    };
    let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
    let udp_blocked = members.iter().find(|member| !member.gets_datagrams);
    let notice =
        udp_blocked.map_or_else(String::new, |member| format!("\n{}", udp_blocked_message(member)));
    command_output(format!("Joined as {id}{notice}"), json!({ "id": id }))
}

/// Sends the join request. A node whose name is taken restarts under another name in the middle of
/// it. The port stays the same, so the request is retried until the new process replies.
fn request_join(client: &mut Client, mode: JoinMode) -> Result<Reply, ClientError> {
    let is_new = mode == JoinMode::New;
    let is_stopping = |error: &ClientError| {
        matches!(
            error,
            ClientError::Refused(Refusal::Stopping) | ClientError::ConnectionLost { .. }
        )
    };
    let mut reply = client.request(NodeRequest::Join { is_new });
    if reply.as_ref().is_err_and(is_stopping) {
        let deadline = Instant::now() + RESTART_TIMEOUT;
        while reply.as_ref().is_err_and(|error| is_stopping(error) || error.is_node_gone())
            && Instant::now() < deadline
        {
            std::thread::sleep(POLL_PERIOD);
            reply = client.request(NodeRequest::Join { is_new });
        }
    }
    reply
}

/// `leave`: waits while the node hands off its replicas and leaves.
///
/// # Errors
/// [`SoleReplicas`] if the node has left but holds the only replica of some versions.
pub(crate) fn leave(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let mut bar = None;
    loop {
        match client.request(NodeRequest::Leave)? {
            Reply::Leaving { remaining_bytes: left, copied_bytes: moved } => {
                let bar = bar.get_or_insert_with(|| progress::bytes(left, "hand off"));
                let total = bar.length().unwrap_or(left);
                bar.set_position(moved.clamp(total.saturating_sub(left), total));
            }
            Reply::Left { sole_replicas: only_here, .. } if only_here > 0 => {
                return Err(SoleReplicas(only_here).into());
            }
            Reply::Left { under_replicated: short, .. } => {
                let text = match short {
                    0 => "Left the cluster".to_string(),
                    _ => format!(
                        "Left the cluster. {short} versions are under-replicated until the other \
                         nodes have repaired them; `under` lists them"
                    ),
                };
                return command_output(text, json!({ "short": short }));
            }
            _ => return Err(client.unexpected().into()),
        }
    }
}

/// `list_self`: prints the node's id, which consists of its name and its start time.
///
/// # Errors
/// The node is unreachable, or refuses the request.
pub(crate) fn list_self(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let id = ask!(client.request(NodeRequest::Identity), Reply::Identity)?;
    command_output(&id, json!({ "id": id }))
}

/// `list_mem`: lists the members as this node sees them, with any disk or connectivity problems.
///
/// # Errors
/// The node is unreachable, or refuses the request.
pub(crate) fn list_members(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
    let mut text = tables::process_ids(members.iter().map(|member| &member.id));
    for member in &members {
        let name = &member.name;
        let addr = member.addr;
        let incarnation = member.incarnation.0;
        let state = tables::cell(&member.state);
        let role = tables::cell(&member.role);
        text += &format!("\n{name} at {addr}: {state}, incarnation {incarnation}, {role}");
        if member.disk != DiskState::Ok {
            text += &format!("; its disk {}", member.disk);
        }
        if member.slow {
            text += &format!("; it {SLOW_LINK_WARNING}");
        }
        if !member.reachable {
            text += &format!("; {}", tcp_blocked_message("this node", name, addr));
        }
        if !member.gets_datagrams {
            text += &format!("; {}", udp_blocked_message(member));
        }
    }
    if !members.iter().any(|member| member.role == Role::Coordinator) {
        text += "\nNo coordinator is known: only `get --stale` and `--node private` work";
    }
    command_output(text, json!({ "members": members }))
}

/// Explains that a member is reachable over TCP but not UDP, and how to fix that.
fn udp_blocked_message(member: &MemberInfo) -> String {
    let addr = member.addr;
    let port = member.addr.port();
    format!(
        "no datagrams reach {addr}, so failure detection is slower: open UDP port {port} in the \
         firewall of this machine"
    )
}

/// Explains that `from` cannot open a TCP connection to a live member, and how to fix that.
pub(crate) fn tcp_blocked_message(from: &str, name: &NodeId, addr: SocketAddr) -> String {
    let port = addr.port();
    format!(
        "{from} cannot connect to {name} at {addr}: open TCP port {port} in the firewall of {name}"
    )
}

/// `why`: lists the membership events that this node has recorded about `node`.
///
/// # Errors
/// The node is unreachable, or refuses the request.
pub(crate) fn why(
    client: &mut Client,
    node: &str,
    filter: EventFilter,
) -> Result<CommandOutput, CommandError> {
    let request = ConnectionRequest::Why { node: Some(node.into()), filter };
    let events = ask!(client.request(request), Reply::Events)?;
    let events = Vec::from_iter(events.into_iter().map(|event| event.line));
    let mut text = events.join("\n");
    if events.is_empty() {
        text = describe_without_events(client, node)?;
    }
    if let Ok(Reply::Identity(id)) = client.request(NodeRequest::Identity)
        // An id is the node's name, a colon, and its start time.
        && id.split(':').next() == Some(node)
    {
        text += "\nOnly other nodes know why this one was suspected or removed";
    }
    command_output(text, json!({ "events": events }))
}

fn describe_without_events(client: &mut Client, node: &str) -> Result<String, ClientError> {
    let members = match ask!(client.request(NodeRequest::Members), Reply::Members) {
        Err(ClientError::Refused(Refusal::NotJoined | Refusal::Joining(_))) => Vec::new(),
        members => members?,
    };
    Ok(if members.iter().any(|member| member.name.as_str() == node) {
        format!("{node} is a member, and this node knows of no suspicion against it")
    } else {
        format!("{node} is not a member, and this node has no record of it")
    })
}

/// `stats`: lists the node's counters.
///
/// # Errors
/// The node is unreachable, or refuses the request.
pub(crate) fn stats(client: &mut Client) -> Result<CommandOutput, CommandError> {
    let stats = ask!(client.request(ConnectionRequest::Stats), Reply::Stats)?;
    let rows = stats.iter().map(|(counter, value)| vec![counter.name().into(), value.to_string()]);
    let mut rows: Vec<Vec<String>> = rows.collect();
    rows.sort();
    command_output(tables::table(&["Counter", "Value"], rows), json!(stats))
}

/// The node has left, but holds the only replicas of this many file versions.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node has left, but no other live node has replicas of {0} file versions: keep its \
     data directory, and rejoin the node if you need them. If it was the last member, it must \
     join before any new node, which would otherwise start a new cluster"
)]
pub(crate) struct SoleReplicas(u64);

impl Failure for SoleReplicas {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }
}
