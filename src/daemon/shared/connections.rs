//! The registry of inbound connections, through which other threads close them on shutdown or when
//! their key is revoked.

use std::collections::BTreeMap;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;

use dlc_transport::secure::{Key, Keyring};
use parking_lot::Mutex;

use super::handshakes::PendingHandshakes;

/// Maximum number of authenticated connections. Further ones are closed.
pub(crate) const CONNECTIONS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Connections {
    pub(crate) handshakes: PendingHandshakes,
    /// Authenticated connections by slot, each with the key that it used.
    open: Mutex<BTreeMap<usize, (Arc<TcpStream>, Key)>>,
}

impl Connections {
    /// Returns the new connection's slot, or `None` at the connection limit.
    pub(crate) fn add(&self, stream: &Arc<TcpStream>, key: &Key) -> Option<usize> {
        let mut open = self.open.lock();
        let slot = (0..CONNECTIONS_MAX).find(|slot| !open.contains_key(slot))?;
        open.insert(slot, (stream.clone(), key.clone()));
        Some(slot)
    }

    /// Frees the slot of a connection that has ended.
    pub(crate) fn remove(&self, slot: usize) {
        self.open.lock().remove(&slot);
    }

    /// Closes the connections whose key has been removed from the key file.
    pub(crate) fn close_revoked(&self, keyring: &Keyring) {
        for (stream, key) in self.open.lock().values() {
            if !keyring.contains(key) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        }
    }

    /// Shuts down the read half of all connections. Replies can still be written.
    pub(crate) fn shutdown_reads(&self) {
        for (stream, _) in self.open.lock().values() {
            let _ = stream.shutdown(Shutdown::Read);
        }
    }

    pub(crate) fn close_all(&self) {
        for (stream, _) in self.open.lock().values() {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}
