//! A separate process for risky work: the networks of strangers, texts, and HEIC and AVIF images from browsers.
//!
//! An ONNX file is a program: 500 bytes can run without end, or ask for all memory. Native code can crash on any file. So the
//! process limits its own time and memory for each piece of work, and its end costs the node only that piece. It has the
//! rights of the node: it is no defence against a file that makes a library run other code.
//!
//! The process is the node's own executable with the argument [`FLAG`]. `networks::risky` has the kinds of work. Questions and
//! answers are bytes, which travel over a socket that is the standard input of the process.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, Stdio};
use std::ptr::null_mut;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::memory::own_memory;

/// The first argument of the process. The kind of its work follows.
pub const FLAG: &str = "--isolated";
/// The process limits the time in which it computes. This limit ends one that waits for ever.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// The node's side. The first question starts the process, and so does the next one after its end.
pub struct Isolated {
    arguments: Vec<String>,
    process: Mutex<Option<Process>>,
}

struct Process(Child, UnixStream);

impl Isolated {
    pub fn new(arguments: &[&str]) -> Isolated {
        let arguments = arguments.iter().map(|it| it.to_string()).collect();
        Isolated { arguments, process: Mutex::default() }
    }

    pub fn is_running(&self) -> bool {
        self.process.lock().is_some()
    }

    /// Asks one question, which consists of these parts. Other threads wait for their turns.
    ///
    /// *Errors*: that of the work, or why the process has ended.
    pub fn ask(&self, question: &[&[u8]]) -> Result<Vec<u8>, String> {
        let mut running = self.process.lock();
        let process = running.take().map_or_else(|| self.start(), Ok);
        let mut process = process.map_err(|error| format!("cannot start a process: {error}"))?;
        let answer = send(&process.1, question).and_then(|()| receive(&process.1));
        let mut answer = answer.map_err(|error| process.end(&error))?;
        *running = Some(process);
        match answer.pop() {
            Some(1) => Ok(answer),
            _ => Err(String::from_utf8_lossy(&answer).into()),
        }
    }

    fn start(&self) -> io::Result<Process> {
        let (own, other) = UnixStream::pair()?;
        own.set_read_timeout(Some(SILENCE_MAX))?;
        own.set_write_timeout(Some(SILENCE_MAX))?;
        // This link leads to the running executable, even if the file has been replaced since.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("node").arg(FLAG).args(&self.arguments);
        // Ctrl-C at the node's prompt is not meant for it.
        command.process_group(0);
        command.stdin(OwnedFd::from(other)).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Process(command.spawn()?, own))
    }
}

impl Process {
    /// Says why the process has not answered.
    fn end(&mut self, error: &io::Error) -> String {
        // This does not change the status of a process that is already ending.
        let _ = self.0.kill();
        let status = self.0.wait().unwrap_or_default();
        if status.signal() == Some(libc::SIGXCPU) || error.kind() == ErrorKind::WouldBlock {
            return "it took too long, and was stopped".into();
        }
        format!("it crashed, or needed too much memory ({status})")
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
    let (length, mut bytes) = (usize::from_le_bytes(length), Vec::new());
    bytes.try_reserve_exact(length)?;
    socket.take(length as u64).read_to_end(&mut bytes)?;
    if bytes.len() == length { Ok(bytes) } else { Err(ErrorKind::UnexpectedEof.into()) }
}

/// The side of the process: answers questions until the node has gone.
pub fn serve(mut work: impl FnMut(Vec<u8>) -> anyhow::Result<Vec<u8>>) -> io::Result<()> {
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    // If the machine runs out of memory, the kernel ends this process first.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    loop {
        match work(receive(&socket)?) {
            Ok(answer) => send(&socket, &[&answer, &[1]])?,
            Err(error) => send(&socket, &[format!("{error:#}").as_bytes(), &[0]])?,
        }
    }
}

/// From now on, this process gets so many bytes more than it has. `None` ends the limit.
pub fn limit_memory(more: Option<u64>) {
    let maximum = getrlimit(Resource::Data).maximum;
    let wanted = more.map(|more| more.saturating_add(own_memory("VmData:")));
    let current = [wanted, maximum].into_iter().flatten().min();
    setrlimit(Resource::Data, Rlimit { current, maximum }).expect("it is within the maximum");
}

/// Ends this process unless it is dropped in time. Only the time on a processor counts, so that a busy machine ends nothing.
pub struct TimeLimit(libc::timer_t);

impl TimeLimit {
    /// For the time of the calling thread.
    pub fn of_thread(time: Duration) -> io::Result<TimeLimit> {
        TimeLimit::start(libc::CLOCK_THREAD_CPUTIME_ID, time)
    }

    /// For the time of all threads together.
    pub fn of_process(time: Duration) -> io::Result<TimeLimit> {
        TimeLimit::start(libc::CLOCK_PROCESS_CPUTIME_ID, time)
    }

    fn start(clock: libc::clockid_t, time: Duration) -> io::Result<TimeLimit> {
        // SAFETY: zeros are valid in both structures, and the calls keep no pointer.
        unsafe {
            let (mut event, mut due): (libc::sigevent, libc::itimerspec) = std::mem::zeroed();
            (event.sigev_notify, event.sigev_signo) = (libc::SIGEV_SIGNAL, libc::SIGXCPU);
            due.it_value.tv_sec = time.as_secs() as _;
            due.it_value.tv_nsec = time.subsec_nanos().into();
            let mut timer = null_mut();
            if libc::timer_create(clock, &mut event, &mut timer) != 0
                || libc::timer_settime(timer, 0, &due, null_mut()) != 0
            {
                return Err(io::Error::last_os_error());
            }
            Ok(TimeLimit(timer))
        }
    }
}

impl Drop for TimeLimit {
    fn drop(&mut self) {
        // SAFETY: the timer exists.
        unsafe { libc::timer_delete(self.0) };
    }
}
