//! Copies for the page. `POST /api/copy` makes one of its body, and `/api/photos` of photographs on the disk of this node, in the folders that its option `--photos` names.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_client::images::files;
use dlc_client::images::files::{Image, is_of_a_program, is_photograph};
use dlc_http::message::{Refused, Request, Response, refuse};
use dlc_model::preprocess::FILE_BYTES_MAX;
use serde_json::{Value, json};
use walkdir::{DirEntry, WalkDir};

use super::EXAMPLES_MAX;

/// Longer side of a copy, in pixels. The network needs less. Somebody who looks closely gets a larger one.
const SIDE: u32 = 480;
const LARGE_SIDE: u32 = 2048;
/// The raw files of some cameras are larger than other images may be.
pub const ORIGINAL_BYTES_MAX: u64 = 4 * FILE_BYTES_MAX;
const QUALITY: u8 = 90;

pub struct Folders(pub Vec<PathBuf>);

impl Folders {
    /// A folder answers with its photographs, and a photograph with a small copy. Without a `path`, these are the folders that may
    /// be used.
    pub fn answer(&self, request: &Request) -> Result<Response, Refused> {
        let Some(path) = request.query.get("path") else {
            return Ok(Response::json(200, &json!({ "folders": self.0 })));
        };
        // Links and `..` may lead to other folders.
        let is_allowed = |path: &PathBuf| {
            let mut folders = self.0.iter().flat_map(|folder| folder.canonicalize());
            folders.any(|folder| path.starts_with(folder))
        };
        let real = Path::new(path).canonicalize().ok().filter(is_allowed);
        let why =
            format!("{path:?} does not exist in the folders that the node may show (--photos)");
        let real = real.ok_or_else(|| refuse(403, why))?;
        if real.is_dir() {
            return list(&real).map(|found| Response::json(200, &found));
        }
        copy(request, || match real.metadata().map(|it| (it.is_file(), it.len())) {
            Ok((true, ..=ORIGINAL_BYTES_MAX)) => {
                std::fs::read(&real).map_err(|error| error.to_string())
            }
            _ => Err("it is too large, or no file: convert it to JPEG".into()),
        })
    }
}

/// A small copy of the image that `read` returns.
pub fn copy(
    request: &Request,
    read: impl FnOnce() -> Result<Vec<u8>, String>,
) -> Result<Response, Refused> {
    // As many at once as there are lanes, because of the memory. No lane waits for a disk or for another process.
    static TURNS: LazyLock<(Sender<()>, Receiver<()>)> =
        LazyLock::new(|| bounded(rayon::current_num_threads()));
    let side = if request.query.contains_key("large") { LARGE_SIDE } else { SIDE };
    let shrink = |image: Image| rayon::scope(|_| files::whole_copy(&image.bytes, side, QUALITY));
    let _ = TURNS.0.send(());
    let copy =
        read().and_then(super::image).and_then(|it| shrink(it).map_err(|why| why.to_string()));
    let _ = TURNS.1.recv();
    Ok(Response::new(200, "image/jpeg", copy.map_err(|why| refuse(400, why))?))
}

/// The photographs in a folder and below it. Links are left out, because they may lead to other folders.
fn list(folder: &Path) -> Result<Value, Refused> {
    let is_wanted = |entry: &DirEntry| {
        entry.depth() == 0 || !is_of_a_program(entry.path(), entry.file_type().is_dir())
    };
    let walk = WalkDir::new(folder).sort_by_file_name().into_iter();
    let files = walk.filter_entry(is_wanted).flatten();
    let files: Vec<DirEntry> = files.take(EXAMPLES_MAX + 1).collect();
    if files.len() > EXAMPLES_MAX {
        let why = format!("{} has too many files: name a folder in it", folder.display());
        return Err(refuse(413, why));
    }
    let describe = |file: DirEntry| {
        let metadata = file.metadata().ok().filter(|it| it.is_file())?;
        let modified = metadata.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        let path = file.path().to_str().filter(|_| is_photograph(file.path()))?;
        Some(json!({ "file": path, "bytes": metadata.len(), "modified": modified.as_secs() }))
    };
    let photographs: Vec<Value> = files.into_iter().filter_map(describe).collect();
    Ok(json!({ "photographs": photographs }))
}
