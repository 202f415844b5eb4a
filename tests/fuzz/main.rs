//! The libFuzzer entry point. Run it with `make test SUITE=fuzz DECODER=image`.
//!
//! A panic, or more time or memory than the decoder's limits, ends the run, and the input is saved.

#![no_main]

mod decoders;
mod exif;
mod limits;
mod shard_bombs;
mod shards;
mod weights;

use std::path::Path;
use std::sync::LazyLock;

use decoders::{DECODERS, Decoder};
use libfuzzer_sys::fuzz_target;

static DECODER: LazyLock<&Decoder> = LazyLock::new(|| {
    let name = std::env::var("DECODER").unwrap_or_default();
    let found = DECODERS.iter().find(|decoder| decoder.name == name);
    found.unwrap_or_else(|| {
        let names: Vec<&str> = DECODERS.iter().map(|decoder| decoder.name).collect();
        panic!("unknown decoder {name:?}: choose one of {}", names.join(", "))
    })
});

/// Writes `inputs` to the directory that this environment variable names, if it is set.
fn write_inputs(variable: &str, inputs: fn() -> Vec<Vec<u8>>) {
    let Some(directory) = std::env::var_os(variable) else { return };
    for (index, input) in inputs().into_iter().enumerate() {
        let path = Path::new(&directory).join(format!("seed-{index}"));
        std::fs::write(path, input).expect("written");
    }
}

fuzz_target!(
    init: {
        // libFuzzer's panic hook would abort even on panics that the decoder catches.
        let _ = std::panic::take_hook();
        write_inputs("SEEDS", DECODER.seeds);
        write_inputs("BOMBS", DECODER.bombs);
    },
    |bytes: &[u8]| DECODER.limits.enforce(DECODER.decode, bytes)
);
