//! Reads the tensors of an untrusted safetensors file.
//!
//! Such a file has the length of a JSON header, that header, and then the data of the tensors. The
//! crate `safetensors` needs the whole file in memory, although dlc may need only a part of it,
//! such as the image tower.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use dlc_protocol::json::{self, JsonKind};
use serde::Deserialize;
use serde_json::Value;

/// The limit that the format sets for its header.
const HEADER_BYTES_MAX: u64 = 100_000_000;

/// The tensors of a checkpoint, by their names in its files.
pub(crate) type Tensors = BTreeMap<String, StoredTensor>;

/// A tensor whose data is still in its file.
pub(crate) struct StoredTensor {
    /// The type of the values, such as `F32`.
    pub(crate) dtype: String,
    pub(crate) shape: Vec<u64>,
    pub(crate) path: PathBuf,
    /// The byte offset of the tensor's data in the file at `path`.
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

#[derive(Deserialize)]
struct HeaderEntry {
    dtype: String,
    shape: Vec<u64>,
    data_offsets: [u64; 2],
}

impl StoredTensor {
    pub(crate) fn open(&self) -> io::Result<impl Read + use<>> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(file.take(self.bytes))
    }
}

/// Reads the header of the file at `path`. Fails unless the tensors fill the rest of the file
/// without gaps and overlaps, as the format demands.
pub(super) fn list(path: &Path) -> io::Result<Tensors> {
    let mut file = &File::open(path)?;
    let mut length = [0; 8];
    file.read_exact(&mut length)?;
    // A Git LFS pointer file begins with this text.
    if length == *b"version " {
        return Err(io::Error::other("it is only a pointer, whose file `git lfs pull` downloads"));
    }
    let mut header = Vec::new();
    file.take(u64::from_le_bytes(length).min(HEADER_BYTES_MAX)).read_to_end(&mut header)?;
    let mut header: BTreeMap<String, Value> = json::parse(&header, JsonKind::Settings)?;
    header.remove("__metadata__");
    let mut entries = Vec::new();
    for (name, entry) in header {
        entries.push((name, HeaderEntry::deserialize(entry)?));
    }
    entries.sort_by_key(|(_, entry)| entry.data_offsets);

    let data_start = file.stream_position()?;
    let data_bytes = file.metadata()?.len().saturating_sub(data_start);
    let mut tensors = Tensors::new();
    let mut covered = 0;
    for (name, HeaderEntry { dtype, shape, data_offsets: [start, end] }) in entries {
        if start != covered || !(start..=data_bytes).contains(&end) {
            return Err(damaged());
        }
        covered = end;
        let offset = data_start + start;
        tensors.insert(
            name,
            StoredTensor { dtype, shape, path: path.into(), offset, bytes: end - start },
        );
    }
    if covered == data_bytes { Ok(tensors) } else { Err(damaged()) }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is truncated or damaged")
}
