//! `make bench-network`: SDFS between hosts with full-duplex 1 Gbit/s links. The baseline is the
//! time that plain TCP takes to send the same bytes once, measured in the same run.
//!
//! `PARTS` selects from `put`, `first-put` (on a new cluster), `many` (5,000 images), `classify`, `killed` (a replica holder dies
//! during a put), `frozen` (its disk hangs), `partition` and `slow-link`. `ROUNDS` is the number of
//! repetitions.

mod partition;
mod slow_link;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use test_support::measurements::{env_number, median, record};
use test_support::namespaces::{
    addr, cluster, command_in, is_in_hub, limit_to_gigabit, run_in_hub, set_filter,
};
use test_support::parts::run_parts;
use test_support::{Cluster, Disk, Process, dlc_command, sample_images, upscale_to_camera_size};

/// The arguments that select this program's role when it re-executes itself.
const RECEIVE: &str = "receive";
const SEND: &str = "send";

const NODES: usize = 6;
/// The host of a client that is not a member.
const CLIENT_HOST: usize = NODES + 1;
const MEGABYTE: usize = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(60);
/// After this long, a virtual machine has returned its free memory.
const MEMORY_RETURN_TIME: Duration = Duration::from_secs(5);
/// The port of the TCP baseline's receiver.
const PORT: u16 = 9000;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some(RECEIVE) => receive(),
        Some(SEND) => send(arguments[1].parse().expect("a number")),
        _ if !is_in_hub() => run_in_hub("1 Gbit/s links", "", CLIENT_HOST),
        _ => {
            return run_parts(&[
                ("put", |_| on_fresh_hosts(put)),
                ("first-put", |_| on_fresh_hosts(first_put)),
                ("many", |_| on_fresh_hosts(many)),
                ("classify", |_| on_fresh_hosts(classify)),
                ("killed", |_| on_fresh_hosts(killed)),
                ("frozen", |_| on_fresh_hosts(frozen)),
                ("partition", |_| on_fresh_hosts(partition::measure)),
                ("slow-link", |_| on_fresh_hosts(slow_link::measure)),
            ]);
        }
    }
    ExitCode::SUCCESS
}

/// Resets all links, and runs `measure` in a directory in memory: six real machines have six disks,
/// but these would contend for one.
fn on_fresh_hosts(measure: fn(&Path)) {
    for host in 0..=CLIENT_HOST {
        limit_to_gigabit(host);
        set_filter(host, "").expect("remove the filter");
    }
    let tmpfs = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    measure(tmpfs.expect("create a temporary directory").path());
}

fn receive() {
    let listener = TcpListener::bind(("0.0.0.0", PORT)).expect("a free port");
    println!("ready");
    let (mut stream, _) = listener.accept().expect("a connection");
    let mut buffer = vec![0; 1 << 20];
    while stream.read(&mut buffer).expect("read from the socket") > 0 {}
    stream.write_all(b"!").expect("write to the socket");
}

/// Sends this many bytes, and prints the elapsed seconds.
fn send(bytes: usize) {
    let start = Instant::now();
    let mut stream = TcpStream::connect((addr(1).ip(), PORT)).expect("a connection");
    let chunk = vec![7; 1 << 20];
    let mut remaining = bytes;
    while remaining > 0 {
        let count = remaining.min(chunk.len());
        stream.write_all(&chunk[..count]).expect("write to the socket");
        remaining -= count;
    }
    stream.shutdown(std::net::Shutdown::Write).expect("shut down the socket");
    stream.read_exact(&mut [0]).expect("a reply");
    println!("{}", start.elapsed().as_secs_f64());
}

/// Returns the seconds that plain TCP takes to send this many bytes from the client to a node.
fn tcp_baseline(bytes: usize) -> f64 {
    let executable = std::env::current_exe().expect("the path of this executable");
    let start = |host, arguments: &[&str]| {
        let mut command = command_in(host, &executable);
        command.args(arguments);
        let process = Process::spawn(command).expect("start the process");
        let line = process.read_line(TIMEOUT).expect("a line");
        (process, line)
    };
    let _receiver = start(1, &[RECEIVE]);
    let (_, seconds) = start(CLIENT_HOST, &[SEND, &bytes.to_string()]);
    seconds.parse().expect("a number")
}

/// Builds a `dlc` command that runs on `host`, and connects to `node`.
fn dlc_on(host: usize, node: usize, dir: &Path, args: &[&str]) -> Command {
    let template = dlc_command(addr(node), dir, args);
    let mut command = command_in(host, template.get_program());
    command.args(template.get_args()).current_dir(dir);
    // Use a fresh result cache, or `classify` would skip the images of earlier runs.
    command.env("XDG_CACHE_HOME", dir);
    command
}

/// Runs a command on `host` and returns the elapsed seconds. It connects to that host's node, or to
/// the first node if the host has none.
fn time(host: usize, dir: &Path, args: &[&str]) -> f64 {
    let node = if host == CLIENT_HOST { 1 } else { host };
    let mut command = dlc_on(host, node, dir, args);
    let start = Instant::now();
    let output = command.output().expect("dlc runs");
    assert!(output.status.success(), "{args:?}: {output:?}");
    start.elapsed().as_secs_f64()
}

/// Writes a file of incompressible bytes.
fn random_file(path: &Path, bytes: usize) {
    let source = std::fs::File::open("/dev/urandom").expect("random bytes");
    let mut file = std::fs::File::create(path).expect("create the file");
    std::io::copy(&mut source.take(bytes as u64), &mut file).expect("write the file");
}

/// A virtual machine gives idle memory back to its host, and gets each page again at its first use. So
/// the first put of a new cluster is timed as it is, and just after this process has used the memory.
fn first_put(dir: &Path) {
    let bytes = 200 * MEGABYTE;
    let source = dir.join("large");
    random_file(&source, bytes);
    let put = |is_memory_warm: bool| {
        let home = tempfile::tempdir_in(dir).expect("create a directory");
        let _cluster = cluster(home.path(), NODES);
        std::thread::sleep(MEMORY_RETURN_TIME);
        if is_memory_warm {
            let filler = tempfile::tempfile_in(dir).expect("create a file");
            (0..6 * bytes / MEGABYTE)
                .try_for_each(|_| (&filler).write_all(&[1; MEGABYTE]))
                .expect("write the file");
        }
        time(1, home.path(), &["put", source.to_str().expect("UTF-8"), "large"])
    };
    let baseline = tcp_baseline(bytes);
    let rounds = (0..env_number("ROUNDS", 3)).map(|_| (put(false), put(true)));
    let (cold, warm): (Vec<f64>, Vec<f64>) = rounds.unzip();
    record("network.first-put.cold", median(cold) / baseline, "");
    record("network.first-put.warm", median(warm) / baseline, "");
}

fn put(dir: &Path) {
    let _cluster = cluster(dir, NODES);
    let bytes = 200 * MEGABYTE;
    random_file(&dir.join("large"), bytes);
    record("network.put.baseline", tcp_baseline(bytes), "s");
    for (origin, host) in [("outside", CLIENT_HOST), ("member", 1)] {
        let rounds = 0..env_number("ROUNDS", 5);
        let put = |round| {
            let name = format!("large{round}");
            let seconds = time(host, dir, &["put", "large", &name]);
            // Free the memory for reuse: first-touch page faults are slow on this machine.
            time(1, dir, &["delete", &name]);
            seconds
        };
        let times = rounds.map(put).collect();
        record(&format!("network.put.{origin}"), median(times), "s");
    }
}

fn many(dir: &Path) {
    let _cluster = cluster(dir, NODES);
    for number in 0..100 {
        random_file(&dir.join(format!("photo{number}.jpg")), MEGABYTE / 5);
    }
    test_support::repeat_files(&dir.join("photo.jpg"), 100, 5000);
    let baseline = tcp_baseline(1000 * MEGABYTE);
    let ours = time(CLIENT_HOST, dir, &["upload_data", "photo.jpg", "5000"]);
    record("network.many.ratio", ours / baseline, "");
}

/// Checks that `classify` overlaps transfer and inference. Its baseline is the longer of sending
/// the images once and running inference on images that are already in SDFS.
fn classify(dir: &Path) {
    let Some(photograph) = sample_images(1).pop().map(|path| upscale_to_camera_size(&path)) else {
        return println!("classify: SKIPPED, data/flowers is missing; `make data` fetches it");
    };
    let Some(model) = test_support::models::resnet18_onnx() else {
        return;
    };
    let _cluster = cluster(dir, NODES);
    std::fs::create_dir(dir.join("photos")).expect("create the directory");
    for number in 0..500 {
        // Trailing bytes give each file a distinct digest.
        let bytes = [&photograph[..], number.to_string().as_bytes()].concat();
        let path = dir.join(format!("photos/photo{number}.jpg"));
        std::fs::write(path, bytes).expect("write the file");
    }
    let sending = tcp_baseline(500 * photograph.len());
    // Publish the model, using an image that is not part of the measurement.
    std::fs::write(dir.join("first.jpg"), &photograph).expect("write the file");
    time(1, dir, &["classify", "--model", &model.to_string_lossy(), "first.jpg"]);
    time(1, dir, &["upload_data", "photos/photo.jpg", "500"]);
    let inference = time(1, dir, &["infer", "resnet18", "photo.jpg", "16"]);
    let inference = inference + time(1, dir, &["wait", "1"]);
    println!("sending 500 images of 12 megapixels: {sending:.2} s, inference: {inference:.2} s");
    let ours = time(CLIENT_HOST, dir, &["classify", "--model", "resnet18", "photos"]);
    record("network.classify.ratio", ours / sending.max(inference), "");
}

fn killed(dir: &Path) {
    let mut cluster = cluster(dir, NODES);
    put_interrupted(&mut cluster, "killed", |cluster, victim| cluster.kill(victim));
}

fn frozen(dir: &Path) {
    let disk = |name: String| Disk::ext4(&dir.join(&name), 600).map(|disk| (name, disk));
    let disks = (1..=NODES).map(|index| disk(format!("n{index}")));
    let Some(disks) = disks.collect::<Option<BTreeMap<String, Disk>>>() else {
        return;
    };
    let mut cluster = cluster(dir, NODES);
    put_interrupted(&mut cluster, "frozen", |_, victim| disks[victim].freeze());
}

/// Compares a normal put with one during which `interrupt` hits a replica holder halfway. The guard
/// that it returns is held until the put has ended.
fn put_interrupted<T>(
    cluster: &mut Cluster,
    name: &str,
    interrupt: impl FnOnce(&mut Cluster, &str) -> T,
) {
    let dir = cluster.dir.clone();
    random_file(&dir.join("large"), 200 * MEGABYTE);
    let put = || time(CLIENT_HOST, &dir, &["put", "large", "file"]);
    let baseline = put();
    // A new file with this name goes to the same nodes. Delete the old one, so that no repair runs.
    let holders = cluster.holders("n1", "file");
    cluster.ok("n1", &["delete", "file"]);
    // Spare n1, which the client uses, and the coordinator, whose failover restarts the upload.
    let leader = cluster.coordinator("n1").expect("a coordinator");
    let mut others = holders.iter().filter(|name| *name != "n1");
    let victim = others
        .find(|name| **name != leader)
        .expect("a holder that is neither n1 nor the coordinator");
    let ours = std::thread::scope(|scope| {
        let put = scope.spawn(put);
        std::thread::sleep(Duration::from_secs_f64(baseline / 2.0));
        let _interruption = interrupt(cluster, victim);
        put.join().expect("the put succeeds")
    });
    record(&format!("network.{name}.delay"), ours - baseline, "s");
}
