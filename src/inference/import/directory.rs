//! Reads the files of an untrusted model. Nothing is ever written to its directory.
//!
//! Whatever is read here gets uploaded to the whole cluster. Neither a path nor a link may
//! therefore lead to the user's other files, and every size is bounded. Those files may be in the
//! same directory, because people download models into their home.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _, Seek as _, SeekFrom, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use dlc_model::document::{TooManyValues, check_complexity};
use dlc_model::onnx;
use dlc_model::onnx::{Chunk, ExternalData, FILE_BYTES_MAX, OnnxError};
use dlc_model::weights::{WeightsCache, WeightsFile};
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde_json::Value;

use crate::copies;

/// Size limit of a configuration or label file, in bytes.
pub(crate) const CONFIG_BYTES_MAX: u64 = 32 << 20;
/// The size of one read of external data.
const COPY_BYTES: usize = 64 << 10;
/// How many times larger than its files a model may be, because its layers share weights.
const EXPANSION_MAX: u64 = 16;
/// A model of up to this size may repeat its weights any number of times.
const SMALL_MODEL_BYTES: u64 = 32 << 20;
/// The extensions that exporters give to external data, beside `onnx_data` and `onnx_data_N`.
const WEIGHTS_EXTENSIONS: [&str; 4] = ["data", "bin", "pb", "weights"];
/// The extensions of files that are parsed, and refused unless they describe a model. Links to such
/// files are less risky than links to labels or external data, which can be any bytes.
const PARSED_EXTENSIONS: [&str; 4] = ["json", "toml", "onnx", "safetensors"];
/// The permission bits that let other users read a file.
const SHARED_READ: u32 = 0o044;
/// The permission bit that lets every user read a file.
const PUBLIC_READ: u32 = 0o004;

/// Returns a copy of the untrusted ONNX file at `path`, with its external data inlined.
///
/// # Errors
/// The file is malformed or too large, or a path of its external data may lead to a private file of
/// the user that does not belong to the model.
pub fn read_onnx_file(path: &Path) -> Result<WeightsFile, ReadError> {
    ModelDirectory::locate(path)?.read_model(path, &copies::weights_cache())
}

/// The directory of a checkpoint or of an ONNX file. All paths are canonical.
pub(crate) struct ModelDirectory {
    /// The directories to search: the model's directory, and then its parent if the directory is
    /// named `onnx`, as on Hugging Face.
    directories: Vec<PathBuf>,
    /// The directory that really contains the ONNX file, which differs if the user has named a
    /// symbolic link.
    link_target: Option<PathBuf>,
    /// The number of hard links of the ONNX file or of `config.json`, which exceeds 1 after `cp
    /// -al`. A model file with more links may be a link to one of the user's private files.
    hard_links: u64,
}

impl ModelDirectory {
    /// Resolves the path of a directory that holds one model.
    pub(crate) fn new(directory: &Path) -> io::Result<ModelDirectory> {
        let config = directory.join("config.json").symlink_metadata();
        Ok(ModelDirectory {
            directories: vec![directory.canonicalize()?],
            link_target: None,
            hard_links: config.map_or(1, |metadata| metadata.nlink()),
        })
    }

    /// Finds the directories that may hold the files that belong to the ONNX file `model_path`.
    pub(crate) fn locate(model_path: &Path) -> Result<ModelDirectory, ModelFileError> {
        let directory = Path::new(".").join(model_path).with_file_name("").canonicalize()?;
        let parent = directory.parent().filter(|_| directory.ends_with("onnx")).map(PathBuf::from);
        Ok(ModelDirectory {
            directories: [directory].into_iter().chain(parent).collect(),
            link_target: model_path.canonicalize()?.parent().map(PathBuf::from),
            hard_links: model_path.metadata()?.nlink(),
        })
    }

    /// Returns the ONNX file `model_path` of this directory, with its external data inlined. That
    /// is a copy in `cache`, unless dlc has written the file, and nothing needs to be inlined.
    pub(crate) fn read_model(
        &self,
        model_path: &Path,
        cache: &WeightsCache,
    ) -> Result<WeightsFile, ReadError> {
        let (file, length) = open(model_path)?;
        if length > FILE_BYTES_MAX {
            return Err(ReadError::TooLarge { bytes: length });
        }
        let mut file = WeightsFile::new(file, 0..length);
        if !copies::is_own(model_path) {
            file = copies::obtain(cache, |out| copy(&mut file.reader(), length, out))?;
        }
        let graph = file.map()?;
        let Some(chunks) = self.list_chunks(&graph)? else { return Ok(file) };
        copies::obtain(cache, |out| {
            for chunk in &chunks {
                match chunk {
                    Chunk::Bytes(bytes) => out.write_all(bytes)?,
                    Chunk::External(external, length) => {
                        let (data, _) = self.open_external_data(external)?;
                        copy(&mut BufReader::with_capacity(COPY_BYTES, data), *length, out)?;
                    }
                }
            }
            Ok(())
        })
    }

    /// Returns the chunks of the ONNX file `graph` with its external data inlined, or `None` if it
    /// has none. This sums the sizes before anything is read: a model can reference the same data
    /// many times.
    fn list_chunks<'a>(&self, graph: &'a [u8]) -> Result<Option<Vec<Chunk<'a>>>, ReadError> {
        let mut total = graph.len() as u64;
        let mut file_sizes = BTreeMap::new();
        let chunks = onnx::inline_external_data(graph, &mut |external| {
            let (data, length) = self.open_external_data(external)?;
            let found = data.metadata().map_err(ModelFileError::from)?;
            file_sizes.insert((found.dev(), found.ino()), found.len());
            total = length.saturating_add(total);
            if total > FILE_BYTES_MAX {
                return Err(ReadError::TooLarge { bytes: total });
            }
            Ok(length)
        })?;
        let stored = graph.len() as u64 + file_sizes.values().sum::<u64>();
        if total > stored.saturating_mul(EXPANSION_MAX).max(SMALL_MODEL_BYTES) {
            return Err(ReadError::RepeatedWeights { stored, total });
        }
        Ok(chunks)
    }

    /// Returns the external data file, positioned at the tensor, and the tensor's length in bytes.
    fn open_external_data(
        &self,
        ExternalData { file: name, offset, length }: &ExternalData,
    ) -> Result<(File, u64), ReadError> {
        let is_inside =
            |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
        if !Path::new(name).components().all(is_inside) {
            return Err(ReadError::WeightsOutside(name.to_string()));
        }
        if !is_named_like_weights(name.as_ref()) {
            return Err(ReadError::ForeignWeights(name.to_string()));
        }
        let failed = |cause| ReadError::ExternalData { name: name.to_string(), cause };
        let path = self.resolve_in(&self.directories[0], name).map_err(failed)?;
        let (mut file, file_length) = open_resolved(&path).map_err(failed)?;
        file.seek(SeekFrom::Start(*offset)).map_err(|error| failed(error.into()))?;
        Ok((file, length.unwrap_or(file_length.saturating_sub(*offset))))
    }

    /// Returns whether the file `name` exists.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.directories.iter().any(|directory| directory.join(name).exists())
    }

    /// Returns the canonical path of `name`, if that is a regular file of this model.
    pub(crate) fn resolve(&self, name: &str) -> Result<PathBuf, ModelFileError> {
        let directory = self.directories.iter().find(|directory| directory.join(name).exists());
        self.resolve_in(directory.unwrap_or(&self.directories[0]), name)
    }

    fn resolve_in(&self, directory: &Path, name: &str) -> Result<PathBuf, ModelFileError> {
        let name = Path::new(name);
        let target = directory.join(name).canonicalize()?;
        let metadata = target.metadata()?;
        if !metadata.is_file() {
            return Err(ModelFileError::NotRegular);
        }
        let is_blob = is_blob_of_snapshot(&target, directory);
        let roots = self.directories.iter().chain(&self.link_target);
        let mut relative_paths = roots.filter_map(|root| target.strip_prefix(root).ok());
        if !is_blob && !relative_paths.any(|relative| may_lead_to(name, relative)) {
            return Err(ModelFileError::LinkOutside);
        }
        // Allow hard links to a world-readable blob, because tools that deduplicate a cache create
        // them between repositories.
        if is_blob && metadata.mode() & PUBLIC_READ != 0 {
            return Ok(target);
        }
        // An unpacked archive can contain a hard link to one of the user's existing files. So a
        // file that only its owner can read may have no second link.
        let links_max = if metadata.mode() & SHARED_READ == 0 { 1 } else { self.hard_links };
        if metadata.nlink() > links_max && !is_parsed(name) {
            return Err(ModelFileError::HardLink);
        }
        Ok(target)
    }

    /// Opens the file `name`, of at most `bytes_max`, and returns it with its length in bytes.
    pub(crate) fn open(&self, name: &str, bytes_max: u64) -> Result<(File, u64), ModelFileError> {
        let (file, length) = open_resolved(&self.resolve(name)?)?;
        if length > bytes_max {
            return Err(ModelFileError::TooLarge { bytes_max });
        }
        Ok((file, length))
    }

    /// Reads the file `name`, of at most `bytes_max`.
    pub(crate) fn read(&self, name: &str, bytes_max: u64) -> Result<Vec<u8>, ModelFileError> {
        let (file, length) = self.open(name, bytes_max)?;
        read(file, length)
    }

    /// Reads the manifest or label file `name` beside the model, if it exists.
    pub(crate) fn read_text(&self, name: &str) -> Result<Option<String>, ReadError> {
        if !self.has(name) {
            return Ok(None);
        }
        let failed = |cause| ReadError::Companion { name: name.into(), cause };
        let bytes = self.read(name, CONFIG_BYTES_MAX).map_err(failed)?;
        check_complexity(&bytes).map_err(|cause| failed(cause.into()))?;
        dlc_os::text::read(&bytes[..]).map(Some).map_err(|_| failed(ModelFileError::NotUtf8))
    }

    /// Parses the file `name` beside the model as JSON. Returns `Null` if it does not exist.
    pub(crate) fn read_json(&self, name: &str) -> Result<Value, ReadError> {
        if !self.has(name) {
            return Ok(Value::Null);
        }
        let bytes = self.read(name, CONFIG_BYTES_MAX);
        let bytes = bytes.map_err(|cause| ReadError::Companion { name: name.into(), cause })?;
        let parsed = json::read(dlc_os::text::reader(&bytes[..]), JsonKind::Settings);
        parsed.map_err(|cause| ReadError::InvalidJson { name: name.into(), cause })
    }
}

/// Returns whether it is safe for the model's file `name` to resolve to `target` in the same
/// directory. A link must lead to the same kind of file, so that it cannot expose the user's other
/// files.
fn may_lead_to(name: &Path, target: &Path) -> bool {
    let is_hidden = target.iter().any(|part| part.as_encoded_bytes().starts_with(b"."));
    target == name
        || (is_named_like_weights(name) && is_named_like_weights(target))
        || (is_parsed(name) && is_parsed(target) && !is_hidden)
}

fn is_parsed(path: &Path) -> bool {
    PARSED_EXTENSIONS.iter().any(|extension| path.extension() == Some(extension.as_ref()))
}

/// Returns whether `path` looks like external weights, such as `model.onnx.data` or
/// `weights/0.bin`. Raw weights have no format to check, so the name is the only evidence.
pub(crate) fn is_named_like_weights(path: &Path) -> bool {
    path.iter().filter(|part| *part != ".").all(|part| {
        let part = part.to_string_lossy();
        let ending = part.rsplit('.').next().unwrap_or_default();
        !part.starts_with('.')
            && (WEIGHTS_EXTENSIONS.contains(&ending) || ending.starts_with("onnx_data"))
    })
}

/// Returns whether `target` is a blob of the Hugging Face cache that contains `directory`. That
/// cache links the files in `CACHE/REPOSITORY/snapshots/COMMIT` into the directory `blobs` of the
/// repository, or of the whole cache.
fn is_blob_of_snapshot(target: &Path, directory: &Path) -> bool {
    let from_snapshots =
        directory.ancestors().skip_while(|ancestor| !ancestor.ends_with("snapshots"));
    from_snapshots.skip(1).take(2).any(|owner| target.starts_with(owner.join("blobs")))
}

/// Opens a regular file, and returns it with its length in bytes.
fn open(path: &Path) -> Result<(File, u64), ModelFileError> {
    // A pipe would block, and a device may never end.
    let metadata = path.metadata()?;
    if !metadata.is_file() {
        return Err(ModelFileError::NotRegular);
    }
    Ok((File::open(path)?, metadata.len()))
}

/// Opens a canonical path that has been checked, and fails if it now leads to another file. In a
/// shared directory, another user can swap in a link between the check and the use.
fn open_resolved(path: &Path) -> Result<(File, u64), ModelFileError> {
    let (file, length) = open(path)?;
    let opened = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
    // A file system that ignores case may spell the same path in another way.
    if opened.is_ok_and(|opened| !opened.as_os_str().eq_ignore_ascii_case(path)) {
        return Err(ModelFileError::LinkOutside);
    }
    Ok((file, length))
}

/// Copies the next `length` bytes of a user's file to `out`.
fn copy(file: &mut impl BufRead, mut length: u64, out: &mut dyn Write) -> Result<(), ReadError> {
    while length > 0 {
        let available = file.fill_buf().map_err(ModelFileError::from)?;
        if available.is_empty() {
            return Err(ModelFileError::Truncated.into());
        }
        let count = length.min(available.len() as u64) as usize;
        out.write_all(&available[..count])?;
        file.consume(count);
        length -= count as u64;
    }
    Ok(())
}

fn read(file: File, length: u64) -> Result<Vec<u8>, ModelFileError> {
    let mut bytes = Vec::new();
    // Reserve the exact size, because growing would need up to twice the memory. If the model
    // claims an absurd length, the reservation fails harmlessly.
    let _ = bytes.try_reserve_exact(length as usize);
    file.take(length).read_to_end(&mut bytes)?;
    if bytes.len() as u64 != length {
        return Err(ModelFileError::Truncated);
    }
    Ok(bytes)
}

/// Why an ONNX file, its external data or a file beside it cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The ONNX file itself cannot be read.
    #[error(transparent)]
    File(#[from] ModelFileError),
    /// dlc's own copy of the model cannot be written or read.
    #[error(
        "dlc cannot keep a copy of the model ({0}): check the space in ~/.cache/dlc, and try again"
    )]
    Copy(#[from] io::Error),
    /// The graph is malformed or unsupported.
    #[error(transparent)]
    Onnx(#[from] OnnxError),
    /// The model and its external data exceed the size limit.
    #[error(
        "the model is {:.1} GB or more, but the limit for a model is {} GB: export it with 16-bit \
         or 8-bit weights",
        *.bytes as f64 / 1e9, FILE_BYTES_MAX / 1_000_000_000
    )]
    TooLarge {
        /// The size that was counted until the limit was reached.
        bytes: u64,
    },
    /// The tensors name the same external data very often, or more data than there is.
    #[error(
        "the model's tensors have {} MB, but its files have only {} MB: copy it again, or save it \
         as one file",
        .total / 1_000_000, .stored / 1_000_000
    )]
    RepeatedWeights {
        /// The size of the model's files, in bytes.
        stored: u64,
        /// The size of the model with its external data inlined, in bytes.
        total: u64,
    },
    /// The path of the external data leaves the model's directory.
    #[error(
        "the model has its weights in {0:?}, outside its directory: export it again with both \
         files in one directory"
    )]
    WeightsOutside(String),
    /// The file with the external data is not named like weights, so it may be a private file of
    /// the user.
    #[error(
        "the model takes its external weights from {0:?}, which may be one of your other files: if \
         you trust it, save it again as one file, or with its weights in NAME.onnx.data"
    )]
    ForeignWeights(String),
    /// The external data cannot be read.
    #[error("the model needs {name:?} beside it, but {cause}")]
    ExternalData {
        /// The path of the external weights file, as written in the ONNX file.
        name: String,
        /// The underlying error.
        cause: ModelFileError,
    },
    /// A configuration or label file cannot be read.
    #[error("the model has a {name} beside it, but {cause}. Correct or remove that file")]
    Companion {
        /// The file's name.
        name: String,
        /// The underlying error.
        cause: ModelFileError,
    },
    /// A configuration file is not JSON.
    #[error("the model has an invalid {name} beside it ({cause}): correct or remove that file")]
    InvalidJson {
        /// The file's name.
        name: String,
        /// The underlying error.
        cause: serde_json::Error,
    },
}

/// Why a file in a model's directory cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ModelFileError {
    /// An I/O error.
    #[error("the file cannot be read ({0})")]
    Io(#[from] io::Error),
    /// The path names a directory, a pipe or a device.
    #[error("the file is not a regular file")]
    NotRegular,
    /// The file is a symbolic link that points outside the model's own files.
    #[error(
        "the file is a link that points outside the model's own files: if you trust it, replace \
         it with a copy"
    )]
    LinkOutside,
    /// The file has another hard link, so it may be one of the user's other files.
    #[error("the file is a hard link to another file: if you trust it, replace it with a copy")]
    HardLink,
    /// The file is shorter than the model declares.
    #[error("the file has truncated weights: copy it again")]
    Truncated,
    /// A text file has another encoding.
    #[error("the file is not valid UTF-8: save it as UTF-8")]
    NotUtf8,
    /// Parsing a text file would need too much memory.
    #[error(transparent)]
    TooComplex(#[from] TooManyValues),
    /// The file exceeds its size limit.
    #[error("the file is too large (the limit is {} MiB)", .bytes_max >> 20)]
    TooLarge {
        /// The size limit in bytes.
        bytes_max: u64,
    },
}
