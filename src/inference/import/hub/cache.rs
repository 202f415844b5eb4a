//! Reads the cache of the Hugging Face libraries. Several users may share the cache, so dlc trusts
//! a cached file no more than any other file of a model.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use super::digest::FileDigest;
use super::{HubError, parse_commit, settings};
use crate::directory::{CONFIG_BYTES_MAX, ModelDirectory, ModelFileError};
use crate::file_names::{ADAPTER_CONFIG, CONFIG_FILES, OPEN_CLIP_CONFIG, has_model};

/// Size limit of the file that has the commit of a branch or a tag, in bytes.
const REFERENCE_BYTES_MAX: u64 = 100;

/// The files of one commit that transformers, timm or open_clip has downloaded.
pub(crate) struct CachedSnapshot {
    /// The name of the repository's directory.
    repository: String,
    revision: String,
    pub(super) commit: String,
    path: PathBuf,
}

impl CachedSnapshot {
    /// Looks up a branch, a tag or a commit of the repository `id`. Returns `None` if the local
    /// cache lacks it. `id` is `OWNER/NAME`, or only `NAME` for an old repository.
    pub(crate) fn find(id: &str, revision: &str) -> Option<CachedSnapshot> {
        if revision.split('/').any(|part| part.is_empty() || part.starts_with('.')) {
            return None;
        }
        let repository = format!("models--{}", id.replace('/', "--"));
        let root = settings::library_cache()?.join(&repository);
        let commit = match parse_commit(revision) {
            Some(commit) => commit,
            None => read_reference(&root.join("refs").join(revision))?,
        };
        let path = root.join("snapshots").join(&commit);
        if !path.is_dir() {
            return None;
        }
        Some(CachedSnapshot { repository, revision: revision.into(), commit, path })
    }

    /// Returns whether the file `name` exists.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.path.join(name).exists()
    }

    pub(super) fn has_model(&self) -> bool {
        has_model(&self.path)
    }

    /// Returns the sorted names of the files in the snapshot's own directory.
    pub(super) fn list(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let mut names =
            Vec::from_iter(entries.map(|entry| entry.file_name().to_string_lossy().into()));
        names.sort();
        names
    }

    /// Returns whether the snapshot says how images are preprocessed. The libraries download only
    /// the files that they need, so it may have the weights alone. `onnx_file` is the ONNX file
    /// that the user has named, if any.
    pub(super) fn has_preprocessing(&self, onnx_file: Option<&str>) -> bool {
        let [config, preprocessor, processor] = CONFIG_FILES;
        let beside = Path::new(onnx_file.unwrap_or_default()).with_file_name(preprocessor);
        // An adapter has the preprocessing of its base model.
        let names = [preprocessor, processor, OPEN_CLIP_CONFIG, ADAPTER_CONFIG];
        if names.iter().any(|name| self.has(name)) || self.path.join(beside).exists() {
            return true;
        }
        // timm has it in the model's configuration.
        let config = self.open().ok().and_then(|directory| directory.read_json(config).ok());
        config.is_some_and(|config| config["pretrained_cfg"].is_object())
    }

    /// Copies the file `name`, of at most `bytes_max`, to `path`.
    pub(super) fn copy(&self, name: &str, path: &Path, bytes_max: u64) -> Result<(), HubError> {
        let refused = |cause| HubError::RefusedCache { path: self.path.join(name), cause };
        let directory = self.open().map_err(refused)?;
        let (file, length) = directory.open(name, bytes_max).map_err(refused)?;
        let mut copy = File::create(path).map_err(HubError::Write)?;
        io::copy(&mut file.take(length), &mut copy).map_err(HubError::Write)?;
        // A snapshot's files are links into `blobs/`, where each file is named after its digest.
        // A large file there is another link, into a store whose names are not such digests.
        if let Ok(blob) = fs::read_link(self.path.join(name))
            && let Some(digest) =
                blob.file_name().and_then(|name| FileDigest::parse(name.to_str()?))
            && !digest.matches(path).map_err(HubError::Write)?
        {
            return Err(HubError::DamagedCache(directory.resolve(name).map_err(refused)?));
        }
        Ok(())
    }

    /// Adds the snapshot to the cache in the directory `cache`, with no file but its `config.json`.
    pub(crate) fn copy_configuration(&self, cache: &Path) -> Result<(), HubError> {
        let root = cache.join(&self.repository);
        let snapshot = root.join("snapshots").join(&self.commit);
        let reference = root.join("refs").join(&self.revision);
        fs::create_dir_all(&snapshot).map_err(HubError::Write)?;
        fs::create_dir_all(reference.with_file_name("")).map_err(HubError::Write)?;
        fs::write(reference, &self.commit).map_err(HubError::Write)?;
        self.copy(CONFIG_FILES[0], &snapshot.join(CONFIG_FILES[0]), CONFIG_BYTES_MAX)
    }

    fn open(&self) -> Result<ModelDirectory, ModelFileError> {
        // The snapshot itself could be a link to one of the user's own models.
        let path = self.path.canonicalize()?;
        if !path.ends_with(Path::new("snapshots").join(&self.commit)) {
            return Err(ModelFileError::LinkOutside);
        }
        Ok(ModelDirectory::new(&path)?)
    }
}

fn read_reference(path: &Path) -> Option<String> {
    let metadata = path.metadata().ok()?;
    if !metadata.is_file() || metadata.len() > REFERENCE_BYTES_MAX {
        return None;
    }
    parse_commit(fs::read_to_string(path).ok()?.trim())
}
