//! Runs real nodes in Linux network namespaces, to cut or throttle links and to filter packets.
//!
//! Each node has its own namespace, connected by a veth pair to a bridge in the *hub* namespace.
//! The introducer shares the first node's namespace. The test or benchmark re-executes itself
//! inside the hub, from where it can reach every node even while the nodes are partitioned from
//! each other.

use std::ffi::OsStr;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::cluster::Cluster;
use crate::key_file;
use crate::process::{Process, executable};

const HUB: &str = "dlc-bench-hub";
/// The address of the hub (the namespace in which the test runs), which every node can reach.
const HUB_ADDR: std::net::Ipv4Addr = std::net::Ipv4Addr::new(10, 77, 0, 254);
/// Environment variable that is set for the process inside the hub.
const IN_HUB: &str = "DLC_IN_HUB";

/// Returns whether this process was started by [`run_in_hub`].
pub fn is_in_hub() -> bool {
    std::env::var_os(IN_HUB).is_some()
}

/// Creates the namespaces and re-executes this program with `arguments` in the hub. If that is not
/// possible, reports `test_name` as skipped.
pub fn run_in_hub(test_name: &str, arguments: &[&str], nodes: usize) {
    let is_root = rustix::process::geteuid().is_root();
    let has_tools = ["ip", "nft"].iter().all(|tool| {
        let version = Command::new(tool).arg("-V").stdout(Stdio::null()).status();
        version.is_ok_and(|status| status.success())
    });
    if !is_root || !has_tools {
        return crate::skipped(&format!("{test_name} needs root, `ip` and `nft`"));
    }
    let program = std::env::current_exe().expect("own path");
    let status = unshared(libc::CLONE_NEWNS, || {
        create_namespaces(nodes)?;
        let mut hub = Command::new("ip");
        hub.args(["netns", "exec", HUB]).arg(program).args(arguments).env(IN_HUB, "1");
        Ok(hub.status().expect("ip runs"))
    });
    match status {
        Ok(status) => assert!(status.success(), "the process inside the hub failed"),
        Err(reason) => {
            crate::skipped(&format!("{test_name}: network namespaces cannot be created: {reason}"))
        }
    }
}

/// Runs `work`, and any processes that it spawns, with a private loopback interface.
///
/// # Errors
///
/// Fails if this user may not create a network namespace, or if `ip` is missing.
pub fn in_network_namespace<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, String> {
    unshared(libc::CLONE_NEWNET, || {
        ip("link set lo up")?;
        Ok(work())
    })
}

/// The address under which [`on_other_machine`] reaches its caller.
pub const HOST_OF_OTHER_MACHINE: &str = "10.78.0.1";

/// Runs `work` in a further network namespace, which has a link to that of the calling thread. The
/// caller must be within [`in_network_namespace`].
///
/// # Errors
///
/// Fails if the namespace or the link cannot be created.
pub fn on_other_machine<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, String> {
    let thread = std::fs::read_link("/proc/thread-self").map_err(|error| error.to_string())?;
    let host = thread.file_name().unwrap_or_default().display();
    let on_host =
        |arguments: &str| run("nsenter", &format!("--target {host} --net ip {arguments}"));
    in_network_namespace(|| {
        ip(&format!("link add guest type veth peer name host netns {host}"))?;
        on_host(&format!("address add {HOST_OF_OTHER_MACHINE}/24 dev host"))?;
        on_host("link set host up")?;
        ip("address add 10.78.0.2/24 dev guest")?;
        ip("link set guest up")?;
        Ok(work())
    })?
}

/// Runs `work` on a thread in a new namespace of the given `kind`. See `unshare(2)`.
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

/// Creates the hub and the nodes' namespaces. The calling thread must have its own mount namespace,
/// which keeps their names private, so that tests can run in parallel, and removes them when it
/// ends.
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
        let node_namespace = namespace(index);
        ip(&format!("netns add {node_namespace}"))?;
        ip(&format!(
            "link add p{index} netns {HUB} type veth peer name eth0 netns {node_namespace}"
        ))?;
        ip(&format!("-n {HUB} link set p{index} master br0 up"))?;
        ip(&format!("-n {node_namespace} addr add {}/24 dev eth0", addr(index).ip()))?;
        ip(&format!("-n {node_namespace} link set eth0 up"))?;
        ip(&format!("-n {node_namespace} link set lo up"))?;
        set_filter(index, "")?;
    }
    Ok(())
}

/// Returns the namespace of node `index`. Index 0 is a machine without a node.
fn namespace(index: usize) -> String {
    format!("dlc-bench-{index}")
}

/// Returns the listening address of node `index`.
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

/// Adds the IP address of node `owner` to the machine of node `index`, or removes it.
pub fn set_address(index: usize, owner: usize, is_assigned: bool) {
    let change = if is_assigned { "add" } else { "del" };
    let node_namespace = namespace(index);
    let address = addr(owner).ip();
    ip(&format!("-n {node_namespace} addr {change} {address}/24 dev eth0"))
        .expect("the device is there");
}

/// Replaces the nftables rule for packets arriving at node `index`. The hub's packets always pass.
///
/// # Errors
///
/// Fails if `nft` cannot be run or rejects the rule.
pub fn set_filter(index: usize, rule: &str) -> Result<(), String> {
    let rules = format!(
        "flush ruleset\ntable inet bench {{\n chain arriving {{\n type filter hook input priority \
         0\n iif lo accept\n ip saddr {HUB_ADDR} accept\n {rule}\n }}\n}}\n"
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

/// Sets the hub's end of the link to `node` up or down. The node's end then loses its carrier.
pub(crate) fn set_link(node: &str, is_up: bool) {
    let index = node.strip_prefix('n').expect("nodes are n1, n2, ...");
    let state = if is_up { "up" } else { "down" };
    ip(&format!("-n {HUB} link set p{index} {state}")).expect("the link is there");
}

/// Limits the link of node `index` to 1 Gbit/s in each direction.
pub fn limit_to_gigabit(index: usize) {
    set_qdisc(index, "tbf rate 1gbit burst 512kb latency 20ms");
}

/// Applies a `tc` queueing discipline to both directions of the link of node `index`.
pub fn set_qdisc(index: usize, qdisc: &str) {
    let node_namespace = namespace(index);
    for (at, device) in [(node_namespace.as_str(), "eth0"), (HUB, &format!("p{index}"))] {
        let arguments = format!("netns exec {at} tc qdisc replace dev {device} root {qdisc}");
        ip(&arguments).expect("`tc` works");
    }
}

/// Builds a command that runs `program` in the namespace of node `index`.
pub fn command_in(index: usize, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &namespace(index)]).arg(program);
    command
}

/// Like [`command_in`], but without a private copy of the mounts. In a process that runs for long,
/// that copy would keep unmounted disks busy.
fn server_in(index: usize, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{}", namespace(index))).arg(program);
    command
}

/// Returns the listening address of the introducer.
fn introducer() -> SocketAddr {
    SocketAddr::new(addr(1).ip(), 6000)
}

/// Starts the introducer in the namespace of the first node.
pub fn start_introducer(dir: &Path) -> Process {
    let mut command = server_in(1, executable("introducer"));
    command.args(["--listen", &introducer().to_string()]);
    spawn(command, dir, "n0")
}

/// Starts a cluster of `count` members, each in its own namespace.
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

/// Starts a joining node in namespace `index`, with the subdirectory `data_dir` of `dir` as its
/// data directory.
pub fn start_node(dir: &Path, name: &str, data_dir: &str, index: usize) -> Process {
    start(node_command(index, name), dir, data_dir)
}

/// Builds the command line of a joining node in namespace `index`, for [`start`].
pub fn node_command(index: usize, name: &str) -> Command {
    let mut command = server_in(index, executable("node"));
    command.args(["--join", "--name", name]);
    command.args(["--listen", &addr(index).to_string()]);
    command.args(["--introducer", &introducer().to_string()]);
    command.arg("--models").arg(crate::models::directory());
    command
}

/// Requests `url` from the machine of node `index` and returns the HTTP status, or `000` if the
/// server does not respond or its certificate is for another address.
pub fn http_status(index: usize, url: &str) -> String {
    let script = "curl -gsk -o /dev/null -w '%{certs}' \"$0\" |
               curl -gs --cacert /dev/stdin -o /dev/null -w '%{http_code}' \"$0\"";
    let output = command_in(index, "sh").args(["-c", script, url]).output();
    String::from_utf8(output.expect("there is a shell").stdout).expect("a number")
}

/// Starts the `node` command `command` with the subdirectory `name` of `dir` as its data directory.
pub fn start(mut command: Command, dir: &Path, name: &str) -> Process {
    command.arg("--data-dir").arg(dir.join(name));
    spawn(command, dir, name)
}

/// Starts `node` or `introducer` with the cluster key in `dir`, and logs to `NAME.log` there.
fn spawn(mut command: Command, dir: &Path, name: &str) -> Process {
    command.arg("--cluster-key").arg(key_file(dir));
    let process = Process::start(command, &dir.join(format!("{name}.log")));
    process.unwrap_or_else(|reason| panic!("{name}: {reason}"))
}
