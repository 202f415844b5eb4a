//! Tests of valid files, and the helpers of the other tests.

mod hostile;
mod reference;

use std::io::Read as _;

use tempfile::NamedTempFile;
use test_support::checkpoints::{STATE_DICT, dict, members, tensor, zip};

use crate::{StoredTensor, WeightsError, list_pickle, list_safetensors};

fn write(bytes: &[u8]) -> NamedTempFile {
    let file = NamedTempFile::new().expect("temporary file");
    std::fs::write(&file, bytes).expect("written");
    file
}

fn floats(tensor: &StoredTensor) -> Vec<f32> {
    let bytes = tensor.read_floats().expect("readable");
    bytes.as_chunks().0.iter().map(|value| f32::from_le_bytes(*value)).collect()
}

fn safetensors(header: &str, data: &[u8]) -> Vec<u8> {
    [&(header.len() as u64).to_le_bytes(), header.as_bytes(), data].concat()
}

#[test]
fn a_state_dict_of_pytorch_has_its_values() {
    let file = write(STATE_DICT);
    let tensors = list_pickle(file.path()).expect("valid");
    let check = |name: &str, dtype: &str, shape: &[u64], values: &[f32]| {
        assert_eq!(tensors[name].dtype(), dtype, "{name}");
        assert_eq!(tensors[name].shape(), shape, "{name}");
        assert_eq!(floats(&tensors[name]), values, "{name}");
    };
    assert_eq!(tensors.len(), 13);
    check("matrix", "F32", &[2, 3], &[0., 1., 2., 3., 4., 5.]);
    check("transposed", "F32", &[3, 2], &[0., 3., 1., 4., 2., 5.]);
    check("column", "F32", &[2], &[1., 4.]);
    check("expanded", "F32", &[2, 3], &[3., 4., 5., 3., 4., 5.]);
    check("scalar", "F32", &[], &[4.]);
    check("empty", "F32", &[2, 0], &[]);
    check("half", "F16", &[3, 2], &[0., 0.75, 0.25, 1., 0.5, 1.25]);
    check("bfloat", "BF16", &[2, 3], &[0., -1., -2., -3., -4., -5.]);
    let counter = &tensors["num_batches_tracked"];
    assert!(counter.dtype() == "I64" && !counter.is_float());
    assert!(matches!(counter.read_floats(), Err(WeightsError::NotFloat(_))));
}

#[test]
fn only_the_rows_of_a_matrix_can_be_read() {
    let file = write(STATE_DICT);
    let tensors = list_pickle(file.path()).expect("valid");
    assert_eq!(tensors["matrix"].read_row(1).expect("a row"), [3., 4., 5.]);
    assert_eq!(tensors["half"].read_row(2).expect("a row"), [0.5, 1.25]);
    assert!(tensors["empty"].read_row(1).expect("a row").is_empty());
    for (name, index) in [("matrix", 2), ("matrix", u64::MAX), ("column", 0), ("scalar", 0)] {
        assert!(matches!(tensors[name].read_row(index), Err(WeightsError::NoSuchRow { .. })));
    }
}

#[test]
fn a_thin_slice_of_a_storage_has_its_values() {
    let values: Vec<u8> = (0..100u8).flat_map(|value| f32::from(value).to_le_bytes()).collect();
    let file = write(&values);
    let view = crate::view::View::new(vec![3], vec![40]).expect("one stride");
    let column = StoredTensor::new("F32".into(), view, file.path().into(), 4..4 * 82);
    assert_eq!(floats(&column), [1., 41., 81.]);
}

#[test]
fn the_directory_is_found_through_the_zip64_record() {
    let mut bytes = zip(&members(&dict(&[("a", &tensor(4, &[2], &[1]))])));
    let end = bytes.len();
    // These are the counts, the size and the offset in the classic record.
    bytes[end - 14..end - 2].fill(0xff);
    let file = write(&bytes);
    assert_eq!(floats(&list_pickle(file.path()).expect("valid")["a"]), [4., 5.]);
}

#[test]
fn safetensors_have_their_values_and_stored_bytes() {
    let header = r#"{"__metadata__": {"format": "pt"},
        "a": {"dtype": "F16", "shape": [2, 1], "data_offsets": [4, 8]},
        "b": {"dtype": "F32", "shape": [4294967296, 4294967296], "data_offsets": [0, 4]}}"#;
    let file = write(&safetensors(header, &[9, 9, 9, 9, 0, 0x3c, 0, 0xc0]));
    let tensors = list_safetensors(file.path()).expect("valid");
    assert_eq!(floats(&tensors["a"]), [1., -2.]);
    assert_eq!(tensors["a"].read_row(1).expect("a row"), [-2.]);
    let mut stored = Vec::new();
    tensors["b"].open().expect("opened").read_to_end(&mut stored).expect("read");
    assert_eq!(stored, [9; 4]);
    assert!(matches!(tensors["b"].read_floats(), Err(WeightsError::WrongSize)));
    assert!(matches!(tensors["b"].read_row(0), Err(WeightsError::WrongSize)));
}

#[test]
fn safetensors_must_fill_their_file() {
    let header = r#"{"a": {"dtype": "F32", "shape": [1], "data_offsets": [0, 4]}}"#;
    for data in [&[0; 3][..], &[0; 5]] {
        let error = list_safetensors(write(&safetensors(header, data)).path()).unwrap_err();
        assert_eq!(error.to_string(), "it is truncated or damaged");
    }
}

#[test]
fn a_git_lfs_pointer_names_the_remedy() {
    let file = write(b"version https://git-lfs.github.com/spec/v1\n");
    for list in [list_safetensors, list_pickle] {
        let error = list(file.path()).unwrap_err();
        assert!(matches!(error, WeightsError::LfsPointer));
        assert!(error.to_string().contains("git lfs pull"));
    }
}
