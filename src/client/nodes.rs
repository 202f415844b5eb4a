//! The members that a client can ask, one after the other, if its own node is gone.

use std::net::SocketAddr;

use dlc_protocol::client::{NodeRequest, Reply};

use crate::{Client, ClientError, ask};

/// The members of the cluster, one of which answers.
#[derive(Clone, Default)]
pub struct Nodes {
    /// Those that were not asked yet.
    others: Vec<SocketAddr>,
}

impl Nodes {
    pub fn find(client: &mut Client) -> Result<Nodes, ClientError> {
        let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
        let others = members.into_iter().map(|member| member.addr);
        Ok(Nodes { others: others.filter(|addr| *addr != client.addr()).collect() })
    }

    /// Runs `action`, which may be repeated. If the client's node is gone, the client uses another one from now on.
    pub fn run<T>(
        &mut self,
        client: &mut Client,
        mut action: impl FnMut(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        loop {
            let error = match action(client) {
                Err(error) if error.is_node_gone() => error,
                result => return result,
            };
            let addr = self.others.pop().ok_or(error)?;
            *client = Client::new(addr, client.keyring().clone());
        }
    }
}
