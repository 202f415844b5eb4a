//! The [`Store`] of a prefix in an S3 bucket.
//!
//! A read fails if the object's stamp, its size and a hash of its ETag, has changed since the
//! object was listed.

mod destination;
mod ranges;
mod stamps;

use std::ffi::OsStr;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use dlc_types::Digest;
use dlc_types::source::address::S3_SCHEME;
use dlc_types::source::listing::{ChangeTime, FilePart, FileStamp, RelativePath};

pub(crate) use self::destination::BucketDestination;
use crate::error::{FileError, RootError, SourceError};
use crate::glob::{Glob, is_ignored};
use crate::names::has_data_extension;
use crate::s3::{Client, Download, ListFrom, ListedObject, ObjectPage, Pagination, S3Error};
use crate::store::{Entries, Entry, EntryKind, PEEKED_NAMES, Skip, Stamps, Store};

/// The objects whose keys begin with `PREFIX/`, or all of a bucket.
#[derive(Clone)]
pub(crate) struct Prefix {
    client: Arc<Client>,
    /// `s3://BUCKET` or `s3://BUCKET/PREFIX`.
    address: String,
}

/// Returns the size and the hashed ETag by which a change of the object is detected. Stores differ
/// in whether they quote an ETag.
pub(crate) fn stamp(bytes: u64, etag: &str) -> FileStamp {
    let digest = Digest::of(etag.trim_start_matches("W/").trim_matches('"').as_bytes());
    FileStamp { bytes, revision: i64::from_le_bytes(std::array::from_fn(|index| digest.0[index])) }
}

impl Prefix {
    pub(crate) fn new(client: Arc<Client>, address: &str) -> Prefix {
        Prefix { client, address: address.into() }
    }

    fn bucket(&self) -> &str {
        self.address[S3_SCHEME.len()..].split('/').next().unwrap_or_default()
    }

    /// Returns the key of `path`. The empty path gives the common prefix of all keys.
    fn key(&self, path: &str) -> String {
        match self.address[S3_SCHEME.len()..].split_once('/') {
            Some((_, prefix)) => format!("{prefix}/{path}"),
            None => path.into(),
        }
    }

    /// Returns the error for a failed request about `path`, which is empty for the whole prefix.
    fn error(&self, path: &str, cause: S3Error) -> RootError {
        let separator = if path.is_empty() { "" } else { "/" };
        RootError::Bucket {
            address: format!("{}{separator}{path}", self.address),
            cause: cause.into(),
        }
    }

    /// Lists up to `count` objects whose paths begin with `start`.
    fn page(&self, start: &str, from: &ListFrom, count: usize) -> Result<ObjectPage, S3Error> {
        self.client.list(self.bucket(), &self.key(start), from, count)
    }

    /// Reads `part` with one request.
    /// The ETag of the response is compared, because some stores ignore `If-Match`.
    fn download(&self, part: &FilePart) -> Result<Vec<u8>, SourceError> {
        let path = plain(&part.path)?;
        let listed = part.stamp;
        let length = part.span().length;
        let range = (length < listed.bytes).then_some(part.span());
        if range.is_some() && length == 0 {
            // HTTP cannot ask for an empty range.
            return Ok(Vec::new());
        }
        let read = |download: &mut Download| {
            if !listed.matches(stamp(listed.bytes, &download.etag)) {
                return Ok(Err(FileError::Changed));
            }
            let mut bytes = Vec::new();
            bytes.try_reserve_exact(length as usize).map_err(io::Error::other)?;
            // Only a read past the end returns the connection to the pool.
            download.take(length + 1).read_to_end(&mut bytes)?;
            if (bytes.len() as u64) < length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            bytes.truncate(length as usize);
            Ok(Ok(bytes))
        };
        match self.client.get(self.bucket(), &self.key(path), range, read) {
            Ok(bytes) => Ok(bytes?),
            Err(error) => Err(describe_failed_download(error).into()),
        }
    }

    /// Converts a listed object to an entry. Returns `None` for an empty object that stands for a
    /// directory.
    fn entry(&self, object: ListedObject, glob: Option<&Glob>) -> Option<Entry> {
        let ListedObject { key, bytes, etag } = object;
        let path = key.strip_prefix(&self.key(""))?;
        if path.is_empty() || (path.ends_with('/') && bytes == 0) {
            return None;
        }
        let is_hidden = |name: &str| !is_dots(name) && is_ignored(OsStr::new(name), glob);
        let kind = if path.split('/').any(is_hidden) {
            EntryKind::Skipped(Skip::Hidden)
        } else if path.ends_with('/') {
            EntryKind::Skipped(Skip::Unusable(FileError::NotRegular))
        } else if !path.split('/').any(is_dots) {
            EntryKind::File(stamp(bytes, &etag), ChangeTime::default())
        } else if has_data_extension(Path::new(path)) {
            // A key with a `.` or `..` component cannot be fetched. An extension such as `.json`
            // shows that the object is not an image, so it can be skipped.
            EntryKind::Skipped(Skip::Unusable(FileError::DotsInKey))
        } else {
            // Any other such object may be an image, so it gets an error row.
            EntryKind::Failed(FileError::DotsInKey)
        };
        Some(Entry { path: RelativePath(path.as_bytes().into()), kind })
    }
}

fn describe_failed_download(error: S3Error) -> FileError {
    match error.code() {
        Some("NoSuchKey") => FileError::ObjectMissing,
        // The object has become shorter.
        Some("InvalidRange") => FileError::Changed,
        _ => FileError::Download(error.into()),
    }
}

/// Returns `path` as text. Refuses `.` and `..`, which a URL resolves and which could thus lead out
/// of the prefix that the node may read.
fn plain(path: &RelativePath) -> Result<&str, FileError> {
    let is_plain = |path: &&str| !path.split('/').any(is_dots);
    str::from_utf8(&path.0).ok().filter(is_plain).ok_or(FileError::ObjectMissing)
}

fn is_dots(name: &str) -> bool {
    matches!(name, "." | "..")
}

impl Store for Prefix {
    fn path(&self) -> &Path {
        Path::new(&self.address)
    }

    fn is_remote(&self) -> bool {
        true
    }

    /// Lists the objects in the store's order, which is usually the byte order of their keys.
    fn list(
        self: Arc<Self>,
        after: Option<&RelativePath>,
        glob: Option<Glob>,
    ) -> Result<Entries, RootError> {
        let mut pagination = Pagination::new(after.map(|path| self.key(&path.to_string())));
        let next_page = move || {
            let start = glob.as_ref().map_or("", Glob::start);
            let is_match =
                |entry: &Entry| glob.iter().all(|glob| glob.matches(entry.path.as_path()));
            Some(match pagination.next_page(|from, count| self.page(start, from, count))? {
                Ok(objects) => {
                    let entries =
                        objects.into_iter().filter_map(|object| self.entry(object, glob.as_ref()));
                    entries.filter(is_match).map(Ok).collect()
                }
                Err(cause) => vec![Err(self.error("", cause))],
            })
        };
        Ok(Box::new(std::iter::from_fn(next_page).flatten()))
    }

    /// Finds the object's size and ETag with a LIST request: under a policy for one prefix, AWS
    /// answers a GET for a missing object with "access denied" instead of "not found".
    fn stamp(&self, file: &RelativePath) -> Result<FileStamp, SourceError> {
        let path = plain(file)?;
        let page = self.page(path, &ListFrom::Start, 1);
        let objects = page.map_err(|cause| self.error("", cause))?.objects;
        let object = objects.iter().find(|object| object.key == self.key(path));
        let object = object.ok_or(FileError::ObjectMissing)?;
        Ok(stamp(object.bytes, &object.etag))
    }

    fn peek(&self, directory: &Path) -> Result<Option<Vec<String>>, RootError> {
        let address = format!("{}/", directory.display());
        let Some(start) = address.strip_prefix(&format!("{S3_SCHEME}{}/", self.bucket())) else {
            return Ok(None);
        };
        let objects = match self.client.list(self.bucket(), start, &ListFrom::Start, PEEKED_NAMES) {
            Ok(page) => page.objects,
            Err(cause) if cause.is_transient() => return Err(self.error("", cause)),
            // A policy may permit only the shared prefix.
            Err(_) => return Ok(None),
        };
        let names = objects.iter().filter_map(|object| object.key.strip_prefix(start));
        Ok(Some(Vec::from_iter(names.map(String::from))).filter(|names| !names.is_empty()))
    }

    fn stamp_all(&self, files: &[RelativePath]) -> Stamps {
        self.examine(files)
    }

    fn read(&self, part: &FilePart) -> Result<Vec<u8>, SourceError> {
        // A whole object is an image. It gets a single request, because a node downloads many
        // images at once anyway.
        if part.range.is_some() { self.read_in_parallel(part) } else { self.download(part) }
    }

    fn read_whole(&self, file: &RelativePath, bytes_max: u64) -> Result<Vec<u8>, SourceError> {
        let read = |download: &mut Download| {
            let mut bytes = Vec::new();
            download.take(bytes_max + 1).read_to_end(&mut bytes).map(|_| bytes)
        };
        match self.client.get(self.bucket(), &self.key(plain(file)?), None, read) {
            Ok(bytes) if bytes.len() as u64 > bytes_max => {
                Err(FileError::TooLarge(bytes_max).into())
            }
            Ok(bytes) => Ok(bytes),
            Err(error) => Err(describe_failed_download(error).into()),
        }
    }
}
