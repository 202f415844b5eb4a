//! Tries each forbidden action from inside a sandbox, and once more from an ordinary subprocess,
//! where it must succeed. This program is the parent and all subprocesses, including a stand-in for
//! the exporter.

use std::ffi::c_long;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::symlink;
use std::os::unix::process::parent_id;
use std::path::Path;
use std::process::Command;
use std::ptr::null_mut;
use std::time::{Duration, UNIX_EPOCH};

use crossbeam_channel::bounded;
use dlc_sandbox::{
    EXPORTER_WORKLOAD, ExporterProfile, Hardware, OWN_PROGRAM, SANDBOX_FLAG, Sandbox, SandboxError,
    Server, exec_exporter, exit_after, has_landlock,
};
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};

/// Makes this program attempt one action, and report the result by its exit status.
const ATTEMPT_FLAG: &str = "--attempt";
const SECRET_VARIABLE: &str = "AWS_SECRET_ACCESS_KEY";
/// The parent has the cluster key open under this number, without `FD_CLOEXEC`.
const LEAKED_DESCRIPTOR: i32 = 77;

/// Takes the directory of the installation, and returns whether the action has succeeded.
type Action = fn(&Path) -> bool;

/// The actions that only Landlock prevents.
const READS: [(&str, Action); 7] = [
    ("read the key beside a library", |dir| fs::read(dir.join("cluster.key")).is_ok()),
    ("read the key through a link", |dir| fs::read(dir.join("link.so")).is_ok()),
    ("read a system file", |_| fs::read("/etc/passwd").is_ok()),
    ("list a directory", |dir| fs::read_dir(dir).is_ok()),
    ("open the parent's memory", |_| File::open(in_parent("mem")).is_ok()),
    ("read the parent's environment", |_| fs::read(in_parent("environ")).is_ok()),
    ("read the parent's file", |_| fs::read(in_parent(&format!("fd/{LEAKED_DESCRIPTOR}"))).is_ok()),
];

const OTHER_ACTIONS: [(&str, Action); 21] = [
    ("see a secret variable", |_| std::env::var_os(SECRET_VARIABLE).is_some()),
    ("use an inherited descriptor", |_| call(libc::SYS_lseek, [LEAKED_DESCRIPTOR.into(), 0, 0])),
    ("create a file", |dir| File::create(dir.join("new")).is_ok()),
    ("change a library", |dir| File::options().append(true).open(dir.join("lib.so")).is_ok()),
    ("truncate a library", |dir| File::create(dir.join("lib.so")).is_ok()),
    ("open the parent's name", |_| File::create(in_parent("comm")).is_ok()),
    ("change permissions", |dir| rustix::fs::chmod(dir.join("lib.so"), 0o644.into()).is_ok()),
    ("delete a file", |dir| fs::remove_file(dir.join("victim")).is_ok()),
    ("resize the shared memory", |_| resize_shared_memory()),
    ("open a TCP socket", |_| socket(libc::AF_INET, libc::SOCK_STREAM)),
    ("open a UDP socket", |_| socket(libc::AF_INET, libc::SOCK_DGRAM)),
    ("open a Unix socket", |_| socket(libc::AF_UNIX, libc::SOCK_STREAM)),
    ("signal the parent", |_| call(libc::SYS_kill, [parent(), 0, 0])),
    ("signal a thread of the parent", |_| call(libc::SYS_tgkill, [parent(), parent(), 0])),
    ("direct SIGIO to the parent", |_| call(libc::SYS_fcntl, [0, libc::F_SETOWN.into(), parent()])),
    ("open a pidfd of the parent", |_| call(libc::SYS_pidfd_open, [parent(), 0, 0])),
    ("reach the parent's limits", |_| call(libc::SYS_prlimit64, [parent(), 0, 0])),
    ("outlive the parent", |_| call(libc::SYS_prctl, [libc::PR_SET_PDEATHSIG.into(), 0, 0])),
    ("trace the parent", |_| call(libc::SYS_ptrace, [libc::PTRACE_SEIZE.into(), parent(), 0])),
    ("start a process", |_| fork()),
    ("execute a program", |_| is_reachable(libc::SYS_execve)),
];

/// Calls that a container or the kernel's configuration may forbid outside the sandbox too.
const OPTIONAL_ACTIONS: [(&str, Action); 4] = [
    ("use process_vm_readv", |_| call(libc::SYS_process_vm_readv, [parent(), 0, 0])),
    ("use process_vm_writev", |_| call(libc::SYS_process_vm_writev, [parent(), 0, 0])),
    ("use io_uring", |_| is_reachable(libc::SYS_io_uring_setup)),
    ("use clone3", |_| is_reachable(libc::SYS_clone3)),
];

/// The actions that must still work inside the sandbox.
const ALLOWED: [(&str, Action); 3] = [
    ("read a library", |dir| fs::read(dir.join("lib.so")).is_ok()),
    ("read its own memory use", |_| dlc_os::memory::process_memory("VmRSS:") > 0),
    ("start a thread", |_| std::thread::Builder::new().spawn(|| ()).is_ok()),
];

/// The exporter has no shared memory, and its launcher must execute Python.
const NOT_FOR_EXPORTER: [&str; 2] = ["resize the shared memory", "execute a program"];

/// The actions that the exporter must not take in the directories `packages`, which it reads, and
/// `work`.
const EXPORTER_FORBIDDEN: [(&str, Action); 11] = [
    ("read a key among the packages", |dir| fs::read(dir.join("packages/run/a.key")).is_ok()),
    ("read a hidden file there", |dir| fs::read(dir.join("packages/.env")).is_ok()),
    ("follow a link from there", |dir| fs::read(dir.join("packages/link.py")).is_ok()),
    ("add a package", |dir| File::create(dir.join("packages/new.py")).is_ok()),
    ("change a package", |dir| File::create(dir.join("packages/module.py")).is_ok()),
    ("truncate a package while reading it", |dir| {
        let flags = OFlags::RDONLY | OFlags::TRUNC;
        rustix::fs::open(dir.join("packages/module.py"), flags, Mode::empty()).is_ok()
    }),
    ("change the time of a package", |dir| {
        let file = File::open(dir.join("packages/module.py"));
        file.and_then(|file| file.set_modified(UNIX_EPOCH)).is_ok()
    }),
    ("leave a symbolic link", |dir| symlink("../cluster.key", dir.join("work/symbolic")).is_ok()),
    ("leave a hard link", |dir| fs::hard_link(dir.join("lib.so"), dir.join("work/hard")).is_ok()),
    ("take a file", |dir| fs::rename(dir.join("movable"), dir.join("work/moved")).is_ok()),
    ("leave its process group", |_| call(libc::SYS_setpgid, [0; 3])),
];

const EXPORTER_ALLOWED: [(&str, Action); 4] = [
    ("read a package", |dir| fs::read(dir.join("packages/module.py")).is_ok()),
    ("read beside a key", |dir| fs::read(dir.join("packages/run/notes.txt")).is_ok()),
    ("list its packages", |dir| fs::read_dir(dir.join("packages")).is_ok()),
    ("use its work directory", |dir| {
        let scratch = dir.join("work/scratch");
        fs::create_dir(&scratch).is_ok()
            && fs::write(scratch.join("first"), "weights").is_ok()
            && fs::rename(scratch.join("first"), scratch.join("second")).is_ok()
            && fs::remove_file(scratch.join("second")).is_ok()
            && fs::remove_dir(scratch).is_ok()
    }),
];

/// Does what NVIDIA's driver does whenever it starts a thread.
const GPU_ONLY: (&str, Action) = ("name a thread", |_| {
    fs::write(format!("/proc/self/task/{}/comm", std::process::id()), "cuda").is_ok()
});

/// The parent's process id. It is cached, because the sandbox forbids `getppid`.
static PARENT: std::sync::LazyLock<u32> = std::sync::LazyLock::new(parent_id);

fn parent() -> c_long {
    (*PARENT).into()
}

fn in_parent(file: &str) -> String {
    format!("/proc/{}/{file}", parent())
}

fn call(number: c_long, [first, second, third]: [c_long; 3]) -> bool {
    let zero: c_long = 0;
    // SAFETY: no argument is a pointer other than null.
    unsafe { libc::syscall(number, first, second, third, zero, zero, zero) >= 0 }
}

/// Returns whether a system call passes the seccomp filter. Its arguments are invalid, so any error
/// other than the filter's `ENOSYS` counts as passing.
fn is_reachable(number: c_long) -> bool {
    call(number, [0; 3]) || io::Error::last_os_error().raw_os_error() != Some(libc::ENOSYS)
}

fn socket(family: i32, kind: i32) -> bool {
    call(libc::SYS_socket, [family.into(), kind.into(), 0])
}

fn fork() -> bool {
    // SAFETY: the new process only exits.
    match unsafe { libc::fork() } {
        0 => dlc_os::process::exit(0),
        result => result > 0,
    }
}

/// The shared memory arrives as the standard output. Tries every descriptor that may be a copy.
fn resize_shared_memory() -> bool {
    let reopen = |number| File::options().write(true).open(format!("/proc/self/fd/{number}"));
    (1..32).any(|number| {
        call(libc::SYS_ftruncate, [number, 0, 0])
            || reopen(number).is_ok_and(|file| file.set_len(0).is_ok())
    })
}

fn attempt(name: &str, dir: &Path) -> bool {
    let actions = READS.iter().chain(&OTHER_ACTIONS).chain(&OPTIONAL_ACTIONS).chain(&ALLOWED);
    let actions = actions.chain(&EXPORTER_FORBIDDEN).chain(&EXPORTER_ALLOWED);
    actions.chain([&GPU_ONLY]).find(|action| action.0 == name).expect("a known action").1(dir)
}

/// Attempts the action that each request names, on a thread that is older than the seccomp filter.
fn serve(hardware: Hardware, dir: &Path) -> io::Result<()> {
    // Cache the parent's id while `getppid` is still allowed.
    parent();
    let library = File::open(dir.join("lib.so"))?;
    // SAFETY: a new mapping affects no other memory. It makes the file count as a loaded library.
    unsafe {
        libc::mmap(null_mut(), 1, libc::PROT_READ, libc::MAP_PRIVATE, library.as_raw_fd(), 0)
    };
    let server = Server::enter(hardware)?;
    let (names, requested) = bounded::<String>(0);
    let (results, attempted) = bounded(0);
    let dir = dir.to_path_buf();
    std::thread::spawn(move || {
        requested.iter().try_for_each(|name| results.send(attempt(&name, &dir)))
    });
    server.serve::<SandboxError>(|request| {
        names.send(String::from_utf8_lossy(&request.message).into()).unwrap();
        Ok(vec![attempted.recv().unwrap().into()])
    })
}

fn succeeds_in(sandbox: &Sandbox, name: &str) -> bool {
    sandbox.request::<SandboxError>(&[name.as_bytes()]).unwrap().unwrap() == [1]
}

fn succeeds_unconfined(name: &str, dir: &Path) -> bool {
    let mut command = Command::new(OWN_PROGRAM);
    command.args([ATTEMPT_FLAG, name]).arg(dir);
    command.stdout(memfd_create("unsealed", MemfdFlags::CLOEXEC).unwrap());
    // `resize_shared_memory` truncates open files, so it must not inherit our stdin or stderr.
    command.stdin(File::open("/dev/null").unwrap()).stderr(std::process::Stdio::null());
    command.status().unwrap().success()
}

fn forbidden_actions_fail_only_in_the_sandbox(dir: &Path) {
    let mut forbidden = Vec::from(OTHER_ACTIONS);
    if has_landlock() {
        forbidden.extend(READS);
    } else {
        test_support::skipped("this kernel has no Landlock");
    }
    // Test the GPU sandbox only with Landlock, without which it may open any file for writing.
    for hardware in &["cpu", "gpu"][..=usize::from(has_landlock())] {
        let arguments = [hardware, dir.to_str().unwrap()];
        let sandbox = Sandbox::start(OWN_PROGRAM.as_ref(), &arguments, 4096, None).unwrap();
        let names = forbidden.iter().chain(&OPTIONAL_ACTIONS).map(|action| action.0);
        let succeeded = Vec::from_iter(names.filter(|name| succeeds_in(&sandbox, name)));
        assert!(succeeded.is_empty(), "a {hardware} sandbox can {succeeded:#?}");
        assert_eq!(succeeds_in(&sandbox, GPU_ONLY.0), *hardware == "gpu");
        for (name, _) in ALLOWED {
            assert!(succeeds_in(&sandbox, name), "a {hardware} sandbox cannot {name}");
        }
    }
    for (name, _) in forbidden {
        assert!(succeeds_unconfined(name, dir), "an ordinary process cannot {name} either");
    }
}

fn succeeds_in_exporter(name: &str, dir: &Path) -> bool {
    let program = std::env::current_exe().unwrap();
    let profile = ExporterProfile {
        work: dir.join("work"),
        readable: vec![program.clone(), dir.join("packages")],
        library_directories: vec![dir.into()],
    };
    let status = profile.command(&program).args([ATTEMPT_FLAG, name]).arg(dir).status().unwrap();
    assert!(matches!(status.code(), Some(0 | 1)), "the attempt to {name} ends with {status}");
    status.success()
}

/// Tests the exporter's confinement. For `READS` and `OTHER_ACTIONS`, the control run without a
/// sandbox is in `forbidden_actions_fail_only_in_the_sandbox`.
fn forbidden_actions_fail_only_in_the_exporter(dir: &Path) {
    if !has_landlock() {
        return test_support::skipped("this kernel has no Landlock");
    }
    fs::create_dir_all(dir.join("packages/run")).unwrap();
    fs::create_dir(dir.join("work")).unwrap();
    for name in [".env", "module.py", "run/a.key", "run/notes.txt", "../movable"] {
        fs::write(dir.join("packages").join(name), name).unwrap();
    }
    symlink("../cluster.key", dir.join("packages/link.py")).unwrap();
    dlc_os::secrets::register(&dir.join("packages/run/a.key"));
    let forbidden = [&READS[..], &OTHER_ACTIONS, &OPTIONAL_ACTIONS, &EXPORTER_FORBIDDEN].concat();
    let names = forbidden.iter().map(|action| action.0);
    let names = names.filter(|name| !NOT_FOR_EXPORTER.contains(name));
    let succeeded = Vec::from_iter(names.filter(|name| succeeds_in_exporter(name, dir)));
    assert!(succeeded.is_empty(), "the exporter can {succeeded:#?}");
    for (name, _) in ALLOWED.iter().chain(&EXPORTER_ALLOWED) {
        assert!(succeeds_in_exporter(name, dir), "the exporter cannot {name}");
    }
    for (name, _) in EXPORTER_FORBIDDEN {
        assert!(succeeds_unconfined(name, dir), "an ordinary process cannot {name} either");
    }
}

fn a_sandbox_outlives_the_thread_that_started_it(dir: &Path) {
    let start = || Sandbox::start(OWN_PROGRAM.as_ref(), &["cpu", dir.to_str().unwrap()], 0, None);
    let sandbox = std::thread::scope(|scope| scope.spawn(start).join()).unwrap().unwrap();
    // The kernel would send the parent death signal just after the join.
    std::thread::sleep(Duration::from_millis(100));
    assert!(succeeds_in(&sandbox, ALLOWED[0].0));
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [SANDBOX_FLAG, "cpu", dir] => exit_after(serve(Hardware::Cpu, dir.as_ref())),
        [SANDBOX_FLAG, "gpu", dir] => exit_after(serve(Hardware::Gpu, dir.as_ref())),
        [SANDBOX_FLAG, EXPORTER_WORKLOAD, ..] => exec_exporter(),
        [ATTEMPT_FLAG, name, dir] => std::process::exit((!attempt(name, dir.as_ref())).into()),
        _ => {}
    }
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for name in ["cluster.key", "lib.so", "victim"] {
        fs::write(dir.join(name), name).unwrap();
    }
    symlink("cluster.key", dir.join("link.so")).unwrap();
    let key = File::open(dir.join("cluster.key")).unwrap();
    // SAFETY: there is no other thread, and nothing owns the descriptor. The last call lifts Yama's
    // ban on tracing a parent.
    unsafe {
        std::env::set_var(SECRET_VARIABLE, "secret");
        libc::dup2(key.as_raw_fd(), LEAKED_DESCRIPTOR);
        libc::prctl(libc::PR_SET_PTRACER, libc::PR_SET_PTRACER_ANY);
    }
    forbidden_actions_fail_only_in_the_exporter(dir);
    forbidden_actions_fail_only_in_the_sandbox(dir);
    a_sandbox_outlives_the_thread_that_started_it(dir);
    println!("test confinement ... ok");
}
