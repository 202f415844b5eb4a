//! Finds the other models that a checkpoint names as its text tower, image tower or backbone.
//!
//! Their weights are in the checkpoint, but the libraries read their `config.json`. The sandboxed
//! Python process that exports the checkpoint to ONNX gets only those files, and not the user's
//! whole cache, which has private models.

use std::path::{Path, PathBuf};

use super::library::read_json;
use super::open_directory;
use crate::directory::ModelDirectory;
use crate::export::ExportError;
use crate::file_names::{CONFIG_FILES, OPEN_CLIP_CONFIG};
use crate::hub::CachedSnapshot;

/// Each file and JSON pointer of a setting that can name another model. A file of open_clip may
/// lack the level `model_cfg`.
const SETTINGS: [(&str, &str); 5] = [
    (OPEN_CLIP_CONFIG, "/model_cfg/text_cfg/hf_model_name"),
    (OPEN_CLIP_CONFIG, "/model_cfg/vision_cfg/timm_model_name"),
    (OPEN_CLIP_CONFIG, "/text_cfg/hf_model_name"),
    (CONFIG_FILES[0], "/backbone"),
    (CONFIG_FILES[0], "/backbone_config/backbone"),
];
/// How timm marks a name that is not one of its architectures.
const TIMM_PREFIXES: [&str; 3] = ["hf-hub:", "hf_hub:", "local-dir:"];

/// The location of the `config.json` of a model that a checkpoint names as its text tower, image
/// tower or backbone.
pub(super) enum Tower {
    Cached(CachedSnapshot),
    /// The canonical path of a local `config.json`.
    Local(PathBuf),
}

/// Returns the other models that the checkpoint in `directory` refers to, omitting those that are
/// not on this machine. `find_local` maps an absolute path in the configuration to a directory, or
/// returns `None` if the checkpoint may not refer to it.
pub(super) fn find(
    directory: &ModelDirectory,
    find_local: impl Fn(&str) -> Option<PathBuf>,
) -> Result<Vec<Tower>, ExportError> {
    let mut towers = Vec::new();
    for (file, pointer) in SETTINGS {
        // Ignore an invalid file, which may belong to a library that this checkpoint does not use.
        let configuration = read_json(directory, file).unwrap_or_default();
        let Some(name) = configuration.pointer(pointer).and_then(|name| name.as_str()) else {
            continue;
        };
        let name =
            TIMM_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
        if !Path::new(name).is_absolute() {
            towers.extend(find_cached(name));
        } else if let Some(path) = find_local(name) {
            towers.extend(open_local(&path)?);
        }
    }
    Ok(towers)
}

fn find_cached(name: &str) -> Option<Tower> {
    let (id, revision) = name.split_once('@').unwrap_or((name, "main"));
    let snapshot = CachedSnapshot::find(id, revision)?;
    snapshot.has(CONFIG_FILES[0]).then_some(Tower::Cached(snapshot))
}

/// Returns the `config.json` in the directory `path`, if it describes a model. Other programs keep
/// credentials in files of that name, which the sandboxed exporter must not get to read.
fn open_local(path: &Path) -> Result<Option<Tower>, ExportError> {
    let name = CONFIG_FILES[0];
    let directory = open_directory(path)?;
    let configuration = read_json(&directory, name)?;
    if !configuration["model_type"].is_string() && !configuration["architecture"].is_string() {
        return Ok(None);
    }
    Ok(Some(Tower::Local(directory.resolve(name).map_err(ExportError::file(name))?)))
}
