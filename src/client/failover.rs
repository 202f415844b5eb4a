//! Client-side failover: retries an operation on other members when a node becomes unreachable.

use std::net::SocketAddr;

use dlc_protocol::client::{NodeRequest, Reply};

use crate::{Client, ClientError, ask};

/// The members that a client can fail over to. The default has none.
#[derive(Clone, Default)]
pub struct Failover {
    /// Addresses that have not been tried yet.
    untried: Vec<SocketAddr>,
}

impl Failover {
    /// Fetches the member list from the client's node.
    ///
    /// # Errors
    /// The node is unreachable, or has not joined a cluster.
    pub fn discover(client: &mut Client) -> Result<Failover, ClientError> {
        let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
        let others = members.into_iter().map(|member| member.addr);
        Ok(Failover { untried: others.filter(|addr| *addr != client.addr()).collect() })
    }

    /// Runs `action`, which must be safe to retry.
    ///
    /// Whenever the node is unreachable, `client` is replaced with a client of the next member.
    ///
    /// # Errors
    /// Any other error of `action`, or the last connection error once no member is left.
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
            let addr = self.untried.pop().ok_or(error)?;
            *client = Client::new(addr, client.keyring().clone());
        }
    }
}
