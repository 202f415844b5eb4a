//! The system calls that a sandbox process may make, enforced by seccomp.
//!
//! This is an allowlist. It has nothing that creates a socket or a process, changes a file, or acts
//! on another process. All other calls fail with `ENOSYS`, so that libraries use their fallbacks:
//! glibc's for `clone3`, whose flags a filter cannot see, is `clone`.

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

/// What drivers need in addition, also long after they have started.
const ALLOWED_FOR_GPUS: &[c_long] = &[
    libc::SYS_eventfd2,
    // They keep buffers in anonymous files, which grow.
    libc::SYS_memfd_create,
    libc::SYS_ftruncate,
    // They find their devices by the links in `/sys`.
    libc::SYS_readlinkat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_readlink,
];

/// The `ioctl` requests `FIOSETOWN` and `SIOCSPGRP`, which direct a socket's signals to a process.
const SET_OWNER_REQUESTS: [c_int; 2] = [0x8901, 0x8902];

/// Restricts all threads of this process.
pub(super) fn restrict(hardware: Hardware) -> io::Result<()> {
    let filter = compile(hardware).map_err(io::Error::other)?;
    seccompiler::apply_filter_all_threads(&filter).map_err(io::Error::other)
}

fn compile(hardware: Hardware) -> Result<BpfProgram, BackendError> {
    let mut rules = BTreeMap::from_iter(ALLOWED.iter().map(|call| (*call, Vec::new())));
    let mut forbidden_flags = libc::O_CREAT | libc::O_TRUNC;
    if hardware == Hardware::Gpu {
        let conditions = SET_OWNER_REQUESTS.map(|request| argument(1, Ne, request));
        let rule = SeccompRule::new(conditions.into_iter().collect::<Result<_, _>>()?)?;
        rules.insert(libc::SYS_ioctl, vec![rule]);
        rules.extend(ALLOWED_FOR_GPUS.iter().map(|call| (*call, Vec::new())));
    } else {
        forbidden_flags |= libc::O_ACCMODE;
    }
    // Each call is allowed if its argument at this index compares so with one of the values.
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
        let rule =
            |value: &c_int| SeccompRule::new(vec![argument(index, comparison.clone(), *value)?]);
        rules.insert(call, values.iter().map(rule).collect::<Result<_, _>>()?);
    }
    if hardware == Hardware::Gpu {
        // NVIDIA's driver names a new thread with `fopen(…, "w")`, which sets the forbidden flags.
        // Landlock decides which files may be opened for writing.
        let is_write_only = argument(2, MaskedEq(libc::O_ACCMODE as u64), libc::O_WRONLY)?;
        rules.entry(libc::SYS_openat).or_default().push(SeccompRule::new(vec![is_write_only])?);
    }
    let otherwise = SeccompAction::Errno(libc::ENOSYS as u32);
    let architecture = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(rules, otherwise, SeccompAction::Allow, architecture)?.try_into()
}

/// Compares an argument. The kernel ignores the upper 32 bits of all that are compared here.
fn argument(
    index: u8,
    comparison: SeccompCmpOp,
    value: c_int,
) -> Result<SeccompCondition, BackendError> {
    SeccompCondition::new(index, SeccompCmpArgLen::Dword, comparison, value as u64)
}
