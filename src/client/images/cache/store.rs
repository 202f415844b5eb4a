//! Makes the database infallible: buffers writes, bypasses it while it fails, and replaces it if it
//! is corrupt.

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use dlc_protocol::types::Digest;
use dlc_util::progress;

use super::database::{CacheError, Database, Entry, Lookup, Table};

/// Interval between commits. A killed process loses the results of this long.
const COMMIT_PERIOD: Duration = Duration::from_secs(1);
/// The most entries in one transaction, which keeps other processes waiting.
pub(super) const TRANSACTION_ENTRIES_MAX: usize = 4096;
/// How long to wait for another process's lock. It must be well below a job's lease.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The same after a failure, so that a stopped process delays a run only once.
const RETRY_LOCK_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the database is bypassed after a failure.
const RETRY_PERIOD: Duration = Duration::from_secs(10);
/// The limit of the write buffer, beyond which its oldest entries are dropped.
const BUFFER_BYTES_MAX: usize = 192 << 20;
/// The approximate memory of a buffered entry, apart from its value.
const ENTRY_OVERHEAD_BYTES: usize = 200;

/// The entries that are not in the database yet.
#[derive(Default)]
struct WriteBuffer {
    entries: HashMap<Digest, Entry>,
    /// The keys, oldest first.
    order: VecDeque<Digest>,
    bytes: usize,
}

impl WriteBuffer {
    fn push(&mut self, entry: Entry) {
        if self.entries.contains_key(&entry.key) {
            return;
        }
        self.bytes += entry.value.len() + ENTRY_OVERHEAD_BYTES;
        self.order.push_back(entry.key);
        self.entries.insert(entry.key, entry);
        while self.bytes > BUFFER_BYTES_MAX {
            self.remove_oldest(1);
        }
    }

    fn oldest(&self, count: usize) -> Vec<&Entry> {
        self.order.iter().take(count).map(|key| &self.entries[key]).collect()
    }

    fn remove_oldest(&mut self, count: usize) {
        for entry in self.order.drain(..count).filter_map(|key| self.entries.remove(&key)) {
            self.bytes -= entry.value.len() + ENTRY_OVERHEAD_BYTES;
        }
    }
}

/// The database, opened on demand.
struct LazyDatabase {
    /// `None` if the user has no home.
    directory: Option<PathBuf>,
    open: Option<Database>,
    /// Whether an operation has failed since the last commit.
    is_failing: bool,
}

impl LazyDatabase {
    /// Runs a transaction. Returns `None` if it fails, and tells the user about the first failure.
    fn run<T>(&mut self, action: impl Fn(&mut Database) -> Result<T, CacheError>) -> Option<T> {
        let result = match self.attempt(&action) {
            Err(CacheError::Corrupt { path, cause }) if std::fs::remove_file(&path).is_ok() => {
                let path = path.display();
                progress::notice(&format!("replacing the corrupt cache {path} ({cause})"));
                self.attempt(&action)
            }
            result => result,
        };
        if let Err(error) = &result
            && !std::mem::replace(&mut self.is_failing, true)
        {
            progress::notice(&format!("results are not cached: {error}"));
        }
        result.ok()
    }

    /// A failure closes the database, because another process may have replaced the file.
    fn attempt<T>(
        &mut self,
        action: impl Fn(&mut Database) -> Result<T, CacheError>,
    ) -> Result<T, CacheError> {
        let directory = self.directory.as_ref().ok_or(CacheError::NoHome)?;
        let _watch = progress::watch(&Database::path(directory));
        let lock_timeout = if self.is_failing { RETRY_LOCK_TIMEOUT } else { LOCK_TIMEOUT };
        let mut database = match self.open.take() {
            Some(database) => database,
            None => Database::open(directory, lock_timeout)?,
        };
        database.set_lock_timeout(lock_timeout)?;
        let value = action(&mut database)?;
        self.open = Some(database);
        Ok(value)
    }
}

pub(super) struct Store {
    database: LazyDatabase,
    bytes_max: u64,
    buffer: WriteBuffer,
    /// Until then, lookups use only the buffer. Failed writes do not delay it: a database that is
    /// read-only or over quota is still useful.
    next_read: Instant,
    next_commit: Instant,
    has_reported_damage: bool,
}

impl Store {
    pub(super) fn new(directory: Option<PathBuf>, bytes_max: u64) -> Store {
        let now = Instant::now();
        Store {
            database: LazyDatabase { directory, open: None, is_failing: false },
            bytes_max,
            buffer: WriteBuffer::default(),
            next_read: now,
            next_commit: now + COMMIT_PERIOD,
            has_reported_damage: false,
        }
    }

    /// Returns the value of each key, if it has an intact one.
    pub(super) fn get(&mut self, table: Table, keys: &[Digest]) -> Vec<Option<Vec<u8>>> {
        let mut stored = self.read(table, keys).into_iter();
        let value = |key| match stored.next() {
            Some(Lookup::Found(value)) => Some(value),
            _ => self.buffer.entries.get(key).map(|entry| entry.value.clone()),
        };
        keys.iter().map(value).collect()
    }

    /// Returns nothing if the database is bypassed.
    fn read(&mut self, table: Table, keys: &[Digest]) -> Vec<Lookup> {
        if Instant::now() < self.next_read {
            return Vec::new();
        }
        let Some(found) = self.database.run(|database| database.get(table, keys)) else {
            self.next_read = Instant::now() + RETRY_PERIOD;
            return Vec::new();
        };
        if found.iter().any(|lookup| matches!(lookup, Lookup::Damaged))
            && !std::mem::replace(&mut self.has_reported_damage, true)
        {
            progress::notice("the cache has damaged entries: they are computed again");
        }
        found
    }

    pub(super) fn insert(&mut self, entry: Entry) {
        self.buffer.push(entry);
    }

    pub(super) fn commit_if_due(&mut self) {
        if Instant::now() >= self.next_commit {
            self.commit();
        }
    }

    pub(super) fn commit(&mut self) {
        while !self.buffer.order.is_empty() {
            let entries = self.buffer.oldest(TRANSACTION_ENTRIES_MAX);
            if self.database.run(|database| database.append(&entries, self.bytes_max)).is_none() {
                self.next_commit = Instant::now() + RETRY_PERIOD;
                return;
            }
            self.database.is_failing = false;
            self.buffer.remove_oldest(entries.len());
        }
        self.next_commit = Instant::now() + COMMIT_PERIOD;
    }
}
