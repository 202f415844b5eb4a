//! Downloads an ONNX model from the Hugging Face Hub. Honors `HF_ENDPOINT` and `HF_TOKEN`.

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
use ureq::http::StatusCode;
use ureq::tls::{RootCerts, TlsConfig};

use super::directory::CONFIG_BYTES_MAX;
use crate::ClientError;
use crate::error::{HubError, RegistryError};

const ENDPOINT: &str = "https://huggingface.co";
/// A download fails if it receives no data for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks for Ctrl-C during a download.
const POLL_PERIOD: Duration = Duration::from_millis(100);
const MODEL_FILE: &str = "onnx/model.onnx";
/// Optional configuration files in the root of the repository.
const CONFIG_FILES: [&str; 2] = ["config.json", "preprocessor_config.json"];
/// Optional ONNX external data.
const EXTERNAL_DATA_FILE: &str = "onnx/model.onnx_data";
const CHUNK_BYTES: usize = 1 << 20;

/// `OWNER/NAME` or `OWNER/NAME@REVISION`.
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

    fn error(&self, cause: HubError) -> ClientError {
        RegistryError::Download { repository: self.to_string(), cause }.into()
    }

    /// Downloads the model and its companion files. Returns the temporary directory that holds them
    /// and the path of the ONNX file.
    pub(crate) fn download(&self) -> Result<(TempDir, PathBuf), ClientError> {
        let Repository { owner, name, .. } = self;
        let interruptible = Interruptible::begin();
        let io_error = |error| self.error(HubError::Write(error));
        let directory = TempDir::new().map_err(io_error)?;
        // `import` falls back to this directory's name if the model's own name is taken.
        let files = directory.path().join(format!("{owner}-{name}"));
        std::fs::create_dir_all(files.join("onnx")).map_err(io_error)?;
        let model_path = files.join("onnx").join(format!("{name}.onnx"));
        if !self.fetch(MODEL_FILE, &model_path, FILE_BYTES_MAX, &interruptible)? {
            let repository = format!("{owner}/{name}");
            return Err(self.error(HubError::NoModel { repository, file: MODEL_FILE }));
        }
        for name in CONFIG_FILES {
            self.fetch(name, &files.join(name), CONFIG_BYTES_MAX, &interruptible)?;
        }
        let remaining = FILE_BYTES_MAX - model_path.metadata().map_err(io_error)?.len();
        self.fetch(EXTERNAL_DATA_FILE, &files.join(EXTERNAL_DATA_FILE), remaining, &interruptible)?;
        Ok((directory, model_path))
    }

    /// Downloads the file `name`, of at most `bytes_max`, to `path`. Returns whether it exists.
    fn fetch(
        &self,
        name: &str,
        path: &Path,
        bytes_max: u64,
        interruptible: &Interruptible,
    ) -> Result<bool, ClientError> {
        let endpoint = std::env::var("HF_ENDPOINT").unwrap_or_else(|_| ENDPOINT.into());
        let endpoint = endpoint.trim_end_matches('/').to_string();
        let revision = self.revision.replace('/', "%2F");
        let url = format!("{endpoint}/{}/{}/resolve/{revision}/{name}", self.owner, self.name);
        let bar = progress::bytes(0, "download");
        let (sender, receiver) = bounded(1);
        let download = Arc::new(Download {
            endpoint,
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
            if last_progress.elapsed() > STALL_TIMEOUT || interruptible.check().is_err() {
                download.is_cancelled.store(true, Ordering::Relaxed);
                break Err(HubError::Stalled(STALL_TIMEOUT));
            }
        };
        bar.finish_and_clear();
        interruptible.check()?;
        result.map_err(|cause| self.error(cause))
    }
}

/// The download of one file.
struct Download {
    endpoint: String,
    url: String,
    path: PathBuf,
    bytes_max: u64,
    /// Counts the bytes received.
    bar: ProgressBar,
    /// Set once nobody waits for the result.
    is_cancelled: AtomicBool,
}

impl Download {
    /// Requests the file. Returns `None` if the repository does not have it.
    fn request(&self) -> Result<Option<ureq::Body>, HubError> {
        let endpoint = || self.endpoint.clone();
        let mut request = agent().get(&self.url);
        if let Ok(token) = std::env::var("HF_TOKEN") {
            request = request.header("Authorization", format!("Bearer {token}"));
        }
        let response = request
            .call()
            .map_err(|error| HubError::Unreachable { endpoint: endpoint(), cause: error.into() })?;
        let error_code = response.headers().get("x-error-code");
        match (response.status(), error_code.map(|error_code| error_code.as_bytes())) {
            (StatusCode::OK, _) => Ok(Some(response.into_body())),
            (StatusCode::NOT_FOUND, None | Some(b"EntryNotFound")) => Ok(None),
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, _) => {
                Err(HubError::NoRepository { endpoint: endpoint() })
            }
            (status, _) => Err(HubError::Status { endpoint: endpoint(), status }),
        }
    }

    /// Writes the file to `path`, and returns whether it exists.
    fn save(&self) -> Result<bool, HubError> {
        let Some(mut body) = self.request()? else {
            return Ok(false);
        };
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
                return Err(HubError::TooLarge { url: self.url.clone() });
            }
            file.write_all(&chunk[..count]).map_err(HubError::Write)?;
            self.bar.set_position(received);
        }
        Ok(true)
    }
}

fn agent() -> ureq::Agent {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(tls_provider()))
        .root_certs(RootCerts::PlatformVerifier);
    let agent = ureq::Agent::config_builder().tls_config(tls.build());
    agent.http_status_as_error(false).build().into()
}
