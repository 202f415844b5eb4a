//! How a process that links the inference libraries starts and exits.

/// Settings that the libraries of `node` read only when the process is loaded.
///
/// - ONNX Runtime sends nothing to its makers.
/// - libtorch's operator threads sleep while they wait for work. By default they spin, which halves the speed if several
///   processes share the cores. They still spin for a few microseconds, the time between two operators of a small batch.
/// - The allocator of the C library uses large pages, which makes ONNX Runtime up to 8 % faster.
pub const LIBRARIES: [(&str, &str); 4] = [
    ("ORT_DISABLE_TELEMETRY", "1"),
    ("OMP_WAIT_POLICY", "passive"),
    ("GOMP_SPINCOUNT", "1000"),
    ("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1"),
];

/// Ends the process at once. A thread may still compute: it would crash if the libraries that it uses were taken down, as the
/// usual way to exit does.
pub fn exit(status: i32) -> ! {
    // SAFETY: it only makes a system call.
    unsafe { libc::_exit(status) }
}
