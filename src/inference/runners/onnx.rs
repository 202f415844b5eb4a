//! Runs a model on ONNX Runtime, inside a [runner](crate::runner).

mod batch_shape;
mod bfloat16;
mod cpu;
mod cpu_session;
mod gpu;
mod raw;
mod rounds;
mod session;
mod signature;

use std::thread::Builder;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, bounded};
use dlc_model::manifest::InputSpec;
use dlc_model::weights::MappedWeights;
use dlc_os::memory::available_memory;
use dlc_sandbox::limit_memory;

pub(crate) use self::bfloat16::Bfloat16Model;
pub(crate) use self::cpu::CpuModel;
pub(crate) use self::gpu::GpuModel;
pub(crate) use self::raw::RawModel;
pub(crate) use self::session::{
    Arena, Delegate, SessionOptions, count_operators, environment, evaluate, preload,
    start_session, to_input,
};

/// The base time limit for loading and warming up a model. One second is added per
/// [`FILE_BYTES_PER_SECOND`] bytes of the model's file, and per [`INPUT_VALUES_PER_SECOND`] values
/// in the input tensor of one image.
const WARM_UP_TIME: Duration = Duration::from_secs(8);
const FILE_BYTES_PER_SECOND: u64 = 5 << 20;
const INPUT_VALUES_PER_SECOND: u64 = 200_000;
/// The divisor that gives a model's memory budget from the available memory.
const MEMORY_DIVISOR: u64 = 2;
/// The minimum memory budget for creating a model's first session, as a multiple of the file size.
const SESSION_FILE_COPIES: u64 = 4;
/// The stack size of each thread of a session. All of it counts toward the memory limit, although
/// little of it is used.
const STACK_BYTES: u64 = 8 << 20;
/// How often memory is released while a session is created.
const RELEASE_PERIOD: Duration = Duration::from_millis(10);
/// An ONNX file that computes `y = Conv(x, x)` for an `x` of 1 x 1 x 2 x 2 floats.
const TEST_MODEL: &[u8] = b"\x08\x09\x3a\x4e\x0a\x0f\x0a\x01x\x0a\x01x\x12\x01y\x22\x04Conv\x12\x01g\
    \x5a\x1b\x0a\x01x\x12\x16\x0a\x14\x08\x01\x12\x10\x0a\x02\x08\x01\x0a\x02\x08\x01\x0a\x02\x08\x02\
    \x0a\x02\x08\x02\x62\x1b\x0a\x01y\x12\x16\x0a\x14\x08\x01\x12\x10\x0a\x02\x08\x01\x0a\x02\x08\x01\
    \x0a\x02\x08\x01\x0a\x02\x08\x01\x42\x04\x0a\x00\x10\x11";

fn warm_up_time(file: &[u8], input: &InputSpec) -> Duration {
    time_limit(file.len(), input.len())
}

fn time_limit(file_bytes: usize, input_values: usize) -> Duration {
    let for_file = file_bytes as u64 / FILE_BYTES_PER_SECOND;
    WARM_UP_TIME + Duration::from_secs(for_file + input_values as u64 / INPUT_VALUES_PER_SECOND)
}

/// Returns how many more bytes a model may use, if the available memory is known.
fn memory_budget() -> Option<u64> {
    available_memory().map(|bytes| bytes / MEMORY_DIVISOR)
}

/// Lets this process grow by `bytes`, or by its memory budget if that is smaller.
fn limit_growth(bytes: u64) {
    limit_memory(Some(memory_budget().map_or(bytes, |budget| budget.min(bytes))));
}

/// Returns the memory budget for loading `file`, if the available memory is known.
fn first_session_bytes(file: &[u8]) -> Option<u64> {
    memory_budget().map(|budget| budget.max(SESSION_FILE_COPIES * file.len() as u64))
}

/// Runs `copy`, which creates a session from `file`, and keeps releasing the memory that it is done
/// with. The process would otherwise hold the weights almost three times at the end.
///
/// ONNX Runtime copies each tensor out of the file, and then replaces most copies by packed ones.
/// The freed copies leave holes in the heap, which can reach two thirds of the model's size.
fn while_releasing<T>(file: &MappedWeights, copy: impl FnOnce() -> T) -> T {
    let (is_copying, has_ended) = bounded::<()>(0);
    let result = std::thread::scope(|scope| {
        // Without this thread, the load only needs more memory.
        let _ = Builder::new().name("release".into()).spawn_scoped(scope, || {
            while has_ended.recv_timeout(RELEASE_PERIOD) == Err(RecvTimeoutError::Timeout) {
                file.release_pages();
                release_freed_memory();
            }
        });
        let _is_copying = is_copying;
        copy()
    });
    file.release_pages();
    result
}

fn release_freed_memory() {
    // SAFETY: `malloc_trim` is thread-safe and has no preconditions.
    unsafe { libc::malloc_trim(0) };
}

#[cfg(test)]
mod tests;
