//! Guarantee P12 on real processes: a peer without the cluster key gets no response, and all
//! traffic is encrypted. Also covers key rotation and flooding.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io::Read;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam_channel::{TryRecvError, bounded};
use socket2::{Domain, Protocol, Socket, Type};
use test_support::digits::{Split, write_digits};
use test_support::namespaces::in_network_namespace;
use test_support::{
    Attackers, Cluster, KEY, Output, Process, TIMEOUT, dlc, executable, measurements, wait_until,
};

const OTHER_KEY: [u8; 32] = [7; 32];

/// Writes a key file atomically, because running processes read it.
fn write_keys(path: &Path, keys: &[[u8; 32]]) {
    let new = path.with_extension("new");
    fs::write(&new, keys.concat()).unwrap();
    fs::set_permissions(&new, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(new, path).unwrap();
}

/// Asserts that no running node was removed from the membership. Suspicions are allowed, because a
/// busy machine can cause them.
fn assert_no_running_node_was_removed(cluster: &Cluster) {
    cluster.wait_for_members(cluster.nodes.len());
    for observer in cluster.nodes.keys() {
        for name in cluster.nodes.keys() {
            let events = cluster.ok(observer, &["why", name]);
            assert!(!events.contains("was removed"), "{observer}: {events}");
        }
    }
}

/// Runs `dlc list_mem` with another key file, and returns its exit status and stderr.
fn list_members_with(cluster: &Cluster, key: &Path) -> (i32, String) {
    let output = Command::new(executable("dlc"))
        .args(["--node", &cluster.nodes["n1"].addr.to_string()])
        .arg("--cluster-key")
        .arg(key)
        .arg("list_mem")
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code().unwrap(), error)
}

#[test]
fn without_the_right_key_the_error_names_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::without_models(dir.path());
    cluster.start_nodes(1);
    let key = dir.path().join("another.key");
    let refused = |text: &str| {
        let (status, error) = list_members_with(&cluster, &key);
        assert!(status == 2 && error.contains(text), "{status} {error}");
        assert!(error.contains("another.key"), "{error}");
    };
    refused("copy the file");
    write_keys(&key, &[OTHER_KEY]);
    refused("key");
    let mut intruder = Command::new(executable("node"));
    intruder.args(["--name", "n2", "--join", "--introducer"]);
    intruder.arg(cluster.introducer.addr.to_string()).arg("--data-dir");
    intruder.arg(dir.path().join("n2")).arg("--cluster-key").arg(&key);
    let log = dir.path().join("n2.log");
    let _intruder = Process::start(intruder, &log).unwrap();
    wait_until("the node logs that its key is rejected", TIMEOUT, || {
        let text = fs::read_to_string(&log).unwrap();
        text.contains("refuses the cluster key in") && text.contains("another.key")
    });
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    refused("chmod 600");
}

/// Runs jobs one after another while `keep_running` is true, and returns how many completed.
fn classify(dlc: impl Fn(&[&str]) -> Output, keep_running: impl Fn() -> bool) -> u64 {
    let mut jobs = 0;
    while keep_running() {
        let job = dlc(&["infer", "lenet", "digit.png", "4"]);
        assert_eq!(job.status, 0, "{job:?}");
        wait_until("the job completes", TIMEOUT, || {
            let response = dlc(&["--json", "job_info"]);
            let response: serde_json::Value = serde_json::from_str(&response.stdout).unwrap();
            response["jobs"][jobs as usize]["status"] == "COMPLETED"
        });
        jobs += 1;
    }
    jobs
}

/// Waits until every running process has reloaded its key file `change` times.
fn wait_for_keys(cluster: &Cluster, change: usize) {
    let running = cluster.nodes.keys().map(String::as_str);
    for name in running.chain(["introducer"]) {
        let log = cluster.dir.join(format!("{name}.log"));
        wait_until("the process reloads its keys", TIMEOUT, || {
            let log_text = fs::read_to_string(&log).unwrap();
            log_text.matches("the cluster keys in").count() == change
        });
    }
}

/// Rotates the key in three steps (add, promote, remove) during uploads and jobs, with a node down.
#[test]
fn the_key_can_be_rotated_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let has_digits = write_digits(dir.path(), Split::Test, 200).is_some();
    let mut cluster = Cluster::new(dir.path());
    cluster.start_nodes(4);
    if has_digits {
        cluster.ok("n1", &["train", "lenet"]);
        cluster.ok("n1", &["upload_data", "digit.png", "200"]);
    }
    cluster.kill("n4");
    cluster.wait_for_voters();
    let key = dir.path().join("cluster.key");
    let old = dir.path().join("old.key");
    write_keys(&old, &[KEY]);
    fs::write(dir.path().join("file"), "content").unwrap();
    let addr = cluster.nodes["n1"].addr;
    // The number of completed commands of each client.
    let completed = [0, 0].map(AtomicUsize::new);
    let run = |client: usize, args: &[&str]| {
        let output = dlc(addr, dir.path(), args);
        completed[client].fetch_add(1, Ordering::Relaxed);
        output
    };
    // Disconnects when the rotation finishes or panics, which stops the clients.
    let (changes, closed) = bounded::<()>(0);
    let keep_running = || closed.try_recv() == Err(TryRecvError::Empty);
    let jobs = std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0..).take_while(|_| keep_running()) {
                let put = run(0, &["put", "file", &format!("f{number}")]);
                assert_eq!(put.status, 0, "{put:?}");
            }
        });
        let classify = || classify(|args| run(1, args), keep_running);
        let classifying = has_digits.then(|| scope.spawn(classify));
        let changes = changes;
        let clients = 1 + usize::from(has_digits);
        let all_keys = [&[KEY, OTHER_KEY][..], &[OTHER_KEY, KEY], &[OTHER_KEY]];
        for (change, keys) in (1..).zip(all_keys) {
            write_keys(&key, keys);
            wait_for_keys(&cluster, change);
            // A command that began earlier may still use the key that the next change removes.
            let before = completed.each_ref().map(|count| count.load(Ordering::Relaxed));
            wait_until("each client uses the new file", TIMEOUT, || {
                (0..clients)
                    .all(|client| completed[client].load(Ordering::Relaxed) >= before[client] + 2)
            });
        }
        drop(changes);
        classifying.map(|classifying| classifying.join().unwrap())
    });
    assert_no_running_node_was_removed(&cluster);
    assert_eq!(list_members_with(&cluster, &old).0, 2);
    cluster.start("n4");
    cluster.wait_for_members(4);
    assert!(cluster.holders("n4", "f0").len() >= 3);
    let Some(jobs) = jobs else {
        return;
    };
    let response = cluster.json("n1", &["job_stats"])["jobs"].clone();
    let complete = |job: &&serde_json::Value| job["count"] == 200 && job["errors"] == 0;
    let complete = response.as_array().unwrap().iter().filter(complete).count();
    assert!(jobs > 0 && complete as u64 == jobs, "{response}");
}

/// The attack consists of 1,000 slow connections and a million datagrams.
#[test]
fn an_unauthenticated_flood_does_not_disturb_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::without_models(dir.path());
    cluster.start_nodes(3);
    fs::write(dir.path().join("file"), "content").unwrap();
    let running = |cluster: &Cluster| -> Vec<String> {
        let nodes = cluster.nodes.values().chain([&cluster.introducer]);
        nodes.map(|process| process.child.id().to_string()).collect()
    };
    let processes = running(&cluster);
    let memory = |process: &String| measurements::memory_kib(process, "VmRSS");
    let before: Vec<u64> = processes.iter().map(memory).collect();
    let nodes = cluster.nodes.values().chain([&cluster.introducer]);
    let targets: Vec<SocketAddr> = nodes.map(|process| process.addr).collect();
    let attackers = Attackers::attack(&targets, 1_000);
    let mut puts = 0;
    while attackers.datagrams_sent() < 1_000_000 || puts < 20 {
        cluster.ok("n1", &["put", "file", &format!("f{puts}")]);
        puts += 1;
    }
    // A new node can join during the attack.
    cluster.start("n4");
    cluster.wait_for_members(4);
    let after: Vec<u64> = processes.iter().map(memory).collect();
    drop(attackers);
    for (before, after) in before.iter().zip(&after) {
        // Memory can also shrink.
        let growth = after.saturating_sub(*before);
        assert!(growth < 64 << 10, "{before} KiB became {after} KiB");
    }
    assert_no_running_node_was_removed(&cluster);
    for log in ["introducer.log", "n1.log", "n2.log", "n3.log"] {
        let text = fs::read_to_string(dir.path().join(log)).unwrap();
        assert!(text.lines().count() < 100, "{log}: {text}");
    }
}

/// Captures the IPv4 packets in this thread's network namespace while `work` runs.
fn capture(work: impl FnOnce()) -> Vec<Packet> {
    const IPV4: u16 = 0x0800;
    const BUFFER_BYTES: libc::c_int = 64 << 20;
    let protocol = Protocol::from(i32::from(IPV4.to_be()));
    let mut socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).unwrap();
    // `SO_RCVBUF` is silently capped, and then a late reader loses packets.
    // SAFETY: the pointer and the length describe one integer, which outlives the call.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVBUFFORCE,
            std::ptr::from_ref(&BUFFER_BYTES).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    assert_eq!(status, 0, "{}", std::io::Error::last_os_error());
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let (is_done, reader_is_done) = bounded::<()>(0);
    std::thread::scope(|scope| {
        let reading = scope.spawn(move || {
            let mut packets = Vec::new();
            let mut buffer = vec![0; 1 << 17];
            loop {
                match socket.read(&mut buffer) {
                    Ok(count) => packets.extend(Packet::new(&buffer[..count])),
                    // `work` has returned or panicked.
                    Err(_) if reader_is_done.try_recv() == Err(TryRecvError::Disconnected) => {
                        return packets;
                    }
                    Err(_) => {}
                }
            }
        });
        let is_done = is_done;
        work();
        drop(is_done);
        reading.join().unwrap()
    })
}

struct Packet {
    /// The source and destination ports.
    ports: [u16; 2],
    /// The TCP sequence number, or `None` for UDP.
    sequence: Option<u32>,
    payload: Vec<u8>,
}

impl Packet {
    /// Parses an Ethernet frame. Returns `None` if it is neither TCP nor UDP.
    fn new(bytes: &[u8]) -> Option<Packet> {
        const ETHERNET: usize = 14;
        let ip = bytes.get(ETHERNET..)?;
        let inner = ip.get(usize::from(ip.first()? & 15) * 4..)?;
        let port = |at: usize| Some(u16::from_be_bytes([*inner.get(at)?, *inner.get(at + 1)?]));
        let (sequence, header) = match ip.get(9)? {
            6 => {
                let sequence = inner.get(4..8)?.try_into().ok()?;
                let header = usize::from(inner.get(12)? >> 4) * 4;
                (Some(u32::from_be_bytes(sequence)), header)
            }
            17 => (None, 8),
            _ => return None,
        };
        Some(Packet {
            ports: [port(0)?, port(2)?],
            sequence,
            payload: inner.get(header..)?.to_vec(),
        })
    }

    /// Returns the payload without retransmitted bytes. `sent` tracks the next sequence number of
    /// each connection.
    fn new_payload(&self, sent: &mut BTreeMap<[u16; 2], u32>) -> &[u8] {
        // A datagram's first byte is its type. Handshakes and resets may repeat; data may not.
        let is_handshake = self.sequence.is_none() && self.payload.first() != Some(&0);
        let Some(sequence) = self.sequence.filter(|_| !self.payload.is_empty()) else {
            return if is_handshake { &[] } else { &self.payload };
        };
        let end = sequence.wrapping_add(self.payload.len() as u32);
        let known = sent.entry(self.ports).or_insert(sequence);
        let repeated = known.wrapping_sub(sequence) as i32;
        if repeated >= self.payload.len() as i32 {
            return &[];
        }
        *known = end;
        &self.payload[repeated.max(0) as usize..]
    }
}

/// Captures all traffic during uploads, a download, a job and a few rounds of pings.
#[test]
fn all_traffic_is_encrypted() {
    let dir = tempfile::tempdir().unwrap();
    let line = "32 bytes of a very secret letter";
    fs::write(dir.path().join("letter"), line.repeat(10_000)).unwrap();
    let has_digits = write_digits(dir.path(), Split::Test, 100).is_some();
    let work = || {
        let mut cluster = Cluster::new(dir.path());
        cluster.start("secret-name-1");
        cluster.start("secret-name-2");
        cluster.wait_for_members(2);
        cluster.ok("secret-name-1", &["put", "letter", "secret-file"]);
        cluster.ok("secret-name-2", &["get", "secret-file", "copy"]);
        if has_digits {
            cluster.ok("secret-name-1", &["train", "lenet"]);
            cluster.ok("secret-name-1", &["upload_data", "digit.png", "100"]);
            cluster.ok("secret-name-1", &["infer", "lenet", "digit.png", "5"]);
            cluster.wait_for_jobs("secret-name-1", TIMEOUT);
        }
        let pings = || cluster.json("secret-name-1", &["stats"])["pings"].as_u64().unwrap();
        let before = pings();
        wait_until("there are more pings", TIMEOUT, || pings() >= before + 3);
    };
    let packets = match in_network_namespace(|| capture(work)) {
        Ok(packets) => packets,
        Err(reason) => return test_support::skipped(&format!("cannot capture packets: {reason}")),
    };
    // The file crosses the network three times: to both nodes, and back to the client.
    let bytes: usize = packets.iter().map(|packet| packet.payload.len()).sum();
    assert!(bytes > 3 * 320_000, "only {bytes} bytes were captured");
    let mut sent = BTreeMap::new();
    let mut parts = HashSet::new();
    for packet in &packets {
        for secret in ["secret", "cluster", "letter", "digit"] {
            let mut windows = packet.payload.windows(secret.len());
            let is_leaked = windows.any(|part| part == secret.as_bytes());
            assert!(!is_leaked, "{secret:?} was sent in plaintext");
        }
        for part in packet.new_payload(&mut sent).chunks_exact(32) {
            assert!(parts.insert(part), "a ciphertext was repeated: {part:?}");
        }
    }
}
