//! The node that `dlc` starts for itself where none runs, so that one command is enough on one machine.
//!
//! Commands that run at the same time share it. Each one holds a lock on the file `users`, which the kernel releases
//! however a command ends. The node stops once nobody holds the lock, and removes its data.

use std::fs::{self, DirBuilder, File};
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::members;
use crate::client::Client;
use crate::config::{self, LIBRARIES};
use crate::disk;
use crate::terminal;
use crate::wire::dial;
use crate::wire::peer::Purpose;
use crate::wire::secure::Keyring;

/// Bytes that its data take, with the largest jobs.
const BYTES_MIN: u64 = 300 << 20;
/// For how long a command waits until its node has ended, and how often it looks.
const END_TIME: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(5);
/// Nobody listens there. The node begins a cluster of its own, and needs no introducer.
const NO_INTRODUCER: &str = "127.0.0.1:1";

/// A use of the node. Dropping it waits for the end of the node if nobody else uses it.
pub struct TemporaryNode {
    /// Locked.
    users: File,
    data: PathBuf,
    /// `None` if another command has started the node.
    process: Option<Child>,
}

impl TemporaryNode {
    /// Finds the running one, or starts it.
    ///
    /// *Errors*: say why the node does not start.
    pub fn use_one() -> Result<(TemporaryNode, Client), String> {
        let folder = config::user_folder("XDG_CACHE_HOME", ".cache");
        let folder = folder.ok_or("neither HOME nor XDG_CACHE_HOME is set")?;
        let folder = folder.join("dlc/node");
        let failed = |error| format!("{}: {error}", folder.display());
        let mut private = DirBuilder::new();
        let created = private.recursive(true).mode(0o700).create(&folder);
        created.map_err(failed)?;
        let space = rustix::fs::statvfs(&folder).map_err(|error| failed(error.into()))?;
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        if free < BYTES_MIN {
            return Err(format!(
                "the disk of {} has {} MB free, and needs {}: free some space, or name a folder on another disk in the \
                 variable XDG_CACHE_HOME",
                folder.display(),
                free / 1_000_000,
                BYTES_MIN / 1_000_000
            ));
        }
        let open = |name| {
            let mut options = File::options();
            let options = options.create(true).truncate(false).write(true);
            options.open(folder.join(name)).map_err(failed)
        };
        let (users, starting) = (open("users")?, open("starting")?);
        // Waits for a node that is about to end.
        users.lock_shared().map_err(failed)?;
        // Another command may start the node just now.
        starting.lock().map_err(failed)?;
        let keyring = Keyring::load_or_create(&folder.join("cluster.key"));
        let keyring = keyring.map_err(|error| error.to_string())?;
        let mut node = TemporaryNode { users, data: folder.join("data"), process: None };
        let timeout = crate::client::CONNECT_TIMEOUT;
        let answers =
            |addr: &SocketAddr| dial(*addr, Purpose::Client, &keyring, timeout, timeout).is_ok();
        let running = disk::last_address(&node.data).filter(answers);
        let addr = running.map_or_else(|| node.start(&folder), Ok)?;
        let mut client = Client::new(addr, keyring);
        members::join(&mut client, true).map_err(|error| error.to_string())?;
        Ok((node, client))
    }

    fn start(&mut self, folder: &Path) -> Result<SocketAddr, String> {
        terminal::notice("starting a node on this machine, which ends with this command");
        // Exists if a node was killed.
        let _ = fs::remove_dir_all(&self.data);
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        let (program, log) = (program.with_file_name("node"), folder.join("log"));
        let failed = |error| format!("cannot start {}: {error}", program.display());
        let mut command = Command::new(&program);
        command.args(["--listen", "127.0.0.1:0"]);
        command.args(["--introducer", NO_INTRODUCER, "--while-locked"]);
        command.arg(folder.join("users"));
        command.arg("--cluster-key").arg(folder.join("cluster.key"));
        command.arg("--data-dir").arg(&self.data);
        command.arg("--models").arg(home().join("models"));
        command.envs(LIBRARIES);
        // Ctrl-C in the terminal is meant for the command.
        command.process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        command.stderr(File::create(&log).map_err(failed)?);
        let mut process = command.spawn().map_err(failed)?;
        let stdout = process.stdout.take().expect("it is piped");
        self.process = Some(process);
        let mut line = String::new();
        // Without this line, the log says why.
        let _ = BufReader::new(stdout).read_line(&mut line);
        let addr = line.trim_end().strip_prefix("listening ");
        addr.and_then(|addr| addr.parse().ok()).ok_or_else(|| {
            let log = fs::read_to_string(&log).unwrap_or_default();
            let why = log.lines().last().unwrap_or("it ended at once");
            format!("the node for this command does not start: {why}")
        })
    }
}

impl Drop for TemporaryNode {
    fn drop(&mut self) {
        // Fails while another command uses the node.
        if self.users.try_lock().is_err() {
            return;
        }
        let running = File::open(self.data.join("lock"));
        let _ = self.users.unlock();
        // If another command comes now, the node goes on, and this one does not wait for it.
        let until = Instant::now() + END_TIME;
        let is_free = |lock: &File| {
            while lock.try_lock().is_err() {
                if Instant::now() > until {
                    return false;
                }
                std::thread::sleep(POLL_PERIOD);
            }
            true
        };
        // The node holds this lock until it stops, and that of the users from then on until its process ends.
        if running.is_ok_and(|lock| is_free(&lock)) && is_free(&self.users) {
            let _ = self.process.as_mut().map(Child::wait);
        }
    }
}

/// The folder that has `models`: that of the unpacked archive, or of the clone in which the programs were built.
pub fn home() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    // The clone is not above programs that were built in another folder (`CARGO_TARGET_DIR`).
    let clone = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut folders = program.ancestors().skip(1).chain([clone]);
    let home = folders.find(|folder| folder.join("models").is_dir());
    home.unwrap_or(clone).into()
}
