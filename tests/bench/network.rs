//! `make bench-network`: SDFS between hosts whose links have 1 Gbit, in both directions. Each figure is compared with
//! the time in which plain TCP sends the same bytes once, in the same run.
//!
//! `PARTS` selects from `put`, `many` (5,000 photographs), `classify`, `killed` (a holder dies during a put) and
//! `frozen` (its disk hangs). `ROUNDS` (3) is the number of repetitions, of which the median counts.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use test_support::measurements::{median, number, verdict};
use test_support::namespaces::{addr, cluster, inside, limit, run_in_hub};
use test_support::{Cluster, Disk, Process, dlc_command, enlarged, photographs};

/// The arguments that tell this program what it is to do.
const INSIDE: &str = "network-inside-the-hub";
const RECEIVE: &str = "receive";
const SEND: &str = "send";

const NODES: usize = 6;
/// The host of a client that is not a member.
const OUTSIDER: usize = NODES + 1;
const MEGABYTE: usize = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Where the receiver listens.
const PORT: u16 = 9000;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some(INSIDE) => run(),
        Some(RECEIVE) => receive(),
        Some(SEND) => send(arguments[1].parse().expect("a number")),
        _ => run_in_hub("Links of 1 Gbit", INSIDE, OUTSIDER),
    }
}

fn run() {
    (0..=OUTSIDER).for_each(limit);
    let wanted = std::env::var("PARTS").unwrap_or_default();
    println!("over links of 1 Gbit                        ours      once     ratio  bar");
    type Measure = fn(&Path);
    let parts: [(&str, Measure); 5] = [
        ("put", put),
        ("many", many),
        ("classify", classify),
        ("killed", killed),
        ("frozen", frozen),
    ];
    for (name, measure) in parts {
        if wanted.is_empty() || wanted.split(' ').any(|part| part == name) {
            // Six machines have six disks, and here they would share one.
            let memory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
            measure(memory.expect("a folder for the cluster").path());
        }
    }
}

fn receive() {
    let listener = TcpListener::bind(("0.0.0.0", PORT)).expect("a free port");
    println!("ready");
    let (mut stream, _) = listener.accept().expect("a connection");
    let mut buffer = vec![0; 1 << 20];
    while stream.read(&mut buffer).expect("bytes") > 0 {}
    stream.write_all(b"!").expect("sent");
}

/// Prints the seconds that it takes to send this many bytes.
fn send(bytes: usize) {
    let start = Instant::now();
    let mut stream = TcpStream::connect((addr(1).ip(), PORT)).expect("a connection");
    let (part, mut left) = (vec![7; 1 << 20], bytes);
    while left > 0 {
        let count = left.min(part.len());
        stream.write_all(&part[..count]).expect("sent");
        left -= count;
    }
    stream.shutdown(std::net::Shutdown::Write).expect("ended");
    stream.read_exact(&mut [0]).expect("an answer");
    println!("{}", start.elapsed().as_secs_f64());
}

/// Seconds to send this many bytes once from the outsider to a node's host.
fn once(bytes: usize) -> f64 {
    let own = std::env::current_exe().expect("own path");
    let start = |host, arguments: &[&str]| {
        let mut command = inside(host, &own);
        command.args(arguments);
        let process = Process::spawn(command).expect("started");
        let line = process.read_line(TIMEOUT).expect("a line");
        (process, line)
    };
    let _receiver = start(1, &[RECEIVE]);
    let (_, seconds) = start(OUTSIDER, &[SEND, &bytes.to_string()]);
    seconds.parse().expect("a number")
}

/// Seconds that a command takes at `host`, on the node there or on the first one.
fn time(host: usize, dir: &Path, words: &[&str]) -> f64 {
    let node = if host == OUTSIDER { 1 } else { host };
    let plain = dlc_command(addr(node), dir, words);
    let mut command = inside(host, plain.get_program());
    command.args(plain.get_args()).current_dir(dir);
    // What `classify` has computed before, it does not compute again.
    command.env("XDG_CACHE_HOME", dir);
    let start = Instant::now();
    let output = command.output().expect("dlc runs");
    assert!(output.status.success(), "{words:?}: {output:?}");
    start.elapsed().as_secs_f64()
}

fn report(what: &str, ours: f64, once: f64, bar: f64) {
    println!(
        "{what:<40} {ours:>7.2} s {once:>7.2} s {:>7.2}  at most {bar}: {}",
        ours / once,
        verdict(ours <= bar * once)
    );
}

/// Bytes that no program can shorten.
fn random_file(path: &Path, bytes: usize) {
    let source = std::fs::File::open("/dev/urandom").expect("random bytes");
    let mut file = std::fs::File::create(path).expect("made");
    std::io::copy(&mut source.take(bytes as u64), &mut file).expect("written");
}

fn put(dir: &Path) {
    let _cluster = cluster(dir, NODES);
    let bytes = 200 * MEGABYTE;
    random_file(&dir.join("large"), bytes);
    let once = once(bytes);
    for (what, host) in [("from outside", OUTSIDER), ("from a member", 1)] {
        let rounds = 0..number("ROUNDS", 3);
        let put = |round| {
            let name = format!("large{round}");
            let seconds = time(host, dir, &["put", "large", &name]);
            // Memory that this machine has not used yet is slow.
            time(1, dir, &["delete", &name]);
            seconds
        };
        let times = rounds.map(put).collect();
        report(&format!("put of 200 MB {what}"), median(times), once, 1.15);
    }
}

fn many(dir: &Path) {
    let _cluster = cluster(dir, NODES);
    for number in 0..100 {
        random_file(&dir.join(format!("photo{number}.jpg")), MEGABYTE / 5);
    }
    let once = once(1000 * MEGABYTE);
    let ours = time(OUTSIDER, dir, &["upload_data", "photo.jpg", "5000"]);
    report("5,000 photographs of 200 KB", ours, once, 1.3);
}

/// This may take as long as the longer of two things: sending the photographs once, and inference on photographs that
/// the cluster has.
fn classify(dir: &Path) {
    let Some(photograph) = photographs(1).pop().map(|path| enlarged(&path)) else {
        return println!("classify: SKIPPED, data/flowers is missing; `make data` fetches it");
    };
    let Some(model) = test_support::models::resnet18_onnx() else {
        return;
    };
    let _cluster = cluster(dir, NODES);
    std::fs::create_dir(dir.join("photos")).expect("a folder");
    for number in 0..500 {
        // Bytes after the image make a different file of it.
        let bytes = [&photograph[..], number.to_string().as_bytes()].concat();
        let path = dir.join(format!("photos/photo{number}.jpg"));
        std::fs::write(path, bytes).expect("written");
    }
    let sending = once(500 * photograph.len());
    // Publishes the model. The image is not among those that are measured.
    std::fs::write(dir.join("first.jpg"), &photograph).expect("written");
    time(1, dir, &["classify", "--model", &model.to_string_lossy(), "first.jpg"]);
    time(1, dir, &["upload_data", "photos/photo.jpg", "500"]);
    let inference = time(1, dir, &["infer", "resnet18", "photo.jpg", "16"]);
    let inference = inference + time(1, dir, &["wait", "1"]);
    println!(
        "sending 500 photographs of 12 megapixels: {sending:.2} s, inference: {inference:.2} s"
    );
    let ours = time(OUTSIDER, dir, &["classify", "--model", "resnet18", "photos"]);
    report("`classify` on them", ours, sending.max(inference), 1.2);
}

fn killed(dir: &Path) {
    let mut cluster = cluster(dir, NODES);
    put_interrupted(&mut cluster, "a holder is killed", 1.0, |cluster, victim| {
        cluster.kill(victim)
    });
}

fn frozen(dir: &Path) {
    let disk = |name: String| Disk::ext4(&dir.join(&name), 600).map(|disk| (name, disk));
    let disks = (1..=NODES).map(|index| disk(format!("n{index}")));
    let Some(disks) = disks.collect::<Option<BTreeMap<String, Disk>>>() else {
        return;
    };
    let mut cluster = cluster(dir, NODES);
    put_interrupted(&mut cluster, "the disk of a holder hangs", 5.0, |_, victim| {
        disks[victim].freeze()
    });
}

/// Compares a put with one in which `interrupt` gets a holder halfway. What it returns lasts until the put has ended.
fn put_interrupted<T>(
    cluster: &mut Cluster,
    what: &str,
    bar: f64,
    interrupt: impl FnOnce(&mut Cluster, &str) -> T,
) {
    let dir = cluster.dir.clone();
    random_file(&dir.join("large"), 200 * MEGABYTE);
    let put = || time(OUTSIDER, &dir, &["put", "large", "file"]);
    let usual = put();
    // A new file of this name goes to the same nodes. Without the old one there is nothing to repair.
    let holders = cluster.holders("n1", "file");
    cluster.ok("n1", &["delete", "file"]);
    // The client talks to n1. After a change of coordinator it has to send everything again.
    let leader = cluster.coordinator("n1").expect("a coordinator");
    let mut others = holders.iter().filter(|name| *name != "n1");
    let victim = others.find(|name| **name != leader).expect("another one");
    let ours = std::thread::scope(|scope| {
        let put = scope.spawn(put);
        std::thread::sleep(Duration::from_secs_f64(usual / 2.0));
        let _interruption = interrupt(cluster, victim);
        put.join().expect("the put succeeds")
    });
    println!(
        "put of 200 MB, {what} halfway: {:.2} s longer  at most {bar}: {}",
        ours - usual,
        verdict(ours - usual <= bar)
    );
}
