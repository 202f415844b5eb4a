//! Startup environment and exit of a process that links the inference libraries.

/// Environment variables that the libraries of `node` read only at load time.
///
/// - ONNX Runtime's telemetry is disabled.
/// - libtorch's OpenMP threads sleep when idle. By default they spin, which halves throughput if
///   several processes share the cores. They still spin for a few microseconds, the gap between two
///   operators of a small batch.
/// - glibc's allocator uses huge pages, which makes ONNX Runtime up to 8% faster.
pub const LIBRARY_ENV: [(&str, &str); 4] = [
    ("ORT_DISABLE_TELEMETRY", "1"),
    ("OMP_WAIT_POLICY", "passive"),
    ("GOMP_SPINCOUNT", "1000"),
    ("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1"),
];

/// Terminates the process immediately, without running exit handlers.
///
/// A normal exit would tear down the inference libraries and crash threads that still use them.
pub fn exit(status: i32) -> ! {
    // SAFETY: `_exit` only makes a system call.
    unsafe { libc::_exit(status) }
}
