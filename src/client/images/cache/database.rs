//! The SQLite file of the cache: two append-only tables of checksummed entries.
//!
//! - It has a rollback journal, because a write-ahead log needs shared memory, which NFS lacks.
//! - Entries lie in the order of their insertion. A repeated run thus reads them sequentially, and
//!   eviction removes a prefix.
//! - The index holds only eight bytes of each key, so that most of it fits into the page cache.
//! - A newer entry shadows an older one with the same key. Replacing a damaged entry therefore does
//!   not touch its page, which SQLite might refuse.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dlc_protocol::types::Digest;
use rusqlite::{
    Connection, ErrorCode, OpenFlags, OptionalExtension as _, Row, TransactionBehavior,
};

const FILE_NAME: &str = "cache.sqlite";
/// A page of 8 KiB holds five SigLIP embeddings, with little waste. Auto-vacuum returns the space
/// of evicted entries to the file system. A new file has nothing to lose, so it is not synced.
const SCHEMA: &str = "
    PRAGMA synchronous = OFF;
    PRAGMA page_size = 8192;
    PRAGMA auto_vacuum = FULL;
    BEGIN IMMEDIATE;
    CREATE TABLE IF NOT EXISTS files
        (id INTEGER PRIMARY KEY, prefix INTEGER, key BLOB, checksum INTEGER, value BLOB);
    CREATE TABLE IF NOT EXISTS results
        (id INTEGER PRIMARY KEY, prefix INTEGER, key BLOB, checksum INTEGER, value BLOB);
    CREATE INDEX IF NOT EXISTS files_by_prefix ON files (prefix);
    CREATE INDEX IF NOT EXISTS results_by_prefix ON results (prefix);
    PRAGMA user_version = 1;
    COMMIT;";
/// The page cache is 8 MiB.
const SETTINGS: &str = "PRAGMA synchronous = NORMAL; PRAGMA cache_size = -8192;";

/// Why the cache cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum CacheError {
    #[error("neither HOME nor XDG_CACHE_HOME is set: set one to a writable directory")]
    NoHome,
    #[error("cannot use {path} ({cause}): set XDG_CACHE_HOME to a writable directory of your own")]
    Io { path: PathBuf, cause: io::Error },
    #[error("{0} is locked by another process: end that process if it hangs")]
    Locked(PathBuf),
    #[error("{path} is corrupt ({cause}): delete it")]
    Corrupt { path: PathBuf, cause: Box<rusqlite::Error> },
    #[error(
        "cannot use {path} ({cause}): check its disk and your quota, or set XDG_CACHE_HOME to a \
         writable directory"
    )]
    Sqlite { path: PathBuf, cause: Box<rusqlite::Error> },
}

impl CacheError {
    fn new(path: &Path, cause: rusqlite::Error) -> CacheError {
        use ErrorCode::{DatabaseBusy, DatabaseCorrupt, NotADatabase, Unknown};
        let path = path.into();
        match cause.sqlite_error_code() {
            Some(DatabaseBusy) => CacheError::Locked(path),
            // The statements are fixed, so a generic error means that the schema is damaged.
            Some(DatabaseCorrupt | NotADatabase | Unknown) | None => {
                CacheError::Corrupt { path, cause: cause.into() }
            }
            Some(_) => CacheError::Sqlite { path, cause: cause.into() },
        }
    }
}

/// The small entries have a table of their own, so that reading them skips the large ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Table {
    /// The content digests of files.
    Files,
    /// The outputs of models.
    Results,
}

impl Table {
    const ALL: [Table; 2] = [Table::Files, Table::Results];

    fn name(self) -> &'static str {
        match self {
            Table::Files => "files",
            Table::Results => "results",
        }
    }
}

pub(super) struct Entry {
    pub(super) table: Table,
    pub(super) key: Digest,
    pub(super) value: Vec<u8>,
}

pub(super) enum Lookup {
    Found(Vec<u8>),
    Missing,
    Damaged,
}

pub(super) struct Database {
    connection: Connection,
    path: PathBuf,
}

impl Database {
    /// Returns the path of the database in `directory`.
    pub(super) fn path(directory: &Path) -> PathBuf {
        directory.join(FILE_NAME)
    }

    /// Opens or creates the database. If it is not writable, it is opened for reading.
    pub(super) fn open(directory: &Path, lock_timeout: Duration) -> Result<Database, CacheError> {
        dlc_util::dirs::create_private(directory)
            .map_err(|cause| CacheError::Io { path: directory.into(), cause })?;
        let path = Database::path(directory);
        // SQLite would make it readable for all. The journal inherits these permissions.
        match File::options().write(true).create_new(true).mode(0o600).open(&path) {
            Err(cause) if !path.exists() => return Err(CacheError::Io { path, cause }),
            _ => {}
        }
        let connection =
            connect(&path, lock_timeout).map_err(|cause| CacheError::new(&path, cause))?;
        Ok(Database { connection, path })
    }

    /// Sets how long a transaction waits for other processes.
    pub(super) fn set_lock_timeout(&self, timeout: Duration) -> Result<(), CacheError> {
        self.connection.busy_timeout(timeout).map_err(|cause| CacheError::new(&self.path, cause))
    }

    /// Looks up `keys` in one transaction.
    pub(super) fn get(&mut self, table: Table, keys: &[Digest]) -> Result<Vec<Lookup>, CacheError> {
        select(&mut self.connection, table, keys)
            .map_err(|cause| CacheError::new(&self.path, cause))
    }

    /// Appends `entries` in one transaction, and evicts the oldest ones beyond `bytes_max`.
    pub(super) fn append(&mut self, entries: &[&Entry], bytes_max: u64) -> Result<(), CacheError> {
        let mut append = || {
            let transaction =
                self.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            insert(&transaction, entries)?;
            evict(&transaction, bytes_max)?;
            transaction.commit()
        };
        append().map_err(|cause| CacheError::new(&self.path, cause))
    }
}

fn connect(path: &Path, lock_timeout: Duration) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags)?;
    connection.busy_timeout(lock_timeout)?;
    if number(&connection, "PRAGMA user_version")? == 0 {
        connection.execute_batch(SCHEMA)?;
    }
    connection.execute_batch(SETTINGS)?;
    Ok(connection)
}

fn number(connection: &Connection, query: &str) -> rusqlite::Result<i64> {
    connection.query_row(query, [], |row| row.get(0))
}

fn prefix(key: &Digest) -> i64 {
    i64::from_le_bytes(std::array::from_fn(|index| key.0[index]))
}

/// SQLite verifies the structure of its pages, but not their content.
fn checksum(value: &[u8]) -> i64 {
    crc32fast::hash(value).into()
}

fn select(
    connection: &mut Connection,
    table: Table,
    keys: &[Digest],
) -> rusqlite::Result<Vec<Lookup>> {
    let transaction = connection.transaction()?;
    let mut statement = transaction.prepare_cached(&format!(
        "SELECT key, checksum, value FROM {} WHERE prefix = ? ORDER BY id DESC",
        table.name()
    ))?;
    let lookup = |key: &Digest| {
        let row = statement.query_row([prefix(key)], |row| Ok(verified_value(row, key)));
        match row.optional() {
            Ok(Some(value)) => Ok(value.map_or(Lookup::Damaged, Lookup::Found)),
            Ok(None) => Ok(Lookup::Missing),
            // The entries on other pages are still readable.
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt) => {
                Ok(Lookup::Damaged)
            }
            Err(error) => Err(error),
        }
    };
    keys.iter().map(lookup).collect()
}

fn verified_value(row: &Row, key: &Digest) -> Option<Vec<u8>> {
    let stored_key = row.get_ref(0).ok()?.as_blob().ok()?;
    let stored_checksum = row.get_ref(1).ok()?.as_i64().ok()?;
    let value = row.get_ref(2).ok()?.as_blob().ok()?;
    (stored_key == key.0 && stored_checksum == checksum(value)).then(|| value.into())
}

fn insert(connection: &Connection, entries: &[&Entry]) -> rusqlite::Result<()> {
    for table in Table::ALL {
        let mut statement = connection.prepare_cached(&format!(
            "INSERT INTO {} (prefix, key, checksum, value) VALUES (?, ?, ?, ?)",
            table.name()
        ))?;
        for Entry { key, value, .. } in entries.iter().filter(|entry| entry.table == table) {
            statement.execute((prefix(key), &key.0[..], checksum(value), &value[..]))?;
        }
    }
    Ok(())
}

/// Removes the same share of the oldest entries from each table, until the rest fits.
fn evict(connection: &Connection, bytes_max: u64) -> rusqlite::Result<()> {
    loop {
        let pages =
            number(connection, "PRAGMA page_count")? - number(connection, "PRAGMA freelist_count")?;
        let bytes = pages * number(connection, "PRAGMA page_size")?;
        let excess = 1.0 - bytes_max as f64 / bytes as f64;
        if excess <= 0.0 {
            return Ok(());
        }
        let mut evicted = 0;
        for table in Table::ALL.map(Table::name) {
            let oldest = format!("(SELECT min(id) FROM {table})");
            let newest = format!("(SELECT max(id) FROM {table})");
            let last = format!("{oldest} + CAST(({newest} - {oldest}) * ? AS INTEGER)");
            let delete = format!("DELETE FROM {table} WHERE id <= {last}");
            evicted += connection.execute(&delete, [excess])?;
        }
        if evicted == 0 {
            return Ok(());
        }
    }
}
