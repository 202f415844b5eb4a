//! Denial-of-service attacks by unauthenticated peers: slow connections (Slowloris) and a UDP
//! flood.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};

/// Interval at which each open connection sends one byte, and closed ones are reopened.
const TRICKLE_INTERVAL: Duration = Duration::from_secs(1);

/// A running attack, which stops when dropped.
pub struct Attackers {
    is_stopped: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl Attackers {
    /// Attacks `targets` with `connections` slow connections and datagrams at full speed.
    pub fn attack(targets: &[SocketAddr], connections: usize) -> Attackers {
        let mut attackers = Attackers::besiege(targets, connections);
        let targets = targets.to_vec();
        let stop_flag = attackers.is_stopped.clone();
        let sent = attackers.sent.clone();
        let flood = std::thread::spawn(move || flood_datagrams(&targets, &stop_flag, &sent));
        attackers.threads.push(flood);
        attackers
    }

    /// Attacks `targets` with `connections` slow connections, and sends no datagrams.
    fn besiege(targets: &[SocketAddr], connections: usize) -> Attackers {
        raise_descriptor_limit();
        let is_stopped = Arc::new(AtomicBool::new(false));
        let targets = targets.to_vec();
        let stop_flag = is_stopped.clone();
        let slow =
            std::thread::spawn(move || hold_slow_connections(&targets, connections, &stop_flag));
        Attackers { is_stopped, sent: Arc::default(), threads: vec![slow] }
    }

    /// Returns the number of datagrams sent so far.
    pub fn datagrams_sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

impl Drop for Attackers {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn raise_descriptor_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("up to the maximum");
}

fn hold_slow_connections(targets: &[SocketAddr], count: usize, is_stopped: &AtomicBool) {
    let mut connections: Vec<Option<TcpStream>> = (0..count).map(|_| None).collect();
    while !is_stopped.load(Ordering::Relaxed) {
        for (index, connection) in connections.iter_mut().enumerate() {
            let is_open = connection.as_mut().is_some_and(|stream| stream.write_all(&[0]).is_ok());
            if !is_open {
                *connection = TcpStream::connect(targets[index % targets.len()]).ok();
            }
        }
        std::thread::sleep(TRICKLE_INTERVAL);
    }
}

/// Floods the targets with garbage, and reflects their replies back at them.
fn flood_datagrams(targets: &[SocketAddr], is_stopped: &AtomicBool, sent: &AtomicU64) {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    socket.set_nonblocking(true).expect("a socket");
    let mut garbage = [0; 100];
    let mut reply = [0; 2_000];
    for index in 0u64.. {
        if is_stopped.load(Ordering::Relaxed) {
            return;
        }
        let target = targets[index as usize % targets.len()];
        // The first byte is the datagram type: data, initiation, response or reset.
        garbage[0] = (index / 64 % 4) as u8;
        garbage[1..9].copy_from_slice(&index.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
        let length = 20 + (index % 80) as usize;
        let bytes = match socket.recv(&mut reply) {
            Ok(length) => &reply[..length],
            Err(_) => &garbage[..length],
        };
        // An error means a full buffer or a dead target. The test itself detects the latter.
        if socket.send_to(bytes, target).is_ok() {
            sent.fetch_add(1, Ordering::Relaxed);
        }
    }
}
