//! The limits on a node's connections, and the closing of idle ones.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::CommandExt as _;

use dlc_messages::client::{ConnectionRequest, Reply, Request};
use dlc_messages::peer::{BlobReply, BlobRequest, Hello, Purpose};
use dlc_messages::{Counter, WireError, read_message, send_message};
use dlc_transport::Dialer;
use dlc_transport::pull::{PullError, Puller};
use dlc_transport::secure::Channel;
use dlc_types::{ClusterId, LocatedBlob, Member, MemberState, NodeId, ServerId, StorageId};
use rustix::process::{Resource, Rlimit, setrlimit};
use test_support::{Cluster, Process, TIMEOUT, accept, keyring, wait_until};

const MEMBERS: usize = 250;

fn dial(addr: SocketAddr, purpose: Purpose) -> Channel {
    dlc_transport::dial(addr, purpose, &keyring(), TIMEOUT, TIMEOUT).unwrap()
}

/// Opens the message stream from member `number` to `n1`.
fn dial_as_peer(cluster: &Cluster, number: usize) -> Channel {
    let text = std::fs::read_to_string(cluster.dir.join("n1/identity.json")).unwrap();
    let identity: serde_json::Value = serde_json::from_str(&text).unwrap();
    let id = |field: &str| u128::from_str_radix(identity[field].as_str().unwrap(), 16).unwrap();
    let server = |name: &str| ServerId {
        node: NodeId::new(name).unwrap(),
        storage: StorageId(id("storage")),
    };
    let from = server(&format!("member-{number}"));
    let purpose = Purpose::Peer { cluster: ClusterId(id("cluster")), from, to: server("n1") };
    dial(cluster.nodes["n1"].addr, purpose)
}

/// Asks for a blob that no node has, as a worker does, and returns the connection.
fn read_as_worker(addr: SocketAddr) -> Result<Channel, WireError> {
    let mut channel = dial(addr, Purpose::MemberBlobs);
    send_message(&mut channel, &BlobRequest::Read(vec![test_fixtures::blob(9, 9)]))?;
    let _: BlobReply = read_message(&mut channel)?;
    Ok(channel)
}

fn read_counter(client: &mut Channel, counter: Counter) -> u64 {
    send_message(client, &Request::from(ConnectionRequest::Stats)).unwrap();
    match read_message(client).unwrap() {
        Reply::Stats(stats) => stats[&counter],
        reply => panic!("{reply:?}"),
    }
}

fn assert_serves_files(cluster: &Cluster) {
    std::fs::write(cluster.dir.join("in"), "text").unwrap();
    cluster.ok("n1", &["put", "in", "a"]);
    cluster.ok("n1", &["get", "a", "out"]);
    assert_eq!(std::fs::read(cluster.dir.join("out")).unwrap(), b"text");
}

#[test]
fn a_node_with_250_members_serves_clients_and_closes_only_idle_reads() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::without_models(dir.path());
    cluster.start_nodes(1);
    let addr = cluster.nodes["n1"].addr;
    let mut silent_client = dial(addr, Purpose::Client);
    let peers = Vec::from_iter((0..MEMBERS).map(|number| dial_as_peer(&cluster, number)));
    let reads = Vec::from_iter((0..MEMBERS).map(|_| read_as_worker(addr).unwrap()));
    assert_serves_files(&cluster);

    wait_until("the idle reads are closed", TIMEOUT, || reads.iter().all(Channel::is_closed));
    assert!(!peers.iter().any(Channel::is_closed));
    assert_eq!(read_counter(&mut silent_client, Counter::ConnectionsRefused), 0);
}

#[test]
fn members_cannot_exhaust_the_descriptors_of_a_node() {
    const DESCRIPTORS: u64 = 256;
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::without_models(dir.path());
    let mut command = cluster.node_command("n1", &["--join"]);
    let limit = Rlimit { current: Some(DESCRIPTORS), maximum: Some(DESCRIPTORS) };
    // SAFETY: the closure makes one system call and allocates nothing.
    unsafe { command.pre_exec(move || Ok(setrlimit(Resource::Nofile, limit)?)) };
    let node = Process::start(command, &dir.path().join("n1.log")).unwrap();
    let addr = node.addr;
    cluster.nodes.insert("n1".into(), node);
    cluster.wait_for_voters();

    let _peers = Vec::from_iter((0..MEMBERS).map(|number| dial_as_peer(&cluster, number)));
    let reads = Vec::from_iter((0..MEMBERS).map(|_| read_as_worker(addr)));
    assert!(reads[0].is_ok() && reads.iter().any(Result::is_err));
    assert_serves_files(&cluster);
}

#[test]
fn a_read_is_repeated_if_its_cached_connection_is_closed_as_idle() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    // Answers the first request on each connection, and closes it when the second one arrives.
    let holder = std::thread::spawn(move || {
        for stream in listener.incoming().take(2) {
            let mut channel = accept(stream.unwrap(), &keyring()).unwrap();
            let hello: Hello = read_message(&mut channel).unwrap();
            assert_eq!(hello.purpose, Purpose::MemberBlobs);
            let _: BlobRequest = read_message(&mut channel).unwrap();
            send_message(&mut channel, &BlobReply::Refused("absent".into())).unwrap();
            channel.wait_readable(None).unwrap();
        }
    });
    let mut puller = Puller::new(Dialer::for_member(keyring()), None);
    let holders = vec![Member { addr, ..test_fixtures::member(0, MemberState::Alive) }];
    let files = [LocatedBlob { blob: test_fixtures::inputs(1).remove(0), holders }];
    for _ in 0..2 {
        let results = puller.read(&files, &mut vec![Vec::new()]).results;
        assert!(matches!(results[..], [Err(PullError::Refused(_))]), "{results:?}");
    }
    drop(puller);
    holder.join().unwrap();
}
