//! `POST /api/photos`: photographs on the disk of this node, in the folders that its option `--photos` names.

use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};
use walkdir::{DirEntry, WalkDir};

use super::images::{self, EXAMPLES_MAX, Refused, refuse};
use super::message::Response;
use crate::client::images::files::{self, is_of_a_program, is_photograph};
use crate::models::prepare::FILE_BYTES_MAX;

/// Longer side of a copy, in pixels. The network needs less.
const SIDE: u32 = 480;
const QUALITY: u8 = 90;

pub struct Folders(pub Vec<PathBuf>);

impl Folders {
    /// A folder answers with its photographs, and a photograph with a small copy. Without a `path`, these are the folders that may
    /// be used.
    pub fn answer(&self, path: Option<&String>) -> Result<Response, Refused> {
        let Some(path) = path else {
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
        let real = real.ok_or_else(|| refuse(403, &why))?;
        if real.is_dir() {
            return list(&real).map(|found| Response::json(200, &found));
        }
        // As many at once as there are cores, because of the memory.
        rayon::scope(|_| {
            let size = real.metadata().map(|it| (it.is_file(), it.len()));
            let bytes = match size {
                Ok((true, ..=FILE_BYTES_MAX)) => std::fs::read(&real),
                Ok(_) => return Err(refuse(400, "it is too large: convert it to JPEG")),
                Err(error) => Err(error),
            };
            copy(bytes.map_err(|error| refuse(400, &error.to_string()))?)
        })
    }
}

/// A small copy of an image, for the page.
pub fn copy(bytes: Vec<u8>) -> Result<Response, Refused> {
    let copy = files::whole_copy(&images::image(bytes)?.bytes, SIDE, QUALITY);
    let copy = copy.map_err(|why| refuse(400, &why.to_string()))?;
    Ok(Response::new(200, "image/jpeg", copy))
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
        return Err(refuse(413, &why));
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
