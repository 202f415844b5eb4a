//! Downloads and checks the checkpoints that transformers, timm, open_clip and PEFT save. Checks
//! that need no Python run here, before the weights are downloaded or an environment is created.

mod companions;
mod identity;
mod library;
mod towers;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use dlc_model::onnx::FILE_BYTES_MAX;
use dlc_os::{dirs, terminal};
use dlc_weights::{Tensors, WeightsError, list_pickle, list_safetensors};
use tempfile::TempDir;

use self::library::Library;
pub(super) use self::library::read_json;
use self::towers::Tower;
use super::cache::Entry;
use super::error::{ExportError, invalid};
use super::shipped::NeedsPython;
use crate::commits::Snapshot;
use crate::directory::{CONFIG_BYTES_MAX, ModelDirectory};
use crate::file_names::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, CONFIG_FILES, OPEN_CLIP_CONFIG};
use crate::hub::{Downloads, Repository};

const TOKENIZER_FILES: [&str; 9] = [
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "tokenizer.model",
    "spiece.model",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
];
/// The files of [`TOKENIZER_FILES`] that can hold a vocabulary.
const VOCABULARIES: [&str; 5] =
    ["tokenizer.json", "vocab.json", "vocab.txt", "spiece.model", "tokenizer.model"];
/// The maximum number of tensors that are listed for matching against the ONNX graphs that ship
/// with dlc, which all have far fewer.
const LISTED_TENSORS_MAX: usize = 10_000;
/// The subdirectory in which the exporter gets a PEFT adapter, so that transformers does not apply
/// the adapter automatically.
const ADAPTER_DIRECTORY: &str = "adapter";

/// The files of a checkpoint that determine its export. The exporter sees no others.
pub(super) struct Checkpoint {
    /// The directory that the user has named, or that has the download.
    pub(super) directory: ModelDirectory,
    /// The canonical path of each file of the checkpoint, by file name.
    files: BTreeMap<String, PathBuf>,
    /// The other models, such as a text tower or a backbone, whose configuration the checkpoint
    /// needs.
    towers: Vec<Tower>,
    /// A digest of the files when a local directory was opened, which serves as its revision. A
    /// download has none, because the cache has checked its files, and nobody else writes them.
    digest: Option<String>,
    /// The state of the files before they were hashed.
    stamps: Vec<Option<Stamp>>,
}

impl Checkpoint {
    /// Finds, checks and hashes the files in the untrusted directory `path`.
    pub(super) fn open(path: &Path) -> Result<Checkpoint, ExportError> {
        let checkpoint = Checkpoint::with_base(path, |name| {
            // PEFT records the base model's path relative to the working directory of the training,
            // which is often the checkpoint's parent.
            let mut candidates = [PathBuf::from(name), path.with_file_name(name)].into_iter();
            candidates.find(|base| base.is_dir())
        })?;
        Ok(Checkpoint { digest: Some(digest(&checkpoint.files)?), ..checkpoint })
    }

    /// Opens the checkpoint of a commit, and downloads it if necessary.
    pub(super) fn download(repository: Repository) -> Result<Checkpoint, ExportError> {
        Checkpoint::open_downloaded(download(repository)?.path())
    }

    /// Finds and checks the files of a downloaded checkpoint. Unlike [`Checkpoint::open`],
    /// it does not let the checkpoint name a local directory as its base model.
    pub(super) fn open_downloaded(path: &Path) -> Result<Checkpoint, ExportError> {
        Checkpoint::with_base(path, |_| None)
    }

    /// Opens the checkpoint in `path`, together with its base model if it is a PEFT adapter.
    /// `find_local` returns the local directory, if any, of a model that the checkpoint names.
    fn with_base(
        path: &Path,
        find_local: impl Fn(&str) -> Option<PathBuf>,
    ) -> Result<Checkpoint, ExportError> {
        let directory = open_directory(path)?;
        let mut files = BTreeMap::new();
        let mut towers = towers::find(&directory, &find_local)?;
        let mut library = check_directory(&directory)?;
        if library == Library::Peft {
            let base = open_directory(&locate_base(&directory, &find_local)?)?;
            library = Library::of_base(&base, &directory)?;
            add_files(&mut files, &base, library)?;
            towers.extend(towers::find(&base, |_| None)?);
            files.retain(|name, _| !is_adapter(name));
        }
        add_files(&mut files, &directory, library)?;
        Ok(Checkpoint { digest: None, stamps: read_stamps(&files), directory, files, towers })
    }

    /// Returns the digest of a local directory's files, or `None` for a download.
    pub(super) fn digest(&self) -> Option<&str> {
        self.digest.as_deref()
    }

    /// Returns the size of all files together.
    pub(super) fn bytes(&self) -> u64 {
        self.files.values().flat_map(fs::metadata).map(|metadata| metadata.len()).sum()
    }

    /// Lists the checkpoint's tensors, or says why the checkpoint must be left to Python.
    pub(super) fn list_tensors(&self) -> Result<Result<Tensors, NeedsPython>, ExportError> {
        let mut all = Tensors::new();
        for (file, path) in &self.files {
            let listed = match file.rsplit('.').next() {
                Some("safetensors") => list_safetensors(path),
                Some("bin") => list_pickle(path),
                _ => continue,
            };
            if let Err(WeightsError::Unsupported(reason)) = listed {
                return Ok(Err(NeedsPython::Pickle { file: file.clone(), reason }));
            }
            for (name, tensor) in listed.map_err(|cause| invalid(file, cause))? {
                if all.insert(name, tensor).is_some() || all.len() > LISTED_TENSORS_MAX {
                    return Ok(Err(NeedsPython::Tensors));
                }
            }
        }
        Ok(Ok(all))
    }

    pub(super) fn has_adapter(&self) -> bool {
        self.files.keys().any(|name| is_adapter(name))
    }

    pub(super) fn is_open_clip(&self) -> bool {
        self.files.contains_key(OPEN_CLIP_CONFIG)
    }

    pub(super) fn has_text_tower(&self) -> Result<bool, ExportError> {
        // An adapter gets its tokenizer, and perhaps its configuration, from its base model.
        Ok(library::has_text_tower(&self.directory)? || self.has_vocabulary())
    }

    /// Returns whether the model's text tower lacks its vocabulary. transformers would then build a
    /// tokenizer to which every word is unknown. open_clip brings its own vocabulary.
    pub(super) fn lacks_vocabulary(&self) -> Result<bool, ExportError> {
        Ok(self.has_text_tower()? && !self.is_open_clip() && !self.has_vocabulary())
    }

    fn has_vocabulary(&self) -> bool {
        VOCABULARIES.iter().any(|name| self.files.contains_key(*name))
    }

    /// Reads the files that [`dlc_tokenizer`] may need.
    pub(super) fn read_tokenizer(&self) -> Result<dlc_tokenizer::Files<'static>, ExportError> {
        let mut files = dlc_tokenizer::Files::new();
        let mut bytes_left = dlc_tokenizer::FILES_BYTES_MAX;
        for name in dlc_tokenizer::FILES {
            let Some(path) = self.files.get(name) else { continue };
            let mut content = Vec::new();
            let read = File::open(path)
                .and_then(|file| file.take(bytes_left + 1).read_to_end(&mut content));
            let bytes = read.map_err(ExportError::io(path))? as u64;
            bytes_left =
                bytes_left.checked_sub(bytes).ok_or_else(|| invalid(name, "it is too large"))?;
            files.insert(name, content.into());
        }
        Ok(files)
    }

    /// Creates `directory` with a link to each file.
    pub(super) fn link_into(&self, directory: &Path) -> io::Result<()> {
        for (name, path) in &self.files {
            let parent = directory.join(if is_adapter(name) { ADAPTER_DIRECTORY } else { "" });
            fs::create_dir_all(&parent)?;
            symlink(path, parent.join(name))?;
        }
        Ok(())
    }

    /// Creates a Hugging Face cache in `directory`. It holds only the configurations of the other
    /// models that this checkpoint refers to, such as a backbone.
    pub(super) fn create_hub_cache(&self, directory: &Path) -> Result<(), ExportError> {
        fs::create_dir_all(directory).map_err(ExportError::io(directory))?;
        for tower in &self.towers {
            if let Tower::Cached(snapshot) = tower {
                snapshot.copy_configuration(directory).map_err(ExportError::Tower)?;
            }
        }
        Ok(())
    }

    /// Returns the files outside its work directory that the exporter must be able to read.
    pub(super) fn readable_files(&self) -> Vec<PathBuf> {
        let mut files = Vec::from_iter(self.files.values().cloned());
        for tower in &self.towers {
            if let Tower::Local(configuration) = tower {
                files.push(configuration.clone());
            }
        }
        files
    }

    /// Fails if the files have changed since they were opened, as when a training run saves again.
    /// The cache would otherwise store the new weights under the old digest.
    pub(super) fn check_unchanged(&self) -> Result<(), ExportError> {
        if read_stamps(&self.files) != self.stamps {
            return Err(ExportError::ChangedMeanwhile);
        }
        Ok(())
    }
}

pub(super) fn open_directory(path: &Path) -> Result<ModelDirectory, ExportError> {
    ModelDirectory::new(path).map_err(ExportError::io(path))
}

fn is_adapter(name: &str) -> bool {
    name == ADAPTER_CONFIG || ADAPTER_WEIGHTS.contains(&name)
}

/// Returns the directory of the model that the adapter in `directory` belongs to.
fn locate_base(
    directory: &ModelDirectory,
    find_local: impl Fn(&str) -> Option<PathBuf>,
) -> Result<PathBuf, ExportError> {
    let config = read_json(directory, ADAPTER_CONFIG)?;
    let name = config["base_model_name_or_path"].as_str().unwrap_or_default();
    if let Some(path) = find_local(name).filter(|_| !name.is_empty()) {
        return Ok(path);
    }
    let address = format!("{name}@{}", config["revision"].as_str().unwrap_or("main"));
    let repository = Repository::parse(&address).ok_or_else(|| ExportError::NoBase(name.into()))?;
    Ok(download(Snapshot::newest_or_fallback(repository)?.pinned())?.path().into())
}

fn add_files(
    files: &mut BTreeMap<String, PathBuf>,
    directory: &ModelDirectory,
    library: Library,
) -> Result<(), ExportError> {
    let has = |name: &str| Ok(directory.has(name));
    let weights = weights_files(library, has)?;
    let mut names = further_files(directory, &weights)?;
    names.extend(library.configuration_files().into_iter().chain(weights).map(String::from));
    for name in names.into_iter().filter(|name| directory.has(name)) {
        let file = directory.resolve(&name).map_err(ExportError::file(&name))?;
        files.insert(name, file);
    }
    Ok(())
}

/// Returns the library, such as transformers or timm, that has saved the checkpoint in `directory`.
/// Fails if there is no checkpoint, or its configuration rules out an export.
pub(super) fn check_directory(directory: &ModelDirectory) -> Result<Library, ExportError> {
    library::check_family(directory)?;
    let library = Library::of_directory(directory)?.ok_or(ExportError::NoModel)?;
    library.check_configuration(directory)?;
    companions::check(directory, library).map(|()| library)
}

/// Returns whether a repository has a checkpoint that the exporter may support, without downloading
/// its weights. An unsupported checkpoint is an error, unless the repository has an ONNX file to
/// use instead. A family of models that needs a prompt or a text is always an error.
pub(super) fn is_exportable(repository: Repository) -> Result<bool, ExportError> {
    let Some((library, directory)) = fetch_configuration(repository)? else { return Ok(false) };
    fetch(
        &mut Downloads::new(repository),
        companions::names(),
        directory.path(),
        CONFIG_BYTES_MAX,
    )?;
    let files = open_directory(directory.path())?;
    match library.check_configuration(&files).and_then(|()| companions::check(&files, library)) {
        Err(_) if repository.find_onnx_file()?.is_some() => Ok(false),
        checked => checked.map(|()| true),
    }
}

/// Fails unless a repository has a model with a text tower, without downloading its weights.
pub(super) fn check_text_tower(repository: Repository) -> Result<(), ExportError> {
    if is_downloaded(repository) {
        return Ok(());
    }
    let (library, directory) = fetch_configuration(repository)?.ok_or(ExportError::NoTextTower)?;
    let files = open_directory(directory.path())?;
    // Only the base of an adapter shows whether it has a text tower.
    if library != Library::Peft && !library::has_text_tower(&files)? {
        return Err(ExportError::NoTextTower);
    }
    library.check_configuration(&files)
}

/// Downloads the configuration of a repository's checkpoint, if it has a checkpoint. Fails for a
/// family of models that needs a prompt or a text, even without a checkpoint.
fn fetch_configuration(repository: Repository) -> Result<Option<(Library, TempDir)>, ExportError> {
    let directory = dirs::temporary().map_err(ExportError::io(std::env::temp_dir()))?;
    let downloads = &mut Downloads::new(repository);
    let library = fetch_configuration_into(directory.path(), repository, downloads)?;
    Ok(library.map(|library| (library, directory)))
}

fn fetch_configuration_into(
    directory: &Path,
    repository: Repository,
    downloads: &mut Downloads,
) -> Result<Option<Library>, ExportError> {
    let files = open_directory(directory)?;
    let read = |name| {
        fetch(downloads, [name], directory, CONFIG_BYTES_MAX)?;
        Ok(read_json(&files, name).unwrap_or_default())
    };
    let library = Library::detect(|name| Ok(repository.has(name)?), read)?;
    let mut names = library.map_or(vec![CONFIG_FILES[0]], Library::configuration_files);
    names.retain(|name| !files.has(name));
    fetch(downloads, names, directory, CONFIG_BYTES_MAX)?;
    library::check_family(&files)?;
    Ok(library)
}

/// Returns the names of the model's weights file (or shard index) and of any adapter's weights
/// file. As in the libraries, safetensors take precedence over a pickle, and a single file over the
/// shards of an earlier save.
fn weights_files(
    library: Library,
    has: impl Fn(&str) -> Result<bool, ExportError>,
) -> Result<Vec<&'static str>, ExportError> {
    let own = library::first_of(library.weights_files(), &has)?;
    Ok(own.into_iter().chain(library::first_of(&ADAPTER_WEIGHTS, &has)?).collect())
}

/// Returns the names of the shards of `weights`, and of the tokenizer if there is a text tower.
fn further_files(
    directory: &ModelDirectory,
    weights: &[&str],
) -> Result<BTreeSet<String>, ExportError> {
    let mut names = BTreeSet::new();
    for index in weights.iter().filter(|name| name.ends_with(".json")) {
        // An index is named like `model.safetensors.index.json`, which shows its shards' extension.
        let extension = index.rsplit('.').nth(2).unwrap_or_default();
        let shards = read_json(directory, index)?["weight_map"].take();
        for shard in shards.as_object().into_iter().flat_map(|shards| shards.values()) {
            let name = shard.as_str().unwrap_or_default();
            if !name.ends_with(&format!(".{extension}")) || name.contains('/') {
                return Err(invalid(index, format!("{shard} is not a {extension} file")));
            }
            names.insert(name.into());
        }
    }
    if library::has_text_tower(directory)? {
        names.extend(TOKENIZER_FILES.map(String::from));
    }
    Ok(names)
}

/// What each write to a file changes, and each replacement of the file.
#[derive(PartialEq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    /// The time of the last change in seconds and nanoseconds, which no program can set back.
    changed: (i64, i64),
}

/// Returns the stamp of each file, or `None` for a file that is gone.
fn read_stamps(files: &BTreeMap<String, PathBuf>) -> Vec<Option<Stamp>> {
    let read = |path: &PathBuf| {
        let file = fs::metadata(path).ok()?;
        Some(Stamp {
            inode: file.ino(),
            bytes: file.len(),
            changed: (file.ctime(), file.ctime_nsec()),
        })
    };
    files.values().map(read).collect()
}

fn digest(files: &BTreeMap<String, PathBuf>) -> Result<String, ExportError> {
    let mut listing = blake3::Hasher::new();
    for (name, path) in files {
        let digest = File::open(path).and_then(hash).map_err(ExportError::io(path))?;
        listing.update(name.as_bytes()).update(digest.as_bytes());
    }
    Ok(listing.finalize().to_string())
}

fn hash(reader: impl io::Read) -> io::Result<String> {
    Ok(blake3::Hasher::new().update_reader(reader)?.finalize().to_string())
}

/// Returns the checkpoint of a commit in the cache, and downloads it if necessary.
/// If the hub is unreachable, a complete copy in the cache of the Hugging Face libraries serves.
pub(super) fn download(repository: Repository) -> Result<Entry, ExportError> {
    match download_files(repository) {
        Err(ExportError::Download(error))
            if let Some(copy) = repository.fall_back_after(&error) =>
        {
            download_files(copy)
        }
        result => result,
    }
}

/// Returns whether the cache has the whole checkpoint of a commit.
pub(super) fn is_downloaded(repository: Repository) -> bool {
    download_entry(repository).is_ok_and(|entry| entry.is_complete())
}

fn download_entry(repository: Repository) -> Result<Entry, ExportError> {
    // The key is that of existing caches, which an offline machine could not fill again.
    Entry::new("checkpoints", repository.name(), &[&repository.to_string(), "verified"])
}

fn download_files(repository: Repository) -> Result<Entry, ExportError> {
    let address = repository.to_string();
    let mut entry = download_entry(repository)?;
    // An offline copy may lack files, so it must not stand in for a later download.
    if let Some(files) = repository.offline_files().filter(|_| !entry.is_complete()) {
        entry = Entry::new("checkpoints", repository.name(), &[&address, &files.join("/")])?;
    }
    entry.ensure(|directory| {
        terminal::detail(&format!("downloading {repository}"));
        let downloads = &mut Downloads::new(repository);
        // This also checks the base model of an adapter, which has not been checked yet.
        let library = fetch_configuration_into(directory, repository, downloads)?;
        let library = library.ok_or(ExportError::NoModel)?;
        let weights = weights_files(library, |name| Ok(repository.has(name)?))?;
        fetch(downloads, &weights, directory, FILE_BYTES_MAX)?;
        let names = further_files(&open_directory(directory)?, &weights)?;
        fetch(downloads, names, directory, FILE_BYTES_MAX)
    })?;
    Ok(entry)
}

/// Downloads the files with these `names` into `directory`, and skips any that the repository
/// lacks.
fn fetch(
    downloads: &mut Downloads,
    names: impl IntoIterator<Item = impl AsRef<str>>,
    directory: &Path,
    bytes_max: u64,
) -> Result<(), ExportError> {
    for name in names {
        downloads.fetch(name.as_ref(), &directory.join(name.as_ref()), bytes_max)?;
    }
    Ok(())
}
