//! The parent's side of a sandbox: starts the process, exchanges messages with it, and kills it if
//! it stops making progress. Nothing that the process sends is trusted.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded};
use parking_lot::{Condvar, Mutex};
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use super::shared_memory::{SLOTS, SharedMemory};
use super::{
    SANDBOX_FLAG, SCRATCH_VARIABLE, SWITCH_VARIABLE, SandboxError, descriptors, receive,
    receive_response, send,
};

/// The path of the running executable, which stays valid even if the file has since been replaced.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";
/// The only environment variables of a sandbox process. Each has the parent's value, or else the
/// default beside its name. With `None`, it then stays unset.
const ENVIRONMENT: [(&str, Option<&str>); 12] = [
    (SWITCH_VARIABLE, None),
    (LIBRARY_PATH, None),
    ("LIBHEIF_PLUGIN_PATH", None),
    ("CUDA_VISIBLE_DEVICES", None),
    ("CUDA_DEVICE_ORDER", None),
    ("VK_DRIVER_FILES", None),
    ("VK_ICD_FILENAMES", None),
    ("ORT_WEBGPU_EP_ALLOW_SOFTWARE_ADAPTER", None),
    ("ORT_DISABLE_TELEMETRY", Some("1")),
    // By default libtorch's idle OpenMP threads spin, which halves throughput if several processes
    // share the cores. With these settings they spin only for the pause between two operators of a
    // small batch.
    ("OMP_WAIT_POLICY", Some("passive")),
    ("GOMP_SPINCOUNT", Some("1000")),
    // Huge pages make ONNX Runtime up to 8% faster.
    ("GLIBC_TUNABLES", Some("glibc.malloc.hugetlb=1")),
];

/// How often the CPU time of a process is read while the parent waits for it.
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// Number of consecutive polls without any new CPU time after which a process is unresponsive.
/// Unlike a timeout, this spares a process that is merely slow.
const IDLE_POLLS_MAX: u32 = 10;
/// Maximum wall-clock time to wait for a response. A process limits its own CPU time, but a
/// compromised process could lift that limit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of bytes read from the error output of a process that fails to start.
const DIAGNOSTIC_BYTES_MAX: u64 = 1024;

/// Adds up the durations of requests, and counts the time in which they overlap only once.
#[derive(Default)]
struct BusyTime {
    total: Duration,
    last_end: Option<Instant>,
}

impl BusyTime {
    /// Adds a request. Requests must be added in the order in which they end.
    fn add(&mut self, start: Instant, end: Instant) {
        let start = self.last_end.map_or(start, |last_end| last_end.max(start));
        self.total += end.duration_since(start);
        self.last_end = Some(end);
    }
}

/// A confined subprocess. It is killed when this is dropped, and when its parent dies.
///
/// Up to [`SLOTS`] threads can have a request under way at once: a request is sent while earlier
/// ones are served. Each uses its own *slot* of the shared memory.
pub struct Sandbox {
    child: Mutex<Child>,
    process_id: u32,
    socket: UnixStream,
    /// The shared memory. A request holds this lock while it is sent.
    sending: Mutex<SharedMemory>,
    /// The number of requests that have ended. They end in the order in which they were sent.
    ended: Mutex<usize>,
    has_ended: Condvar,
    busy_time: Mutex<BusyTime>,
    /// Whether the process was killed, or a request has found it dead.
    has_failed: AtomicBool,
    /// Keeps the thread that spawned the process alive. The kernel kills the process when that
    /// thread ends.
    _parent_thread: Sender<()>,
}

impl Sandbox {
    /// Starts `program` with `arguments` after [`SANDBOX_FLAG`], and waits until it is confined.
    /// The process gets the nice value of the calling thread, and `shared_bytes` of shared memory
    /// per request.
    ///
    /// `libraries` is a directory that the process searches first for shared libraries. Such a
    /// process also has a scratch directory during its startup, in which a GPU driver may create
    /// anonymous files.
    ///
    /// # Errors
    ///
    /// [`SandboxError::Spawn`] has the error output of a program that exits by itself, for example
    /// the dynamic linker's message about a missing library.
    pub fn start(
        program: &Path,
        arguments: &[&str],
        shared_bytes: usize,
        libraries: Option<&Path>,
    ) -> Result<Sandbox, SandboxError> {
        Sandbox::start_with_file(program, arguments, shared_bytes, libraries, None)
    }

    /// Like [`Sandbox::start`], but also lets the process read one open `file`. The process takes
    /// it with [`Server::receive_file`](super::Server::receive_file).
    ///
    /// # Errors
    ///
    /// As for [`Sandbox::start`].
    pub fn start_with_file(
        program: &Path,
        arguments: &[&str],
        shared_bytes: usize,
        libraries: Option<&Path>,
        file: Option<BorrowedFd>,
    ) -> Result<Sandbox, SandboxError> {
        let failed = |error| SandboxError::Spawn(format!("{}: {error}", program.display()));
        let mut command = sandbox_command(program, arguments);
        let _scratch = match libraries {
            Some(libraries) => Some(configure_libraries(&mut command, libraries).map_err(failed)?),
            None => None,
        };
        let sandbox = Sandbox::spawn(command, shared_bytes, file).map_err(failed)?;
        let stderr = sandbox.child.lock().stderr.take().expect("it is piped");
        // The process sends an empty message once it is confined.
        let Err(error) = receive(&mut sandbox.watched_socket(), 0) else {
            return Ok(sandbox);
        };
        // A process that fails closes its socket before it says why, and then exits by itself. Any
        // other process must be killed first, or reading its error output would block.
        // The socket is reset if the process has not taken its file.
        let is_exiting =
            matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset);
        let death = if is_exiting { None } else { Some(sandbox.kill_and_diagnose(&error)) };
        let mut diagnostic = String::new();
        let _ = stderr.take(DIAGNOSTIC_BYTES_MAX).read_to_string(&mut diagnostic);
        let death = death.unwrap_or_else(|| sandbox.kill_and_diagnose(&error));
        Err(diagnostic.lines().last().map_or(death, |line| SandboxError::Spawn(line.into())))
    }

    fn spawn(
        mut command: Command,
        shared_bytes: usize,
        file: Option<BorrowedFd>,
    ) -> io::Result<Sandbox> {
        let (socket, child_end) = UnixStream::pair()?;
        if let Some(file) = file {
            descriptors::send(&socket, file)?;
        }
        socket.set_read_timeout(Some(POLL_PERIOD))?;
        socket.set_write_timeout(Some(POLL_PERIOD))?;
        let (memory, memory_file) = SharedMemory::create(shared_bytes)?;
        // A separate process group keeps Ctrl-C at the node's prompt from reaching the sandbox.
        command.process_group(0);
        // The socket and the shared memory are passed as stdin and stdout. Any other descriptor
        // would need `pre_exec`, and so a `fork` of this large process.
        command.stdin(OwnedFd::from(child_end)).stdout(memory_file).stderr(Stdio::piped());
        let (child, _parent_thread) = spawn_on_own_thread(command)?;
        Ok(Sandbox {
            process_id: child.id(),
            child: child.into(),
            socket,
            sending: memory.into(),
            ended: Mutex::default(),
            has_ended: Condvar::new(),
            busy_time: Mutex::default(),
            has_failed: false.into(),
            _parent_thread,
        })
    }

    /// Returns whether the process is alive. After it has ended, every request fails.
    pub fn is_running(&self) -> bool {
        matches!(self.child.lock().try_wait(), Ok(None))
    }

    /// Ends the process. A request that is under way fails with [`SandboxError::Gone`].
    pub fn kill(&self) {
        self.has_failed.store(true, Ordering::SeqCst);
        let mut child = self.child.lock();
        let _ = child.kill().and_then(|()| child.wait());
    }

    /// Returns the total time in which at least one of the finished requests was under way.
    pub fn busy_time(&self) -> Duration {
        self.busy_time.lock().total
    }

    /// Sends the concatenation of `parts` as one request, and returns the result of the sandboxed
    /// code. `E` must be the error type of its [`Server::serve`](super::Server::serve).
    ///
    /// # Errors
    ///
    /// Fails if the process has died, hangs or responds with garbage. The process is no longer
    /// running afterwards.
    pub fn request<E: DeserializeOwned>(
        &self,
        parts: &[&[u8]],
    ) -> Result<Result<Vec<u8>, E>, SandboxError> {
        self.request_with_shared(parts, &[])
    }

    /// Sends a request like [`Sandbox::request`], with bulk data in shared memory. The request's
    /// shared memory begins with the concatenation of `shared`.
    ///
    /// # Errors
    ///
    /// As for [`Sandbox::request`].
    ///
    /// # Panics
    ///
    /// Panics if `shared` does not fit.
    pub fn request_with_shared<E: DeserializeOwned>(
        &self,
        parts: &[&[u8]],
        shared: &[&[u8]],
    ) -> Result<Result<Vec<u8>, E>, SandboxError> {
        let mut memory = self.sending.lock();
        let number = memory.next_number();
        // The previous request in the same slot must have ended.
        self.await_ended((number + 1).saturating_sub(SLOTS));
        if !self.is_running() {
            return Err(SandboxError::Gone);
        }
        memory.write_next_slot(shared);
        // Start the clock first, because the process that the request wakes may take this core.
        let started = Instant::now();
        let sent = send(&mut self.watched_socket(), parts);
        drop(memory);

        self.await_ended(number);
        // Read without a buffer, because a buffer could consume bytes of the next response.
        let response = sent.and_then(|()| receive_response(&mut self.watched_socket()));
        self.busy_time.lock().add(started, Instant::now());
        let result = response.map_err(|error| {
            let had_failed = self.has_failed.swap(true, Ordering::SeqCst);
            if had_failed {
                // The process died during an earlier request, so this request is not the cause.
                return SandboxError::Gone;
            }
            self.kill_and_diagnose(&error)
        });
        *self.ended.lock() += 1;
        self.has_ended.notify_all();
        result
    }

    /// Blocks until `count` requests have ended.
    fn await_ended(&self, count: usize) {
        self.has_ended.wait_while(&mut self.ended.lock(), |ended| *ended < count);
    }

    fn watched_socket(&self) -> WatchedSocket<'_> {
        WatchedSocket { sandbox: self, deadline: Instant::now() + RESPONSE_TIMEOUT }
    }

    /// Returns the CPU time of all threads of the process, as seconds and nanoseconds.
    fn cpu_time(&self) -> Option<(libc::time_t, libc::c_long)> {
        let mut clock = 0;
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: both calls only write to the variable that they are given.
        let is_read = unsafe {
            libc::clock_getcpuclockid(self.process_id as libc::pid_t, &mut clock) == 0
                && libc::clock_gettime(clock, &mut time) == 0
        };
        is_read.then_some((time.tv_sec, time.tv_nsec))
    }

    /// Kills and reaps the process, and describes why it did not respond.
    fn kill_and_diagnose(&self, error: &io::Error) -> SandboxError {
        let mut child = self.child.lock();
        // This does not change the exit status of a process that is already exiting.
        let _ = child.kill();
        let status = child.wait().unwrap_or_default();
        match error.kind() {
            _ if status.signal() == Some(libc::SIGXCPU) => SandboxError::TimedOut,
            ErrorKind::TimedOut => SandboxError::Unresponsive,
            ErrorKind::InvalidData => SandboxError::MalformedMessage,
            _ => SandboxError::Crashed(status.into_raw()),
        }
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        self.kill();
    }
}

fn sandbox_command(program: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    if program == OWN_PROGRAM {
        command.arg0(std::env::args_os().next().unwrap_or_default());
    }
    command.arg(SANDBOX_FLAG).args(arguments).env_clear();
    for (name, default) in ENVIRONMENT {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        } else if let Some(value) = default {
            command.env(name, value);
        }
    }
    command
}

/// Puts `libraries` first on the library path of `command`, and creates and returns its scratch
/// directory.
fn configure_libraries(command: &mut Command, libraries: &Path) -> io::Result<TempDir> {
    let others = std::env::var_os(LIBRARY_PATH).filter(|paths| !paths.is_empty());
    let others = others.iter().flat_map(std::env::split_paths);
    let paths = std::env::join_paths(std::iter::once(libraries.into()).chain(others));
    command.env(LIBRARY_PATH, paths.map_err(io::Error::other)?);
    let scratch = dlc_os::dirs::temporary()?;
    command.env(SCRATCH_VARIABLE, scratch.path());
    Ok(scratch)
}

/// Spawns `command` on a thread that lives until the returned sender is dropped. The kernel sends
/// the parent death signal when the spawning *thread* ends, and the caller's may be short-lived.
fn spawn_on_own_thread(mut command: Command) -> io::Result<(Child, Sender<()>)> {
    let (result, spawned) = bounded(1);
    let (keep_alive, dropped) = bounded(0);
    std::thread::Builder::new().name("sandbox".into()).spawn(move || {
        let child = command.spawn();
        // This closes the child's end of the socket here, so that the parent reads an end of file
        // when the child dies.
        drop(command);
        let _ = result.send(child);
        let _ = dropped.recv();
    })?;
    Ok((spawned.recv().map_err(io::Error::other)??, keep_alive))
}

/// The socket during one request. It fails with [`ErrorKind::TimedOut`] if the process hangs.
struct WatchedSocket<'a> {
    sandbox: &'a Sandbox,
    deadline: Instant,
}

impl WatchedSocket<'_> {
    /// Retries `transfer` while it times out, until the process stops using CPU time or the
    /// deadline passes.
    fn wait_for(
        &mut self,
        mut transfer: impl FnMut(&UnixStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut cpu_time = None;
        let mut idle_polls = 0;
        while idle_polls < IDLE_POLLS_MAX && Instant::now() < self.deadline {
            match transfer(&self.sandbox.socket) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            let previous = std::mem::replace(&mut cpu_time, self.sandbox.cpu_time());
            idle_polls =
                if cpu_time.is_some() && cpu_time == previous { idle_polls + 1 } else { 0 };
        }
        // A buffered writer tries once more when it is dropped. Make that attempt fail at once.
        self.deadline = Instant::now();
        Err(ErrorKind::TimedOut.into())
    }
}

impl Read for WatchedSocket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.wait_for(|mut socket| socket.read(buffer))
    }
}

impl Write for WatchedSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.wait_for(|mut socket| socket.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
