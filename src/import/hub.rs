//! Downloads files from the Hugging Face Hub, with the user's [`settings`] for it.

mod cache;
mod digest;
mod error;
mod settings;

use std::fmt;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::bounded;
use dlc_protocol::model::HubCommit;
use dlc_util::progress;
use dlc_util::signals::Interruptible;
use indicatif::ProgressBar;
use ureq::http::{Method, Request, Response, StatusCode};
use ureq::tls::{RootCerts, TlsConfig};
use url::Url;

pub(crate) use self::cache::CachedSnapshot;
use self::digest::FileDigest;
pub use self::error::{DownloadError, HubError};
pub(crate) use self::settings::is_offline;
use crate::file_names::{
    ADAPTER_CONFIG, CONFIG_FILES, HUB_ONNX_FILES, OPEN_CLIP_CONFIG, is_onnx_path,
};

/// Interval between checks for Ctrl-C during a download.
const POLL_PERIOD: Duration = Duration::from_millis(100);
const REDIRECTS_MAX: usize = 10;
const CHUNK_BYTES: usize = 1 << 20;

/// A model on the hub: `OWNER/NAME[@REVISION][:PATH.onnx]`.
#[derive(Clone, Copy)]
pub struct Repository<'a> {
    owner: &'a str,
    name: &'a str,
    revision: &'a str,
    file: Option<&'a str>,
}

impl fmt::Display for Repository<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id())?;
        if self.revision != "main" {
            write!(f, "@{}", self.revision)?;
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
        is_valid.then_some(Repository { owner, name, revision, file })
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

    /// Returns the same repository at another revision.
    pub fn at(self, revision: &'a str) -> Repository<'a> {
        Repository { revision, ..self }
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
        if settings::is_offline() {
            return self.cached_commit().map(Some).ok_or(HubError::Offline);
        }
        if let Some(name) = self.file {
            return Ok(self.head(name, timeout)?.ok_or(HubError::NoFile)?.commit);
        }
        // The hub reports the commit in a header of any file, so find one file that exists.
        for name in
            [CONFIG_FILES[0], OPEN_CLIP_CONFIG, ADAPTER_CONFIG].into_iter().chain(HUB_ONNX_FILES)
        {
            if let Some(file) = self.head(name, timeout)? {
                return Ok(file.commit);
            }
        }
        Err(HubError::NoModel)
    }

    /// Returns the revision's commit according to the cache of the Hugging Face libraries, if that
    /// cache has the model's weights.
    fn cached_commit(&self) -> Option<String> {
        let snapshot = CachedSnapshot::find(&self.id(), self.revision)?;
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
        Ok(!settings::is_offline()
            && self.head(name, None).map_err(|cause| self.error(cause))?.is_some())
    }

    fn head(&self, name: &str, timeout: Option<Duration>) -> Result<Option<RemoteFile>, HubError> {
        let timeout = timeout.unwrap_or_else(settings::stall_timeout);
        request(&Method::HEAD, &self.url(name), Some(timeout))
    }

    fn url(&self, file: &str) -> String {
        let Repository { owner, name, revision, .. } = self;
        let revision = revision.replace('/', "%2F");
        format!("{}/{owner}/{name}/resolve/{revision}/{file}", settings::endpoint())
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
            _ if settings::is_offline() => HubError::Offline,
            Some(_) => HubError::NoFile,
            None => HubError::NoModel,
        })
    }

    /// Downloads the file `name`, of at most `bytes_max`, to `path`. Returns whether it exists.
    pub(crate) fn fetch(
        &self,
        name: &str,
        path: &Path,
        bytes_max: u64,
    ) -> Result<bool, DownloadError> {
        if let Some(snapshot) = self.snapshot_with(name) {
            snapshot.copy(name, path, bytes_max).map_err(|cause| self.error(cause))?;
            return Ok(true);
        }
        if settings::is_offline() {
            return Ok(false);
        }
        self.download(self.url(name), path, bytes_max).map_err(|cause| self.error(cause))
    }

    fn download(&self, url: String, path: &Path, bytes_max: u64) -> Result<bool, HubError> {
        let interruptible = Interruptible::begin();
        let stall_timeout = settings::stall_timeout();
        let bar = progress::bytes(0, "download");
        let (sender, receiver) = bounded(1);
        let download = Arc::new(Download {
            url,
            commit: parse_commit(self.revision),
            path: path.into(),
            bytes_max,
            bar: bar.clone(),
            is_cancelled: AtomicBool::new(false),
        });
        let shared = download.clone();
        // A read can block forever and cannot be interrupted, so it gets its own thread.
        std::thread::spawn(move || sender.send(shared.save()).is_ok());
        let mut bytes = 0;
        let mut last_progress = Instant::now();
        let result = loop {
            if let Ok(result) = receiver.recv_timeout(POLL_PERIOD) {
                break result;
            } else if bar.position() > bytes {
                bytes = bar.position();
                last_progress = Instant::now();
            }
            if last_progress.elapsed() > stall_timeout || interruptible.check().is_err() {
                download.is_cancelled.store(true, Ordering::Relaxed);
                // After Ctrl-C, the check below the loop reports the interruption instead.
                break Err(HubError::Stalled(stall_timeout));
            }
        };
        bar.finish_and_clear();
        interruptible.check()?;
        let Transfer::Saved(digest) = result? else {
            return Ok(false);
        };
        // Hash here: on the download's thread, hashing a large file would count as a stall.
        if let Some(digest) = digest
            && !digest.matches(path).map_err(HubError::Write)?
        {
            return Err(HubError::WrongDigest(download.url.clone()));
        }
        Ok(true)
    }
}

/// The download of one file.
struct Download {
    url: String,
    /// The commit that the URL names, if any.
    commit: Option<String>,
    path: PathBuf,
    bytes_max: u64,
    /// Counts the bytes received.
    bar: ProgressBar,
    /// Whether the caller has stopped waiting, which tells the download's thread to stop.
    is_cancelled: AtomicBool,
}

/// How a download has ended.
enum Transfer {
    Missing,
    /// The file was saved. Holds the digest that the hub has announced, if any.
    Saved(Option<FileDigest>),
}

impl Download {
    /// Writes the file to `path`.
    fn save(&self) -> Result<Transfer, HubError> {
        let Some(RemoteFile { mut body, commit, digest }) = request(&Method::GET, &self.url, None)?
        else {
            return Ok(Transfer::Missing);
        };
        if let (Some(wanted), Some(served)) = (&self.commit, commit)
            && !wanted.eq_ignore_ascii_case(&served)
        {
            return Err(HubError::OtherCommit(served));
        }
        let announced = body.content_length().unwrap_or(0);
        self.bar.set_length(announced);
        let mut file = File::create(&self.path).map_err(HubError::Write)?;
        let mut reader = body.as_reader();
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut received = 0;
        while !self.is_cancelled.load(Ordering::Relaxed)
            && let count @ 1.. = reader.read(&mut chunk).map_err(HubError::Read)?
        {
            received += count as u64;
            if announced.max(received) > self.bytes_max {
                return Err(HubError::TooLarge {
                    url: self.url.clone(),
                    bytes_max: self.bytes_max,
                });
            }
            file.write_all(&chunk[..count]).map_err(HubError::Write)?;
            self.bar.set_position(received);
        }
        Ok(Transfer::Saved(digest))
    }
}

/// Returns whether `path` can be appended to a URL or a directory as it is, and stays below it.
pub(crate) fn is_plain_path(path: &str) -> bool {
    path.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-/".contains(letter))
        && path.split('/').all(|name| !name.is_empty() && !name.starts_with('.'))
}

/// Returns `text` if it is the hash of a commit.
fn parse_commit(text: &str) -> Option<String> {
    (text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| text.into())
}

/// The body of a response, with the commit and the digest from its headers or from the redirects
/// before it.
struct RemoteFile {
    body: ureq::Body,
    commit: Option<String>,
    digest: Option<FileDigest>,
}

/// Requests a file. Returns `None` if the repository does not have it.
///
/// Redirects are followed here instead of by `ureq`, because their headers carry the digests of
/// large files.
fn request(
    method: &Method,
    url: &str,
    timeout: Option<Duration>,
) -> Result<Option<RemoteFile>, HubError> {
    let unreachable =
        |cause| HubError::Unreachable { endpoint: settings::endpoint(), cause: Box::new(cause) };
    let invalid = |error: url::ParseError| unreachable(ureq::Error::BadUri(error.to_string()));
    let hub = Url::parse(url).map_err(invalid)?;
    let mut url = hub.clone();
    let mut commit = None;
    let mut digest = None;
    for _ in 0..=REDIRECTS_MAX {
        // Send the token only to the hub. That includes its redirects to itself, which a private
        // repository needs.
        let is_hub =
            url.origin() == hub.origin() || (url.host() == hub.host() && url.scheme() == "https");
        let token = if is_hub { settings::token() } else { None };
        let Some(response) = request_once(method, &url, token, timeout)? else {
            return Ok(None);
        };
        let header = |name| response.headers().get(name)?.to_str().ok();
        commit = commit.or_else(|| parse_commit(header("x-repo-commit")?));
        digest = digest.or_else(|| FileDigest::parse(header("x-linked-etag")?));
        // The ETag of a storage server is another kind of hash.
        if is_hub {
            digest = digest.or_else(|| FileDigest::parse(header("etag")?));
        }
        if !response.status().is_redirection() {
            return Ok(Some(RemoteFile { body: response.into_body(), commit, digest }));
        }
        url = url.join(header("location").unwrap_or_default()).map_err(invalid)?;
    }
    Err(unreachable(ureq::Error::TooManyRedirects))
}

fn request_once(
    method: &Method,
    url: &Url,
    token: Option<String>,
    timeout: Option<Duration>,
) -> Result<Option<Response<ureq::Body>>, HubError> {
    let endpoint = settings::endpoint();
    let mut request = Request::builder().method(method).uri(url.as_str());
    if let Some(token) = token {
        request = request.header("Authorization", format!("Bearer {token}"));
    }
    let request = request.body(()).map_err(ureq::Error::from);
    let response = match request.and_then(|request| agent(timeout).run(request)) {
        Ok(response) => response,
        Err(error) => return Err(HubError::Unreachable { endpoint, cause: error.into() }),
    };
    let error_code = response.headers().get("x-error-code");
    match (response.status(), error_code.map(|error_code| error_code.as_bytes())) {
        (status, _) if status == StatusCode::OK || status.is_redirection() => Ok(Some(response)),
        (StatusCode::NOT_FOUND, None | Some(b"EntryNotFound")) => Ok(None),
        (_, Some(b"GatedRepo")) => Err(HubError::Gated { endpoint }),
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, _) => {
            Err(HubError::NoRepository { endpoint })
        }
        (status, _) => Err(HubError::Status { endpoint, status }),
    }
}

#[expect(deprecated, reason = "the other provider needs cmake and takes minutes to compile")]
fn agent(timeout: Option<Duration>) -> ureq::Agent {
    // Use `ring` as the cryptography provider of rustls, instead of its default, `aws-lc-rs`.
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .root_certs(RootCerts::PlatformVerifier);
    let agent = ureq::Agent::config_builder().tls_config(tls.build()).max_redirects(0);
    agent.http_status_as_error(false).timeout_global(timeout).build().into()
}
