//! Client-side failover: retries an operation on other members when a node becomes unreachable.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dlc_messages::client::{NodeRequest, Refusal, Reply};
use dlc_os::progress;

use crate::{Client, ClientError, ask};

/// How often the members are fetched again. A cluster may grow during a long command.
const REFRESH_PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of former members that are remembered. Each may cost a connection timeout.
const FORMER_MEMBERS_MAX: usize = 8;

/// The members that a client can fail over to. The default has none.
#[derive(Clone, Default)]
pub struct Failover {
    /// The addresses of the other members. Failed members are kept at the end, because they may
    /// return during a long command.
    others: VecDeque<SocketAddr>,
    /// When the member list was last fetched. `None` disables refreshing.
    fetched: Option<Instant>,
}

impl Failover {
    /// Fetches the member list from the client's node.
    ///
    /// # Errors
    /// The node is unreachable, or has not joined a cluster.
    pub fn discover(client: &mut Client) -> Result<Failover, ClientError> {
        let mut failover = Failover::default();
        failover.refresh(client)?;
        Ok(failover)
    }

    fn refresh(&mut self, client: &mut Client) -> Result<(), ClientError> {
        self.fetched = Some(Instant::now());
        let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
        let live = members.into_iter().map(|member| member.addr);
        let live: Vec<SocketAddr> = live.filter(|addr| *addr != client.addr()).collect();
        self.others.retain(|addr| !live.contains(addr));
        self.others.truncate(FORMER_MEMBERS_MAX);
        self.others = live.into_iter().chain(self.others.drain(..)).collect();
        Ok(())
    }

    /// Runs `action`, which must be safe to retry.
    ///
    /// Whenever the node is unreachable or no longer a member, `client` is replaced with a client
    /// of the next member.
    ///
    /// # Errors
    /// Any other error of `action`, or the last connection error once every member has failed.
    pub fn run<T>(
        &mut self,
        client: &mut Client,
        mut action: impl FnMut(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut result = action(client);
        for _ in 0..self.others.len() {
            if !result.as_ref().is_err_and(has_lost_node) {
                break;
            }
            self.switch(client);
            result = action(client);
        }
        if result.is_ok() && self.fetched.is_some_and(|at| at.elapsed() >= REFRESH_PERIOD) {
            // The error is ignored: if the node has just failed, the next call fails over.
            let _ = self.refresh(client);
        }
        result
    }

    fn switch(&mut self, client: &mut Client) {
        let failed = client.addr();
        self.others.push_back(failed);
        let next = self.others.pop_front().expect("an address was just added");
        progress::notice(&format!("the node at {failed} is unreachable: trying {next}"));
        *client = Client::new(next, client.keyring().clone());
    }
}

fn has_lost_node(error: &ClientError) -> bool {
    use Refusal::{Joining, NotJoined, Stopping};
    error.is_node_gone() || matches!(error, ClientError::Refused(Stopping | NotJoined | Joining(_)))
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
        let mut failover = Failover { others: [second].into(), fetched: None };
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
