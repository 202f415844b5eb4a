//! An HTTP proxy in front of MinIO that delays and counts requests.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const LATENCY: Duration = Duration::from_millis(30);

/// A running proxy. Its threads end with the process.
pub(super) struct Proxy {
    address: SocketAddr,
    server: SocketAddr,
    requests: AtomicU64,
}

impl Proxy {
    pub(super) fn start(server: SocketAddr) -> Arc<Proxy> {
        let listener = TcpListener::bind((server.ip(), 0)).expect("bind a port");
        socket2::SockRef::from(&listener).listen(4_096).expect("lengthen the queue");
        let proxy = Arc::new(Proxy {
            address: listener.local_addr().expect("it is bound"),
            server,
            requests: AtomicU64::new(0),
        });
        let shared = proxy.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let proxy = shared.clone();
                std::thread::spawn(move || proxy.serve(&client));
            }
        });
        proxy
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of requests so far.
    pub(super) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    fn serve(&self, client: &TcpStream) -> io::Result<()> {
        // The handshake of a new connection takes a round trip too.
        std::thread::sleep(LATENCY);
        let server = TcpStream::connect(self.server)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let _ = io::copy(&mut &server, &mut &*client);
                client.shutdown(Shutdown::Both)
            });
            let _ = self.forward_requests(client, &server);
            server.shutdown(Shutdown::Both)
        })
    }

    fn forward_requests(&self, client: &TcpStream, mut server: &TcpStream) -> io::Result<()> {
        let mut requests = BufReader::new(client);
        while let Some(head) = read_head(&mut requests)? {
            self.requests.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(LATENCY);
            let mut body = (&mut requests).take(content_length(&head));
            server.write_all(head.as_bytes())?;
            io::copy(&mut body, &mut server)?;
        }
        Ok(())
    }
}

/// Reads a request up to its body. Returns `None` if the client has closed the connection.
fn read_head(requests: &mut BufReader<&TcpStream>) -> io::Result<Option<String>> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if requests.read_line(&mut head)? == 0 {
            return Ok(None);
        }
    }
    Ok(Some(head))
}

fn content_length(head: &str) -> u64 {
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let header = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    header.map_or(0, |(_, value)| value.trim().parse().expect("a length"))
}
