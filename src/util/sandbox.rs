//! Runs untrusted models and native decoders in a subprocess with CPU time and memory limits.
//!
//! An ONNX file is a program: 500 bytes are enough to loop forever or to allocate all memory.
//! Native code, such as the decoder for HEIC and AVIF uploads, can crash on any input. The
//! subprocess limits its own CPU time and memory per request, and if it dies, the node loses only
//! that request. It runs with the node's privileges, so it is no defense against a file that
//! achieves code execution.
//!
//! The subprocess is the node's own executable, started with [`SANDBOX_FLAG`]. The workloads are in
//! `dlc_inference::sandboxed`.
//!
//! Requests and responses are length-prefixed byte strings on a Unix socket, which is the
//! subprocess's standard input. The last byte of a response is 1 for success or 0 for an error
//! message.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, Stdio};
use std::ptr::null_mut;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::memory::process_memory;

/// The first argument of a sandbox process. The name of the workload follows.
pub const SANDBOX_FLAG: &str = "--isolated";
/// The subprocess limits its own CPU time. This wall-clock timeout catches one that blocks forever.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// The parent's handle to a sandbox process, which is spawned on the first request and respawned on
/// the first request after it has died.
pub struct Sandbox {
    arguments: Vec<String>,
    process: Mutex<Option<Process>>,
}

struct Process(Child, UnixStream);

impl Sandbox {
    /// Creates a sandbox whose process will receive `arguments` after [`SANDBOX_FLAG`].
    pub fn new(arguments: &[&str]) -> Sandbox {
        let arguments = arguments.iter().map(|it| it.to_string()).collect();
        Sandbox { arguments, process: Mutex::default() }
    }

    /// Returns whether the process has been spawned and no request has found it dead since.
    pub fn is_running(&self) -> bool {
        self.process.lock().is_some()
    }

    /// Sends the concatenation of the given parts as one request and waits for the response.
    /// Concurrent calls are serialized.
    ///
    /// # Errors
    ///
    /// Returns the workload's error message, or the reason why the process died or could not start.
    pub fn request(&self, parts: &[&[u8]]) -> Result<Vec<u8>, String> {
        let mut running = self.process.lock();
        let process = running.take().map_or_else(|| self.spawn(), Ok);
        let mut process =
            process.map_err(|error| format!("cannot start a sandbox process: {error}"))?;
        let response = send(&process.1, parts).and_then(|()| receive(&process.1));
        let mut response = response.map_err(|error| process.kill_and_diagnose(&error))?;
        *running = Some(process);
        match response.pop() {
            Some(1) => Ok(response),
            _ => Err(String::from_utf8_lossy(&response).into()),
        }
    }

    fn spawn(&self) -> io::Result<Process> {
        let (parent_end, child_end) = UnixStream::pair()?;
        parent_end.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        parent_end.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        // This link resolves to the running executable even if the file has since been replaced.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("node").arg(SANDBOX_FLAG).args(&self.arguments);
        // A separate process group keeps Ctrl-C at the node's prompt from reaching the sandbox.
        command.process_group(0);
        command.stdin(OwnedFd::from(child_end)).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Process(command.spawn()?, parent_end))
    }
}

impl Process {
    /// Kills and reaps the process, and describes why it did not respond.
    fn kill_and_diagnose(&mut self, error: &io::Error) -> String {
        // This does not change the exit status of a process that is already exiting.
        let _ = self.0.kill();
        let status = self.0.wait().unwrap_or_default();
        if status.signal() == Some(libc::SIGXCPU) || error.kind() == ErrorKind::WouldBlock {
            return "it took too long and was killed".into();
        }
        format!("it crashed or needed too much memory ({status})")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn send(mut socket: &UnixStream, parts: &[&[u8]]) -> io::Result<()> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    socket.write_all(&length.to_le_bytes())?;
    parts.iter().try_for_each(|part| socket.write_all(part))
}

fn receive(mut socket: &UnixStream) -> io::Result<Vec<u8>> {
    let mut length = [0; size_of::<usize>()];
    socket.read_exact(&mut length)?;
    let length = usize::from_le_bytes(length);
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(length)?;
    socket.take(length as u64).read_to_end(&mut bytes)?;
    if bytes.len() == length { Ok(bytes) } else { Err(ErrorKind::UnexpectedEof.into()) }
}

/// Runs the request loop of the sandbox process.
///
/// # Errors
///
/// Returns only with an error, normally because the parent has closed the socket.
pub fn serve(mut work: impl FnMut(Vec<u8>) -> anyhow::Result<Vec<u8>>) -> io::Result<()> {
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    // Make this process the OOM killer's first choice.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    loop {
        match work(receive(&socket)?) {
            Ok(response) => send(&socket, &[&response, &[1]])?,
            Err(error) => send(&socket, &[format!("{error:#}").as_bytes(), &[0]])?,
        }
    }
}

/// Limits this process's data segment (`RLIMIT_DATA`) to its current size plus `headroom` bytes.
/// `None` resets it to the hard limit.
pub fn limit_memory(headroom: Option<u64>) {
    let maximum = getrlimit(Resource::Data).maximum;
    let limit = headroom.map(|headroom| headroom.saturating_add(process_memory("VmData:")));
    let current = [limit, maximum].into_iter().flatten().min();
    setrlimit(Resource::Data, Rlimit { current, maximum })
        .expect("the soft limit does not exceed the hard limit");
}

/// A guard that terminates this process with `SIGXCPU` unless it is dropped in time.
///
/// It measures CPU time rather than wall-clock time, so load on the machine cannot trigger it.
pub struct CpuTimeLimit(libc::timer_t);

impl CpuTimeLimit {
    /// Limits the CPU time of the calling thread.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot create the timer.
    pub fn for_thread(time: Duration) -> io::Result<CpuTimeLimit> {
        CpuTimeLimit::start(libc::CLOCK_THREAD_CPUTIME_ID, time)
    }

    /// Limits the combined CPU time of all threads.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot create the timer.
    pub fn for_process(time: Duration) -> io::Result<CpuTimeLimit> {
        CpuTimeLimit::start(libc::CLOCK_PROCESS_CPUTIME_ID, time)
    }

    fn start(clock: libc::clockid_t, time: Duration) -> io::Result<CpuTimeLimit> {
        // SAFETY: all-zero bytes are valid for both structs, and the calls retain no pointers.
        unsafe {
            let (mut event, mut due): (libc::sigevent, libc::itimerspec) = std::mem::zeroed();
            event.sigev_notify = libc::SIGEV_SIGNAL;
            event.sigev_signo = libc::SIGXCPU;
            due.it_value.tv_sec = time.as_secs() as _;
            due.it_value.tv_nsec = time.subsec_nanos().into();
            let mut timer = null_mut();
            if libc::timer_create(clock, &mut event, &mut timer) != 0
                || libc::timer_settime(timer, 0, &due, null_mut()) != 0
            {
                return Err(io::Error::last_os_error());
            }
            Ok(CpuTimeLimit(timer))
        }
    }
}

impl Drop for CpuTimeLimit {
    fn drop(&mut self) {
        // SAFETY: `start` created the timer, and nothing else deletes it.
        unsafe { libc::timer_delete(self.0) };
    }
}
