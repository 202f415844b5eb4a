//! The system calls that a sandbox process may make, enforced by seccomp.
//!
//! This is an allowlist. It has nothing that creates a socket or a process, changes a file, or acts
//! on another process. All other calls fail with `ENOSYS`, so that libraries use their fallbacks:
//! glibc falls back to `clone` from `clone3`, whose flags a filter cannot see. Only the exporter
//! may also change files, and only with calls that Landlock checks.

use std::collections::BTreeMap;
use std::io;

use libc::{c_int, c_long};
use seccompiler::SeccompCmpOp::{Eq, MaskedEq, Ne};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};

use super::Hardware;

/// The calls that are allowed with any arguments.
const ALLOWED: &[c_long] = &[
    // Open descriptors.
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_pread64,
    libc::SYS_recvfrom,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_sendto,
    libc::SYS_lseek,
    libc::SYS_getdents64,
    libc::SYS_ppoll,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_dup2,
    libc::SYS_dup3,
    libc::SYS_close,
    // The metadata of files. The dynamic linker needs it.
    libc::SYS_fstat,
    libc::SYS_newfstatat,
    libc::SYS_statx,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_stat,
    // Memory.
    libc::SYS_brk,
    libc::SYS_mmap,
    libc::SYS_mremap,
    libc::SYS_mprotect,
    libc::SYS_madvise,
    libc::SYS_munmap,
    // Threads.
    libc::SYS_futex,
    libc::SYS_set_robust_list,
    libc::SYS_rseq,
    libc::SYS_sched_yield,
    libc::SYS_exit,
    libc::SYS_exit_group,
    // This process's own signals and timers.
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sigaltstack,
    libc::SYS_restart_syscall,
    libc::SYS_timer_create,
    libc::SYS_timer_settime,
    libc::SYS_timer_delete,
    libc::SYS_nanosleep,
    libc::SYS_clock_nanosleep,
    // Information.
    libc::SYS_clock_gettime,
    libc::SYS_clock_getres,
    libc::SYS_gettimeofday,
    libc::SYS_getrandom,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_getuid,
    libc::SYS_geteuid,
    libc::SYS_getcpu,
    libc::SYS_getpriority,
    libc::SYS_getrusage,
    libc::SYS_sched_getaffinity,
    libc::SYS_sysinfo,
    libc::SYS_uname,
    // oneDNN and ONNX Runtime ask for permission to use AMX.
    #[cfg(target_arch = "x86_64")]
    libc::SYS_arch_prctl,
];

/// The additional system calls that GPU drivers need, even long after their initialization.
const ALLOWED_FOR_GPUS: &[c_long] = &[
    libc::SYS_eventfd2,
    // Drivers keep buffers in anonymous files, which grow.
    libc::SYS_memfd_create,
    libc::SYS_ftruncate,
    // Drivers find their devices by the links in `/sys`.
    libc::SYS_readlinkat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_readlink,
];

/// The additional system calls that the Python exporter needs. Landlock does not check the calls
/// that change the mode, the owner, the times or the attributes of a file, so those are missing
/// here.
const ALLOWED_FOR_EXPORTER: &[c_long] = &[
    // The filter is installed before Python starts. A new program stays confined.
    libc::SYS_execve,
    libc::SYS_set_tid_address,
    // Files in the work directory.
    libc::SYS_mkdirat,
    libc::SYS_unlinkat,
    libc::SYS_renameat2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_renameat,
    #[cfg(target_arch = "aarch64")]
    SYS_RENAMEAT,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_mkdir,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rmdir,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    libc::SYS_umask,
    // Open descriptors.
    libc::SYS_pwrite64,
    libc::SYS_ftruncate,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_dup,
    libc::SYS_pipe2,
    // Paths and their metadata.
    libc::SYS_getcwd,
    libc::SYS_chdir,
    libc::SYS_readlinkat,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_readlink,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_access,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lstat,
    // Waiting, and information.
    libc::SYS_pselect6,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_select,
    libc::SYS_getgid,
    libc::SYS_getegid,
    libc::SYS_getppid,
    libc::SYS_times,
    libc::SYS_sched_get_priority_min,
    libc::SYS_sched_get_priority_max,
];

/// The number of `renameat` on 64-bit Arm, for which the crate `libc` has no constant.
#[cfg(target_arch = "aarch64")]
const SYS_RENAMEAT: c_long = 38;

/// The `ioctl` requests `FIOSETOWN` and `SIOCSPGRP`, which direct a socket's signals to a process.
const SET_OWNER_REQUESTS: [c_int; 2] = [0x8901, 0x8902];

/// The allowed system calls by number. A call with rules is allowed if any of them matches its
/// arguments, and a call without rules is always allowed.
type Rules = BTreeMap<c_long, Vec<SeccompRule>>;

/// Installs the seccomp filter on all threads of this process.
pub(super) fn restrict(hardware: Hardware) -> io::Result<()> {
    apply(server_rules(hardware))
}

/// Installs the exporter's seccomp filter on this process, which is about to execute the exporter.
pub(super) fn restrict_exporter() -> io::Result<()> {
    apply(exporter_rules())
}

fn apply(rules: Result<Rules, BackendError>) -> io::Result<()> {
    let filter = rules.and_then(compile).map_err(io::Error::other)?;
    seccompiler::apply_filter_all_threads(&filter).map_err(io::Error::other)
}

fn compile(rules: Rules) -> Result<BpfProgram, BackendError> {
    let otherwise = SeccompAction::Errno(libc::ENOSYS as u32);
    let architecture = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(rules, otherwise, SeccompAction::Allow, architecture)?.try_into()
}

/// Returns the rules for an ordinary sandbox process, which serves its parent's requests. The
/// exporter's rules extend them.
fn server_rules(hardware: Hardware) -> Result<Rules, BackendError> {
    let mut rules = BTreeMap::from_iter(ALLOWED.iter().map(|call| (*call, Vec::new())));
    let mut forbidden_flags = libc::O_CREAT | libc::O_TRUNC;
    if hardware == Hardware::Gpu {
        let conditions = SET_OWNER_REQUESTS.map(|request| argument(1, Ne, request));
        let rule = SeccompRule::new(conditions.into_iter().collect::<Result<_, _>>()?)?;
        rules.insert(libc::SYS_ioctl, vec![rule]);
        rules.extend(ALLOWED_FOR_GPUS.iter().map(|call| (*call, Vec::new())));
    } else {
        // `O_RDONLY` is 0, so forbidding all access mode bits leaves only reading.
        forbidden_flags |= libc::O_ACCMODE;
    }
    // Each call is allowed if its argument at this index satisfies the comparison with one of the
    // values.
    let conditional: [(c_long, u8, SeccompCmpOp, &[c_int]); 7] = [
        (libc::SYS_openat, 2, MaskedEq(forbidden_flags as u64), &[0]),
        (libc::SYS_clone, 0, MaskedEq(libc::CLONE_THREAD as u64), &[libc::CLONE_THREAD]),
        (libc::SYS_fcntl, 1, Eq, &[libc::F_GETFD, libc::F_SETFD, libc::F_GETFL]),
        (libc::SYS_prctl, 0, Eq, &[libc::PR_SET_NAME, libc::PR_GET_NAME]),
        // 0 is this process.
        (libc::SYS_prlimit64, 0, Eq, &[0]),
        // libtorch sets its own affinity during the first batch.
        (libc::SYS_sched_setaffinity, 0, Eq, &[0]),
        // For `abort`.
        (libc::SYS_tgkill, 0, Eq, &[std::process::id() as c_int]),
    ];
    for (call, index, comparison, values) in conditional {
        allow_if(&mut rules, call, index, comparison, values)?;
    }
    if hardware == Hardware::Gpu {
        // NVIDIA's driver names a new thread with `fopen(…, "w")`, which sets the forbidden flags.
        // Landlock decides which files may be opened for writing.
        let access_mode = MaskedEq(libc::O_ACCMODE as u64);
        allow_if(&mut rules, libc::SYS_openat, 2, access_mode, &[libc::O_WRONLY])?;
    }
    Ok(rules)
}

fn exporter_rules() -> Result<Rules, BackendError> {
    let mut rules = server_rules(Hardware::Cpu)?;
    rules.extend(ALLOWED_FOR_EXPORTER.iter().map(|call| (*call, Vec::new())));
    // `O_RDONLY | O_TRUNC` stays forbidden, because Landlock ignores it before Linux 6.2.
    let access_mode = MaskedEq(libc::O_ACCMODE as u64);
    allow_if(&mut rules, libc::SYS_openat, 2, access_mode, &[libc::O_WRONLY, libc::O_RDWR])?;
    allow_if(&mut rules, libc::SYS_fcntl, 1, Eq, &[libc::F_DUPFD, libc::F_DUPFD_CLOEXEC])?;
    let requests = [libc::FIOCLEX, libc::FIONCLEX, libc::TCGETS, libc::TIOCGWINSZ];
    allow_if(&mut rules, libc::SYS_ioctl, 1, Eq, &requests.map(|request| request as c_int))?;
    Ok(rules)
}

/// Also allows `call` if its argument at `index` satisfies `comparison` with one of the `values`.
fn allow_if(
    rules: &mut Rules,
    call: c_long,
    index: u8,
    comparison: SeccompCmpOp,
    values: &[c_int],
) -> Result<(), BackendError> {
    for value in values {
        let condition = argument(index, comparison.clone(), *value)?;
        rules.entry(call).or_default().push(SeccompRule::new(vec![condition])?);
    }
    Ok(())
}

/// Returns a condition on the lower 32 bits of the argument at `index`. The kernel ignores the
/// upper 32 bits of every argument that this module compares.
fn argument(
    index: u8,
    comparison: SeccompCmpOp,
    value: c_int,
) -> Result<SeccompCondition, BackendError> {
    SeccompCondition::new(index, SeccompCmpArgLen::Dword, comparison, value as u64)
}
