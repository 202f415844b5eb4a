//! Reduces errors from libtorch and ONNX Runtime to one readable line.

use dlc_model::backend::BackendError;

/// ONNX Runtime has no status code for a failed allocation. These are the messages of its allocators,
/// of CUDA's libraries and of WebGPU.
const OUT_OF_MEMORY: [&str; 7] = [
    "Failed to allocate",
    "bad_alloc",
    "is smaller than requested bytes",
    "out of memory",
    "ALLOC_FAILED",
    "OUT_OF_DEVICE_MEMORY",
    "exceeds the max buffer size",
];

/// The CUDA provider names the cause only after several paths and C++ signatures.
const LINE_CHARS_MAX: usize = 1_000;

/// Returns the first non-empty line of a message, without libtorch's C++ backtrace.
pub fn first_line(text: &str) -> String {
    let text = text.split("Exception raised from").next().unwrap_or("");
    let line = text.lines().find(|line| !line.trim().is_empty());
    let line = line.unwrap_or("unknown error");
    line.trim().chars().take(LINE_CHARS_MAX).collect()
}

pub(super) fn ort_error(error: ort::Error) -> BackendError {
    match error.message() {
        reason if OUT_OF_MEMORY.iter().any(|words| reason.contains(words)) => {
            BackendError::BatchOutOfMemory
        }
        reason => BackendError::OnnxRuntime(first_line(reason)),
    }
}
