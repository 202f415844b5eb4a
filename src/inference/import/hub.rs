//! Downloads files from the Hugging Face Hub, with the user's [`settings`] for it.

pub(crate) mod address;
mod cache;
mod digest;
mod download;
mod error;
mod partial;
mod request;
mod settings;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dlc_os::progress;
use dlc_types::model::HubCommit;
use url::Url;

pub(crate) use self::cache::CachedSnapshot;
pub use self::error::{DownloadError, HubError};
use self::partial::Extent;
use self::request::{RemoteFile, Retries, Wanted, request};
use crate::file_names::{
    ADAPTER_CONFIG, CONFIG_FILES, HUB_ONNX_FILES, OPEN_CLIP_CONFIG, is_onnx_path,
};

/// Interval between checks for Ctrl-C during a download.
const POLL_PERIOD: Duration = Duration::from_millis(100);
const CHUNK_BYTES: usize = 1 << 20;

/// A model on the hub: `OWNER/NAME[@REVISION][:PATH.onnx]`.
#[derive(Clone, Copy)]
pub struct Repository<'a> {
    owner: &'a str,
    name: &'a str,
    /// A branch, a tag or a commit. If it comes from a web address, its slashes may be escaped.
    revision: &'a str,
    file: Option<&'a str>,
    mode: Mode,
}

/// Where the files of a [`Repository`] come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// From the hub, unless the cache of the Hugging Face libraries has them.
    Online,
    /// Only from that cache, because the user has set `HF_HUB_OFFLINE`.
    Offline,
    /// Only from that cache, because the hub is unreachable.
    Fallback,
}

impl fmt::Display for Repository<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id())?;
        if self.revision != "main" {
            write!(f, "@{}", self.plain_revision())?;
        }
        self.file.map_or(Ok(()), |file| write!(f, ":{file}"))
    }
}

impl<'a> Repository<'a> {
    /// Parses `OWNER/NAME[@REVISION][:PATH.onnx]`. Returns `None` if `text` is not a valid
    /// repository name.
    pub(crate) fn parse(text: &'a str) -> Option<Repository<'a>> {
        let (text, file) = match text.split_once(':') {
            Some((text, file)) if is_onnx_path(file) && is_plain_path(file) => (text, Some(file)),
            _ => (text, None),
        };
        let (id, revision) = text.split_once('@').unwrap_or((text, "main"));
        let (owner, name) = id.split_once('/')?;
        let is_valid = is_plain_path(id) && !name.contains('/') && is_plain_path(revision);
        let mode = if settings::is_offline() { Mode::Offline } else { Mode::Online };
        is_valid.then_some(Repository { owner, name, revision, file, mode })
    }

    /// Returns the ONNX file that the user has named, if any.
    pub(crate) fn file(&self) -> Option<&'a str> {
        self.file
    }

    /// Returns `OWNER/NAME`.
    pub fn id(&self) -> String {
        format!("{}/{}", self.owner, self.name)
    }

    /// Returns the repository's name without its owner.
    pub(crate) fn name(&self) -> &'a str {
        self.name
    }

    fn plain_revision(&self) -> String {
        self.revision.replace(address::ESCAPED_SLASH, "/")
    }

    /// Returns the same repository at another revision.
    pub fn at(self, revision: &'a str) -> Repository<'a> {
        Repository { revision, ..self }
    }

    /// Returns the names of the files that this repository has without the hub, or `None` if it may
    /// ask the hub. Offline, a file that is not on this machine looks like a file that the
    /// repository lacks.
    pub(crate) fn offline_files(&self) -> Option<Vec<String>> {
        let list = || {
            CachedSnapshot::find(&self.id(), &self.plain_revision()).map(|snapshot| snapshot.list())
        };
        self.is_offline().then(|| list().unwrap_or_default())
    }

    /// Returns whether all files come from the cache of the Hugging Face libraries.
    pub(crate) fn is_offline(&self) -> bool {
        self.mode != Mode::Online
    }

    /// Returns whether the cache of the Hugging Face libraries stands in for an unreachable hub.
    pub(crate) fn is_fallback(&self) -> bool {
        self.mode == Mode::Fallback
    }

    /// Returns the word by which a notice says where the files have come from.
    pub(crate) fn verb(&self) -> &'static str {
        if self.is_offline() { "copied" } else { "downloaded" }
    }

    /// Returns the commit of the revision in the cache of the Hugging Face libraries, if that cache
    /// has the model's weights and its preprocessing.
    pub(crate) fn complete_cached_commit(&self) -> Option<String> {
        let snapshot = CachedSnapshot::find(&self.id(), &self.plain_revision())?;
        self.cached_commit().filter(|_| snapshot.has_preprocessing(self.file))
    }

    /// Returns this repository as it is in the cache of the Hugging Face libraries, and tells the
    /// user. Returns `None` unless `error` is an outage of the hub, and that cache is complete.
    pub(crate) fn fall_back_after(self, error: &DownloadError) -> Option<Repository<'a>> {
        if self.is_offline() || !error.cause.is_outage() {
            return None;
        }
        let commit = self.complete_cached_commit()?;
        progress::notice(&format!(
            "{self}: {}. Using commit {commit} from the Hugging Face cache",
            error.cause
        ));
        Some(Repository { mode: Mode::Fallback, ..self })
    }

    /// Returns this repository, with its files from where `other` gets its files.
    pub(crate) fn served_like(self, other: Repository) -> Repository<'a> {
        Repository { mode: other.mode, ..self }
    }

    /// Returns the revision if it is a commit, which never changes.
    pub(crate) fn pinned_commit(&self) -> Option<HubCommit> {
        Some(HubCommit { repository: self.id(), commit: parse_commit(self.revision)? })
    }

    /// Asks the hub for the commit of the revision. Returns `None` if the response lacks the
    /// commit, as with some mirrors. `timeout` defaults to the stall timeout of downloads. With
    /// `HF_HUB_OFFLINE`, the cache of the Hugging Face libraries answers.
    pub(crate) fn commit(&self, timeout: Option<Duration>) -> Result<Option<String>, HubError> {
        if let Some(commit) = parse_commit(self.revision) {
            return Ok(Some(commit));
        }
        if self.is_offline() {
            return self.cached_commit().map(Some).ok_or(HubError::Offline);
        }
        if let Some(name) = self.file {
            return Ok(self.head(name, timeout)?.ok_or(HubError::NoFile)?.version.commit);
        }
        // The hub reports the commit in a header of any file, so find one file that exists.
        for name in
            [CONFIG_FILES[0], OPEN_CLIP_CONFIG, ADAPTER_CONFIG].into_iter().chain(HUB_ONNX_FILES)
        {
            if let Some(file) = self.head(name, timeout)? {
                return Ok(file.version.commit);
            }
        }
        Err(HubError::NoModel)
    }

    /// Returns the revision's commit according to the cache of the Hugging Face libraries, if that
    /// cache has the model's weights.
    fn cached_commit(&self) -> Option<String> {
        let snapshot = CachedSnapshot::find(&self.id(), &self.plain_revision())?;
        let has_weights = match self.file {
            Some(name) => snapshot.has(name),
            None => snapshot.has_model(),
        };
        if has_weights { Some(snapshot.commit) } else { None }
    }

    /// Returns whether the file `name` exists.
    pub(crate) fn has(&self, name: &str) -> Result<bool, DownloadError> {
        if self.snapshot_with(name).is_some() {
            return Ok(true);
        }
        Ok(!self.is_offline()
            && self.head(name, None).map_err(|cause| self.error(cause))?.is_some())
    }

    /// Requests the headers of the file `name`. A caller that sets a `timeout` has something to
    /// fall back on, so its request is not retried.
    fn head(&self, name: &str, timeout: Option<Duration>) -> Result<Option<RemoteFile>, HubError> {
        let url = self.url(name)?;
        if let Some(timeout) = timeout {
            return request(&url, Wanted::Headers(timeout));
        }
        let mut retries = Retries::new();
        loop {
            match request(&url, Wanted::Headers(settings::stall_timeout())) {
                Err(error) if error.is_transient() => retries.wait(error)?,
                result => return result,
            }
        }
    }

    fn url(&self, file: &str) -> Result<Url, HubError> {
        // A model's own files name further files, and the request carries the user's token.
        if !is_plain_path(file) {
            return Err(HubError::UnsafeName(file.into()));
        }
        let Repository { owner, name, revision, .. } = self;
        let revision = revision.replace('/', address::ESCAPED_SLASH);
        let url = format!("{}/{owner}/{name}/resolve/{revision}/{file}", settings::endpoint());
        Url::parse(&url).or(Err(HubError::InvalidSettings))
    }

    /// Returns this commit's directory in the local Hugging Face cache, if transformers or timm has
    /// downloaded its file `name`.
    fn snapshot_with(&self, name: &str) -> Option<CachedSnapshot> {
        let snapshot = CachedSnapshot::find(&self.id(), &parse_commit(self.revision)?)?;
        snapshot.has(name).then_some(snapshot)
    }

    pub(crate) fn error(&self, cause: HubError) -> DownloadError {
        DownloadError { repository: self.to_string(), cause }
    }

    /// Returns the ONNX file that the user has named, or else the first conventional path, such as
    /// `onnx/model.onnx`, that exists in the repository.
    pub(crate) fn find_onnx_file(&self) -> Result<Option<&'a str>, DownloadError> {
        if self.file.is_some() {
            return Ok(self.file);
        }
        for name in HUB_ONNX_FILES {
            if self.has(name)? {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Returns the error for a model whose file was not found.
    pub(crate) fn missing_model(&self) -> DownloadError {
        self.error(match self.file {
            _ if self.mode == Mode::Offline => HubError::Offline,
            _ if self.mode == Mode::Fallback => HubError::IncompleteCache,
            Some(_) => HubError::NoFile,
            None => HubError::NoModel,
        })
    }
}

/// Downloads the files of one model. If the hub fails or the user presses Ctrl-C, the files so far
/// are set aside for the next command.
pub(crate) struct Downloads<'a> {
    repository: Repository<'a>,
    /// The URLs and the paths of the files that have come from the hub.
    finished: Vec<(Url, PathBuf)>,
}

impl<'a> Downloads<'a> {
    pub(crate) fn new(repository: Repository<'a>) -> Downloads<'a> {
        partial::remove_expired();
        Downloads { repository, finished: Vec::new() }
    }

    /// Downloads the file `name`, of at most `bytes_max`, to `path`. Returns whether it exists.
    pub(crate) fn fetch(
        &mut self,
        name: &str,
        path: &Path,
        bytes_max: u64,
    ) -> Result<bool, DownloadError> {
        let result = self.copy_or_download(name, path, bytes_max);
        if result.as_ref().is_err_and(HubError::is_resumable) {
            for (url, path) in self.finished.drain(..) {
                partial::set_aside(&url, Extent::Whole, &path);
            }
        }
        result.map_err(|cause| self.repository.error(cause))
    }

    fn copy_or_download(
        &mut self,
        name: &str,
        path: &Path,
        bytes_max: u64,
    ) -> Result<bool, HubError> {
        if let Some(snapshot) = self.repository.snapshot_with(name) {
            snapshot.copy(name, path, bytes_max)?;
            return Ok(true);
        }
        if self.repository.is_offline() {
            return Ok(false);
        }
        let commit = parse_commit(self.repository.revision);
        let url = self.repository.url(name)?;
        let exists = download::download(&url, commit.as_deref(), path, bytes_max)?;
        if exists && commit.is_some() {
            self.finished.push((url, path.into()));
        }
        Ok(exists)
    }
}

/// Returns whether `path` can be appended to a URL or a directory as it is, and stays below it.
pub(crate) fn is_plain_path(path: &str) -> bool {
    path.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-/".contains(letter))
        && path.split('/').all(|name| !name.is_empty() && !name.starts_with('.'))
}

/// Returns `text` if it is the hash of a commit.
fn parse_commit(text: &str) -> Option<String> {
    digest::is_hash(text).then(|| text.into())
}
