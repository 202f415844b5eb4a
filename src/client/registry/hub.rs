//! Downloads files from the Hugging Face Hub, with the user's [`settings`] for it.

mod settings;

use std::fmt;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::bounded;
use dlc_model::onnx::FILE_BYTES_MAX;
use dlc_transport::secure::tls_provider;
use dlc_util::progress;
use dlc_util::signals::Interruptible;
use indicatif::ProgressBar;
use tempfile::TempDir;
use ureq::config::RedirectAuthHeaders;
use ureq::http::{Method, Request, Response, StatusCode};
use ureq::tls::{RootCerts, TlsConfig};

use super::directory::CONFIG_BYTES_MAX;
use crate::ClientError;
use crate::error::{HubError, RegistryError};

/// Interval between checks for Ctrl-C during a download.
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// Where a repository has its ONNX export, if any.
pub(crate) const MODEL_FILE: &str = "onnx/model.onnx";
/// Optional configuration files in the root of the repository.
pub(crate) const CONFIG_FILES: [&str; 3] =
    ["config.json", "preprocessor_config.json", "processor_config.json"];
/// Optional ONNX external data.
const EXTERNAL_DATA_FILE: &str = "onnx/model.onnx_data";
const CHUNK_BYTES: usize = 1 << 20;

/// `OWNER/NAME` or `OWNER/NAME@REVISION`.
#[derive(Clone, Copy)]
pub(crate) struct Repository<'a> {
    owner: &'a str,
    name: &'a str,
    revision: &'a str,
}

impl fmt::Display for Repository<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.owner, self.name)?;
        if self.revision == "main" {
            return Ok(());
        }
        write!(f, "@{}", self.revision)
    }
}

impl<'a> Repository<'a> {
    /// Returns `None` if `text` is not a valid repository name.
    pub(crate) fn parse(text: &'a str) -> Option<Repository<'a>> {
        let (path, revision) = text.split_once('@').unwrap_or((text, "main"));
        let is_plain = |part: &str| {
            let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            !part.is_empty() && !part.starts_with('.') && part.chars().all(allowed)
        };
        let (owner, name) = path.split_once('/')?;
        let is_valid = is_plain(owner) && is_plain(name) && revision.split('/').all(is_plain);
        is_valid.then_some(Repository { owner, name, revision })
    }

    /// Returns `NAME`.
    pub(crate) fn name(&self) -> &'a str {
        self.name
    }

    /// Returns the same repository at another revision.
    pub(crate) fn at(self, revision: &'a str) -> Repository<'a> {
        Repository { revision, ..self }
    }

    /// Returns the revision if it is a commit, which never changes.
    pub(crate) fn pinned_commit(&self) -> Option<String> {
        parse_commit(self.revision)
    }

    /// Asks the hub for the commit of the revision. Returns `None` if it has no `config.json`.
    /// With `HF_HUB_OFFLINE`, the cache of the Hugging Face libraries answers.
    pub(crate) fn commit(&self, timeout: Option<Duration>) -> Result<Option<String>, ClientError> {
        if settings::is_offline() {
            let reference =
                self.library_cache().map(|cache| cache.join("refs").join(self.revision));
            let commit = reference.and_then(|path| std::fs::read_to_string(path).ok());
            return Ok(commit.and_then(|commit| parse_commit(commit.trim())));
        }
        let commit_of = |response: Response<ureq::Body>| {
            parse_commit(response.headers().get("x-repo-commit")?.to_str().ok()?)
        };
        Ok(self.head(CONFIG_FILES[0], timeout)?.and_then(commit_of))
    }

    /// Returns whether the file `name` exists.
    pub(crate) fn has(&self, name: &str) -> Result<bool, ClientError> {
        if self.cached_file(name).is_some() {
            return Ok(true);
        }
        Ok(!settings::is_offline() && self.head(name, None)?.is_some())
    }

    fn head(
        &self,
        name: &str,
        timeout: Option<Duration>,
    ) -> Result<Option<Response<ureq::Body>>, ClientError> {
        let timeout = timeout.unwrap_or_else(settings::stall_timeout);
        request(Method::HEAD, &self.url(name), Some(timeout)).map_err(|cause| self.error(cause))
    }

    fn url(&self, file: &str) -> String {
        let Repository { owner, name, revision } = self;
        let revision = revision.replace('/', "%2F");
        format!("{}/{owner}/{name}/resolve/{revision}/{file}", settings::endpoint())
    }

    fn library_cache(&self) -> Option<PathBuf> {
        Some(settings::library_cache()?.join(format!("models--{}--{}", self.owner, self.name)))
    }

    /// Returns the file `name` of a commit if transformers or timm has downloaded it before.
    fn cached_file(&self, name: &str) -> Option<PathBuf> {
        let snapshot = self.library_cache()?.join("snapshots").join(self.pinned_commit()?);
        snapshot.join(name).canonicalize().ok()
    }

    fn error(&self, cause: HubError) -> ClientError {
        RegistryError::Download { repository: self.to_string(), cause }.into()
    }

    /// Downloads the ONNX model and its companion files. Returns the temporary directory that holds
    /// them and the path of the ONNX file.
    pub(crate) fn download_onnx(&self) -> Result<(TempDir, PathBuf), ClientError> {
        let Repository { owner, name, .. } = self;
        let io_error = |error| self.error(HubError::Write(error));
        let directory = TempDir::new().map_err(io_error)?;
        // `import` falls back to this directory's name if the model's own name is taken.
        let files = directory.path().join(format!("{owner}-{name}"));
        std::fs::create_dir_all(files.join("onnx")).map_err(io_error)?;
        let model_path = files.join("onnx").join(format!("{name}.onnx"));
        if !self.fetch(MODEL_FILE, &model_path, FILE_BYTES_MAX)? {
            let cause = if settings::is_offline() { HubError::Offline } else { HubError::NoModel };
            return Err(self.error(cause));
        }
        for name in CONFIG_FILES {
            self.fetch(name, &files.join(name), CONFIG_BYTES_MAX)?;
        }
        let remaining = FILE_BYTES_MAX - model_path.metadata().map_err(io_error)?.len();
        self.fetch(EXTERNAL_DATA_FILE, &files.join(EXTERNAL_DATA_FILE), remaining)?;
        Ok((directory, model_path))
    }

    /// Downloads the file `name`, of at most `bytes_max`, to `path`. Returns whether it exists.
    pub(crate) fn fetch(
        &self,
        name: &str,
        path: &Path,
        bytes_max: u64,
    ) -> Result<bool, ClientError> {
        if let Some(cached) = self.cached_file(name) {
            let copy = |_| std::fs::copy(&cached, path).map(drop);
            let linked = std::fs::hard_link(&cached, path).or_else(copy);
            return linked.map(|()| true).map_err(|error| self.error(HubError::Write(error)));
        }
        if settings::is_offline() {
            return Ok(false);
        }
        self.download(self.url(name), path, bytes_max)
    }

    fn download(&self, url: String, path: &Path, bytes_max: u64) -> Result<bool, ClientError> {
        let interruptible = Interruptible::begin();
        let stall_timeout = settings::stall_timeout();
        let bar = progress::bytes(0, "download");
        let (sender, receiver) = bounded(1);
        let download = Arc::new(Download {
            url,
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
                break Err(HubError::Stalled(stall_timeout));
            }
        };
        bar.finish_and_clear();
        interruptible.check()?;
        result.map_err(|cause| self.error(cause))
    }
}

/// The download of one file.
struct Download {
    url: String,
    path: PathBuf,
    bytes_max: u64,
    /// Counts the bytes received.
    bar: ProgressBar,
    /// Set once nobody waits for the result.
    is_cancelled: AtomicBool,
}

impl Download {
    /// Writes the file to `path`, and returns whether it exists.
    fn save(&self) -> Result<bool, HubError> {
        let Some(response) = request(Method::GET, &self.url, None)? else {
            return Ok(false);
        };
        let mut body = response.into_body();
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
        Ok(true)
    }
}

/// Returns `text` if it is the hash of a commit.
fn parse_commit(text: &str) -> Option<String> {
    (text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| text.into())
}

/// Requests a file. Returns `None` if the repository does not have it.
fn request(
    method: Method,
    url: &str,
    timeout: Option<Duration>,
) -> Result<Option<Response<ureq::Body>>, HubError> {
    let endpoint = settings::endpoint();
    let mut request = Request::builder().method(method).uri(url);
    if let Some(token) = settings::token() {
        request = request.header("Authorization", format!("Bearer {token}"));
    }
    let request = request.body(()).map_err(ureq::Error::from);
    let response = match request.and_then(|request| agent(timeout).run(request)) {
        Ok(response) => response,
        Err(error) => return Err(HubError::Unreachable { endpoint, cause: error.into() }),
    };
    let error_code = response.headers().get("x-error-code");
    match (response.status(), error_code.map(|error_code| error_code.as_bytes())) {
        (StatusCode::OK, _) => Ok(Some(response)),
        (StatusCode::NOT_FOUND, None | Some(b"EntryNotFound")) => Ok(None),
        (_, Some(b"GatedRepo")) => Err(HubError::Gated { endpoint }),
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, _) => {
            Err(HubError::NoRepository { endpoint })
        }
        (status, _) => Err(HubError::Status { endpoint, status }),
    }
}

fn agent(timeout: Option<Duration>) -> ureq::Agent {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(tls_provider()))
        .root_certs(RootCerts::PlatformVerifier);
    let agent = ureq::Agent::config_builder().tls_config(tls.build());
    // The hub redirects to itself, also for private repositories.
    let agent = agent.redirect_auth_headers(RedirectAuthHeaders::SameHost);
    agent.http_status_as_error(false).timeout_global(timeout).build().into()
}
