//! Tracks the connections that have not finished authenticating.
//!
//! Each such connection occupies a descriptor, and later a thread, until the peer proves that it
//! has the cluster key. Their number and duration are bounded, so that idle or trickling clients
//! (Slowloris) cannot lock others out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Debug)]
pub(crate) struct PendingHandshakes {
    limit: usize,
    /// The unauthenticated connections and their remote hosts, oldest first.
    pending: Mutex<VecDeque<(IpAddr, Arc<TcpStream>)>>,
}

impl PendingHandshakes {
    pub(super) fn new(limit: usize) -> PendingHandshakes {
        PendingHandshakes { limit, pending: Mutex::default() }
    }

    /// Registers a connection. At the limit, first closes the oldest connection of the host that
    /// has the most pending handshakes.
    pub(crate) fn add(&self, from: IpAddr, stream: &Arc<TcpStream>) {
        let mut pending = self.pending.lock();
        if pending.len() >= self.limit {
            // For each host: the number of its connections, and the index of the oldest.
            let mut hosts: BTreeMap<IpAddr, (usize, usize)> = BTreeMap::new();
            for (index, (host, _)) in pending.iter().enumerate() {
                hosts.entry(*host).or_insert((0, index)).0 += 1;
            }
            let busiest = hosts.into_values().max_by_key(|(count, _)| *count);
            if let Some((_, oldest)) = busiest.and_then(|(_, index)| pending.remove(index)) {
                let _ = oldest.shutdown(Shutdown::Both);
            }
        }
        pending.push_back((from, stream.clone()));
    }

    pub(crate) fn remove(&self, stream: &Arc<TcpStream>) {
        self.pending.lock().retain(|(_, other)| !Arc::ptr_eq(other, stream));
    }

    pub(crate) fn close_all(&self) {
        for (_, stream) in self.pending.lock().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpListener;

    use super::*;

    const LIMIT: usize = 16;

    #[test]
    fn evicts_oldest_handshake_of_busiest_host() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let addr = listener.local_addr().expect("bound");
        let handshakes = PendingHandshakes::new(LIMIT);
        let connect = |host: u8, times: usize| {
            let client = TcpStream::connect(addr).expect("it listens");
            client.set_read_timeout(Some(test_support::TIMEOUT)).expect("open");
            let accepted = Arc::new(listener.accept().expect("connected").0);
            (0..times).for_each(|_| handshakes.add([10, 0, 0, host].into(), &accepted));
            (client, accepted)
        };
        let (_, member) = connect(1, 1);
        let (mut attacker, _accepted) = connect(2, 1);
        connect(2, LIMIT - 1);
        assert_eq!(attacker.read(&mut [0]).expect("closed"), 0);
        let remaining = handshakes.pending.lock();
        assert!(remaining.len() == LIMIT && Arc::ptr_eq(&remaining[0].1, &member));
    }
}
