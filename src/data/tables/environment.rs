//! The I/O interfaces that a writer needs from its driver, which is the daemon or the simulator.

use dlc_types::LocatedBlob;
use dlc_types::job::OutputSpec;
use dlc_types::model::{ModelKey, ModelRecord};
use dlc_types::parts::DestinationFile;
use dlc_types::row::Row;
use dlc_types::source::listing::{ByteRange, ChangeTime};

/// An error from the I/O layer (the daemon or the simulator), which is only ever displayed.
pub type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why an access to a destination has failed.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The file that [`Storage::create`] should write exists already.
    #[error("the file exists already")]
    Exists,
    /// The file, or the whole destination, is not there.
    #[error("it is missing, or a file in it was deleted")]
    Missing,
    /// The access will fail until someone changes the permissions or the configuration.
    #[error(transparent)]
    Denied(Cause),
    /// The access can never succeed: the storage lacks the operation, is read-only or is gone, or
    /// the path cannot be a directory.
    #[error(transparent)]
    Unusable(Cause),
    /// The disk is full, or a quota is reached.
    #[error(transparent)]
    Full(Cause),
    /// The storage asks for fewer requests.
    #[error(transparent)]
    Throttled(Cause),
    /// The storage has not answered, or has had an internal error. The access may still have taken
    /// effect.
    #[error(transparent)]
    Unavailable(Cause),
    /// A disk has reported an I/O error, which may concern only this file, or may pass.
    #[error(transparent)]
    Faulty(Cause),
}

impl StorageError {
    /// Returns whether the same access may succeed later, although nobody has repaired anything.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            StorageError::Throttled(_) | StorageError::Unavailable(_) | StorageError::Faulty(_)
        )
    }
}

/// An entry of a destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredFile {
    /// The entry's path below the destination.
    pub name: String,
    /// The size in bytes, or `None` if the entry is not a regular file.
    pub bytes: Option<u64>,
    /// When the file has last changed.
    pub change_time: ChangeTime,
}

/// The entries of a destination, in any order. A listing goes on after any error but
/// [`StorageError::Unusable`], and may then repeat entries.
pub type Listing = Box<dyn Iterator<Item = Result<StoredFile, StorageError>> + Send>;

/// Work that [`Environment::run_concurrently`] may give to another thread.
pub type Task<'a> = Box<dyn FnOnce() + Send + 'a>;

/// Access to a destination. All methods may block, and fail with a [`StorageError`]. Only files
/// that a [`DestinationFile`] can name can be changed.
pub trait Storage: Sync {
    /// Creates the destination if it does not exist.
    fn prepare(&self) -> Result<(), StorageError>;

    /// Lists the entries whose names begin with `prefix`.
    fn list(&self, prefix: &str) -> Result<Listing, StorageError>;

    /// Reads as much of `range` as the file has. The range must begin within it, or at 0.
    fn read(&self, file: DestinationFile, range: ByteRange) -> Result<Vec<u8>, StorageError>;

    /// Durably writes a new file, and fails if it exists. Others may see it before it is complete.
    fn create(&self, file: DestinationFile, content: &[u8]) -> Result<(), StorageError>;

    /// Durably and atomically replaces `to` with `from`. Fails if `from` is missing.
    fn rename(&self, from: DestinationFile, to: DestinationFile) -> Result<(), StorageError>;

    /// Durably deletes a file, if it exists.
    fn delete(&self, file: DestinationFile) -> Result<(), StorageError>;

    /// Returns a number that stays the same if the destination is deleted, but changes if its mount
    /// is lost. Returns `None` if the storage cannot tell now.
    fn identify_mount(&self) -> Option<u64>;

    /// Returns how many accesses may be in progress at once while the storage is healthy.
    fn concurrency(&self) -> usize;
}

/// The parameters that determine the Parquet schema and metadata of a part.
#[derive(Clone, Copy)]
pub struct TableLayout<'a> {
    /// The model of the job that writes the file.
    pub model: &'a ModelKey,
    /// The model that has computed the rows, if it is known. It may be the model of an earlier run.
    pub model_record: Option<&'a ModelRecord>,
    /// The columns of the rows.
    pub output: &'a OutputSpec,
    /// The length of the table's embeddings, if all have the same length.
    pub embedding_length: Option<u32>,
}

/// Makes the Parquet files of parts, because this crate cannot interpret the values of rows.
pub trait Encoder {
    /// Returns the length of the embedding in `row`, if it has one.
    fn embedding_length(&self, output: &OutputSpec, row: &Row) -> Option<u32>;

    /// Encodes `rows` as a Parquet file. `preamble` holds dlc's own header and index, and goes
    /// right after the four magic bytes that begin the file.
    ///
    /// # Errors
    /// A row does not fit the layout, or the job was cancelled and its rows take too long.
    fn encode(&self, layout: TableLayout, preamble: &[u8], rows: &[Row]) -> Result<Vec<u8>, Cause>;
}

/// The storage, the SDFS access, the Parquet codec and the threads that a writer uses. All methods
/// may block.
pub trait Environment: Sync {
    /// Returns the encoder for the parts that the writer makes itself.
    fn encoder(&self) -> &dyn Encoder;

    /// Returns the job's destination.
    fn storage(&self) -> &dyn Storage;

    /// Returns the path and the `_manifest.json` of each ancestor of the destination that has a
    /// readable manifest.
    fn read_outer_manifests(&self) -> Vec<(String, Vec<u8>)>;

    /// Reads a file from SDFS. Returns `None` if no replica can be read.
    fn read_stored(&self, file: &LocatedBlob) -> Option<Vec<u8>>;

    /// Decodes the result of [`Encoder::encode`], which may have been tampered with. Only the
    /// fields `file`, `kept` and `outcome` of the returned rows need to be set.
    ///
    /// # Errors
    /// The file is damaged, or has other columns.
    fn decode(&self, output: &OutputSpec, file: &[u8]) -> Result<Vec<Row>, Cause>;

    /// Names this process, if its jobs end with it. A lease of that process need not expire.
    fn own_process(&self) -> Option<String> {
        None
    }

    /// Returns whether the process that [`Environment::own_process`] has named has certainly ended.
    fn has_ended(&self, _process: &str) -> bool {
        false
    }

    /// Runs all `tasks`, in any order or at the same time, and returns when all have ended.
    fn run_concurrently(&self, tasks: Vec<Task<'_>>);
}
