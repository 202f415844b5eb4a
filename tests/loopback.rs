//! Tests of the parts of a node that the simulator does not run: real threads, sockets and files,
//! over the loopback interface.
//!
//! The tests run serially, because they count this process's threads and connections.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, MutexGuard};

use clap::Parser;
use dlc_daemon::config::NodeArguments;
use dlc_daemon::{Daemon, ExitReason};
use dlc_messages::client::{ConnectionRequest, EventFilter, NodeRequest, Refusal, Reply, Request};
use dlc_messages::peer::{BlobHeader, BlobReply, BlobRequest, Hello, Purpose};
use dlc_messages::sdfs::CatalogCommand;
use dlc_messages::{
    CHUNK_MAX, Counter, Frame, PROTOCOL_VERSION, read_frame, read_message, write_chunk,
    write_message,
};
use dlc_model::backend::{BackendError, BackendLoader, Backends};
use dlc_model::manifest::Manifest;
use dlc_model::weights::WeightsFile;
use dlc_transport::secure::{Channel, Key, Keyring};
use dlc_types::model::precision::Precision;
use dlc_types::{
    BlobId, ClusterId, Digest, FileName, NodeId, RequestId, ServerId, StorageId, Term,
};
use rustix::process::Signal;
use tempfile::TempDir;
use test_support::{Process, TIMEOUT, wait_until};

/// The lock that each test holds, so that the tests run one at a time.
static SERIAL: Mutex<()> = Mutex::new(());

fn lock_serial() -> MutexGuard<'static, ()> {
    SERIAL.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

struct StubLoader;

impl BackendLoader for StubLoader {
    fn load(
        &mut self,
        _: &mut Manifest,
        _: &WeightsFile,
        _: Precision,
    ) -> Result<Backends, BackendError> {
        Err(BackendError::Rejected("this test loads no models".into()))
    }

    fn has_room_for(&self, _: u64) -> bool {
        true
    }

    fn parallelism(&self) -> u16 {
        1
    }
}

fn localhost() -> SocketAddr {
    "127.0.0.1:0".parse().expect("an address")
}

/// Starts a node, which joins if `introducer` is given.
fn start(listen: SocketAddr, name: &str, dir: &Path, introducer: Option<SocketAddr>) -> Daemon {
    let mut arguments = NodeArguments::parse_from(["node", "--scrub=0", "--name", name]);
    let hosts = introducer.iter().map(|addr| addr.to_string().parse());
    arguments.introducer = hosts.collect::<Result<_, _>>().expect("addresses");
    arguments.data_dir = Some(dir.into());
    arguments.join = introducer.is_some();
    let bound = dlc_transport::bind(listen).expect("bound");
    let directory = dlc_daemon::open_directory(&mut arguments, &bound).expect("opened");
    dlc_daemon::start(
        &arguments,
        directory,
        keyring(),
        bound,
        Box::new(StubLoader),
        Default::default(),
    )
    .expect("started")
}

fn stop(running: Daemon) {
    running.stop_handle().stop();
    let reason = running.wait();
    assert!(matches!(reason, ExitReason::Requested), "{reason:?}");
}

/// Runs `test` with the address and the data directory of a node that has not joined.
fn with_node(test: impl FnOnce(SocketAddr, &Path)) {
    let _serial = lock_serial();
    let dir = temp_dir();
    let node = start(localhost(), "n1", dir.path(), None);
    test(node.addr(), dir.path());
    stop(node);
}

fn temp_dir() -> TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

fn keyring() -> Keyring {
    Keyring::new(Path::new("test"), vec![Key::new([1; 32])])
}

fn dial(addr: SocketAddr, purpose: Purpose) -> Channel {
    dlc_transport::dial(addr, purpose, &keyring(), TIMEOUT, TIMEOUT).expect("connected")
}

fn ask(stream: &mut Channel, request: impl Into<Request>) -> Reply {
    write_message(stream, &request.into()).expect("sent");
    read_message(stream).expect("answered")
}

fn stats(addr: SocketAddr) -> std::collections::BTreeMap<Counter, u64> {
    match ask(&mut dial(addr, Purpose::Client), ConnectionRequest::Stats) {
        Reply::Stats(stats) => stats,
        other => panic!("{other:?}"),
    }
}

fn wait_for_counter(addr: SocketAddr, counter: Counter, expected: u64) {
    let what = format!("the counter {counter:?} reaches {expected}");
    wait_until(&what, TIMEOUT, || stats(addr)[&counter] >= expected);
}

fn blob(counter: u64) -> BlobId {
    let term = Term(1);
    BlobId { term, counter }
}

fn content(counter: u64) -> Vec<u8> {
    let length = [0, 1, 5000, 3_000_000, 70_000][counter as usize % 5];
    (0..length as u64).map(|i| (i * (counter + 3)) as u8).collect()
}

/// Builds a request to store these blobs and forward them to all of `next`.
fn store_request(counters: &[u64], next: Vec<SocketAddr>) -> BlobRequest {
    let header = |counter: &u64| BlobHeader {
        blob: blob(*counter),
        name: FileName::new(&format!("file {counter}")).expect("a valid name"),
        bytes: content(*counter).len() as u64,
    };
    let blobs = counters.iter().map(header).collect();
    let copies = next.len() as u8;
    BlobRequest::Store { blobs, downstream: next, replicas: copies }
}

/// Starts uploading one blob with a declared size of `bytes`.
fn begin_upload(node: SocketAddr, bytes: u64) -> Channel {
    let mut request = store_request(&[3], Vec::new());
    if let BlobRequest::Store { blobs, .. } = &mut request {
        blobs[0].bytes = bytes;
    }
    let mut stream = dial(node, Purpose::Blobs);
    write_message(&mut stream, &request).expect("sent");
    stream
}

/// Asserts that the node refuses the upload with a reason that contains `fragment`.
fn assert_refused(stream: &mut Channel, fragment: &str) {
    let reply: BlobReply = read_message(stream).expect("answered");
    let is_refused =
        matches!(&reply, BlobReply::NotStored { hop: 0, reason } if reason.contains(fragment));
    assert!(is_refused, "{reply:?}");
}

/// Asserts that the node closes the connection without replying.
fn assert_closed(mut stream: impl Read + Write) {
    stream.flush().expect("sent");
    let mut rest = Vec::new();
    // If the node closes with unread data, the kernel resets the connection and the read fails.
    if let Err(error) = stream.read_to_end(&mut rest) {
        assert!(!matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{error}");
    }
    assert_eq!(rest, b"");
}

/// Sends the contents of these blobs, in chunks that span blob boundaries, then their digests.
fn send(stream: &mut Channel, counters: &[u64]) {
    let contents: Vec<Vec<u8>> = counters.iter().map(|c| content(*c)).collect();
    for chunk in contents.concat().chunks(CHUNK_MAX - 77) {
        write_chunk(stream, chunk).expect("sent");
    }
    let digests: Vec<Digest> = contents.iter().map(|bytes| Digest::of(bytes)).collect();
    write_message(stream, &digests).expect("sent");
}

fn download(stream: &mut Channel) -> Result<Vec<u8>, String> {
    let mut remaining = match read_message(stream).expect("answered") {
        BlobReply::Sending(bytes) => bytes,
        BlobReply::Refused(reason) => return Err(reason),
        other => panic!("{other:?}"),
    };
    let mut bytes = Vec::new();
    while remaining > 0 {
        let Frame::Chunk(chunk) = read_frame(stream).expect("a frame") else {
            panic!("a message between the chunks of a file");
        };
        remaining -= chunk.len() as u64;
        bytes.extend(chunk);
    }
    Ok(bytes)
}

#[test]
fn replication_chain_skips_failed_nodes() {
    let _serial = lock_serial();
    let dirs = [temp_dir(), temp_dir(), temp_dir()];
    let nodes = ["n1", "n2", "n3"].iter().zip(&dirs);
    let nodes: Vec<Daemon> =
        nodes.map(|(n, dir)| start(localhost(), n, dir.path(), None)).collect();
    let [first, second, third] = [0, 1, 2].map(|index| nodes[index].addr());
    // Nothing listens at `absent`, and `broken` disconnects in mid-stream.
    let absent = localhost();
    let broken = TcpListener::bind(localhost()).expect("bound");
    let next = vec![absent, second, broken.local_addr().unwrap(), third];
    let broken_thread = std::thread::spawn(move || {
        let (stream, _) = broken.accept().expect("a connection");
        let mut part = [0; 40];
        let _ = (&stream).read_exact(&mut part);
    });
    let counters = [3, 4, 0, 8, 13];
    let mut stream = dial(first, Purpose::Blobs);
    write_message(&mut stream, &store_request(&counters, next)).expect("sent");
    send(&mut stream, &counters);
    let mut acks = std::collections::BTreeMap::new();
    while acks.len() < 5 {
        match read_message(&mut stream).expect("answered") {
            BlobReply::Stored { hop } => {
                assert!(acks.insert(hop, Ok(())).is_none(), "duplicate acknowledgement");
            }
            BlobReply::NotStored { hop, reason } => {
                assert!(acks.insert(hop, Err(reason)).is_none(), "duplicate acknowledgement");
            }
            reply => assert_eq!(reply, BlobReply::Waiting),
        }
    }
    let stored = acks.values().map(Result::is_ok);
    assert!(stored.eq([true, false, true, false, true]), "{acks:?}");
    broken_thread.join().unwrap();
    nodes.into_iter().for_each(stop);
}

#[test]
fn refused_upload_is_drained_so_the_sender_gets_the_reason() {
    with_node(|addr, _| {
        let mut stream = begin_upload(addr, 1 << 42);
        // More bytes than the socket buffers hold.
        for _ in 0..320 {
            write_chunk(&mut stream, &vec![7; CHUNK_MAX]).expect("sent");
        }
        assert_refused(&mut stream, "free");
        assert_eq!(stats(addr)[&Counter::UploadsRefused], 1);
    });
}

#[test]
fn retried_upload_takes_over_the_disk_reservation() {
    with_node(|addr, dir| {
        let space = rustix::fs::statvfs(dir).expect("mounted");
        let begin = || {
            let mut stream = begin_upload(addr, space.f_bavail * space.f_frsize / 10 * 6);
            write_chunk(&mut stream, &[7]).expect("sent");
            stream.flush().expect("sent");
            stream
        };
        let mut first = begin();
        // The temporary file is created only after space has been reserved.
        let has_started = |file: &str| dir.join("incoming").join(file).exists();
        wait_until("the first upload has started", TIMEOUT, || has_started("0"));
        let _second = begin();
        wait_until("the second upload has started", TIMEOUT, || has_started("1"));
        read_message::<BlobReply>(&mut first).expect_err("the first upload was aborted");
    });
}

#[test]
fn upload_with_digest_mismatch_is_discarded() {
    with_node(|addr, _| {
        let mut stream = begin_upload(addr, 4);
        write_chunk(&mut stream, b"seen").expect("sent");
        write_message(&mut stream, &vec![Digest::of(b"sent")]).expect("sent");
        assert_refused(&mut stream, "digest mismatch");
        let mut stream = dial(addr, Purpose::Blobs);
        write_message(&mut stream, &BlobRequest::Read(vec![blob(3)])).expect("sent");
        download(&mut stream).expect_err("the blob was not stored");
    });
}

#[test]
fn uploads_are_read_back_until_a_reader_reports_that_they_are_corrupt() {
    with_node(|addr, dir| {
        for counters in [&[0, 1, 2, 3, 4][..], &[]] {
            let mut stream = dial(addr, Purpose::Blobs);
            write_message(&mut stream, &store_request(counters, vec![])).expect("sent");
            send(&mut stream, counters);
            let reply: BlobReply = read_message(&mut stream).expect("answered");
            assert_eq!(reply, BlobReply::Stored { hop: 0 });
        }
        let file = dir.join("blobs/03/1-3");
        let mut bytes = std::fs::read(&file).expect("read");
        bytes[1_234_567] ^= 1;
        std::fs::write(&file, &bytes).expect("written");
        let mut stream = dial(addr, Purpose::Blobs);
        write_message(&mut stream, &BlobRequest::Read(vec![blob(3)])).expect("sent");
        assert!(download(&mut stream).expect("stored") == bytes[..content(3).len()]);
        let blobs = [3, 4, 99, 0].map(blob);
        write_message(&mut stream, &BlobRequest::Check(blobs.into())).expect("sent");
        write_message(&mut stream, &BlobRequest::Read(blobs.into())).expect("sent");
        assert!(download(&mut stream).is_err_and(|reason| reason.contains("1-3")));
        assert_eq!(download(&mut stream), Ok(content(4)));
        assert!(download(&mut stream).is_err_and(|reason| reason.contains("1-99")));
        assert_eq!(download(&mut stream), Ok(content(0)));
        assert_eq!(stats(addr)[&Counter::BlobsCorrupt], 1);
        assert!(!file.exists() && dir.join("corrupt/1-3").exists());
    });
}

#[test]
fn the_error_for_a_port_in_use_names_the_port_and_the_option() {
    let _serial = lock_serial();
    let tcp = TcpListener::bind(localhost()).expect("bound");
    // A port that is free for TCP, so that only UDP can fail.
    let udp = (0..100)
        .map(|_| UdpSocket::bind(localhost()).expect("bound"))
        .find(|socket| TcpListener::bind(socket.local_addr().expect("an address")).is_ok())
        .expect("a port that is free for TCP");
    for (protocol, addr) in [
        ("TCP", tcp.local_addr().expect("an address")),
        ("UDP", udp.local_addr().expect("an address")),
    ] {
        let error = dlc_transport::bind(addr).expect_err("in use").to_string();
        let port = format!("{protocol} port {} is in use", addr.port());
        assert!(error.starts_with(&port), "{error}");
        assert!(error.contains("--listen"), "{error}");
    }
    for _ in 0..20 {
        let bound = dlc_transport::bind(localhost()).expect("free for both");
        assert_ne!(bound.listen.port(), 0);
    }
}

#[test]
fn bad_frames_and_datagrams_are_counted_and_dropped() {
    with_node(|addr, _| {
        // Unauthenticated clients never get a response.
        for bytes in [&[1; 60][..], b"GET / HTTP/1.1\r\nHost: example.org\r\nAccept: */*\r\n\r\n"] {
            let mut stream = TcpStream::connect(addr).expect("connected");
            stream.write_all(bytes).expect("sent");
            stream.set_read_timeout(Some(TIMEOUT)).expect("set");
            assert_closed(stream);
        }
        for bytes in [
            &[9, 0, 0, 0, 77][..],
            &[255, 255, 255, 255, 1],
            &[3, 0, 0, 0, 1, 1, 2, 3],
            &[2, 0, 0, 0, 1, 255, 255],
        ] {
            let mut client = dial(addr, Purpose::Client);
            client.write_all(bytes).expect("sent");
            assert_closed(client);
        }
        let elsewhere = SocketAddr::from(([10, 0, 0, 1], addr.port()));
        for (version, to) in [(PROTOCOL_VERSION + 1, addr), (PROTOCOL_VERSION, elsewhere)] {
            let stream = TcpStream::connect(addr).expect("connected");
            let mut channel = Channel::connect(stream, &keyring(), TIMEOUT).expect("a key");
            let purpose = Purpose::Client;
            let hello = Hello { version, to, purpose };
            write_message(&mut channel, &hello).expect("encoded");
            assert_closed(channel);
        }
        let mut blobs = dial(addr, Purpose::Blobs);
        write_chunk(&mut blobs, b"bytes without a header").expect("sent");
        assert_closed(blobs);
        wait_for_counter(addr, Counter::FramesBad, 7);
        wait_for_counter(addr, Counter::ConnectionsUnauthenticated, 2);

        let udp = UdpSocket::bind(localhost()).expect("bound");
        // The last three have the type and length of data, an initiation and a reset.
        let garbage =
            [&b""[..], &[PROTOCOL_VERSION], &[99, 1, 2], &[1; 1300], &[0; 40], &[1; 66], &[3; 17]];
        for bytes in garbage {
            udp.send_to(bytes, addr).expect("sent");
        }
        wait_for_counter(addr, Counter::DatagramsBad, 7);
    });
}

#[test]
fn a_peer_of_another_cluster_is_refused() {
    with_node(|addr, _| {
        let server = |name: &str| ServerId {
            node: NodeId::new(name).expect("a valid name"),
            storage: StorageId(1),
        };
        let cluster = ClusterId(5);
        let from = server("n2");
        let to = server("n1");
        assert_closed(dial(addr, Purpose::Peer { cluster, from, to }));
        assert_eq!(stats(addr)[&Counter::PeersRefused], 1);
    });
}

#[test]
fn excess_clients_are_refused_and_do_not_lock_members_out() {
    with_node(|addr, _| {
        let mut clients: Vec<Channel> = (0..256).map(|_| dial(addr, Purpose::Client)).collect();
        // The gauge lags slightly behind connects and disconnects.
        let wait_for_open = |client: &mut Channel, count| {
            wait_until(&format!("{count} connections are open"), TIMEOUT, || {
                let reply = ask(client, ConnectionRequest::Stats);
                matches!(reply, Reply::Stats(stats) if stats[&Counter::ConnectionsOpen] == count)
            });
        };
        wait_for_open(&mut clients[0], 256);
        let mut excess_client = dial(addr, Purpose::Client);
        let reply: Reply = read_message(&mut excess_client).expect("answered");
        assert_eq!(reply, Reply::Refused(Refusal::Busy));
        assert_closed(dial(addr, Purpose::Blobs));
        let mut member = dial(addr, Purpose::MemberBlobs);
        write_message(&mut member, &BlobRequest::Read(vec![blob(1)])).expect("sent");
        let reply: BlobReply = read_message(&mut member).expect("answered");
        assert!(matches!(reply, BlobReply::Refused(_)), "{reply:?}");
        drop((member, clients.split_off(1)));
        wait_for_open(&mut clients[0], 1);
        assert_eq!(stats(addr)[&Counter::ConnectionsRefused], 2);
    });
}

#[test]
fn idle_unauthenticated_connections_do_not_block_clients() {
    with_node(|addr, _| {
        let connect = |_| TcpStream::connect(addr).expect("connected");
        let unauthenticated: Vec<TcpStream> = (0..500).map(connect).collect();
        assert_eq!(stats(addr)[&Counter::ConnectionsOpen], 1);
        drop(unauthenticated);
    });
}

#[test]
fn why_names_the_client_that_asked_for_a_delete() {
    with_node(|addr, _| {
        let mut client = dial(addr, Purpose::Client);
        let from = client.stream().local_addr().expect("connected");
        let id = RequestId { client: 1, sequence: 1 };
        let name = FileName::new("f").expect("a valid name");
        ask(&mut client, Request::Change(id, CatalogCommand::Delete(vec![name]).into()));
        let why = ConnectionRequest::Why { node: Some("n1".into()), filter: EventFilter::All };
        let Reply::Events(events) = ask(&mut client, why) else {
            panic!("no events");
        };
        let expected = format!("{from} asked n1 to delete \"f\"");
        assert!(events.iter().any(|event| event.line.ends_with(&expected)), "{events:?}");
    });
}

/// The sorted thread names of `process`, which is a pid or `self`.
fn thread_names(process: &str) -> Vec<String> {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task")).expect("listed");
    let name = |task: std::fs::DirEntry| std::fs::read_to_string(task.path().join("comm"));
    let mut names: Vec<String> = tasks
        .filter_map(|task| name(task.expect("an entry")).ok())
        .map(|name| name.trim_end().to_string())
        .filter(|name| !name.contains(':') && !name.contains("loopback"))
        .collect();
    names.sort();
    names
}

/// Whether any node thread is running in this process.
fn has_node_threads() -> bool {
    // Match exactly, because the threads of waiting tests are named after those tests.
    let names = ["node", "disk", "infer", "keys", "log", "ping", "preprocess"];
    let prefixes = ["dial-", "fetch-", "connection", "peer-"];
    let is_node_thread = |name: &String| {
        names.contains(&name.as_str()) || prefixes.iter().any(|prefix| name.starts_with(prefix))
    };
    thread_names("self").iter().any(is_node_thread)
}

#[test]
fn graceful_shutdown_stops_all_threads() {
    let _serial = lock_serial();
    let dir = temp_dir();
    wait_until("the threads of other tests have ended", TIMEOUT, || !has_node_threads());
    let node = start(localhost(), "n1", dir.path(), None);
    let addr = node.addr();
    let mut idle = dial(addr, Purpose::Client);
    ask(&mut idle, ConnectionRequest::Stats);
    let _silent = TcpStream::connect(addr).expect("connected");
    let mut half = begin_upload(addr, 100);
    write_chunk(&mut half, &[1; 50]).expect("sent");
    let expected = ["node", "disk", "connections", "infer", "keys", "log", "ping", "preprocess"];
    // A thread sets its name only after it has started.
    wait_until("all threads have their names", TIMEOUT, || {
        let running = thread_names("self");
        expected.iter().all(|name| running.iter().any(|found| found == name))
    });
    stop(node);
    // The kernel still lists a thread briefly after it exits.
    wait_until("no thread is left", TIMEOUT, || !has_node_threads());
    assert!(TcpStream::connect(addr).is_err());
}

fn identity(dir: &Path) -> serde_json::Value {
    let text = std::fs::read_to_string(dir.join("identity.json")).expect("read");
    serde_json::from_str(&text).expect("JSON")
}

/// Starts an introducer and two nodes on `listen`. The nodes must join, and advertise the given IP
/// address, which is the source address of their route to the introducer.
fn check_cluster(listen: [&str; 3], own: &str) {
    let _serial = lock_serial();
    let listen = listen.map(|addr| addr.parse().expect("an address"));
    let own: IpAddr = own.parse().expect("an address");
    let advertised = |running: &Daemon| SocketAddr::new(own, running.addr().port());
    let bound = dlc_transport::bind(listen[0]).expect("bound");
    let introducer = dlc_daemon::start_introducer(bound, keyring()).expect("started");
    let contact = Some(advertised(&introducer));
    let one = temp_dir();
    let two = temp_dir();
    let three = temp_dir();
    let first = start(listen[1], "n1", one.path(), contact);
    let second = start(listen[2], "n2", two.path(), contact);
    for (dir, own, other) in [(&one, &first, &second), (&two, &second, &first)] {
        wait_until("each has saved both addresses", TIMEOUT, || {
            let both = [advertised(own), advertised(other)];
            identity(dir.path())["members"] == serde_json::json!(both)
        });
        // Only timely UDP acks yield a round-trip time. The TCP fallback does not.
        wait_for_counter(advertised(own), Counter::RoundTripMedianUs, 1);
    }
    // A duplicate name is refused, because the introducer can reach the node that has it.
    let duplicate = start(listen[2], "n2", three.path(), contact);
    let mut client = dial(advertised(&duplicate), Purpose::Client);
    let reply = ask(&mut client, NodeRequest::Join { is_new: false });
    let Reply::Refused(Refusal::JoinRefused(reason)) = reply else {
        panic!("{reply:?}");
    };
    assert!(reason.to_string().contains("the same name"), "{reason}");
    [duplicate, second, first, introducer].into_iter().for_each(stop);
}

#[test]
fn nodes_advertise_the_source_address_towards_the_introducer() {
    check_cluster(["127.0.0.1:0"; 3], "127.0.0.1");
    if TcpListener::bind("[::1]:0").is_err() {
        return test_support::skipped("this machine has no IPv6");
    }
    // The default, `--listen 0.0.0.0:PORT`, accepts IPv6 too.
    check_cluster(["0.0.0.0:0"; 3], "::1");
    // An IPv6 socket reports IPv4 peers as IPv4-mapped addresses, unlike the peers themselves.
    check_cluster(["[::]:0", "[::]:0", "127.0.0.1:0"], "127.0.0.1");
}

#[test]
fn the_introducer_announces_its_port_and_stops_on_signals() {
    let _serial = lock_serial();
    let dir = temp_dir();
    let command = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_introducer"));
        let key = dir.path().join("key");
        command.args(arguments).arg("--cluster-key").arg(key);
        command
    };
    let log = dir.path().join("log");
    let listening = command(&["--listen", "127.0.0.1:0"]);
    let mut introducer = Process::start(listening, &log).expect("started");
    let addr = introducer.addr.to_string();
    let second = command(&["--listen", &addr]).output().expect("run");
    let error = String::from_utf8_lossy(&second.stderr);
    assert_eq!((second.status.code(), &second.stdout[..]), (Some(1), &b""[..]));
    assert!(error.contains("is in use"), "{error}");
    let keyring = Keyring::load(&dir.path().join("key")).expect("it was created");
    let purpose = Purpose::Client;
    let mut client =
        dlc_transport::dial(introducer.addr, purpose, &keyring, TIMEOUT, TIMEOUT).expect("open");
    let reply: Reply = read_message(&mut client).expect("answered");
    assert!(matches!(reply, Reply::Refused(Refusal::Failed(_))));
    // The introducer prints its address before it installs the signal handlers.
    wait_until("it handles signals", TIMEOUT, || {
        thread_names(&introducer.child.id().to_string()).contains(&"signals".into())
    });
    introducer.signal(Signal::TERM);
    let status = introducer.wait(TIMEOUT).expect("it stops");
    assert_eq!(status.code(), Some(0));
    let invalid = command(&["--lsiten", "x"]).output().expect("run");
    assert_eq!(invalid.status.code(), Some(2));
}
