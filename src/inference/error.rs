//! Reduces errors from libtorch and ONNX Runtime to one readable line.

use dlc_model::backend::BackendError;

/// Returns the first non-empty line of a message, without libtorch's C++ backtrace.
pub fn first_line(text: &str) -> String {
    let text = text.split("Exception raised from").next().unwrap_or("");
    let line = text.lines().find(|line| !line.trim().is_empty());
    let line = line.unwrap_or("unknown error");
    line.trim().chars().take(300).collect()
}

pub(super) fn ort_error(error: ort::Error) -> BackendError {
    match error.message() {
        // ONNX Runtime has no status code for a failed allocation.
        reason if reason.contains("Failed to allocate") || reason.contains("bad_alloc") => {
            BackendError::BatchOutOfMemory
        }
        reason => BackendError::OnnxRuntime(first_line(reason)),
    }
}
