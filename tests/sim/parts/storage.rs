//! A destination in memory, and a stand-in for Parquet.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use dlc_protocol::job::OutputSpec;
use dlc_protocol::listing::ByteRange;
use dlc_protocol::parts::DestinationFile;
use dlc_protocol::results::Row;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::types::BlobId;
use dlc_protocol::{decode, encode};
use dlc_sink::part::{DamagedPart, decode_part};
use dlc_sink::{
    Cause, Encoder, Environment, Listing, Storage, StorageError, StoredFile, TableLayout,
};

/// The fault to inject into the next change of the destination.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Mishap {
    #[default]
    None,
    Fails,
    /// The change takes effect, but its response is lost.
    FailsAfterwards,
}

type Files = BTreeMap<DestinationFile, Vec<u8>>;

#[derive(Default)]
pub struct MemoryStorage {
    pub files: RefCell<Files>,
    mishap: Cell<Mishap>,
    last_change: Cell<Option<String>>,
}

impl MemoryStorage {
    pub fn plan(&self, mishap: Mishap) {
        self.mishap.set(mishap);
    }

    /// Describes the last change since the previous call.
    pub fn take_change(&self) -> Option<String> {
        self.last_change.take()
    }

    /// Returns the rows of all parts, as a reader that knows nothing about indexes would.
    pub fn rows(&self) -> Vec<Row> {
        let files = self.files.borrow();
        let parts = files.iter().filter(|(file, _)| matches!(file, DestinationFile::Part(_)));
        parts.flat_map(|(_, content)| decode_rows(content)).collect()
    }

    /// Returns the rows of the parts whose names have this `epoch`.
    pub fn rows_of_epoch(&self, epoch: u32) -> Vec<Row> {
        let files = self.files.borrow();
        let parts = files
            .iter()
            .filter(|(file, _)| matches!(file, DestinationFile::Part(name) if name.epoch == epoch));
        parts.flat_map(|(_, content)| decode_rows(content)).collect()
    }

    pub fn has_staged_files(&self) -> bool {
        self.files.borrow().keys().any(|file| file.to_string().starts_with("_staged"))
    }

    pub fn removed_rows(&self) -> Vec<Row> {
        let files = self.files.borrow();
        let parts =
            files.iter().filter(|(file, _)| matches!(file, DestinationFile::Removed { .. }));
        parts.flat_map(|(_, content)| decode_rows(content)).collect()
    }

    fn change(
        &self,
        description: String,
        change: impl FnOnce(&mut Files) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let failure = || Err(StorageError::Failed("no space left".into()));
        let mishap = self.mishap.take();
        if mishap == Mishap::Fails {
            return failure();
        }
        change(&mut self.files.borrow_mut())?;
        self.last_change.set(Some(description));
        if mishap == Mishap::FailsAfterwards { failure() } else { Ok(()) }
    }
}

impl Storage for MemoryStorage {
    fn prepare(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn list(&self, prefix: &str) -> Result<Listing<'_>, StorageError> {
        let describe = |(file, content): (&DestinationFile, &Vec<u8>)| StoredFile {
            name: file.to_string(),
            bytes: Some(content.len() as u64),
        };
        let mut files = Vec::from_iter(self.files.borrow().iter().map(describe));
        files.retain(|file| file.name.starts_with(prefix));
        Ok(Box::new(files.into_iter().rev().map(Ok)))
    }

    fn read(&self, file: DestinationFile, range: ByteRange) -> Result<Vec<u8>, StorageError> {
        let files = self.files.borrow();
        let rest = &files.get(&file).ok_or(StorageError::Missing)?[range.offset as usize..];
        Ok(rest[..rest.len().min(range.length as usize)].into())
    }

    fn create(&self, file: DestinationFile, content: &[u8]) -> Result<(), StorageError> {
        self.change(format!("creates {file}"), |files| {
            if files.contains_key(&file) {
                return Err(StorageError::Exists);
            }
            files.insert(file, content.into());
            Ok(())
        })
    }

    fn rename(&self, from: DestinationFile, to: DestinationFile) -> Result<(), StorageError> {
        self.change(format!("renames {from} to {to}"), |files| {
            let content = files.remove(&from).ok_or(StorageError::Missing)?;
            files.insert(to, content);
            Ok(())
        })
    }

    fn delete(&self, file: DestinationFile) -> Result<(), StorageError> {
        self.change(format!("deletes {file}"), |files| {
            files.remove(&file);
            Ok(())
        })
    }
}

pub struct MemoryEnvironment<'a> {
    pub storage: &'a MemoryStorage,
    /// The files in SDFS that can be read now.
    pub stored: BTreeMap<BlobId, Arc<[u8]>>,
}

/// Decodes the rows of a simulated part file, which ends with the encoded rows and their size.
fn decode_rows(file: &[u8]) -> Vec<Row> {
    let (rest, size) = file.split_last_chunk().expect("a part");
    decode(&rest[rest.len() - usize::from_le_bytes(*size)..]).expect("a part")
}

impl Environment for MemoryEnvironment<'_> {
    fn storage(&self) -> &dyn Storage {
        self.storage
    }

    fn read_outer_manifests(&self) -> Vec<(String, Vec<u8>)> {
        Vec::new()
    }

    fn encoder(&self) -> &dyn Encoder {
        &PlainEncoder
    }

    fn read_stored(&mut self, file: &LocatedBlob) -> Option<Vec<u8>> {
        Some(self.stored.get(&file.blob.id)?.to_vec())
    }

    fn decode(&mut self, _: &OutputSpec, file: &[u8]) -> Result<Vec<Row>, Cause> {
        Ok(decode_rows(file))
    }
}

/// A simple encoder of rows, which stands in for Parquet.
pub struct PlainEncoder;

impl Encoder for PlainEncoder {
    fn embedding_length(&self, _: &OutputSpec, row: &Row) -> Option<u32> {
        row.outcome.row().ok().map(|values| values.0.len() as u32)
    }

    fn encode(&self, _: TableLayout, preamble: &[u8], rows: &[Row]) -> Result<Vec<u8>, Cause> {
        let rows = encode(&rows);
        Ok([b"PAR1", preamble, &rows, &rows.len().to_le_bytes()].concat())
    }
}

/// Reads a part as a client does.
pub fn read_part(file: Vec<u8>, output: &OutputSpec) -> Result<Vec<Row>, DamagedPart> {
    decode_part(file, output, |_, file| Ok(decode_rows(&file)))
}
