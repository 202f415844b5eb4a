//! Has every node load models before a job needs them, so that the job starts on all nodes at once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use dlc_protocol::client::{MemberInfo, NodeRequest, PublishedModel, Refusal, Reply};
use dlc_protocol::model::ModelFiles;
use dlc_protocol::types::{ModelName, NodeId};
use dlc_util::terminal;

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

/// Waits until every member has loaded `models` or has said why it cannot, but at most a minute.
/// Returns what is not loaded by then.
///
/// # Errors
/// This client's node does not list the members.
pub fn preload(
    client: &mut Client,
    models: &[PublishedModel],
) -> Result<Vec<(NodeId, NotLoaded)>, ClientError> {
    let started = Instant::now();
    let mut nodes: BTreeMap<NodeId, NodeLoads> = BTreeMap::new();
    let mut has_noticed = false;
    loop {
        // A node that fails is no longer waited for, and a node that joins is.
        let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
        nodes.retain(|name, _| members.iter().any(|member| member.name == *name));
        let mut loading = 0;
        for member in &members {
            let node = nodes
                .entry(member.name.clone())
                .or_insert_with(|| NodeLoads::connect(client, member));
            node.poll(models);
            loading += u64::from(node.is_loading());
        }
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
    /// The connection to the node, or `None` if the node does not answer.
    client: Option<Client>,
    missing: BTreeMap<ModelName, NotLoaded>,
}

impl NodeLoads {
    fn connect(client: &Client, member: &MemberInfo) -> NodeLoads {
        NodeLoads {
            client: client.of_member(member.addr, CONNECT_TIMEOUT),
            missing: BTreeMap::new(),
        }
    }

    /// Asks for each model that has not failed. That starts its load, or keeps it from being
    /// unloaded as idle while slower nodes still load it.
    fn poll(&mut self, models: &[PublishedModel]) {
        for PublishedModel { model, manifest, weights, .. } in models {
            let Some(client) = &mut self.client else { return };
            let name = &model.name;
            if let Some(NotLoaded::Failed(..)) = self.missing.get(name) {
                continue;
            }
            let files = ModelFiles {
                name: name.clone(),
                digest: model.digest,
                manifest: manifest.clone(),
                weights: weights.clone(),
            };
            match client.request(NodeRequest::TryModel(files.into())) {
                // A node that is busy with other trials, or has not finished its join, is asked again.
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

    fn is_loading(&self) -> bool {
        self.client.is_some()
            && self.missing.values().any(|reason| matches!(reason, NotLoaded::Loading(_)))
    }

    fn report(self, name: NodeId) -> Vec<(NodeId, NotLoaded)> {
        if self.client.is_none() {
            return vec![(name, NotLoaded::Unreachable)];
        }
        self.missing.into_values().map(|reason| (name.clone(), reason)).collect()
    }
}
