//! The subprocess's side of a sandbox. A workload starts in three steps, and can read no request
//! before the last:
//!
//! 1. It loads its libraries, on the main thread.
//! 2. [`Server::enter`] restricts its files. Landlock covers only the calling thread and the threads
//!    that it starts afterwards, so the workload starts its threads and opens its device now.
//! 3. [`Server::serve`] restricts the system calls of all threads, and serves requests.

use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::{AsFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, Rlimit, Signal, set_parent_process_death_signal, setrlimit};
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout, stdin, stdout};
use serde::Serialize;

use super::shared_memory::{SLOTS, SharedMemory};
use super::{
    Hardware, SWITCH_VARIABLE, descriptors, files, is_off, receive, send, send_response, syscalls,
};

/// A request from [`Sandbox::request`](super::Sandbox::request), as the sandbox process receives
/// it.
pub struct Request<'a> {
    /// The concatenation of the parts that the parent sent over the socket.
    pub message: Vec<u8>,
    /// The slot of the shared memory that holds the request's bulk data.
    pub shared: &'a [u8],
}

/// The connection of a sandbox process to its parent.
pub struct Server {
    socket: UnixStream,
    memory: SharedMemory,
    hardware: Hardware,
}

impl Server {
    /// Takes over the descriptors from the parent, closes all other inherited ones, and restricts
    /// the files that this process can open.
    ///
    /// # Errors
    ///
    /// Fails if this process was not started as a sandbox, or already has a second thread.
    pub fn enter(hardware: Hardware) -> io::Result<Server> {
        Server::enter_with_plugins(hardware, None)
    }

    /// Like [`Server::enter`], for a loaded library that finds its plugins by listing their
    /// `directory`. The process may then list that directory, but read no further files.
    ///
    /// # Errors
    ///
    /// As for [`Server::enter`].
    pub fn enter_with_plugins(hardware: Hardware, directory: Option<&Path>) -> io::Result<Server> {
        // If the parent died before this call, no signal comes, but the closed socket ends this
        // process.
        prepare_process()?;
        let socket = UnixStream::from(stdin().try_clone_to_owned()?);
        let memory = SharedMemory::open(stdout())?;
        let null = File::options().read(true).write(true).open("/dev/null")?;
        dup2_stdin(null.as_fd())?;
        dup2_stdout(null.as_fd())?;
        unless_off(|| match std::fs::read_dir("/proc/self/task")?.count() {
            1 => files::restrict(hardware, directory),
            _ => Err(io::Error::other("a library has started a thread")),
        })?;
        Ok(Server { socket, memory, hardware })
    }

    /// Takes the file of [`Sandbox::start_with_file`](super::Sandbox::start_with_file). Once the
    /// process serves requests, it can receive no further file.
    ///
    /// # Errors
    ///
    /// Fails if the parent has closed the socket without sending a file.
    pub fn receive_file(&self) -> io::Result<File> {
        descriptors::receive(&self.socket)
    }

    /// Restricts the system calls of this process, and passes each request to `work`.
    ///
    /// # Errors
    ///
    /// Returns only with an error, normally because the parent has closed the socket.
    pub fn serve<E: Serialize>(
        self,
        mut work: impl FnMut(Request) -> Result<Vec<u8>, E>,
    ) -> io::Result<()> {
        let mut requests = self.confine()?;
        loop {
            let (_, request) = requests.next()?;
            send_response(&self.socket, work(request))?;
        }
    }

    /// Like [`Server::serve`], but works on a request while earlier requests are still being
    /// served. Responses are sent in the order of their requests.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be confined. Afterwards, an error ends the process.
    pub fn serve_overlapping<E: Serialize>(
        self,
        work: impl Fn(Request) -> Result<Vec<u8>, E> + Sync,
    ) -> io::Result<()> {
        let requests = Mutex::new(self.confine()?);
        let responses = Mutex::new(0);
        let has_responded = Condvar::new();
        let serve = || -> io::Result<()> {
            loop {
                let (number, request) = requests.lock().next()?;
                let response = work(request);
                let mut count = responses.lock();
                has_responded.wait_while(&mut count, |count| *count < number);
                send_response(&self.socket, response)?;
                *count += 1;
                has_responded.notify_all();
            }
        };
        // A panic ends the process, or the other threads would wait forever for their turns.
        let serve = || exit_after(catch_unwind(AssertUnwindSafe(serve)).unwrap_or(Ok(())));
        std::thread::scope(|scope| {
            (1..SLOTS).for_each(|_| drop(scope.spawn(serve)));
            serve()
        })
    }

    /// Installs the seccomp filter, tells the parent that this process is ready, and returns the
    /// stream of requests.
    fn confine(&self) -> io::Result<Requests<'_>> {
        unless_off(|| syscalls::restrict(self.hardware))?;
        // Redirect stderr to `/dev/null`, where stdout already points. The parent reads the error
        // output only of a process that fails to start.
        dup2_stderr(stdout())?;
        send(&self.socket, &[])?;
        Ok(Requests { socket: BufReader::new(&self.socket), memory: &self.memory, count: 0 })
    }
}

/// Makes this process die with its parent, disables core dumps, and closes the descriptors that it
/// has inherited by accident.
pub(super) fn prepare_process() -> io::Result<()> {
    let follows_parent = set_parent_process_death_signal(Some(Signal::KILL));
    unless_off(|| Ok(follows_parent?))?;
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;
    // Make this process the OOM killer's first choice.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    close_inherited_descriptors()
}

/// Runs one `step` of the confinement, unless `DLC_SANDBOX=off`. An error mentions that setting.
pub(super) fn unless_off(step: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    if is_off() {
        return Ok(());
    }
    step().map_err(|cause| {
        io::Error::other(format!(
            "this machine cannot confine it ({cause}). If you trust your models and files, set \
             {SWITCH_VARIABLE}=off for the node or the command"
        ))
    })
}

struct Requests<'a> {
    socket: BufReader<&'a UnixStream>,
    memory: &'a SharedMemory,
    count: usize,
}

impl<'a> Requests<'a> {
    /// Blocks until the next request, and returns it with its number.
    fn next(&mut self) -> io::Result<(usize, Request<'a>)> {
        let message = receive(&mut self.socket, usize::MAX)?;
        let number = self.count;
        self.count += 1;
        // SAFETY: the parent writes to a slot again only after the response to its request.
        let shared = unsafe { self.memory.slot(number) };
        Ok((number, Request { message, shared }))
    }
}

/// Ends a sandbox process after its request loop has returned, and tells the parent why.
pub fn exit_after(result: io::Result<()>) -> ! {
    if let Err(error) = result {
        eprintln!("{error}");
    }
    dlc_os::process::exit(1)
}

/// Closes the descriptors that the parent itself has inherited, for example from a shell. Only such
/// descriptors lack `FD_CLOEXEC`.
fn close_inherited_descriptors() -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let descriptor: RawFd = entry?.file_name().to_string_lossy().parse().unwrap_or(0);
        // SAFETY: nothing in this process owns an inherited descriptor.
        unsafe {
            if descriptor > libc::STDERR_FILENO && libc::fcntl(descriptor, libc::F_GETFD) == 0 {
                libc::close(descriptor);
            }
        }
    }
    Ok(())
}
