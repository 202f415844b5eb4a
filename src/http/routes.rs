//! The read-only routes, with a short-lived response cache that coalesces concurrent requests.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_client::{Client, ClientError, ask};
use dlc_protocol::client::{ConnectionRequest, NodeRequest, Refusal, Reply, Role};
use dlc_protocol::types::MemberState;
use parking_lot::Mutex;
use serde_json::Value;

use crate::application::document;
use crate::message::Response;
use crate::metrics;

const DASHBOARD: &str = include_str!("web/dashboard.html");
/// How long a response is served from the cache.
const FRESH: Duration = Duration::from_millis(900);
/// How long the total size of stored files is cached. Computing it is slow with many files.
const STORED_FRESH: Duration = Duration::from_secs(10);
const ANSWERS_MAX: usize = 100;

/// A cached response and its creation time. The request that computes it holds the lock, and
/// concurrent requests wait for the result.
type Kept = Arc<Mutex<Option<(Instant, Response)>>>;

/// Runs the command named by a path below `/api`, and returns the status code and JSON body. The
/// flag says whether the request has a token; without one, file names and labels are redacted.
pub type Commands = fn(&mut Client, &[String], bool) -> (u16, Value);

/// Handles `GET` and `HEAD` requests.
pub struct Pages {
    commands: Commands,
    client: Client,
    answers: Mutex<HashMap<(Vec<String>, bool), Kept>>,
    stored: Mutex<Option<(Instant, u64)>>,
}

impl Pages {
    /// Creates the routes for the node that `client` is connected to.
    pub fn new(client: Client, commands: Commands) -> Pages {
        Pages { commands, client, answers: Mutex::default(), stored: Mutex::default() }
    }

    /// Returns the response for `path`, given as decoded segments.
    pub fn answer(&self, path: &[String], has_token: bool) -> Response {
        let key = (path.to_vec(), has_token);
        let words: Vec<&str> = path.iter().map(String::as_str).collect();
        match words[..] {
            [] => document(DASHBOARD),
            ["api", _, ..] => self.fresh(key, |client| {
                let (status, json) = (self.commands)(client, path, has_token);
                Response::json(status, &json)
            }),
            ["metrics"] => self.fresh(key, |client| self.metrics(client)),
            ["healthz"] => self.fresh(key, health),
            _ => Response::text(404, "not found: use /, /metrics, /healthz or /api/COMMAND\n"),
        }
    }

    /// Returns the cached response for `key`, or computes and caches it if there is no fresh one.
    fn fresh(
        &self,
        key: (Vec<String>, bool),
        make: impl FnOnce(&mut Client) -> Response,
    ) -> Response {
        let kept = {
            let mut answers = self.answers.lock();
            // Evict expired entries eagerly, because they may be large.
            let is_fresh = |kept: &Kept| {
                kept.try_lock()
                    .is_none_or(|it| matches!(&*it, Some((at, _)) if at.elapsed() < FRESH))
            };
            answers.retain(|_, kept| Arc::strong_count(kept) > 1 || is_fresh(kept));
            if answers.len() >= ANSWERS_MAX {
                return Response::text(503, "too many concurrent requests: try again\n");
            }
            answers.entry(key).or_default().clone()
        };
        let mut kept = kept.lock();
        if let Some((at, response)) = &*kept
            && at.elapsed() < FRESH
        {
            return response.clone();
        }
        let response = make(&mut self.client.clone());
        *kept = Some((Instant::now(), response.clone()));
        response
    }

    fn metrics(&self, client: &mut Client) -> Response {
        match self.figures(client) {
            Ok(figures) => {
                let kind = "text/plain; version=0.0.4; charset=utf-8";
                Response::new(200, kind, metrics::page(&figures))
            }
            Err(error) => Response::text(503, &format!("{error}\n")),
        }
    }

    /// Returns the counters of `stats`, plus the gauges that [`metrics`] exports.
    fn figures(&self, client: &mut Client) -> Result<BTreeMap<String, u64>, ClientError> {
        let mut figures = ask!(client.request(ConnectionRequest::Stats), Reply::Stats)?;
        let members = match ask!(client.request(NodeRequest::Members), Reply::Members) {
            Err(ClientError::Refused(Refusal::NotJoined | Refusal::Joining(_))) => Vec::new(),
            members => members?,
        };
        let id = client.request(NodeRequest::Identity)?;
        let coordinator = members.iter().find(|it| it.role == Role::Coordinator);
        let count = |state| members.iter().filter(|it| it.state == state).count() as u64;
        let others = [
            ("one", 1),
            ("stored", self.stored(client)?),
            ("alive", count(MemberState::Alive)),
            ("suspect", count(MemberState::Suspect)),
            ("has_coordinator", coordinator.is_some().into()),
            (
                "is_coordinator",
                coordinator.is_some_and(|it| id == Reply::Identity(it.id.clone())).into(),
            ),
        ];
        figures.extend(others.map(|(name, figure)| (name.into(), figure)));
        Ok(figures)
    }

    /// Returns the total size of the replicas on this node's disk, in bytes.
    fn stored(&self, client: &mut Client) -> Result<u64, ClientError> {
        let mut stored = self.stored.lock();
        if let Some((_, bytes)) = stored.filter(|(at, _)| at.elapsed() < STORED_FRESH) {
            return Ok(bytes);
        }
        let files = ask!(client.request(NodeRequest::Holdings), Reply::Holdings)?;
        let bytes = files.iter().map(|(_, blob)| blob.bytes).sum();
        *stored = Some((Instant::now(), bytes));
        Ok(bytes)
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
