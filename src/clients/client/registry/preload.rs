//! Has every node load models before a job needs them, so that the job starts on all nodes at once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dlc_messages::client::{NodeRequest, PublishedModel, Refusal, Reply};
use dlc_os::terminal;
use dlc_types::{ModelName, NodeId};

use crate::{CONNECT_TIMEOUT, Client, ClientError, ask};

/// How long [`preload`] waits for the nodes.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// After this time, the user is told what the command waits for.
const NOTICE_DELAY: Duration = Duration::from_secs(5);
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// Why a node has not loaded a model. Each message follows the node's name.
#[derive(Debug, thiserror::Error)]
pub enum NotLoaded {
    /// The load goes on.
    #[error("is still loading {0}, and takes its tasks afterwards")]
    Loading(ModelName),
    /// The node has said why it cannot load the model.
    #[error("cannot load {0}: {1}")]
    Failed(ModelName, Refusal),
    /// The node is a member, but this client cannot reach it.
    #[error("does not answer: see `status`")]
    Unreachable,
}

impl NotLoaded {
    /// Returns whether the node has said why it cannot load the model, so that waiting is of no
    /// use.
    pub fn has_failed(&self) -> bool {
        matches!(self, NotLoaded::Failed(..))
    }
}

/// Waits until every member has loaded `models` or has said why it cannot, and gives up after a
/// minute. Returns what is not loaded by then.
///
/// # Errors
/// This client's node does not list the members.
pub fn preload(
    client: &mut Client,
    models: &[PublishedModel],
) -> Result<Vec<(NodeId, NotLoaded)>, ClientError> {
    // A load briefly needs more than the model's size, so the largest model goes first, while
    // no other model takes memory.
    let mut models = models.to_vec();
    models.sort_by_key(|model| Reverse(model.weights.blob.bytes));
    let started = Instant::now();
    let mut nodes: BTreeMap<NodeId, NodeLoads> = BTreeMap::new();
    let mut has_noticed = false;
    loop {
        // A node that fails is no longer waited for, and a node that joins is.
        let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
        nodes.retain(|name, node| {
            members.iter().any(|member| member.name == *name && member.addr == node.addr)
        });
        for member in &members {
            nodes.entry(member.name.clone()).or_insert_with(|| NodeLoads::new(member.addr));
        }
        // In parallel, so that the timeouts of silent nodes do not add up.
        std::thread::scope(|scope| {
            for node in nodes.values_mut() {
                scope.spawn(|| node.poll(client, &models));
            }
        });
        let loading = nodes.values().filter(|node| !node.has_finished()).count() as u64;
        if loading == 0 || started.elapsed() >= WAIT_MAX {
            return Ok(nodes.into_iter().flat_map(|(name, node)| node.report(name)).collect());
        }
        if !has_noticed && started.elapsed() >= NOTICE_DELAY {
            has_noticed = true;
            terminal::notice(&format!("loading on {}", terminal::counted(loading, "more node")));
        }
        std::thread::sleep(POLL_PERIOD);
    }
}

/// The loads of one node.
struct NodeLoads {
    addr: SocketAddr,
    /// The connection to the node, or `None` if the node has not answered the last poll.
    client: Option<Client>,
    missing: BTreeMap<ModelName, NotLoaded>,
}

impl NodeLoads {
    fn new(addr: SocketAddr) -> NodeLoads {
        NodeLoads { addr, client: None, missing: BTreeMap::new() }
    }

    /// Asks for each model that has not failed. That starts its load, or keeps it from being
    /// unloaded as idle while slower nodes still load it.
    fn poll(&mut self, caller: &Client, models: &[PublishedModel]) {
        if self.client.is_none() {
            self.client = caller.of_member(self.addr, CONNECT_TIMEOUT);
        }
        for published in models {
            let Some(client) = &mut self.client else { return };
            let name = &published.model.name;
            if self.missing.get(name).is_some_and(NotLoaded::has_failed) {
                continue;
            }
            match client.request(NodeRequest::TryModel(published.files().into())) {
                // A node that is busy with other trials, or has not finished its join, is asked
                // again.
                Ok(Reply::Pending)
                | Err(ClientError::Refused(
                    Refusal::Busy | Refusal::NotJoined | Refusal::Joining(_),
                )) => {
                    self.missing.insert(name.clone(), NotLoaded::Loading(name.clone()));
                }
                Ok(_) => {
                    self.missing.remove(name);
                }
                Err(ClientError::Refused(refusal)) => {
                    self.missing.insert(name.clone(), NotLoaded::Failed(name.clone(), refusal));
                }
                Err(_) => self.client = None,
            }
        }
    }

    fn has_finished(&self) -> bool {
        self.client.is_some() && self.missing.values().all(NotLoaded::has_failed)
    }

    fn report(self, name: NodeId) -> Vec<(NodeId, NotLoaded)> {
        if self.client.is_none() {
            return vec![(name, NotLoaded::Unreachable)];
        }
        self.missing.into_values().map(|reason| (name.clone(), reason)).collect()
    }
}
