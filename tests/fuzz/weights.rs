//! The fuzz target for `pytorch_model.bin`.

use std::os::unix::fs::FileExt as _;
use std::sync::LazyLock;

use tempfile::NamedTempFile;
use test_support::checkpoints::{self, STATE_DICT, dict, members, tensor, zip};

/// Reads the input as a whole file if it begins like a zip archive. Otherwise the input is the
/// pickle of a valid archive, because the fuzzer could hardly change the length of a member.
pub fn pickle(bytes: &[u8]) {
    if bytes.starts_with(b"PK") {
        read_file(bytes);
    } else {
        read_file(&zip(&members(bytes)));
    }
}

fn read_file(bytes: &[u8]) {
    static FILE: LazyLock<NamedTempFile> =
        LazyLock::new(|| NamedTempFile::new().expect("temporary file"));
    FILE.as_file().write_all_at(bytes, 0).expect("written");
    FILE.as_file().set_len(bytes.len() as u64).expect("truncated");
    let Ok(tensors) = dlc_weights::list_pickle(FILE.path()) else { return };
    // Each tensor may expand to millions of values, which takes long with instrumentation.
    for tensor in tensors.values().take(4) {
        if let Ok(values) = tensor.read_floats() {
            let count = tensor.shape().iter().fold(1u64, |count, &size| count.wrapping_mul(size));
            assert_eq!(values.len() as u64, 4 * count);
        }
        let _ = tensor.read_row(1);
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let views = dict(&[("a", &tensor(0, &[3, 2], &[1, 3])), ("b", &tensor(2, &[2, 2], &[0, 1]))]);
    let frame = b"\x8c\x0bcollections\x94\x8c\x0bOrderedDict\x93)R\x94.";
    let framed = [&b"\x80\x04\x95"[..], &(frame.len() as u64).to_le_bytes(), frame].concat();
    vec![STATE_DICT.to_vec(), zip(&members(&views)), views, framed]
}

pub fn bombs() -> Vec<Vec<u8>> {
    checkpoints::bombs().into_iter().map(|(_, file)| file).collect()
}
