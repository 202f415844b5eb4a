//! Client-side failover: retries an operation on other members when a node becomes unreachable.

use std::collections::VecDeque;
use std::net::SocketAddr;

use dlc_protocol::client::{NodeRequest, Reply};
use dlc_util::progress;

use crate::{Client, ClientError, ask};

/// The members that a client can fail over to. The default has none.
#[derive(Clone, Default)]
pub struct Failover {
    /// The other members. Those that have failed come last: in a long run they may return.
    others: VecDeque<SocketAddr>,
}

impl Failover {
    /// Fetches the member list from the client's node.
    ///
    /// # Errors
    /// The node is unreachable, or has not joined a cluster.
    pub fn discover(client: &mut Client) -> Result<Failover, ClientError> {
        let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
        let others = members.into_iter().map(|member| member.addr);
        Ok(Failover { others: others.filter(|addr| *addr != client.addr()).collect() })
    }

    /// Runs `action`, which must be safe to retry.
    ///
    /// Whenever the node is unreachable, `client` is replaced with a client of the next member.
    ///
    /// # Errors
    /// Any other error of `action`, or the last connection error once every member has failed.
    pub fn run<T>(
        &mut self,
        client: &mut Client,
        mut action: impl FnMut(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        for _ in 0..self.others.len() {
            match action(client) {
                Err(error) if error.is_node_gone() => self.switch(client),
                result => return result,
            }
        }
        action(client)
    }

    fn switch(&mut self, client: &mut Client) {
        let failed = client.addr();
        self.others.push_back(failed);
        let next = self.others.pop_front().expect("an address was just added");
        progress::notice(&format!("the node at {failed} is unreachable: trying {next}"));
        *client = Client::new(next, client.keyring().clone());
    }
}

#[cfg(test)]
mod tests {
    use dlc_transport::secure::Keyring;

    use super::*;

    #[test]
    fn a_member_that_has_returned_is_used_again() {
        let directory = tempfile::tempdir().unwrap();
        let keyring = Keyring::load_or_create(&directory.path().join("cluster.key")).unwrap();
        // Nothing listens on these ports.
        let [first, second] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let mut client = Client::new(first, keyring);
        let mut failover = Failover { others: [second].into() };
        for live in [Some(second), Some(first), None, Some(second)] {
            let action = |client: &mut Client| {
                if Some(client.addr()) != live {
                    client.request(NodeRequest::Members)?;
                }
                Ok(client.addr())
            };
            assert_eq!(failover.run(&mut client, action).ok(), live);
        }
    }
}
