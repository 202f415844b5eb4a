//! Downloads an ONNX file that a repository already has, with its weights and its settings.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use dlc_model::onnx::{self, FILE_BYTES_MAX};
use dlc_model::weights::WeightsFile;
use dlc_os::units::format_bytes;
use dlc_os::{dirs, progress};
use tempfile::TempDir;

use super::cache::Entry;
use super::error::ExportError;
use crate::directory::{CONFIG_BYTES_MAX, is_named_like_weights};
use crate::exporters::KERAS_HUB_CONFIG;
use crate::file_names::CONFIG_FILES;
use crate::hub::{Downloads, Repository, is_plain_path};
use crate::labels::{LABEL_FILES, TAGS_FILE};

/// The local name of the downloaded ONNX file, whatever its name in the repository.
const GRAPH_FILE: &str = "model.onnx";
/// The maximum number of external data files to download. Each file costs a request.
const WEIGHTS_FILES_MAX: usize = 64;

/// An ONNX file on this machine, beside the files that belong to it.
pub(crate) struct Download {
    pub(crate) path: PathBuf,
    /// Holds the files if they cannot be cached.
    _temporary: Option<TempDir>,
}

impl Download {
    /// Returns whether a file that can name the model's classes lies beside the ONNX file.
    pub(crate) fn has_label_file(&self) -> bool {
        let mut names = [CONFIG_FILES[0], TAGS_FILE].into_iter().chain(LABEL_FILES);
        names.any(|name| self.path.with_file_name(name).exists())
    }
}

/// Returns the names of the files that say something about the ONNX file beside them.
fn companions() -> impl Iterator<Item = &'static str> {
    CONFIG_FILES.into_iter().chain(LABEL_FILES).chain([TAGS_FILE, KERAS_HUB_CONFIG])
}

/// Returns the cache entry for a repository's ONNX file. Returns `None` if there is no cache, or if
/// `repository` names no commit, and so may change.
fn cache_entry(repository: Repository) -> Option<Entry> {
    repository.pinned_commit()?;
    // An entry with fewer kinds of companions would hide what the others say.
    let companions = Vec::from_iter(companions()).join("/");
    Entry::new("onnx", repository.name(), &[&repository.to_string(), &companions]).ok()
}

pub(super) fn is_cached(repository: Repository) -> bool {
    cache_entry(repository).is_some_and(|entry| entry.is_complete())
}

/// Returns the ONNX file of `repository`, and downloads it unless it is in the cache.
pub(crate) fn get(repository: Repository) -> Result<Download, ExportError> {
    // In offline mode, a file that is not on this machine looks like a file that the repository
    // lacks. The copy may then be incomplete, so it must not become a new cache entry.
    if let Some(entry) = cache_entry(repository)
        && (entry.is_complete() || !repository.is_offline())
    {
        entry.ensure(|directory| download(repository, directory))?;
        return Ok(Download { path: entry.path().join(GRAPH_FILE), _temporary: None });
    }
    let directory = dirs::temporary().map_err(ExportError::io(std::env::temp_dir()))?;
    download(repository, directory.path())?;
    Ok(Download { path: directory.path().join(GRAPH_FILE), _temporary: Some(directory) })
}

fn download(repository: Repository, directory: &Path) -> Result<(), ExportError> {
    let name = repository.find_onnx_file()?.ok_or_else(|| repository.missing_model())?;
    let path = directory.join(GRAPH_FILE);
    let mut downloads = Downloads::new(repository);
    if !downloads.fetch(name, &path, FILE_BYTES_MAX)? {
        return Err(repository.missing_model().into());
    }
    let parent = &name[..name.rfind('/').map_or(0, |slash| slash + 1)];
    // As in a local copy, the parent of a directory `onnx` belongs to the same model. The parent of
    // any other directory may have the settings of another model.
    let outer =
        parent.strip_suffix("onnx/").filter(|outer| outer.is_empty() || outer.ends_with('/'));
    for companion in companions() {
        let target = directory.join(companion);
        for place in std::iter::once(parent).chain(outer) {
            if downloads.fetch(&format!("{place}{companion}"), &target, CONFIG_BYTES_MAX)? {
                break;
            }
        }
    }

    let graph =
        WeightsFile::open(&path).and_then(|file| file.map()).map_err(ExportError::io(&path))?;
    let mut bytes = graph.len() as u64;
    for weights in list_weights_files(&graph) {
        let target = directory.join(&weights);
        fs::create_dir_all(target.with_file_name("")).map_err(ExportError::io(&target))?;
        if downloads.fetch(&format!("{parent}{weights}"), &target, FILE_BYTES_MAX - bytes)? {
            bytes += target.metadata().map_err(ExportError::io(&target))?.len();
        }
    }
    progress::notice(&format!(
        "{} {}:{name} ({}), which is not verified, because dlc has not exported it",
        repository.verb(),
        repository.id(),
        format_bytes(bytes)
    ));
    Ok(())
}

/// Lists the files of external data that `graph` names, and that a model may read.
fn list_weights_files(graph: &[u8]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    // Errors are ignored here. Reading the downloaded model later reports a malformed graph, and
    // any file that this list leaves out.
    let _ = onnx::inline_external_data::<onnx::OnnxError>(graph, &mut |external| {
        let name = external.file.trim_start_matches("./");
        if is_plain_path(name)
            && is_named_like_weights(name.as_ref())
            && names.len() < WEIGHTS_FILES_MAX
        {
            names.insert(name.into());
        }
        Ok(0)
    });
    names
}
