//! JPEG thumbnails for the sorter page. `POST /api/thumbnail` makes one from the request body.
//! `POST /api/photos` lists and serves photos on the node's disk, below the directories given with
//! `--photos`.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_client::images::files;
use dlc_client::images::files::{Image, has_image_extension, is_ignored};
use dlc_http::message::{HttpError, Request, Response, http_error};
use dlc_model::preprocess::FILE_BYTES_MAX;
use serde_json::{Value, json};
use walkdir::{DirEntry, WalkDir};

use super::IMAGES_MAX;

/// The longer side of a thumbnail, in pixels. It exceeds the model's input size.
const THUMBNAIL_SIDE: u32 = 480;
/// The longer side for the page's enlarged view, in pixels.
const LARGE_SIDE: u32 = 2048;
/// The maximum size of a thumbnail's source, in bytes. Some cameras' raw files exceed the usual
/// limit for images.
pub const ORIGINAL_BYTES_MAX: u64 = 4 * FILE_BYTES_MAX;
const JPEG_QUALITY: u8 = 90;

/// The directories from which the node may serve photos.
pub struct PhotoDirectories(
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
    pub fn respond(&self, request: &Request) -> Result<Response, HttpError> {
        let Some(path) = request.query.get("path") else {
            return Ok(Response::json(200, &json!({ "folders": self.0 })));
        };
        // Compare canonical paths, because symlinks and `..` can escape a directory.
        let is_allowed = |path: &PathBuf| {
            let mut directories = self.0.iter().flat_map(|directory| directory.canonicalize());
            directories.any(|directory| path.starts_with(directory))
        };
        let canonical = Path::new(path).canonicalize().ok().filter(is_allowed);
        let reason = format!("{path:?} was not found in the shared photo folders (--photos)");
        let canonical = canonical.ok_or_else(|| http_error(403, reason))?;
        if canonical.is_dir() {
            return list_photos(&canonical).map(|listing| Response::json(200, &listing));
        }
        thumbnail_response(request, || {
            match canonical.metadata().map(|it| (it.is_file(), it.len())) {
                Ok((true, ..=ORIGINAL_BYTES_MAX)) => {
                    std::fs::read(&canonical).map_err(|error| error.to_string())
                }
                _ => Err("it is too large or not a regular file: convert it to JPEG".into()),
            }
        })
    }
}

/// Responds with a thumbnail of the image that `read` returns.
///
/// # Errors
///
/// Fails with 400 if the image cannot be read or decoded.
pub fn thumbnail_response(
    request: &Request,
    read: impl FnOnce() -> Result<Vec<u8>, String>,
) -> Result<Response, HttpError> {
    // A semaphore with one permit per compute thread bounds memory use. Only resizing runs on the
    // pool, so compute threads never block on the disk or the sandbox.
    static PERMITS: LazyLock<(Sender<()>, Receiver<()>)> =
        LazyLock::new(|| bounded(rayon::current_num_threads()));
    let side = if request.query.contains_key("large") { LARGE_SIDE } else { THUMBNAIL_SIDE };
    let shrink =
        |image: Image| rayon::scope(|_| files::thumbnail(&image.bytes, side, JPEG_QUALITY));
    let _ = PERMITS.0.send(());
    let jpeg = read()
        .and_then(super::image)
        .and_then(|it| shrink(it).map_err(|reason| reason.to_string()));
    let _ = PERMITS.1.recv();
    Ok(Response::new(200, "image/jpeg", jpeg.map_err(|reason| http_error(400, reason))?))
}

/// Lists the photos below `directory`. Symlinks are skipped, because they may lead outside it.
fn list_photos(directory: &Path) -> Result<Value, HttpError> {
    let is_visible = |entry: &DirEntry| {
        entry.depth() == 0 || !is_ignored(entry.path(), entry.file_type().is_dir())
    };
    let walk = WalkDir::new(directory).sort_by_file_name().into_iter();
    let files = walk.filter_entry(is_visible).flatten();
    let files: Vec<DirEntry> = files.take(IMAGES_MAX + 1).collect();
    if files.len() > IMAGES_MAX {
        let reason = format!("{} has too many files: choose a subfolder", directory.display());
        return Err(http_error(413, reason));
    }
    let describe = |file: DirEntry| {
        let metadata = file.metadata().ok().filter(|it| it.is_file())?;
        let modified = metadata.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        let path = file.path().to_str().filter(|_| has_image_extension(file.path()))?;
        Some(json!({ "file": path, "bytes": metadata.len(), "modified": modified.as_secs() }))
    };
    let photos: Vec<Value> = files.into_iter().filter_map(describe).collect();
    Ok(json!({ "photographs": photos }))
}
