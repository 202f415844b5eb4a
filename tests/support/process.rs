//! Child processes with line-based I/O, and helpers for locating executables and polling.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

/// Timeout for detecting a hung test. Nothing that works takes this long, even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the root directory of the repository.
pub fn root() -> &'static Path {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_dir.ancestors().nth(2).expect("this is tests/support")
}

/// Returns the path of one of the programs, in `DLC_BIN` or else in `target/release`.
///
/// # Panics
///
/// Panics if the executable has not been built.
pub fn executable(name: &str) -> PathBuf {
    let directory = std::env::var_os("DLC_BIN").map(PathBuf::from).unwrap_or_else(|| {
        let mut directory = std::env::current_exe().expect("own path");
        // target/PROFILE/deps/test or target/PROFILE/examples/demo
        directory.pop();
        directory.pop();
        directory.with_file_name("release")
    });
    let path = directory.join(name);
    assert!(path.exists(), "{} is missing: run `make build` first", path.display());
    path
}

/// Makes `command` run in a new session and be killed when the spawning thread exits.
///
/// Linux shares the CPU equally among sessions (autogroups, see `sched(7)`), so the process behaves
/// as if it had a slow machine to itself. Nodes run inference at niceness 19, which gets about 1%
/// of a core in a session with other busy processes.
pub fn in_new_session(command: &mut Command) -> &mut Command {
    // SAFETY: the closure makes two system calls and allocates nothing.
    unsafe {
        command.pre_exec(|| {
            rustix::process::setsid()?;
            let signal = Some(rustix::process::Signal::KILL);
            Ok(rustix::process::set_parent_process_death_signal(signal)?)
        })
    }
}

/// A running process. Dropping it kills the process.
pub struct Process {
    /// The underlying child process.
    pub child: Child,
    stdin: Option<ChildStdin>,
    stdout: Receiver<String>,
    /// The listening address. Only set by [`Process::start`].
    pub addr: SocketAddr,
}

impl Process {
    /// Returns the CPU time of the process, including its threads that have ended.
    pub fn cpu_time(&self) -> Duration {
        let fields = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id()))
            .expect("the process runs");
        // These are the ticks in user mode and in the kernel, of which Linux reports 100 per
        // second.
        let ticks =
            fields.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<u64>().expect("ticks"));
        Duration::from_millis(10 * ticks.sum::<u64>())
    }

    /// Starts `command` with stderr appended to `log`, and waits for it to report its address.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be opened, the process cannot be spawned, or its first line is not
    /// `listening HOST:PORT`.
    pub fn start(mut command: Command, log: &Path) -> Result<Process, String> {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)
            .map_err(|error| format!("{}: {error}", log.display()))?;
        command.stderr(log);
        let mut process = Process::spawn(command)?;
        let first = process.read_line(TIMEOUT).ok_or_else(|| {
            let status = process.child.try_wait().ok().flatten();
            format!("it printed nothing; exit status {status:?}")
        })?;
        let addr = first.strip_prefix("listening ");
        process.addr = addr
            .and_then(|addr| addr.parse().ok())
            .ok_or_else(|| format!("its first line is {first:?}, not `listening HOST:PORT`"))?;
        Ok(process)
    }

    /// Starts `command` with piped stdin and stdout.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be spawned.
    pub fn spawn(mut command: Command) -> Result<Process, String> {
        in_new_session(&mut command).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(|error| format!("{command:?}: {error}"))?;
        let stdin = child.stdin.take();
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Process { child, stdin, stdout: lines, addr: SocketAddr::from(([0, 0, 0, 0], 0)) })
    }

    /// Returns the next line of stdout, or `None` on timeout or end of output.
    pub fn read_line(&self, timeout: Duration) -> Option<String> {
        self.stdout.recv_timeout(timeout).ok()
    }

    /// Writes a line to stdin.
    pub fn write_line(&mut self, line: &str) {
        let stdin = self.stdin.as_mut().expect("stdin is open");
        writeln!(stdin, "{line}").and_then(|()| stdin.flush()).expect("failed to write to stdin");
    }

    /// Closes stdin, so that the process sees the end of its input.
    pub fn close_stdin(&mut self) {
        self.stdin = None;
    }

    /// Sends a signal to the process, ignoring errors.
    pub fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.child);
        let _ = rustix::process::kill_process(pid, signal);
    }

    /// Returns the ids of the process's children, such as the runners of a node.
    pub fn subprocesses(&self) -> Vec<u32> {
        let parent = format!("\nPPid:\t{}\n", self.child.id());
        let status = |pid: &u32| std::fs::read_to_string(format!("/proc/{pid}/status"));
        let processes = std::fs::read_dir("/proc").expect("failed to list /proc").flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(|pid| status(pid).is_ok_and(|status| status.contains(&parent))).collect()
    }

    /// Makes the runners of this node fail every batch without exiting, as after a sticky CUDA
    /// error. They can no longer create the timer that limits a batch.
    pub fn jam_runners(&self) {
        for pid in self.subprocesses() {
            let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            if String::from_utf8_lossy(&command).contains("--sandbox\0model\0") {
                let none = rustix::process::Rlimit { current: Some(0), maximum: Some(0) };
                let pid = rustix::process::Pid::from_raw(pid as i32);
                // The runner may have ended meanwhile.
                let _ = rustix::process::prlimit(pid, rustix::process::Resource::Sigpending, none);
            }
        }
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits for the process to exit on its own. Returns `None` after `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Some(status);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        None
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Polls `is_done` until it returns `true`.
///
/// Most polls spawn a process, so the interval grows during a long wait. It stays small enough for
/// benchmarks: 2% of the elapsed time, between 20 and 200 ms. On a busy machine a poll is slow, and
/// a longer pause leaves the cores to the work that it waits for.
///
/// # Panics
///
/// Panics with `description` after `timeout`.
#[track_caller]
pub fn wait_until(description: &str, timeout: Duration, mut is_done: impl FnMut() -> bool) {
    const PAUSE_MIN: Duration = Duration::from_millis(20);
    const PAUSE_MAX: Duration = Duration::from_millis(200);
    let started = Instant::now();
    loop {
        let polled = Instant::now();
        if is_done() {
            return;
        }
        assert!(
            started.elapsed() < timeout,
            "timed out after {timeout:?} waiting for: {description}"
        );
        let pause = (started.elapsed() / 50).max(polled.elapsed() * 4);
        std::thread::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX));
    }
}
