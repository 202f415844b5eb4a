//! Compares the reader with PyTorch, on the cases of `tests/reference/weights.py`.

use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use crate::{StoredTensor, WeightsError, list_pickle, list_safetensors};

const CASES: usize = 300;

/// Compares a tensor with `expected`, whose stored bytes are the float32 values of PyTorch.
fn compare_values(tensor: &StoredTensor, expected: &StoredTensor, subject: &str) {
    let mut bytes = Vec::new();
    expected.open().expect("opened").read_to_end(&mut bytes).expect("read");
    assert!(tensor.read_floats().expect(subject) == bytes, "{subject}");
    let &[rows, _] = tensor.shape() else { return };
    let mut joined = Vec::new();
    for index in 0..rows {
        joined
            .extend(tensor.read_row(index).expect(subject).into_iter().flat_map(f32::to_le_bytes));
    }
    assert!(joined == bytes, "the rows of {subject}");
}

fn compare_case(path: &Path) {
    let tensors = list_pickle(path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    let dense = list_safetensors(&path.with_extension("safetensors")).expect("valid");
    let floats = list_safetensors(&path.with_extension("floats")).expect("valid");
    assert!(tensors.keys().eq(dense.keys()), "{path:?}");
    for (name, tensor) in &tensors {
        let subject = format!("{name} of {path:?}");
        assert_eq!(tensor.dtype(), dense[name].dtype(), "{subject}");
        assert_eq!(tensor.shape(), dense[name].shape(), "{subject}");
        assert_eq!(tensor.is_float(), floats.contains_key(name), "{subject}");
        if tensor.is_float() {
            compare_values(tensor, &floats[name], &subject);
            compare_values(&dense[name], &floats[name], &subject);
        }
    }
}

#[test]
#[ignore = "needs downloads"]
fn weights_match_pytorch() {
    let python = test_support::Reference::Models.program("python");
    let directory = tempfile::tempdir().expect("temporary directory");
    let status = Command::new(&python)
        .arg(test_support::root().join("tests/reference/weights.py"))
        .arg("cases")
        .arg(directory.path())
        .arg(CASES.to_string())
        .status();
    assert!(status.expect("Python starts").success(), "{python:?}");
    for index in 0..CASES {
        compare_case(&directory.path().join(format!("{index}.bin")));
    }
    for entry in directory.path().join("unsupported").read_dir().expect("listed") {
        let path = entry.expect("listed").path();
        let result = list_pickle(&path);
        assert!(matches!(result, Err(WeightsError::Unsupported(_))), "{path:?}: {result:?}");
    }
}
