//! A destination in memory, and a stand-in for Parquet.

use std::collections::BTreeMap;
use std::sync::Arc;

use dlc_tables::part::{DamagedPart, decode_part};
use dlc_tables::{
    Cause, Encoder, Environment, Listing, Storage, StorageError, StoredFile, TableLayout, Task,
};
use dlc_types::job::OutputSpec;
use dlc_types::parts::{DestinationFile, PartName};
use dlc_types::row::Row;
use dlc_types::source::listing::ByteRange;
use dlc_types::{BlobId, Digest, LocatedBlob, Rng, decode, encode};
use parking_lot::{Mutex, RwLock};

/// The number of files that one request of a listing returns.
const PAGE_FILES: usize = 8;

/// The fault to inject into the next change of the destination.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Mishap {
    #[default]
    None,
    DiskFull,
    /// The change takes effect, but its response is lost.
    ResponseLost,
}

/// A fault that lasts until it is repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// No request is answered.
    Down,
    /// The disk has room for table leases, but not for parts.
    NearlyFull,
    CannotRename,
    MayNotDelete,
    /// Each new table lease is stored, but the response is lost.
    LosesLeaseResponses,
    /// The destination does not exist on this node.
    Unmounted,
    MayNotReadParts,
    /// The Parquet library cannot decode any part.
    CannotDecode,
    /// The next write of a staged file times out, and leaves half of the file.
    CutsNextWrite,
    /// The next write of a staged file conflicts with another write, which then fails.
    ConflictsOnce,
}

/// The accesses that a storage has been asked for, whether or not they have failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Costs {
    pub part_reads: usize,
    /// The number of files in the destination, added up over all listings. A directory must be read
    /// completely, whatever the prefix is.
    pub listed_files: usize,
    pub requests: usize,
    /// The number of batches. The accesses of a batch take as long as a single access.
    pub batches: usize,
    pub largest_batch: usize,
}

type Files = BTreeMap<DestinationFile, Vec<u8>>;

/// Makes a share of all requests fail.
struct Throttle {
    percent: u64,
    rng: Rng,
}

#[derive(Default)]
struct Journal {
    mishap: Mishap,
    defect: Option<Defect>,
    /// The result of [`Storage::identify_mount`].
    mount: u64,
    throttle: Option<Throttle>,
    /// The part whose reads fail with an I/O error.
    faulty_part: Option<PartName>,
    changes: Vec<String>,
    /// The digest of each part that has ever been written or deleted.
    digests: BTreeMap<DestinationFile, Digest>,
    /// A part whose name has had two different contents.
    changed_part: Option<DestinationFile>,
    costs: Costs,
}

impl Journal {
    /// Counts a request, and decides whether it fails before it has any effect.
    fn admit(&mut self) -> Result<(), StorageError> {
        self.costs.requests += 1;
        if self.defect == Some(Defect::Down) {
            return Err(StorageError::Unavailable("no route".into()));
        }
        let Some(Throttle { percent, rng }) = &mut self.throttle else { return Ok(()) };
        if rng.below(100) >= *percent {
            return Ok(());
        }
        // An overloaded storage also loses responses, unless it refuses everything.
        if *percent < 100 && rng.below(4) == 0 {
            self.mishap = Mishap::ResponseLost;
            return Ok(());
        }
        Err(StorageError::Throttled("SlowDown".into()))
    }

    fn record_content(&mut self, file: DestinationFile, content: Option<&Vec<u8>>) {
        let (DestinationFile::Part(_), Some(content)) = (file, content) else { return };
        let digest = Digest::of(content);
        if *self.digests.entry(file).or_insert(digest) != digest {
            self.changed_part = Some(file);
        }
    }
}

pub struct MemoryStorage {
    pub files: RwLock<Files>,
    concurrency: usize,
    journal: Arc<Mutex<Journal>>,
}

impl Default for MemoryStorage {
    fn default() -> MemoryStorage {
        MemoryStorage::new(1)
    }
}

impl MemoryStorage {
    /// Creates an empty destination that allows `concurrency` accesses at once.
    pub fn new(concurrency: usize) -> MemoryStorage {
        MemoryStorage { files: RwLock::default(), concurrency, journal: Arc::default() }
    }

    /// Returns a healthy storage with the same files.
    pub fn copy(&self) -> MemoryStorage {
        let files = RwLock::new(self.files.read().clone());
        MemoryStorage { files, ..MemoryStorage::new(self.concurrency) }
    }

    pub fn plan(&self, mishap: Mishap) {
        self.journal.lock().mishap = mishap;
    }

    pub fn set_defect(&self, defect: Option<Defect>) {
        self.journal.lock().defect = defect;
    }

    pub fn has_defect(&self, defect: Defect) -> bool {
        self.journal.lock().defect == Some(defect)
    }

    pub fn set_mount(&self, mount: u64) {
        self.journal.lock().mount = mount;
    }

    pub fn count_table_leases(&self) -> usize {
        let files = self.files.read();
        files.keys().filter(|file| matches!(file, DestinationFile::TableLease(_))).count()
    }

    /// Makes `percent` of all further requests fail, as `seed` chooses.
    pub fn throttle(&self, percent: u64, seed: u64) {
        self.journal.lock().throttle = Some(Throttle { percent, rng: Rng::new(seed) });
    }

    /// Makes all reads of this part fail with an I/O error, or of no part.
    pub fn set_faulty_part(&self, name: Option<PartName>) {
        self.journal.lock().faulty_part = name;
    }

    /// Describes the changes since the previous call.
    pub fn take_change(&self) -> Option<String> {
        let changes = std::mem::take(&mut self.journal.lock().changes);
        Some(changes.join(", and ")).filter(|text| !text.is_empty())
    }

    /// Returns the costs since the previous call.
    pub fn take_costs(&self) -> Costs {
        std::mem::take(&mut self.journal.lock().costs)
    }

    /// Returns a part whose name has had two different contents, if there is any.
    pub fn changed_part(&self) -> Option<DestinationFile> {
        self.journal.lock().changed_part
    }

    /// Returns the names of all files that readers take for parts, oldest first.
    pub fn part_names(&self) -> Vec<PartName> {
        let mut names = Vec::new();
        for file in self.files.read().keys() {
            if let DestinationFile::Part(name) = file {
                names.push(*name);
            }
        }
        names
    }

    fn rows_of(&self, names: impl IntoIterator<Item = PartName>) -> Vec<Row> {
        let files = self.files.read();
        names
            .into_iter()
            .flat_map(|name| decode_rows(&files[&DestinationFile::Part(name)]))
            .collect()
    }

    /// Returns the rows of all parts, as a reader that knows nothing about indexes would.
    pub fn rows(&self) -> Vec<Row> {
        self.rows_of(self.part_names())
    }

    /// Returns the rows that the table keeps if all files are deleted that a deposed writer may
    /// still delete: the lower versions of its parts.
    pub fn lasting_rows(&self) -> Vec<Row> {
        let by_part = self.part_names().into_iter().map(|name| (name.original(), name));
        let mut highest = BTreeMap::new();
        highest.extend(by_part);
        self.rows_of(highest.into_values())
    }

    /// Returns the rows of the parts whose names have this `epoch`, and which were never rewritten.
    pub fn rows_of_epoch(&self, epoch: u32) -> Vec<Row> {
        let names = self.part_names().into_iter();
        self.rows_of(names.filter(|name| name.epoch == epoch && name.version.is_none()))
    }

    pub fn has_staged_files(&self) -> bool {
        self.files.read().keys().any(|file| file.to_string().starts_with("_staged"))
    }

    /// Applies a `change` whose only lasting effect is on the file `target`.
    fn change(
        &self,
        description: String,
        target: DestinationFile,
        change: impl FnOnce(&mut Files) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut journal = self.journal.lock();
        journal.admit()?;
        let mishap = std::mem::take(&mut journal.mishap);
        if mishap == Mishap::DiskFull {
            return Err(StorageError::Full("no space left".into()));
        }
        let mut files = self.files.write();
        journal.record_content(target, files.get(&target));
        change(&mut files)?;
        journal.record_content(target, files.get(&target));
        journal.changes.push(description);
        if mishap == Mishap::ResponseLost {
            return Err(StorageError::Unavailable("timed out".into()));
        }
        Ok(())
    }
}

impl Storage for MemoryStorage {
    fn prepare(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn list(&self, prefix: &str) -> Result<Listing, StorageError> {
        if self.has_defect(Defect::Unmounted) {
            return Err(StorageError::Missing);
        }
        let describe = |(file, content): (&DestinationFile, &Vec<u8>)| StoredFile {
            name: file.to_string(),
            bytes: Some(content.len() as u64),
            change_time: Default::default(),
        };
        let mut files = Vec::from_iter(self.files.read().iter().map(describe));
        let journal = self.journal.clone();
        journal.lock().admit()?;
        journal.lock().costs.listed_files += files.len();
        files.retain(|file| file.name.starts_with(prefix));
        Ok(Box::new(std::iter::from_fn(move || {
            let is_page_end = !files.is_empty() && files.len() % PAGE_FILES == 0;
            if is_page_end && let Err(error) = journal.lock().admit() {
                return Some(Err(error));
            }
            files.pop().map(Ok)
        })))
    }

    fn read(&self, file: DestinationFile, range: ByteRange) -> Result<Vec<u8>, StorageError> {
        let mut journal = self.journal.lock();
        journal.costs.part_reads += usize::from(matches!(file, DestinationFile::Part(_)));
        if journal.faulty_part.map(DestinationFile::Part) == Some(file) {
            return Err(StorageError::Faulty("Input/output error".into()));
        }
        if journal.defect == Some(Defect::MayNotReadParts)
            && matches!(file, DestinationFile::Part(_))
        {
            return Err(StorageError::Denied("reading is forbidden".into()));
        }
        journal.admit()?;
        let files = self.files.read();
        let content = files.get(&file).ok_or(StorageError::Missing)?;
        let rest = content.get(range.offset as usize..).unwrap_or_default();
        Ok(rest[..rest.len().min(range.length as usize)].into())
    }

    fn create(&self, file: DestinationFile, content: &[u8]) -> Result<(), StorageError> {
        if self.has_defect(Defect::NearlyFull) && content.starts_with(b"PAR1") {
            return Err(StorageError::Full("no space left".into()));
        }
        if self.has_defect(Defect::LosesLeaseResponses)
            && matches!(file, DestinationFile::TableLease(_))
        {
            self.plan(Mishap::ResponseLost);
        }
        let is_staged = matches!(file, DestinationFile::Staged { .. });
        if is_staged && self.has_defect(Defect::CutsNextWrite) {
            self.set_defect(None);
            self.files.write().insert(file, content[..content.len() / 2].into());
            return Err(StorageError::Unavailable("timed out".into()));
        }
        if is_staged && self.has_defect(Defect::ConflictsOnce) {
            self.set_defect(None);
            return Err(StorageError::Exists);
        }
        self.change(format!("creates {file}"), file, |files| {
            if files.contains_key(&file) {
                return Err(StorageError::Exists);
            }
            files.insert(file, content.into());
            Ok(())
        })
    }

    fn rename(&self, from: DestinationFile, to: DestinationFile) -> Result<(), StorageError> {
        if self.has_defect(Defect::CannotRename) {
            return Err(StorageError::Unusable("renaming is not implemented".into()));
        }
        self.change(format!("renames {from} to {to}"), to, |files| {
            let content = files.remove(&from).ok_or(StorageError::Missing)?;
            files.insert(to, content);
            Ok(())
        })
    }

    fn delete(&self, file: DestinationFile) -> Result<(), StorageError> {
        if self.has_defect(Defect::MayNotDelete) {
            return Err(StorageError::Denied("deleting is forbidden".into()));
        }
        self.change(format!("deletes {file}"), file, |files| {
            files.remove(&file);
            Ok(())
        })
    }

    fn identify_mount(&self) -> Option<u64> {
        Some(self.journal.lock().mount)
    }

    fn concurrency(&self) -> usize {
        self.concurrency
    }
}

pub struct MemoryEnvironment<'a> {
    pub storage: &'a MemoryStorage,
    /// The files in SDFS that can be read now.
    pub stored: BTreeMap<BlobId, Arc<[u8]>>,
}

/// Decodes the rows of a simulated part file, whose footer is the encoded rows.
fn decode_rows(file: &[u8]) -> Vec<Row> {
    let (rest, size) =
        file.strip_suffix(b"PAR1").and_then(<[u8]>::split_last_chunk).expect("a part");
    decode(&rest[rest.len() - u32::from_le_bytes(*size) as usize..]).expect("a part")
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

    fn read_stored(&self, file: &LocatedBlob) -> Option<Vec<u8>> {
        Some(self.stored.get(&file.blob.id)?.to_vec())
    }

    fn decode(&self, _: &OutputSpec, file: &[u8]) -> Result<Vec<Row>, Cause> {
        if self.storage.has_defect(Defect::CannotDecode) {
            return Err("the encoding is unknown".into());
        }
        Ok(decode_rows(file))
    }

    /// Runs the tasks in reverse, to show that the writer does not rely on their order.
    fn run_concurrently(&self, tasks: Vec<Task<'_>>) {
        let mut journal = self.storage.journal.lock();
        journal.costs.batches += usize::from(!tasks.is_empty());
        journal.costs.largest_batch = journal.costs.largest_batch.max(tasks.len());
        drop(journal);
        for task in tasks.into_iter().rev() {
            task();
        }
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
        Ok([b"PAR1", preamble, &rows, &(rows.len() as u32).to_le_bytes(), b"PAR1"].concat())
    }
}

/// Reads a part as a client does.
pub fn read_part(file: Vec<u8>, output: &OutputSpec) -> Result<Vec<Row>, DamagedPart> {
    decode_part(file, output, |_, file| Ok(decode_rows(&file)))
}
