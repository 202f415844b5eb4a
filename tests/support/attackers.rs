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
const ROUND: Duration = Duration::from_secs(1);

/// A running attack, which stops when dropped.
pub struct Strangers {
    is_over: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl Strangers {
    /// Attacks `targets` with `connections` slow connections and datagrams at full speed.
    pub fn attack(targets: &[SocketAddr], connections: usize) -> Strangers {
        allow_many_files();
        let (is_over, sent) = (Arc::new(AtomicBool::new(false)), Arc::default());
        let (targets, over) = (targets.to_vec(), is_over.clone());
        let slow = std::thread::spawn({
            let (targets, over) = (targets.clone(), over.clone());
            move || keep_connections(&targets, connections, &over)
        });
        let counted = Arc::clone(&sent);
        let flood = std::thread::spawn(move || send_datagrams(&targets, &over, &counted));
        Strangers { is_over, sent, threads: vec![slow, flood] }
    }

    /// Returns the number of datagrams sent so far.
    pub fn datagrams(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

impl Drop for Strangers {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn allow_many_files() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("up to the maximum");
}

fn keep_connections(targets: &[SocketAddr], count: usize, is_over: &AtomicBool) {
    let mut connections: Vec<Option<TcpStream>> = (0..count).map(|_| None).collect();
    while !is_over.load(Ordering::Relaxed) {
        for (number, connection) in connections.iter_mut().enumerate() {
            let is_open = connection.as_mut().is_some_and(|stream| stream.write_all(&[0]).is_ok());
            if !is_open {
                *connection = TcpStream::connect(targets[number % targets.len()]).ok();
            }
        }
        std::thread::sleep(ROUND);
    }
}

/// Floods the targets with garbage, and reflects their replies back at them.
fn send_datagrams(targets: &[SocketAddr], is_over: &AtomicBool, sent: &AtomicU64) {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    socket.set_nonblocking(true).expect("a socket");
    let mut nonsense = [0; 100];
    let mut answer = [0; 2_000];
    for number in 0u64.. {
        if is_over.load(Ordering::Relaxed) {
            return;
        }
        let target = targets[number as usize % targets.len()];
        // The first byte is the datagram type.
        nonsense[0] = (number / 64 % 4) as u8;
        nonsense[1..9].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
        let length = 20 + (number % 80) as usize;
        let bytes = match socket.recv(&mut answer) {
            Ok(length) => &answer[..length],
            Err(_) => &nonsense[..length],
        };
        // An error means a full buffer or a dead target. The test itself detects the latter.
        if socket.send_to(bytes, target).is_ok() {
            sent.fetch_add(1, Ordering::Relaxed);
        }
    }
}
