//! Real nodes in network namespaces, whose links can be cut and whose incoming packets can be
//! filtered.
//!
//! Each node has a namespace of its own, connected to the bridge of a hub. The introducer runs beside the first one.
//! The benchmark or test starts itself again inside the hub. From there it reaches every node, even if the
//! links between the nodes are cut.

use std::ffi::OsStr;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::cluster::Cluster;
use crate::key_file;
use crate::process::{Process, executable};

const HUB: &str = "dlc-bench-hub";
const HUB_ADDR: &str = "10.77.0.254";
/// Set for the program inside the hub.
const IN_HUB: &str = "DLC_IN_HUB";

pub fn is_in_hub() -> bool {
    std::env::var_os(IN_HUB).is_some()
}

/// Creates the namespaces and runs this program with `argument` in the hub. Where that is not
/// possible it prints why `what` is skipped.
pub fn run_in_hub(what: &str, argument: &str, nodes: usize) {
    let is_root = rustix::process::geteuid().is_root();
    let has_tools = ["ip", "nft"].iter().all(|tool| {
        let version = Command::new(tool).arg("-V").stdout(Stdio::null()).status();
        version.is_ok_and(|status| status.success())
    });
    if !is_root || !has_tools {
        return crate::skipped(&format!("{what} needs root, `ip` and `nft`"));
    }
    let own = std::env::current_exe().expect("own path");
    let status = unshared(libc::CLONE_NEWNS, || {
        create_namespaces(nodes)?;
        let mut hub = Command::new("ip");
        hub.args(["netns", "exec", HUB]).arg(own).arg(argument).env(IN_HUB, "1");
        Ok(hub.status().expect("ip runs"))
    });
    match status {
        Ok(status) => assert!(status.success(), "the part inside the hub failed"),
        Err(why) => crate::skipped(&format!("{what}: network namespaces cannot be created: {why}")),
    }
}

/// Runs `work`, and the processes that it starts, with a loopback interface that nobody else uses.
///
/// # Errors
/// If this user may not create a network namespace, or `ip` is missing.
pub fn in_own_network<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, String> {
    unshared(libc::CLONE_NEWNET, || {
        ip("link set lo up")?;
        Ok(work())
    })
}

/// Runs `work` on a thread that has a new namespace of this `kind`, see `unshare(2)`.
fn unshared<T: Send>(
    kind: libc::c_int,
    work: impl FnOnce() -> Result<T, String> + Send,
) -> Result<T, String> {
    let run = || {
        // SAFETY: the call takes no pointers, and affects only this thread.
        if unsafe { libc::unshare(kind) } != 0 {
            return Err(format!("unshare: {}", std::io::Error::last_os_error()));
        }
        work()
    };
    let result = std::thread::scope(|scope| scope.spawn(run).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Creates the hub and the machines. The calling thread must have a mount namespace of its own:
/// their names are private to it, so tests can run in parallel, and they disappear with it.
fn create_namespaces(nodes: usize) -> Result<(), String> {
    std::fs::create_dir_all("/run/netns").map_err(|error| format!("/run/netns: {error}"))?;
    run("mount", "--make-rprivate /")?;
    run("mount", "-t tmpfs tmpfs /run/netns")?;
    ip(&format!("netns add {HUB}"))?;
    ip(&format!("-n {HUB} link add br0 type bridge"))?;
    ip(&format!("-n {HUB} addr add {HUB_ADDR}/24 dev br0"))?;
    ip(&format!("-n {HUB} link set br0 up"))?;
    ip(&format!("-n {HUB} link set lo up"))?;
    for index in 0..=nodes {
        let own = namespace(index);
        ip(&format!("netns add {own}"))?;
        ip(&format!("link add p{index} netns {HUB} type veth peer name eth0 netns {own}"))?;
        ip(&format!("-n {HUB} link set p{index} master br0 up"))?;
        ip(&format!("-n {own} addr add {}/24 dev eth0", addr(index).ip()))?;
        ip(&format!("-n {own} link set eth0 up"))?;
        ip(&format!("-n {own} link set lo up"))?;
        filter(index, "")?;
    }
    Ok(())
}

/// The namespace of node `index`; 0 is a machine without a node.
fn namespace(index: usize) -> String {
    format!("dlc-bench-{index}")
}

/// Where node `index` listens.
pub fn addr(index: usize) -> SocketAddr {
    SocketAddr::from(([10, 77, 0, index as u8 + 1], 7000))
}

fn ip(arguments: &str) -> Result<(), String> {
    run("ip", arguments)
}

fn run(program: &str, arguments: &str) -> Result<(), String> {
    let output = Command::new(program).args(arguments.split(' ')).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{program} {arguments}: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}

/// Gives the machine of node `index` the address of node `of`, or takes it away.
pub fn set_address(index: usize, of: usize, is_there: bool) {
    let change = if is_there { "add" } else { "del" };
    let (own, address) = (namespace(index), addr(of).ip());
    ip(&format!("-n {own} addr {change} {address}/24 dev eth0")).expect("the device is there");
}

/// Replaces the nftables rule for packets that arrive at node `index`. Packets of the hub always
/// pass.
pub fn filter(index: usize, rule: &str) -> Result<(), String> {
    let rules = format!(
        "flush ruleset\ntable inet bench {{\n chain arriving {{\n type filter hook input priority 0\n \
         iif lo accept\n ip saddr {HUB_ADDR} accept\n {rule}\n }}\n}}\n"
    );
    let mut child = Command::new("ip")
        .args(["netns", "exec", &namespace(index), "nft", "-f", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .map_err(|error| error.to_string())?;
    let mut stdin = child.stdin.take().expect("piped");
    stdin.write_all(rules.as_bytes()).map_err(|error| error.to_string())?;
    drop(stdin);
    match child.wait() {
        Ok(status) if status.success() => Ok(()),
        other => Err(format!("nft rejects {rules:?}: {other:?}")),
    }
}

/// Takes the hub's end of the link to `node` up or down. The node's own end loses its carrier.
pub(crate) fn set_link(node: &str, is_up: bool) {
    let index = node.strip_prefix('n').expect("nodes are n1, n2, ...");
    let state = if is_up { "up" } else { "down" };
    ip(&format!("-n {HUB} link set p{index} {state}")).expect("the link is there");
}

/// Gives the link of node `index` 1 Gbit in each direction.
pub fn limit(index: usize) {
    limit_to(index, "tbf rate 1gbit burst 512kb latency 20ms");
}

/// The same with another queueing discipline of `tc`.
pub fn limit_to(index: usize, rate: &str) {
    let own = namespace(index);
    for (at, device) in [(own.as_str(), "eth0"), (HUB, &format!("p{index}"))] {
        let arguments = format!("netns exec {at} tc qdisc replace dev {device} root {rate}");
        ip(&arguments).expect("`tc` works");
    }
}

/// A program that runs in the namespace of node `index`.
pub fn inside(index: usize, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &namespace(index)]).arg(program);
    command
}

/// Where the introducer listens.
fn introducer() -> SocketAddr {
    SocketAddr::new(addr(1).ip(), 6000)
}

/// Starts the introducer in the namespace of the first node.
pub fn start_introducer(dir: &Path) -> Process {
    let mut command = inside(1, executable("introducer"));
    command.args(["--listen", &introducer().to_string()]);
    spawn(command, dir, "n0")
}

/// A cluster of `count` members, each in its namespace.
pub fn cluster(dir: &Path, count: usize) -> Cluster {
    let introducer = start_introducer(dir);
    let start = |index| {
        let name = format!("n{index}");
        let node = start_node(dir, &name, &name, index);
        (name, node)
    };
    let cluster = Cluster {
        dir: dir.into(),
        introducer,
        nodes: (1..=count).map(start).collect(),
        models: crate::models::directory(),
    };
    cluster.wait_for_voters();
    cluster
}

/// Starts a node that joins, in the namespace of node `index`, on the data directory `folder` in `dir`.
pub fn start_node(dir: &Path, name: &str, folder: &str, index: usize) -> Process {
    let mut command = inside(index, executable("node"));
    command.args(["--join", "--name", name]);
    command.args(["--listen", &addr(index).to_string()]);
    command.args(["--introducer", &introducer().to_string()]);
    command.arg("--models").arg(crate::models::directory());
    start(command, dir, folder)
}

/// How the server at `url` answers a browser on the machine of node `index`: an HTTP status, or `000` if it does not answer or
/// has a certificate for another address.
pub fn open(index: usize, url: &str) -> String {
    let ask = "curl -gsk -o /dev/null -w '%{certs}' \"$0\" |
               curl -gs --cacert /dev/stdin -o /dev/null -w '%{http_code}' \"$0\"";
    let output = inside(index, "sh").args(["-c", ask, url]).output();
    String::from_utf8(output.expect("there is a shell").stdout).expect("a number")
}

/// Starts `command`, which is `node`, on the data directory `name` in `dir`.
pub fn start(mut command: Command, dir: &Path, name: &str) -> Process {
    command.arg("--data-dir").arg(dir.join(name));
    spawn(command, dir, name)
}

/// Starts `node` or `introducer` with the cluster key in `dir`, and logs to `NAME.log` there.
fn spawn(mut command: Command, dir: &Path, name: &str) -> Process {
    command.arg("--cluster-key").arg(key_file(dir));
    let process = Process::start(command, &dir.join(format!("{name}.log")));
    process.unwrap_or_else(|why| panic!("{name}: {why}"))
}
