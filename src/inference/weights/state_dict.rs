//! Lists the tensors of a file that `torch.save` has written, such as `pytorch_model.bin`.
//!
//! The file is a zip [`archive`](crate::archive). Its record `data.pkl` is a [`pickle`] of the
//! state dict, in which each tensor is a view of a storage. Each storage is a record of raw values,
//! which several tensors may share.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::archive::Archive;
use crate::error::{Bomb, Unsupported, WeightsError};
use crate::pickle::{self, PickledTensor};
use crate::tensor::{StoredTensor, Tensors};

/// A tensor takes about 200 bytes of the pickle.
const PICKLE_BYTES_MAX: u64 = 8 << 20;
/// This is longer than each accepted value of the records `version` and `byteorder`.
const SETTING_BYTES_MAX: u64 = 16;

/// Lists the tensors of the state dict at `path`, in the format of PyTorch 1.6 and later. Nothing
/// in the file is run.
///
/// # Errors
/// [`WeightsError::Unsupported`] if the file is anything but a flat dict of dense tensors, or if
/// PyTorch could read it differently. Any other error means that the file is unreadable, damaged
/// or hostile.
pub fn list_pickle(path: &Path) -> Result<Tensors, WeightsError> {
    let file = File::open(path)?;
    if !crate::read_start(&file)?.starts_with(b"PK\x03\x04") {
        return Err(Unsupported::NotZip.into());
    }
    let archive = Archive::open(file)?;
    check_format(&archive)?;
    let Some(pickle) = archive.read("data.pkl", PICKLE_BYTES_MAX + 1)? else {
        return Err(Unsupported::Archive("no `data.pkl`").into());
    };
    if pickle.len() as u64 > PICKLE_BYTES_MAX {
        return Err(Bomb::Pickle.into());
    }
    let path: Arc<Path> = path.into();
    let mut tensors = Tensors::new();
    for (name, tensor) in pickle::interpret(&pickle)? {
        let bytes = locate_values(&archive, &tensor)?;
        let dtype = tensor.storage.class.dtype.into();
        tensors.insert(name.into(), StoredTensor::new(dtype, tensor.view, path.clone(), bytes));
    }
    Ok(tensors)
}

fn check_format(archive: &Archive) -> Result<(), WeightsError> {
    // `torch.load` recognizes TorchScript by this record.
    if archive.locate("constants.pkl").is_some() {
        return Err(Unsupported::Archive("a TorchScript program").into());
    }
    // Later versions of the format keep their number in `.data/version`, which takes precedence.
    let version = archive.read("version", SETTING_BYTES_MAX)?.unwrap_or_default();
    if !matches!(&version[..], b"2\n" | b"3\n") || archive.locate(".data/version").is_some() {
        return Err(Unsupported::Archive("an unknown version").into());
    }
    // Older releases do not write this record, and PyTorch then assumes little-endian values.
    if archive.read("byteorder", SETTING_BYTES_MAX)?.is_some_and(|order| order != b"little") {
        return Err(Unsupported::Archive("values that are not little-endian").into());
    }
    Ok(())
}

/// Returns the bytes of the file from the first value of `tensor` to its last value.
fn locate_values(archive: &Archive, tensor: &PickledTensor) -> Result<Range<u64>, WeightsError> {
    let storage = tensor.storage;
    // PyTorch could find a record for another key where we find none, because it ignores case.
    if !storage.key.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(Unsupported::Pickle("a storage whose key is not a number").into());
    }
    let record = archive.locate(&format!("data/{}", storage.key)).ok_or(WeightsError::Damaged)?;
    let width = storage.class.value_bytes;
    if storage.count.checked_mul(width) != Some(record.end - record.start) {
        return Err(WeightsError::Damaged);
    }
    let span = tensor.view.count().and(tensor.view.span()).ok_or(WeightsError::Damaged)?;
    // An empty tensor may start anywhere.
    if span == 0 {
        return Ok(record.start..record.start);
    }
    match tensor.start.checked_add(span) {
        Some(end) if end <= storage.count => {
            Ok(record.start + tensor.start * width..record.start + end * width)
        }
        _ => Err(WeightsError::Damaged),
    }
}
