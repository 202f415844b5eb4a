//! The registry of inbound connections. It enforces their limits, and lets other threads close them
//! on shutdown or when their key is revoked.
//!
//! Each [`Pool`] has its own limit, so that none can starve another. The limits shrink with
//! `RLIMIT_NOFILE`, because a node without a file descriptor for its Raft log must stop. Each pool
//! gets about a quarter of the descriptors, pending handshakes get an eighth, and the rest is for
//! files.

use std::collections::BTreeMap;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;

use dlc_messages::peer::Purpose;
use dlc_transport::secure::{Key, Keyring};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

use super::handshakes::PendingHandshakes;

const HANDSHAKES_MAX: usize = 1_024;
const CLIENT_CONNECTIONS_MAX: usize = 256;
/// Upper limit for each pool of member connections: two per member of the largest cluster.
const MEMBER_CONNECTIONS_MAX: usize = 8_192;

/// The connections that share a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pool {
    /// The requests and transfers of clients.
    Clients,
    /// The message streams of members, and membership requests.
    Peers,
    /// Members' reads of SDFS replicas, and the uploads that they forward.
    MemberTransfers,
}

impl Pool {
    pub(crate) fn of(purpose: &Purpose) -> Pool {
        match purpose {
            Purpose::Client | Purpose::Blobs | Purpose::Relay(_) => Pool::Clients,
            Purpose::Peer { .. } | Purpose::Membership => Pool::Peers,
            Purpose::MemberBlobs => Pool::MemberTransfers,
        }
    }

    /// Returns the pool's connection limit in a process that may open `descriptors` files.
    fn limit(self, descriptors: usize) -> usize {
        // The pool's quarter is divided by the number of descriptors that each connection costs.
        let share = descriptors / 4;
        match self {
            // An upload also holds a file, a directory, and a connection to the next node.
            Pool::Clients => (share / 4).min(CLIENT_CONNECTIONS_MAX),
            // Each member also costs an outbound connection and an eventfd.
            Pool::Peers => (share / 3).min(MEMBER_CONNECTIONS_MAX),
            // Most transfers are reads, which also hold at most one file.
            Pool::MemberTransfers => (share / 2).min(MEMBER_CONNECTIONS_MAX),
        }
    }
}

/// A connection was refused, because its pool is at its limit.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PoolFull {
    #[error("{0} connections of clients are open: close some clients")]
    Clients(usize),
    #[error("{0} connections of members are open: raise the open file limit (`ulimit -Hn`)")]
    Members(usize),
}

/// Identifies an open connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId(u64);

#[derive(Debug)]
struct OpenConnection {
    stream: Arc<TcpStream>,
    /// The cluster key that authenticated the connection.
    key: Key,
    pool: Pool,
}

#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) handshakes: PendingHandshakes,
    /// How many files the process may open.
    descriptors: usize,
    /// The authenticated connections.
    open: Mutex<BTreeMap<ConnectionId, OpenConnection>>,
}

impl Connections {
    /// Creates a registry with the limits that the current `RLIMIT_NOFILE` allows.
    pub(crate) fn new() -> Connections {
        let descriptors =
            getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize);
        let handshakes = PendingHandshakes::new((descriptors / 8).min(HANDSHAKES_MAX));
        Connections { handshakes, descriptors, open: Mutex::default() }
    }

    /// Registers a connection, unless `pool` is full.
    pub(crate) fn add(
        &self,
        pool: Pool,
        stream: &Arc<TcpStream>,
        key: &Key,
    ) -> Result<ConnectionId, PoolFull> {
        let mut open = self.open.lock();
        let count = open.values().filter(|connection| connection.pool == pool).count();
        if count >= pool.limit(self.descriptors) {
            return Err(match pool {
                Pool::Clients => PoolFull::Clients(count),
                Pool::Peers | Pool::MemberTransfers => PoolFull::Members(count),
            });
        }
        let id = ConnectionId(open.last_key_value().map_or(0, |(last, _)| last.0 + 1));
        open.insert(id, OpenConnection { stream: stream.clone(), key: key.clone(), pool });
        Ok(id)
    }

    /// Unregisters a connection that has ended.
    pub(crate) fn remove(&self, id: ConnectionId) {
        self.open.lock().remove(&id);
    }

    /// Closes the connections whose key has been removed from the key file.
    pub(crate) fn close_revoked(&self, keyring: &Keyring) {
        for OpenConnection { stream, key, .. } in self.open.lock().values() {
            if !keyring.contains(key) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        }
    }

    /// Shuts down all connections. After [`Shutdown::Read`], replies can still be written.
    pub(crate) fn shutdown(&self, how: Shutdown) {
        for OpenConnection { stream, .. } in self.open.lock().values() {
            let _ = stream.shutdown(how);
        }
    }
}
