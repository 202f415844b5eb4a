//! Reduces errors from libtorch and ONNX Runtime to one readable line.

use dlc_model::backend::{BackendError, Runtime};

/// The phrases by which ONNX Runtime, CUDA's libraries and WebGPU report a failed allocation. ONNX
/// Runtime has no status code for that.
const OUT_OF_MEMORY: [&str; 9] = [
    "Failed to allocate",
    "bad_alloc",
    // The text of `ENOMEM`, as when a thread's stack cannot be allocated.
    "Cannot allocate memory",
    "is smaller than requested bytes",
    "out of memory",
    "ALLOC_FAILED",
    "ALLOCATION_FAILED",
    "OUT_OF_DEVICE_MEMORY",
    "exceeds the max buffer size",
];

/// The number of characters that are kept of a message, so that it fits an error row with its
/// context. A longer message loses its middle.
const LINE_CHARS_MAX: usize = 800;

/// Returns a message as one line, without libtorch's C++ backtrace. The end is always kept, because
/// an execution provider, such as CUDA, names the cause only after several paths and C++
/// signatures.
pub fn one_line(text: &str) -> String {
    let text = text.split("Exception raised from").next().unwrap_or("");
    let line = Vec::from_iter(text.split_whitespace()).join(" ");
    let letters = Vec::from_iter(line.chars());
    match letters.len() {
        0 => "unknown error".into(),
        1..=LINE_CHARS_MAX => line,
        length => {
            let start = String::from_iter(&letters[..LINE_CHARS_MAX / 4]);
            let end = String::from_iter(&letters[length - 3 * LINE_CHARS_MAX / 4..]);
            format!("{start} [...] {end}")
        }
    }
}

pub(super) fn ort_error(error: ort::Error) -> BackendError {
    if is_out_of_memory(error.message()) {
        return BackendError::BatchOutOfMemory;
    }
    BackendError::RuntimeFailed(Runtime::OnnxRuntime, one_line(error.message()))
}

pub(super) fn is_out_of_memory(message: &str) -> bool {
    OUT_OF_MEMORY.iter().any(|words| message.contains(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_at_the_end_of_a_message_is_kept() {
        let cause = "CUDA failure 35: the driver is too old";
        for signatures in [1, 500] {
            let context = "void Call(std::ostream&) ".repeat(signatures);
            let line = one_line(&format!("\nInitialization failed:\n{context}\n{cause}\n"));
            assert!(
                line.starts_with("Initialization failed: void") && line.ends_with(cause),
                "{line}"
            );
            assert!(line.len() < 2 * LINE_CHARS_MAX && !line.contains('\n'));
        }
        assert_eq!(one_line("bad shape\nException raised from f\nframe #0"), "bad shape");
    }
}
