//! The [`Storage`] of a job's output table, its *destination*, below a prefix in a bucket. S3 has
//! no rename, so a file is copied on the server and then deleted. Like a rename, the copy fails if
//! its source is gone.

use std::io::Read as _;
use std::sync::Arc;

use dlc_protocol::listing::ByteRange;
use dlc_protocol::parts::DestinationFile;
use dlc_sink::{Listing, Rename, Storage, StorageError, StoredFile};

use super::Prefix;
use crate::s3::{Client, Download, ListedObject, Pagination, S3Error};

/// How many Parquet files of the table are renamed at once. If the copy of a full-size file takes a
/// second, this allows 1.3 GB/s.
const CONCURRENCY: usize = 32;

pub(crate) struct BucketDestination(Prefix);

impl BucketDestination {
    pub(crate) fn new(client: Arc<Client>, address: &str) -> BucketDestination {
        BucketDestination(Prefix::new(client, address))
    }

    fn key(&self, file: DestinationFile) -> String {
        self.0.key(&file.to_string())
    }

    /// Converts a listed object to a file of the output table. Returns `None` for the empty object
    /// that stands for the prefix itself.
    fn describe(&self, object: ListedObject) -> Option<StoredFile> {
        let name = object.key.strip_prefix(&self.0.key("")).filter(|name| !name.is_empty())?;
        Some(StoredFile { name: name.into(), bytes: Some(object.bytes) })
    }
}

impl Storage for BucketDestination {
    fn prepare(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn list(&self, prefix: &str) -> Result<Listing<'_>, StorageError> {
        let prefix = prefix.to_string();
        let mut pagination = Pagination::new(None);
        let next_page = move || {
            Some(match pagination.next_page(|from, count| self.0.page(&prefix, from, count))? {
                Ok(objects) => {
                    objects.into_iter().filter_map(|object| self.describe(object)).map(Ok).collect()
                }
                Err(cause) => vec![Err(of_s3(cause))],
            })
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
        self.0.client.create(self.0.bucket(), &self.key(file), content).map_err(of_s3)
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

    fn concurrency(&self) -> usize {
        CONCURRENCY
    }

    fn read_all(
        &self,
        ranges: &[(DestinationFile, ByteRange)],
    ) -> Vec<Result<Vec<u8>, StorageError>> {
        in_parallel(ranges, |(file, range)| self.read(*file, *range))
    }

    fn rename_all(&self, renames: &[Rename]) -> Result<(), StorageError> {
        in_parallel(renames, |rename| self.rename(rename.from, rename.to)).into_iter().collect()
    }
}

/// Calls `access` for each of `items` on a thread of its own, and returns the results in order.
fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    access: impl Fn(&T) -> Result<R, StorageError> + Sync,
) -> Vec<Result<R, StorageError>> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for item in items {
            threads.push(std::thread::Builder::new().spawn_scoped(scope, || access(item)));
        }
        let results = threads.into_iter().map(|thread| match thread {
            Ok(thread) => thread.join().expect("an access to a bucket does not panic"),
            Err(cause) => Err(StorageError::Failed(cause.into())),
        });
        results.collect()
    })
}

fn of_s3(error: S3Error) -> StorageError {
    match error {
        // A conditional write has found the object (412), or has raced with another write (409).
        S3Error::Status { status: 409 | 412, .. } => StorageError::Exists,
        _ if error.code() == Some("NoSuchKey") => StorageError::Missing,
        _ if error.is_transient() || error.is_full() => StorageError::Failed(error.into()),
        _ => StorageError::Denied(error.into()),
    }
}
