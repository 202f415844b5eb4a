//! Runs one command on all tasks of a Slurm job step, as in `srun -N8 dlc infer MODEL DIR --out
//! T/`.
//!
//! A Slurm *task* is one of the processes that `srun` starts for a job step. The tasks with the
//! same command meet in a directory ([`meeting`]). One becomes the *leader*: it starts a cluster
//! and runs the command at once. The others add a node each, as they come.
//!
//! Each other task, a *worker*, holds an idle TCP connection to the leader, its *lifeline*, which
//! breaks when the leader exits for any reason. If the command is unfinished then, a worker takes
//! over and runs it again. Successive leaders have rising numbers, called *terms*. The rows so far
//! survive only with `--out DIR/`.

mod meeting;

use std::ffi::OsString;
use std::io::{self, ErrorKind, Read as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_messages::client::NodeRequest;
use dlc_os::cache::CacheError;
use dlc_os::signals::Interruptible;
use dlc_os::{cache, terminal};
use dlc_transport::{host_name, listen_on_wildcard, source_ip_for};
use dlc_types::{Digest, NodeId};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};

use self::meeting::{Meeting, State};
use crate::command::Command;
use crate::launch::temporary_node::{Cluster, Invitation, TemporaryNode, TemporaryNodeError};

/// How long an interrupted Slurm task keeps its node alive for the task that runs the command.
const CLOSING_GRACE: Duration = Duration::from_secs(5);
/// How long the other tasks wait for task 0 to become the leader. Users expect the output there.
const FIRST_TASK_GRACE: Duration = Duration::from_secs(2);
/// Interval between polls of the directory through which the Slurm tasks find each other, and
/// between checks for a signal.
const POLL_PERIOD: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The TCP keepalive interval of the connection to the leader. If the leader's machine loses power,
/// the connection breaks after ten intervals.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The directory in which the Slurm tasks meet, if this process is their leader. It is global, so
/// that the end of the command can be recorded there on a signal.
static LED_MEETING: Mutex<Option<Meeting>> = Mutex::new(None);

/// Why a Slurm task cannot take part in running the command.
#[derive(Debug, thiserror::Error)]
pub enum SlurmError {
    /// The user's cache is missing or unusable.
    #[error("the tasks of this step cannot meet in the cache, which all machines must share: {0}")]
    Cache(#[from] CacheError),
    /// The directory in which the Slurm tasks find each other is unusable, or belongs to another
    /// user.
    #[error(
        "the tasks of this step cannot meet in {path}: {cause}. Set XDG_CACHE_HOME to a directory of \
         yours that all machines share"
    )]
    Meeting {
        /// The directory that has a subdirectory for each command.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The leader cannot open a port.
    #[error("cannot open a port for the other tasks of this step: {0}")]
    Listen(io::Error),
    /// The leader's node did not start.
    #[error(transparent)]
    Node(#[from] TemporaryNodeError),
    /// The Slurm task that ran the command has died. No other task takes over, because it would
    /// print the same rows to standard output again.
    #[error(
        "the task that ran the command was killed: run it again to continue. With --out FILE, \
         another task would take over"
    )]
    LeaderKilled,
    /// A signal has arrived.
    #[error("interrupted")]
    Interrupted,
}

impl SlurmError {
    /// Returns the exit status for `dlc`: 130 after a signal, as shells report Ctrl-C, or else 1.
    pub fn exit_status(&self) -> u8 {
        if let SlurmError::Interrupted = self { 130 } else { 1 }
    }
}

/// This process as one of several tasks of a Slurm job step.
#[derive(Clone, Debug)]
pub struct Task {
    job: u64,
    /// How often Slurm has restarted or requeued the job.
    restarts: u32,
    /// A hash of the Slurm cluster and job step, the working directory and the arguments.
    command: Digest,
    rank: u32,
    /// The number of tasks in the step. Some may run other commands.
    count: u32,
}

/// A guard held by the leader, the one Slurm task that runs the user's `dlc` command. Dropping it
/// ends the other Slurm tasks of the command.
pub struct Leadership {
    _lifelines: TcpListener,
}

impl Drop for Leadership {
    fn drop(&mut self) {
        end_meeting();
    }
}

/// The resources of the Slurm task that runs the command.
pub struct Leader {
    /// A guard that ends the command's other Slurm tasks when it is dropped. Must be dropped before
    /// `node`.
    pub leadership: Leadership,
    /// This task's node.
    pub node: TemporaryNode,
    /// A client of this task's node.
    pub client: Client,
}

/// Tells the other Slurm tasks that the command has ended, if this process runs it for them. Call
/// it before an exit on a signal.
pub fn end_meeting() {
    if let Some(meeting) = LED_MEETING.lock().take() {
        meeting.end();
    }
}

fn variable<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

/// Leaves out the value of `--endpoint`, because each task of one command may have its own server.
fn without_endpoint(mut words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut kept = Vec::new();
    while let Some(word) = words.next() {
        if word == "--endpoint" {
            words.next();
        } else if !word.as_encoded_bytes().starts_with(b"--endpoint=") {
            kept.push(word);
        }
    }
    kept
}

impl Task {
    /// Reads this task's identity from Slurm's environment variables. Returns `None` unless `srun`
    /// has started this process together with others.
    pub fn current() -> Option<Task> {
        let count = variable("SLURM_STEP_NUM_TASKS").or_else(|| variable("SLURM_NTASKS"));
        // The step id tells `srun` from a batch script, which has the other variables too.
        let step: String = variable("SLURM_STEP_ID").or_else(|| variable("SLURM_STEPID"))?;
        let cluster: Option<String> = variable("SLURM_CLUSTER_NAME");
        let arguments = without_endpoint(std::env::args_os().skip(1));
        let command = (cluster, step, std::env::current_dir().ok(), arguments);
        Some(Task {
            job: variable("SLURM_JOB_ID").or_else(|| variable("SLURM_JOBID"))?,
            restarts: variable("SLURM_RESTART_COUNT").unwrap_or(0),
            command: Digest::of(format!("{command:?}").as_bytes()),
            rank: variable("SLURM_PROCID")?,
            count: count.filter(|count| *count > 1)?,
        })
    }

    /// Elects a leader among the tasks of the step. The leader, which must run `command`, returns
    /// at once. The other tasks each run a node until the command has ended, and then get `None`.
    ///
    /// # Errors
    /// See [`SlurmError`]. A worker whose node fails only prints a notice, because an error would
    /// make Slurm fail the step.
    pub fn take_part(&self, command: &Command) -> Result<Option<Leader>, SlurmError> {
        let parent = cache::private_directory("slurm")?;
        let meeting = Meeting::attend(&parent, self)?;
        let interruptible = Interruptible::begin();
        let grace = if self.rank == 0 { Duration::ZERO } else { FIRST_TASK_GRACE };
        let arrived = Instant::now();
        // The lowest term whose leader is not known to be dead.
        let mut term = 0;
        loop {
            interruptible.check().map_err(|_| SlurmError::Interrupted)?;
            match meeting.state()? {
                State::Ended => break,
                State::Led { term: current, lifeline } if current >= term => {
                    let Some(lifeline) = self.connect(&meeting, current, lifeline)? else { break };
                    self.work(&meeting, current, lifeline, command, &interruptible)?;
                    term = current + 1;
                }
                // The leader has died, and a second run would repeat the rows on the output stream.
                State::Led { .. } if !command.writes_table_to_file() => {
                    meeting.end();
                    return Err(SlurmError::LeaderKilled);
                }
                State::Open if arrived.elapsed() < grace => std::thread::sleep(POLL_PERIOD),
                State::Open | State::Led { .. } => {
                    if let Some(leader) = self.lead(&meeting, term, command)? {
                        return Ok(Some(leader));
                    }
                }
            }
        }
        meeting.leave();
        Ok(None)
    }

    /// Becomes the leader of `term`, starts a cluster, and invites the other tasks. Returns `None`
    /// if another task has claimed `term` first.
    fn lead(
        &self,
        meeting: &Meeting,
        term: u32,
        command: &Command,
    ) -> Result<Option<Leader>, SlurmError> {
        let ip = reachable_ip();
        let lifelines = listen_on_wildcard(0).map_err(SlurmError::Listen)?;
        let port = lifelines.local_addr().map_err(SlurmError::Listen)?.port();
        if !meeting.claim(term, SocketAddr::new(ip, port))? {
            return Ok(None);
        }
        *LED_MEETING.lock() = Some(meeting.clone());
        // No call of `accept` is needed: the kernel completes the connections in the listen
        // backlog, and nothing is ever sent on them.
        let leadership = Leadership { _lifelines: lifelines };
        let Task { rank, count, .. } = self;
        terminal::notice(&match term {
            0 => {
                format!("task {rank} of {count} runs this command, and the others add their cores")
            }
            _ => format!("the task that ran this command was killed, so task {rank} takes over"),
        });
        let (node, client) =
            TemporaryNode::start_in(&Cluster::New(ip), &self.node_name(), command)?;
        meeting.invite(term, &Invitation::new(&client))?;
        Ok(Some(Leader { leadership, node, client }))
    }

    /// Opens the connection by which this task detects the leader's exit. Returns `None` if the
    /// leader is unreachable.
    fn connect(
        &self,
        meeting: &Meeting,
        term: u32,
        leader: SocketAddr,
    ) -> Result<Option<TcpStream>, SlurmError> {
        let connected = TcpStream::connect_timeout(&leader, CONNECT_TIMEOUT).and_then(|lifeline| {
            let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
            SockRef::from(&lifeline)
                .set_tcp_keepalive(&keepalive.with_interval(KEEPALIVE_INTERVAL))?;
            lifeline.set_read_timeout(Some(POLL_PERIOD))?;
            Ok(lifeline)
        });
        if let Err(error) = &connected
            && matches!(meeting.state()?, State::Led { term: current, .. } if current == term)
        {
            self.report(&format!(
                "cannot connect to the task that runs the command, at {leader} ({error}). If that \
                 task was killed, run the command again. Otherwise check the firewall"
            ));
        }
        Ok(connected.ok())
    }

    /// Runs a node in the leader's cluster until `lifeline`, the connection to the leader, breaks.
    fn work(
        &self,
        meeting: &Meeting,
        term: u32,
        mut lifeline: TcpStream,
        command: &Command,
        interruptible: &Interruptible,
    ) -> Result<(), SlurmError> {
        let mut is_invited = false;
        let mut node = None;
        while is_intact(&mut lifeline) {
            if interruptible.check().is_err() {
                // Storing the node's rows is useful only with `--out DIR/`, which outlives the
                // step.
                if let Some((_, client)) = &mut node
                    && command.destination().is_some()
                {
                    store_rows(client, &mut lifeline);
                }
                return Err(SlurmError::Interrupted);
            }
            if !is_invited && let Some(invitation) = meeting.invitation(term)? {
                is_invited = true;
                let cluster = Cluster::Existing(&invitation);
                match TemporaryNode::start_in(&cluster, &self.node_name(), command) {
                    Ok(started) => node = Some(started),
                    Err(error) => self.report(&error.to_string()),
                }
            }
            if node.take_if(|(node, _)| node.has_exited()).is_some() {
                self.report("its node has exited");
            }
        }
        Ok(())
    }

    fn report(&self, problem: &str) {
        let host = host_name();
        terminal::notice(&format!(
            "the others go on without task {} on {host}: {problem}",
            self.rank
        ));
    }

    /// Returns the name of this task's node. Includes the rank, because tasks may share a machine.
    fn node_name(&self) -> NodeId {
        let host = host_name();
        let name = format!("{:.50}-{}", host.as_str(), self.rank);
        NodeId::new(&name).expect("a host's name, a dash and ten digits at most")
    }
}

/// Waits for up to [`POLL_PERIOD`], and returns whether the leader is still there.
fn is_intact(lifeline: &mut TcpStream) -> bool {
    // The leader never sends anything, so a successful read means that it has closed the socket.
    let Err(error) = lifeline.read(&mut [0]) else { return false };
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

/// Lets the node of an interrupted Slurm task write the rows that it holds.
fn store_rows(client: &mut Client, lifeline: &mut TcpStream) {
    // If the node has got the signal too, it may have stored its rows and exited already.
    let _ = client.request(NodeRequest::PrepareStop);
    // Usually the leader is interrupted too, and needs this node's Raft vote to finish the table.
    let deadline = Instant::now() + CLOSING_GRACE;
    while is_intact(lifeline) && Instant::now() < deadline {}
}

/// Returns the address at which the other tasks reach this machine. In order of preference, this is
/// the source address of the route to its own host name, of the route to `srun`, or of the default
/// route.
fn reachable_ip() -> IpAddr {
    // Only routes are looked up, so the port (9, the discard service) does not matter.
    let mut named: Vec<SocketAddr> =
        (host_name().as_str(), 9).to_socket_addrs().into_iter().flatten().collect();
    named.sort_by_key(SocketAddr::is_ipv6);
    // 192.0.2.1 is reserved for documentation, so only a default route matches it.
    let others = [variable("SLURM_LAUNCH_NODE_IPADDR"), Some(IpAddr::from([192, 0, 2, 1]))];
    let others = others.into_iter().flatten().map(|ip| SocketAddr::new(ip, 9));
    let mut sources = named.into_iter().chain(others).filter_map(source_ip_for);
    sources.find(|ip| !ip.is_loopback()).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_with_their_own_servers_run_the_same_command() {
        let words = |line: &str| without_endpoint(line.split(' ').map(OsString::from));
        let first = words("infer vlm scans --endpoint http://localhost:8000/v1 --prompt Read");
        assert_eq!(
            first,
            words("infer vlm scans --endpoint=http://localhost:8001/v1 --prompt Read")
        );
        assert_ne!(
            first,
            words("infer vlm scans --endpoint http://localhost:8000/v1 --prompt Sum")
        );
    }
}
