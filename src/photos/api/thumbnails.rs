//! JPEG thumbnails for the sorter page. `POST /api/thumbnail` makes one from the request body.
//! `POST /api/photos` lists and serves photos on the node's disk, below the directories given with
//! `--photos`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_client::images::files;
use dlc_client::images::files::{has_image_extension, is_ignored_directory, is_ignored_name};
use dlc_http::HttpError;
use dlc_http::message::{Request, Response};
use dlc_http::upload::{self, UploadError};
use dlc_model::preprocess::FILE_BYTES_MAX;
use dlc_util::progress;
use serde_json::{Value, json};
use walkdir::{DirEntry, WalkDir};

use super::error::ApiError;
use super::index::IMAGES_MAX;

/// The longer side of a thumbnail, in pixels. It exceeds the model's input size.
const THUMBNAIL_SIDE: u32 = 480;
/// The longer side for the page's enlarged view, in pixels.
const LARGE_SIDE: u32 = 2048;
/// The maximum size of a thumbnail's source, in bytes. Some cameras' raw files exceed the usual
/// limit for images.
pub(crate) const ORIGINAL_BYTES_MAX: u64 = 4 * FILE_BYTES_MAX;
const JPEG_QUALITY: u8 = 90;

/// The directories from which the node may serve photos.
pub(crate) struct PhotoDirectories(
    /// The paths given with `--photos`.
    pub Vec<PathBuf>,
);

impl PhotoDirectories {
    /// Handles `/api/photos`. The parameter `path` names a directory, whose photos are listed, or a
    /// photo, for which a thumbnail is returned. Without it, lists the allowed directories.
    ///
    /// # Errors
    ///
    /// Fails with 403 if `path` is missing from disk or outside the allowed directories, with 400
    /// if it cannot be decoded, and with 413 if it contains too many files.
    pub(crate) fn respond(&self, request: &Request) -> Result<Response, HttpError> {
        let Some(path) = request.query.get("path") else {
            return Ok(Response::json(200, &json!({ "folders": self.0 })));
        };
        // Compare canonical paths, because symlinks and `..` can escape a directory.
        let is_allowed = |path: &PathBuf| {
            let mut directories = self.0.iter().flat_map(|directory| directory.canonicalize());
            directories.any(|directory| path.starts_with(directory))
        };
        let canonical = Path::new(path).canonicalize().ok().filter(is_allowed);
        let canonical = canonical.ok_or_else(|| ApiError::NotShared(path.into()))?;
        if canonical.is_dir() {
            return Ok(Response::json(200, &list_photos(&canonical, IMAGES_MAX)?));
        }
        thumbnail_response(request, || read_original(&canonical))
    }
}

fn read_original(path: &Path) -> Result<Vec<u8>, ApiError> {
    let _watch = progress::watch(path);
    let read_error = |source| ApiError::Read { path: path.into(), source };
    let metadata = path.metadata().map_err(read_error)?;
    if !metadata.is_file() || metadata.len() > ORIGINAL_BYTES_MAX {
        return Err(ApiError::UnsuitableFile(path.into()));
    }
    std::fs::read(path).map_err(read_error)
}

/// The right to hold one decoded original in memory. There is one per compute thread.
struct Permit;

/// A counting semaphore: the channel holds one message per permit in use.
static PERMITS: LazyLock<(Sender<()>, Receiver<()>)> =
    LazyLock::new(|| bounded(rayon::current_num_threads()));

impl Permit {
    fn acquire() -> Permit {
        // The channel is static, so it never disconnects.
        let _ = PERMITS.0.send(());
        Permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let _ = PERMITS.1.recv();
    }
}

/// Responds with a thumbnail of the image that `read` returns.
///
/// # Errors
///
/// Fails if the image cannot be read or decoded.
pub(crate) fn thumbnail_response(
    request: &Request,
    read: impl FnOnce() -> Result<Vec<u8>, ApiError>,
) -> Result<Response, HttpError> {
    let side = if request.query.contains_key("large") { LARGE_SIDE } else { THUMBNAIL_SIDE };
    let _permit = Permit::acquire();
    let image = upload::to_image(read()?)?;
    // Only resizing runs on the pool, so compute threads never block on the disk or the sandbox.
    let jpeg = rayon::scope(|_| files::thumbnail(&image.bytes, side, JPEG_QUALITY));
    Ok(Response::new(200, "image/jpeg", jpeg.map_err(UploadError::from)?))
}

/// Lists up to `limit` photos below `directory`. Symlinks are skipped, because they may lead
/// outside it.
fn list_photos(directory: &Path, limit: usize) -> Result<Value, ApiError> {
    let is_visible = |entry: &DirEntry| match entry.file_type().is_dir() {
        true => entry.depth() == 0 || !is_ignored_directory(entry.path()),
        false => !is_ignored_name(entry.file_name()),
    };
    let describe = |file: DirEntry| {
        let path = file.path().to_str().filter(|_| has_image_extension(file.path()))?;
        let metadata = file.metadata().ok().filter(|it| it.is_file())?;
        let modified = metadata.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        Some(json!({ "file": path, "bytes": metadata.len(), "modified": modified.as_secs() }))
    };
    let walk = WalkDir::new(directory).sort_by_file_name().into_iter();
    let mut photos = Vec::new();
    for entry in walk.filter_entry(is_visible) {
        match entry {
            Ok(file) => photos.extend(describe(file)),
            Err(error) => {
                // A share that fails must not look like one with fewer photos.
                let path = error.path().unwrap_or(directory).into();
                let is_forbidden = error.depth() > 0
                    && error.io_error().is_some_and(|it| it.kind() == ErrorKind::PermissionDenied);
                if !is_forbidden {
                    return Err(ApiError::Read { path, source: error.into() });
                }
            }
        }
        if photos.len() > limit {
            return Err(ApiError::TooManyFiles(directory.into()));
        }
    }
    Ok(json!({ "photographs": photos }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_photos_count_towards_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("trip")).unwrap();
        for file in ["trip/a.jpg", "trip/a.xmp", "trip/b.jpg", "notes.txt"] {
            std::fs::write(dir.path().join(file), "").unwrap();
        }
        let listing = list_photos(dir.path(), 2).unwrap();
        assert_eq!(listing["photographs"].as_array().unwrap().len(), 2);
        assert!(matches!(list_photos(dir.path(), 1), Err(ApiError::TooManyFiles(_))));
    }
}
