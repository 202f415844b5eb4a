//! The read-only routes, with a short-lived response cache that coalesces concurrent requests.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_client::{Client, ClientError, ask};
use dlc_messages::client::{ConnectionRequest, NodeRequest, ReadRequest, Refusal, Reply, Role};
use dlc_types::MemberState;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::auth::Clearance;
use crate::message::Response;
use crate::metrics;
use crate::metrics::{ClusterSnapshot, NodeSnapshot};

/// How long a response is served from the cache.
const CACHE_TTL: Duration = Duration::from_millis(900);
/// How long the total size of stored files is cached. Computing it is slow with many files.
const STORED_BYTES_TTL: Duration = Duration::from_secs(10);
const CACHE_ENTRIES_MAX: usize = 100;

/// A cached response and its creation time. The request that computes it holds the lock, and
/// concurrent requests wait for the result.
type CachedResponse = Arc<Mutex<Option<(Instant, Response)>>>;

/// Runs the command named by a path below `/api`, and returns the status code and JSON body. The
/// flag says whether the request has a token; without one, file names and labels are redacted.
pub(crate) type CommandRunner = fn(&mut Client, &[String], bool) -> (u16, Value);

/// Handles `GET` and `HEAD` requests.
pub(crate) struct Routes {
    run_command: CommandRunner,
    client: Client,
    /// The responses, by path segments and by whether the request has a dashboard or API token.
    cache: Mutex<HashMap<(Vec<String>, bool), CachedResponse>>,
    stored_bytes: Mutex<Option<(Instant, u64)>>,
}

impl Routes {
    /// Creates the routes for the node that `client` is connected to.
    pub(crate) fn new(client: Client, run_command: CommandRunner) -> Routes {
        Routes { run_command, client, cache: Mutex::default(), stored_bytes: Mutex::default() }
    }

    /// Returns the response for `path`, given as decoded segments.
    pub(crate) fn respond(&self, path: &[String], clearance: Clearance) -> Response {
        let has_token = clearance >= Clearance::Viewer;
        let key = (path.to_vec(), has_token);
        let segments: Vec<&str> = path.iter().map(String::as_str).collect();
        match segments[..] {
            ["api", "rates"] => self.cached(key, rate_chart),
            ["api", _, ..] => self.cached(key, |client| {
                let (status, json) = (self.run_command)(client, path, has_token);
                Response::json(status, &json)
            }),
            ["metrics"] => self.cached(key, |client| self.metrics(client)),
            // Hide the reason from remote clients, because it may name nodes and their addresses.
            ["healthz"] => match self.cached(key, health) {
                response if response.status == 200 || clearance >= Clearance::Local => response,
                _ => Response::text(503, "not ready: `dlc status` says why\n"),
            },
            ["livez"] => self.cached(key, liveness),
            _ => Response::text(
                404,
                "not found: use /, /metrics, /healthz, /livez or /api/COMMAND\n",
            ),
        }
    }

    /// Returns the cached response for `key`, or computes and caches it if there is no fresh one.
    fn cached(
        &self,
        key: (Vec<String>, bool),
        compute: impl FnOnce(&mut Client) -> Response,
    ) -> Response {
        let entry = {
            let mut cache = self.cache.lock();
            // Evict expired entries eagerly, because they may be large.
            let is_fresh = |entry: &CachedResponse| {
                entry.try_lock().is_none_or(
                    |cached| matches!(&*cached, Some((created, _)) if created.elapsed() < CACHE_TTL),
                )
            };
            // An entry with another reference is in use by a request.
            cache.retain(|_, entry| Arc::strong_count(entry) > 1 || is_fresh(entry));
            if cache.len() < CACHE_ENTRIES_MAX {
                cache.entry(key).or_default().clone()
            } else {
                // Bypass a full cache. A refusal would let any client make the health checks fail.
                cache.get(&key).cloned().unwrap_or_default()
            }
        };
        let mut entry = entry.lock();
        if let Some((created, response)) = &*entry
            && created.elapsed() < CACHE_TTL
        {
            return response.clone();
        }
        let response = compute(&mut self.client.clone());
        *entry = Some((Instant::now(), response.clone()));
        response
    }

    fn metrics(&self, client: &mut Client) -> Response {
        match self.collect_metrics(client) {
            Ok(values) => {
                let content_type = "text/plain; version=0.0.4; charset=utf-8";
                Response::new(200, content_type, metrics::render(&values))
            }
            Err(error) => Response::text(503, &format!("{error}\n")),
        }
    }

    /// Returns the counters of `stats`, plus the gauges that [`metrics`] exports.
    fn collect_metrics(&self, client: &mut Client) -> Result<NodeSnapshot, ClientError> {
        let counters = ask!(client.request(ConnectionRequest::Stats), Reply::Stats)?;
        let members = match ask!(client.request(NodeRequest::Members), Reply::Members) {
            Err(ClientError::Refused(Refusal::NotJoined | Refusal::Joining(_))) => Vec::new(),
            members => members?,
        };
        let is_member = !members.is_empty();
        let log = if is_member {
            Some(ask!(client.request(NodeRequest::LogState), Reply::LogState)?)
        } else {
            None
        };
        let coordinator = members.iter().find(|member| member.role == Role::Coordinator);
        let is_coordinator = match coordinator {
            Some(known) => {
                client.request(NodeRequest::Identity)? == Reply::Identity(known.id.clone())
            }
            None => false,
        };
        // Without a quorum, reading the cluster's state would block until Prometheus times out.
        let can_read = is_coordinator && log.as_ref().is_some_and(|log| log.has_quorum);
        let count = |state| members.iter().filter(|member| member.state == state).count();
        Ok(NodeSnapshot {
            counters,
            stored_bytes: if is_member { self.stored_bytes(client)? } else { 0 },
            alive_members: count(MemberState::Alive),
            suspect_members: count(MemberState::Suspect),
            has_coordinator: coordinator.is_some(),
            is_coordinator,
            term: log.map_or(0, |log| log.last_term.0),
            cluster: if can_read { collect_cluster_metrics(client).ok() } else { None },
        })
    }

    /// Returns the total size of the replicas on this node's disk, in bytes.
    fn stored_bytes(&self, client: &mut Client) -> Result<u64, ClientError> {
        let mut stored_bytes = self.stored_bytes.lock();
        if let Some((_, bytes)) =
            stored_bytes.filter(|(created, _)| created.elapsed() < STORED_BYTES_TTL)
        {
            return Ok(bytes);
        }
        let files = ask!(client.request(NodeRequest::StoredVersions), Reply::StoredVersions)?;
        let bytes = files.iter().map(|file| file.blob.bytes).sum();
        *stored_bytes = Some((Instant::now(), bytes));
        Ok(bytes)
    }
}

/// Reads the cluster-wide metrics on the coordinator. May fail if this node has just been deposed,
/// in which case its successor exports them.
fn collect_cluster_metrics(client: &mut Client) -> Result<ClusterSnapshot, ClientError> {
    let files = ask!(client.request(ReadRequest::UnderReplicated), Reply::UnderReplicated)?;
    let jobs = ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?;
    Ok(ClusterSnapshot { files, jobs })
}

/// `/api/rates`: the data of the dashboard's chart. It names only jobs and nodes, so nothing in it
/// is redacted.
fn rate_chart(client: &mut Client) -> Response {
    match ask!(client.request(NodeRequest::RateChart), Reply::RateChart) {
        Ok(chart) => Response::json(200, &json!(chart)),
        Err(error) => Response::json(503, &json!({ "error": error.to_string() })),
    }
}

/// `/livez`: 200 if the node's state machine responds, also without a cluster or a quorum.
fn liveness(client: &mut Client) -> Response {
    match client.request(NodeRequest::Identity) {
        Ok(_) | Err(ClientError::Refused(Refusal::NotJoined | Refusal::Joining(_))) => {
            Response::text(200, "ok\n")
        }
        Err(_) => Response::text(503, "the node does not respond\n"),
    }
}

/// `/healthz`: 200 if the node is a member and knows a coordinator, otherwise 503 with the reason.
fn health(client: &mut Client) -> Response {
    match ask!(client.request(NodeRequest::Members), Reply::Members) {
        Ok(members) if members.iter().any(|member| member.role == Role::Coordinator) => {
            Response::text(200, "ok\n")
        }
        Ok(_) => Response::text(503, "no coordinator is known\n"),
        Err(error) => Response::text(503, &format!("{error}\n")),
    }
}
