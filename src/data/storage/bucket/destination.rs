//! The [`Storage`] of a destination below a prefix in a bucket. S3 has no rename, so a file is
//! copied on the server and then deleted. Like a rename, the copy fails if its source is gone.

use std::io::Read as _;
use std::sync::Arc;

use dlc_tables::{Listing, Storage, StorageError, StoredFile};
use dlc_types::parts::DestinationFile;
use dlc_types::source::listing::{ByteRange, ChangeTime};

use super::Prefix;
use crate::s3::{Client, Download, ListedObject, Pagination, S3Error};

/// How many requests a writer may have in progress. At a latency of 30 ms, this stays below the
/// 5,500 reads per second that S3 allows for one prefix.
const CONCURRENCY: usize = 128;
const IGNORES_CONDITION: &str = "the store ignores If-None-Match, so two jobs could write the table \
     at once: update the store, or write to a directory and copy it";

#[derive(Clone)]
pub(crate) struct BucketDestination(Prefix);

impl BucketDestination {
    pub(crate) fn new(client: Arc<Client>, address: &str) -> BucketDestination {
        BucketDestination(Prefix::new(client, address))
    }

    fn key(&self, file: DestinationFile) -> String {
        self.0.key(&file.to_string())
    }

    /// Converts a listed object to a file of the table. Returns `None` for the empty object that
    /// stands for the prefix itself.
    fn describe(&self, object: ListedObject) -> Option<StoredFile> {
        let name = object.key.strip_prefix(&self.0.key("")).filter(|name| !name.is_empty())?;
        let change_time = ChangeTime::default();
        Some(StoredFile { name: name.into(), bytes: Some(object.bytes), change_time })
    }
}

impl Storage for BucketDestination {
    fn prepare(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn list(&self, prefix: &str) -> Result<Listing, StorageError> {
        let destination = self.clone();
        let prefix = prefix.to_string();
        let mut pagination = Pagination::new(None);
        let next_page = move || {
            let request = |from: &_, count| destination.0.page(&prefix, from, count);
            let objects = match pagination.next_page(request)? {
                Ok(objects) => objects.into_iter(),
                Err(cause) => {
                    pagination.repeat_failed_request();
                    return Some(vec![Err(of_s3(cause))]);
                }
            };
            Some(objects.filter_map(|object| destination.describe(object)).map(Ok).collect())
        };
        Ok(Box::new(std::iter::from_fn(next_page).flatten()))
    }

    fn read(&self, file: DestinationFile, range: ByteRange) -> Result<Vec<u8>, StorageError> {
        let read = |download: &mut Download| {
            let mut content = Vec::new();
            // Only a read past the end returns the connection to the pool.
            download.take(range.length + 1).read_to_end(&mut content)?;
            content.truncate(range.length as usize);
            Ok(content)
        };
        match self.0.client.get(self.0.bucket(), &self.key(file), Some(range), read) {
            // The range begins beyond the end, where a local file would return no bytes too.
            Err(error) if error.code() == Some("InvalidRange") => Ok(Vec::new()),
            result => result.map_err(of_s3),
        }
    }

    fn create(&self, file: DestinationFile, content: &[u8]) -> Result<(), StorageError> {
        let put = || self.0.client.create(self.0.bucket(), &self.key(file), content);
        put().map_err(of_s3)?;
        // Some stores ignore the condition without an error, and would give a table two writers.
        if matches!(file, DestinationFile::TableLease(_)) && put().is_ok() {
            self.delete(file)?;
            return Err(StorageError::Unusable(IGNORES_CONDITION.into()));
        }
        Ok(())
    }

    fn rename(&self, from: DestinationFile, to: DestinationFile) -> Result<(), StorageError> {
        self.0.client.copy(self.0.bucket(), &self.key(from), &self.key(to)).map_err(of_s3)?;
        self.delete(from)
    }

    fn delete(&self, file: DestinationFile) -> Result<(), StorageError> {
        match self.0.client.delete(self.0.bucket(), &self.key(file)).map_err(of_s3) {
            Err(StorageError::Missing) => Ok(()),
            result => result,
        }
    }

    fn identify_mount(&self) -> Option<u64> {
        // A node's store does not change while the node runs.
        Some(0)
    }

    fn concurrency(&self) -> usize {
        CONCURRENCY
    }
}

fn of_s3(error: S3Error) -> StorageError {
    match error {
        // A conditional write has found the object (412), or has raced with another write (409).
        S3Error::Status { status: 409 | 412, .. } => StorageError::Exists,
        _ if error.code() == Some("NoSuchKey") => StorageError::Missing,
        _ if error.is_permanent() => StorageError::Unusable(error.into()),
        _ if error.is_full() => StorageError::Full(error.into()),
        S3Error::Status { status: 429 | 503, .. } => StorageError::Throttled(error.into()),
        _ if error.is_transient() => StorageError::Unavailable(error.into()),
        _ => StorageError::Denied(error.into()),
    }
}
