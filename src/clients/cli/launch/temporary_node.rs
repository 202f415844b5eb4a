//! The temporary node that `dlc` starts for a single command when no node is running.
//!
//! The node has its own key and data directory in `TMPDIR`, and shares nothing with other commands.
//! It reads the command's files and its model in place. Under [Slurm](crate::launch::slurm), the
//! nodes of several tasks form one cluster.
//!
//! Whichever process survives removes the directory:
//!
//! | what happens | who removes it |
//! |---|---|
//! | the command returns, or the node dies | the command, in [`TemporaryNode`]'s `drop` |
//! | the command is killed | the node, whose standard input is a pipe from the command |
//! | both are killed | this user's next temporary node on the same machine, until a reboot |

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead as _, BufReader, Seek as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use dlc_client::transfer::UploadError;
use dlc_client::{Client, ClientError};
use dlc_messages::client::Refusal;
use dlc_os::signals::Interruptible;
use dlc_os::{links, progress, terminal};
use dlc_transport::host_name;
use dlc_transport::secure::{KeyError, Keyring};
use dlc_types::NodeId;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::source::address::is_in_bucket;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::cluster::members::{self, JoinMode};
use crate::temporary_disk::{BYTES_LOW, RowsNotStored, free_bytes};
use crate::{CommandError, command};

/// Free space that the node needs to start, in bytes. A large table needs more, and so does a
/// model that other nodes get too.
const BYTES_MIN: u64 = 300 << 20;
/// The free space, in bytes, that suffices to store a model of 2 GiB.
const BYTES_AMPLE: u64 = (2 << 30) + BYTES_LOW;
/// A placeholder port for `--introducer`, on which nothing is expected to listen. A node that
/// starts its own cluster needs no introducer.
const NO_INTRODUCER_PORT: u16 = 1;
/// The variables of dlc that a temporary node inherits. They describe this machine, whereas all
/// others describe a deployed node and its cluster.
const INHERITED_VARIABLES: [&str; 9] = [
    "DLC_BFLOAT16",
    "DLC_DEVICE",
    dlc_endpoint::KEY_VARIABLE,
    "DLC_GPU_LIBRARIES",
    "DLC_LOW_PRIORITY",
    "DLC_MODELS",
    "DLC_SANDBOX",
    "DLC_THREADS",
    "DLC_WHEEL_PYTHON",
];
/// Prefix of each data directory's name.
const DIRECTORY_PREFIX: &str = "dlc-node-";
/// The file in the data directory that the command keeps locked. It contains the boot id.
const OWNER_FILE: &str = "owner";
/// The node's log. It is locked until both the command and the node have closed it.
const STDERR_FILE: &str = "stderr";
/// How long the node of a killed command may take to store its rows, and to exit.
const ORPHAN_TIME_MAX: Duration = Duration::from_secs(30);
/// How long the command waits for its node's address, and for a connection. A busy machine may need
/// many times the usual fraction of a second.
const START_TIME_MAX: Duration = Duration::from_secs(120);
/// How often the command looks whether its node has exited, or its directory can be removed.
const EXIT_POLLS: usize = 40;
const EXIT_POLL_PERIOD: Duration = Duration::from_millis(50);
/// The file that identifies the running kernel. All containers on a machine read the same id.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Why the node that `dlc` starts for a single command did not start, or cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum TemporaryNodeError {
    /// This program cannot determine its own path, which it needs to find the program `node`.
    #[error("cannot find the program `node` ({0}): mount /proc")]
    NoProcFs(io::Error),
    /// The data directory could not be set up.
    #[error(
        "cannot create a directory for this command's node in {parent}: {cause}. Set TMPDIR to a \
         writable directory"
    )]
    Directory {
        /// The directory for temporary files.
        parent: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The file system has too little free space.
    #[error(
        "the disk of {parent} has {} MB free, and this command needs {} MB: free some space, or \
         set TMPDIR to a directory on another disk",
        .free / 1_000_000, BYTES_MIN / 1_000_000
    )]
    NoSpace {
        /// The directory for temporary files.
        parent: PathBuf,
        /// Free space in bytes.
        free: u64,
    },
    /// The file system cannot hold the model or the rows.
    #[error(
        "the disk of {parent} has {} MB free, which is too little for this command: it needs the \
         size of the rows, and {} MB more. Free some space, or set TMPDIR to a \
         directory on another disk",
        .free / 1_000_000, BYTES_LOW / 1_000_000
    )]
    Full {
        /// The directory for temporary files.
        parent: PathBuf,
        /// Free space in bytes.
        free: u64,
    },
    /// The node has exited during the command.
    #[error(
        "the temporary node for this command exited, possibly because it ran out of memory: run the \
         same command again, with more memory or a smaller DLC_THREADS"
    )]
    Died,
    /// The `node` executable could not be started.
    #[error("cannot start {program}: {cause}")]
    Spawn {
        /// The executable's path.
        program: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The node exited during startup. Holds the reason from its log.
    #[error("the node for this command did not start: {0}")]
    Exited(String),
    /// The node is alive, but has not answered within [`START_TIME_MAX`].
    #[error(
        "the node for this command has not started within {} s: check this machine's load and \
         memory, and the mounts of TMPDIR and of the dataset", START_TIME_MAX.as_secs()
    )]
    Slow,
    /// The cluster key could not be created.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The node could not form its cluster.
    #[error(transparent)]
    Join(#[from] CommandError),
}

impl TemporaryNodeError {
    /// Returns the failure of a temporary node that explains `error`, if any: the node has died, or
    /// its disk is full. The advice in `error` itself is meant for a long-running cluster.
    pub fn behind(error: &CommandError) -> Option<TemporaryNodeError> {
        use Refusal::{NoWriteQuorum, TooFewReplicas};
        let is_not_stored = match error {
            CommandError::Client(error) if error.is_node_gone() => {
                return Some(TemporaryNodeError::Died);
            }
            CommandError::Client(ClientError::Refused(
                NoWriteQuorum(_) | TooFewReplicas { .. },
            )) => true,
            CommandError::Client(error) => {
                matches!(error.downcast_ref(), Some(UploadError::TargetsFailed { .. }))
            }
            _ => error.downcast_ref::<RowsNotStored>().is_some(),
        };
        if !is_not_stored {
            return None;
        }
        let parent = std::env::temp_dir();
        // With ample free space, the failure to store must have another cause.
        let free = free_bytes(&parent).ok().filter(|free| *free < BYTES_AMPLE)?;
        Some(TemporaryNodeError::Full { parent, free })
    }
}

/// What a node needs to join the cluster that another Slurm task has started.
#[derive(Serialize, Deserialize)]
pub(crate) struct Invitation {
    node: SocketAddr,
    key: [u8; 32],
}

impl Invitation {
    /// Takes the address and the cluster key of the client's node.
    pub(crate) fn new(client: &Client) -> Invitation {
        Invitation { node: client.addr(), key: *client.keyring().keys()[0].bytes() }
    }
}

/// A line in the node's log that is [meant for the user](terminal::FOR_USER).
#[derive(Deserialize)]
struct Warning {
    notice: String,
}

/// The cluster that a node belongs to when `dlc` starts it for a single command.
pub(crate) enum Cluster<'a> {
    /// A new cluster with a new key, which other nodes can join at this address of the machine.
    New(IpAddr),
    /// The cluster of another temporary node, which this node joins in the background.
    Existing(&'a Invitation),
}

/// A node that `dlc` has started for a single command. Dropping it kills the node and removes its
/// data.
pub struct TemporaryNode {
    /// The node's process, with the pipe to its standard input.
    process: Child,
    directory: NodeDirectory,
    /// The number of the node's warnings that have been shown to the user.
    relayed: usize,
    /// Keeps Ctrl-C from ending the process between the node's death and the removal of its
    /// directory. As the last field, it is dropped last.
    cleanup: Option<Interruptible>,
}

impl TemporaryNode {
    /// Starts a single-node cluster for the files of `command`, and returns a client of it.
    ///
    /// # Errors
    /// `TMPDIR` is not writable or too small, or the node does not start.
    pub fn start(
        command: &command::Command,
    ) -> Result<(TemporaryNode, Client), TemporaryNodeError> {
        terminal::detail("starting a node on this machine for the duration of this command");
        TemporaryNode::start_in(&Cluster::New(Ipv4Addr::LOCALHOST.into()), &host_name(), command)
    }

    /// Starts a node called `name` in `cluster`, with access to the files of the command `served`.
    /// Returns the node and a client of it.
    pub(crate) fn start_in(
        cluster: &Cluster,
        name: &NodeId,
        served: &command::Command,
    ) -> Result<(TemporaryNode, Client), TemporaryNodeError> {
        let parent = std::env::temp_dir();
        // The node of a killed command may still be writing to the same table, and would refuse
        // this command.
        let patience =
            if served.destination().is_some() { ORPHAN_TIME_MAX } else { Duration::ZERO };
        remove_abandoned(&parent, patience);
        let failed = |cause| TemporaryNodeError::Directory { parent: parent.clone(), cause };
        let directory = NodeDirectory::create(&parent).map_err(failed)?;
        let path = directory.path.path();
        let free = free_bytes(path).map_err(failed)?;
        if free < BYTES_MIN {
            return Err(TemporaryNodeError::NoSpace { parent, free });
        }
        // Mark the directory as secret, because it will hold the cluster key.
        dlc_os::secrets::register(path);
        let key_file = path.join("cluster.key");
        if let Cluster::Existing(invitation) = cluster {
            let file = File::options().write(true).create_new(true).mode(0o600).open(&key_file);
            file.and_then(|mut file| file.write_all(&invitation.key)).map_err(failed)?;
        }
        let keyring = Keyring::load_or_create(&key_file)?;
        let program = std::env::current_exe().map_err(TemporaryNodeError::NoProcFs)?;
        let mut command = node_command(&program.with_file_name("node"), cluster, served);
        command.args(["--name", name.as_str()]).arg("--cluster-key").arg(key_file);
        command.arg("--data-dir").arg(path);
        // With debug logging, the node inherits standard error instead of writing to the log file,
        // which is removed with the node.
        let filter = std::env::var("RUST_LOG").unwrap_or_default().to_lowercase();
        if !filter.contains("debug") && !filter.contains("trace") {
            command.stderr(directory.log.try_clone().map_err(failed)?);
        }
        let process = spawn(command)?;
        let mut node = TemporaryNode { process, directory, relayed: 0, cleanup: None };
        let addr = node.read_address()?;
        node.relay_warnings();
        let mut client = Client::of_own_node(addr, keyring, START_TIME_MAX);
        if let Cluster::New(_) = cluster {
            let started = Instant::now();
            let joined = members::join(&mut client, JoinMode::New);
            joined.map_err(|error| node.explain_failure(error, started.elapsed()))?;
        }
        Ok((node, client))
    }

    /// Returns why the node has not formed its cluster, after a request that has failed with
    /// `error`.
    fn explain_failure(&mut self, error: CommandError, waited: Duration) -> TemporaryNodeError {
        if self.exits_soon() {
            return TemporaryNodeError::Exited(read_reason(&self.directory.log));
        }
        if waited >= START_TIME_MAX { TemporaryNodeError::Slow } else { error.into() }
    }

    /// Returns whether the node's process has ended.
    pub(crate) fn has_exited(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(Some(_)))
    }

    /// Waits briefly, and returns whether the node has exited. A node that fails after announcing
    /// its address closes its sockets first, so a request can fail before the exit is visible.
    fn exits_soon(&mut self) -> bool {
        (0..EXIT_POLLS).any(|_| {
            std::thread::sleep(EXIT_POLL_PERIOD);
            self.has_exited()
        })
    }

    /// Prints the new warnings about the GPU and the sandbox from the node's log. The user can
    /// neither read that log nor ask this node for its `status`.
    fn relay_warnings(&mut self) {
        let log = fs::read_to_string(self.directory.path.path().join(STDERR_FILE));
        let log = log.unwrap_or_default();
        let parse = |line: &str| json::parse(line.as_bytes(), JsonKind::Message).ok();
        for Warning { notice } in log.lines().filter_map(parse).skip(self.relayed) {
            terminal::notice(&notice);
            self.relayed += 1;
        }
    }

    /// Reads the node's address from its first line of output.
    fn read_address(&mut self) -> Result<SocketAddr, TemporaryNodeError> {
        let output = self.process.stdout.take().expect("the node's output is a pipe");
        let timeout = Timespec::try_from(START_TIME_MAX).expect("the time is short");
        let is_readable = || poll(&mut [PollFd::new(&output, PollFlags::IN)], Some(&timeout));
        if retry_on_intr(is_readable) == Ok(0) {
            return Err(TemporaryNodeError::Slow);
        }
        let line = BufReader::new(output).lines().next().and_then(Result::ok);
        let addr = line.and_then(|line| line.strip_prefix("listening ")?.parse().ok());
        addr.ok_or_else(|| TemporaryNodeError::Exited(read_reason(&self.directory.log)))
    }
}

/// Starts the node. Consuming `command` closes its handle of the node's log.
fn spawn(mut command: Command) -> Result<Child, TemporaryNodeError> {
    let program = command.get_program().into();
    command.spawn().map_err(|cause| TemporaryNodeError::Spawn { program, cause })
}

impl Drop for TemporaryNode {
    fn drop(&mut self) {
        self.relay_warnings();
        self.cleanup = Some(Interruptible::begin());
        // No graceful stop is needed: the command has already had the rows of any table stored, and
        // the node's other data is about to be removed.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the value of `--share` that lets a node read `input`: an S3 address unchanged, or the
/// real path of a directory or of a file's parent. `None` if the path is missing or not UTF-8.
fn share_of(input: &Path) -> Option<String> {
    if let Some(address) = input.to_str().filter(|input| is_in_bucket(input)) {
        return Some(address.into());
    }
    let _watch = progress::watch(input);
    let mut path = input.canonicalize().ok()?;
    if !path.is_dir() {
        path.pop();
    }
    path.into_os_string().into_string().ok()
}

fn node_command(program: &Path, cluster: &Cluster, served: &command::Command) -> Command {
    let mut command = Command::new(program);
    let introducer = match cluster {
        Cluster::New(ip) => SocketAddr::new(*ip, NO_INTRODUCER_PORT),
        Cluster::Existing(invitation) => invitation.node,
    };
    let ip =
        if introducer.ip().is_loopback() { introducer.ip() } else { Ipv4Addr::UNSPECIFIED.into() };
    command.args(["--temporary", "--listen", &SocketAddr::new(ip, 0).to_string()]);
    command.args(["--introducer", &introducer.to_string()]);
    if let Cluster::Existing(_) = cluster {
        command.arg("--join");
    }
    if std::env::var_os("DLC_MODELS").is_none() {
        command.arg("--models").arg(dlc_os::dirs::install_root().join("models"));
    }
    if let Some(share) = served.dataset_root().and_then(|root| share_of(root.as_ref())) {
        command.args(["--share", &share]);
    }
    command.args(served.destination().iter().flat_map(|root| ["--writable", root]));
    if let command::Command::Infer(infer) = served {
        command.args(infer.device.iter().flat_map(|device| ["--device", device]));
        command.args(infer.share.iter().flat_map(|url| ["--share", url]));
        command.args(infer.prompt.node_arguments());
    }
    if let command::Command::Train { options, .. } = served {
        command.args(options.share.iter().flat_map(|url| ["--share", url]));
    }
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("DLC_") && !INHERITED_VARIABLES.contains(&text.as_ref()) {
            command.env_remove(name);
        }
    }
    command.env("DLC_PARENT", std::process::id().to_string());
    // Ctrl-C in the terminal is meant for the command.
    command.process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command
}

fn read_reason(mut log: &File) -> String {
    let text = log.rewind().and_then(|()| io::read_to_string(log)).unwrap_or_default();
    // A usage error ends with a hint about `--help`.
    let usage_error = text.lines().find_map(|line| line.strip_prefix("error: "));
    // A panic ends with a note about backtraces.
    let last = text.lines().rfind(|line| !line.starts_with("note: "));
    usage_error.or(last).unwrap_or("it exited without a message").into()
}

/// A private, uniquely named data directory, which is removed on drop. The files are dropped first,
/// because NFS cannot remove a directory while one of its files is open.
struct NodeDirectory {
    /// The locked [`OWNER_FILE`].
    _owner: File,
    /// The node's [`STDERR_FILE`]. It stays readable after a failed node has removed its directory.
    log: File,
    path: RemovedOnDrop,
}

struct RemovedOnDrop(TempDir);

impl RemovedOnDrop {
    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for RemovedOnDrop {
    fn drop(&mut self) {
        // The subprocesses of a killed node take a moment to end, and have its log open until then.
        for _ in 0..EXIT_POLLS {
            if fs::remove_dir_all(self.path()).is_ok() || !self.path().exists() {
                return;
            }
            std::thread::sleep(EXIT_POLL_PERIOD);
        }
    }
}

impl NodeDirectory {
    fn create(parent: &Path) -> io::Result<NodeDirectory> {
        let path = tempfile::Builder::new()
            .prefix(DIRECTORY_PREFIX)
            .rand_bytes(16)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(links::resolve(parent)?)?;
        let mut owner = File::create_new(path.path().join(OWNER_FILE))?;
        // The boot id is written only under the lock, so a directory in use never looks abandoned.
        if owner.lock().is_ok() {
            owner.write_all(&fs::read(BOOT_ID_FILE).unwrap_or_default())?;
        }
        let log = File::create_new(path.path().join(STDERR_FILE))?;
        // Without this lock, a later command merely does not wait for the node.
        let _ = log.lock();
        Ok(NodeDirectory { _owner: owner, log, path: RemovedOnDrop(path) })
    }
}

/// Removes the data directory of a node that was started with `--temporary`. Does nothing unless
/// its name shows that [`TemporaryNode`] created it.
pub fn remove_directory(path: &Path) {
    if has_prefix(path) {
        let _ = fs::remove_dir_all(path);
    }
}

fn has_prefix(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(DIRECTORY_PREFIX.as_bytes()))
}

/// Removes the directories of this user's killed commands. If such a command's node still runs,
/// this waits for its end, but no longer than `patience`.
fn remove_abandoned(parent: &Path, patience: Duration) {
    let deadline = Instant::now() + patience;
    let paths = fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in paths.filter(|path| has_prefix(path) && is_abandoned(path).unwrap_or(false)) {
        if await_node(&path, deadline) {
            let _ = fs::remove_dir_all(path);
        }
    }
}

/// Returns whether the node with the data directory `path` has ended by the `deadline`.
fn await_node(path: &Path, deadline: Instant) -> bool {
    let Ok(log) = File::options().write(true).open(path.join(STDERR_FILE)) else { return true };
    let is_running = || matches!(log.try_lock(), Err(fs::TryLockError::WouldBlock));
    if is_running() && Instant::now() < deadline {
        terminal::notice("waiting for the node of a killed command, which stores its last rows");
    }
    while is_running() && Instant::now() < deadline {
        std::thread::sleep(EXIT_POLL_PERIOD);
    }
    !is_running()
}

/// Returns whether `path` is a data directory of this user whose command has died.
///
/// A free lock proves that the owner is dead only if the owner ran on this kernel: machines that
/// share `TMPDIR` may not share their locks.
fn is_abandoned(path: &Path) -> io::Result<bool> {
    let metadata = path.symlink_metadata()?;
    if !metadata.is_dir() || metadata.uid() != rustix::process::geteuid().as_raw() {
        return Ok(false);
    }
    let owner = File::options().read(true).write(true).open(path.join(OWNER_FILE))?;
    let boot_id = io::read_to_string(&owner)?;
    Ok(!boot_id.is_empty()
        && boot_id == fs::read_to_string(BOOT_ID_FILE)?
        && owner.try_lock().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_dead_commands_on_this_machine_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let unlocked = |name: &str, owner: &[u8]| {
            let path = parent.path().join(name);
            fs::create_dir(&path).unwrap();
            fs::write(path.join(OWNER_FILE), owner).unwrap();
            path
        };
        let boot_id = fs::read(BOOT_ID_FILE).unwrap();
        let live = NodeDirectory::create(parent.path()).unwrap();
        let dead = unlocked("dlc-node-dead", &boot_id);
        let kept = [
            live.path.path().into(),
            unlocked("dlc-node-remote", b"the boot id of another machine\n"),
            unlocked("dlc-node-starting", b""),
            unlocked("unrelated", &boot_id),
        ];
        remove_abandoned(parent.path(), Duration::ZERO);
        assert!(!dead.exists());
        for path in kept {
            assert!(path.exists(), "{path:?}");
        }
    }
}
