//! Lists the tensors of a safetensors file.
//!
//! Such a file has the length of a JSON header, that header, and then the data of the tensors. The
//! crate `safetensors` needs the whole file in memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::path::Path;
use std::sync::Arc;

use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde::Deserialize;
use serde_json::Value;

use crate::error::WeightsError;
use crate::tensor::{StoredTensor, Tensors};
use crate::view::View;

/// The limit that the format sets for its header.
const HEADER_BYTES_MAX: u64 = 100_000_000;

#[derive(Deserialize)]
struct HeaderEntry {
    dtype: String,
    shape: Vec<u64>,
    data_offsets: [u64; 2],
}

/// Lists the tensors of the safetensors file at `path`.
///
/// # Errors
/// The header is malformed, or the tensors do not fill the rest of the file without gaps and
/// overlaps, as the format demands. The error is never [`WeightsError::Unsupported`].
pub fn list_safetensors(path: &Path) -> Result<Tensors, WeightsError> {
    let mut file = &File::open(path)?;
    let length = u64::from_le_bytes(crate::read_start(file)?);
    let mut header = Vec::new();
    file.take(length.min(HEADER_BYTES_MAX)).read_to_end(&mut header)?;
    let mut header: BTreeMap<String, Value> = json::parse(&header, JsonKind::Settings)?;
    header.remove("__metadata__");
    let mut entries = Vec::new();
    for (name, entry) in header {
        entries.push((name, HeaderEntry::deserialize(entry)?));
    }
    entries.sort_by_key(|(_, entry)| entry.data_offsets);

    let data_start = file.stream_position()?;
    let data_bytes = file.metadata()?.len().saturating_sub(data_start);
    let path: Arc<Path> = path.into();
    let mut tensors = Tensors::new();
    let mut covered = 0;
    for (name, HeaderEntry { dtype, shape, data_offsets: [start, end] }) in entries {
        if start != covered || !(start..=data_bytes).contains(&end) {
            return Err(WeightsError::Damaged);
        }
        covered = end;
        let bytes = data_start + start..data_start + end;
        tensors.insert(name, StoredTensor::new(dtype, View::row_major(shape), path.clone(), bytes));
    }
    if covered == data_bytes { Ok(tensors) } else { Err(WeightsError::Damaged) }
}
