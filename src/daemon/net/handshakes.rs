//! Tracks the connections that have not finished authenticating.
//!
//! Each occupies a thread until the peer proves that it has the cluster key. Their number and
//! duration are bounded, so that idle or trickling clients (Slowloris) cannot lock others out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// At this limit, a new handshake evicts a pending one.
const GREETINGS_MAX: usize = 1_024;
/// Deadline for the whole handshake.
pub(crate) const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// Pending handshakes, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Greetings(Mutex<VecDeque<(IpAddr, Arc<TcpStream>)>>);

impl Greetings {
    /// Registers a handshake. At the limit, evicts the oldest one of the host that has the most.
    pub(crate) fn add(&self, from: IpAddr, stream: &Arc<TcpStream>) {
        let mut all = self.0.lock();
        if all.len() >= GREETINGS_MAX {
            let mut machines: BTreeMap<IpAddr, (usize, usize)> = BTreeMap::new();
            for (place, (machine, _)) in all.iter().enumerate() {
                machines.entry(*machine).or_insert((0, place)).0 += 1;
            }
            let most = machines.into_values().max_by_key(|(count, _)| *count);
            if let Some((_, oldest)) = most.and_then(|(_, place)| all.remove(place)) {
                let _ = oldest.shutdown(Shutdown::Both);
            }
        }
        all.push_back((from, stream.clone()));
    }

    pub(crate) fn remove(&self, stream: &Arc<TcpStream>) {
        self.0.lock().retain(|(_, it)| !Arc::ptr_eq(it, stream));
    }

    pub(crate) fn end(&self) {
        for (_, stream) in self.0.lock().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_machine_with_most_handshakes_loses_its_oldest() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let addr = listener.local_addr().expect("bound");
        let greetings = Greetings::default();
        let connect = |machine: u8, times: usize| {
            let theirs = TcpStream::connect(addr).expect("it listens");
            theirs.set_read_timeout(Some(test_support::TIMEOUT)).expect("open");
            let own = Arc::new(listener.accept().expect("connected").0);
            (0..times).for_each(|_| greetings.add([10, 0, 0, machine].into(), &own));
            (theirs, own)
        };
        let (_, member) = connect(1, 1);
        let (mut stranger, _its_thread) = connect(2, 1);
        connect(2, GREETINGS_MAX - 1);
        assert_eq!(stranger.read(&mut [0]).expect("closed"), 0);
        let left = greetings.0.lock();
        assert!(left.len() == GREETINGS_MAX && Arc::ptr_eq(&left[0].1, &member));
    }
}
