//! The limits on the exporter's memory and CPU time.
//!
//! An untrusted checkpoint can ask for any amount of both, through a pickle, a zip archive, the
//! sizes in its configuration, or the rules of its tokenizer. The limits grow with the size of its
//! files, so that a large honest model fits.
//!
//! The command measures what the exporter uses. A limit of the kernel would also count the memory
//! that the libraries only reserve, which grows with the machine's cores.

use std::time::Duration;

use dlc_os::process::Usage;

use super::error::ExportError;

/// The memory for Python, its libraries and the activations of a model.
const BASE_MEMORY_BYTES: u64 = 2_560 << 20;
/// The further memory per byte of the checkpoint. Weights of 16 bits double in float32, and an
/// export has several copies of them.
const MEMORY_PER_BYTE: u64 = 12;
/// The CPU time for starting Python and loading a tokenizer.
const BASE_TIME: Duration = Duration::from_secs(120);
/// The further CPU time per gigabyte of the checkpoint, for loading it and again for each text.
const TIME_PER_GIGABYTE: Duration = Duration::from_secs(10);
/// The further CPU time for each text, whatever the size of the model.
const TIME_PER_TEXT: Duration = Duration::from_millis(10);
/// The further CPU time for each byte of the texts.
const TIME_PER_TEXT_BYTE: Duration = Duration::from_micros(50);

/// What one run of the exporter may use.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    memory_bytes: u64,
    cpu_time: Duration,
}

impl Limits {
    /// Returns the limits for a checkpoint whose files have this many `bytes`. An export has no
    /// limit on its time, because that depends on the architecture more than on the size.
    pub(super) fn of_export(bytes: u64) -> Limits {
        let memory_bytes = bytes.saturating_mul(MEMORY_PER_BYTE).saturating_add(BASE_MEMORY_BYTES);
        Limits { memory_bytes, cpu_time: Duration::MAX }
    }

    /// Returns the limits for embedding `texts` with a checkpoint of this many `bytes`.
    pub(super) fn of_texts(bytes: u64, texts: &[String]) -> Limits {
        let pass = TIME_PER_GIGABYTE.mul_f64(bytes as f64 / 1e9);
        let mut cpu_time = BASE_TIME + pass;
        for text in texts {
            cpu_time += pass + TIME_PER_TEXT + TIME_PER_TEXT_BYTE.mul_f64(text.len() as f64);
        }
        Limits { cpu_time, ..Limits::of_export(bytes) }
    }

    /// Fails if `usage` exceeds a limit.
    pub(super) fn check(self, usage: Usage) -> Result<(), ExportError> {
        if usage.memory_bytes > self.memory_bytes {
            return Err(ExportError::MemoryLimit(self.memory_bytes));
        }
        if usage.cpu_time > self.cpu_time {
            return Err(ExportError::TimeLimit(self.cpu_time));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(gigabytes: u64, seconds: u64) -> Usage {
        Usage { memory_bytes: gigabytes << 30, cpu_time: Duration::from_secs(seconds) }
    }

    #[test]
    fn the_limits_grow_with_the_checkpoint_and_the_texts() {
        let texts = vec!["a red bus".to_string(); 100];
        let is_within = |limits: Limits, usage| limits.check(usage).is_ok();
        assert!(is_within(Limits::of_export(1_000), usage(2, 100_000)));
        assert!(!is_within(Limits::of_export(1_000), usage(3, 0)));
        assert!(is_within(Limits::of_export(1 << 30), usage(10, 0)));
        assert!(!is_within(Limits::of_texts(1_000, &texts), usage(3, 0)));
        assert!(!is_within(Limits::of_texts(1_000, &texts), usage(0, 200)));
        assert!(is_within(Limits::of_texts(1 << 30, &texts), usage(0, 1_000)));
    }
}
