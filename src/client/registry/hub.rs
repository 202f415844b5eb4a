//! Downloads an ONNX model from the Hugging Face Hub. Honors `HF_ENDPOINT` and `HF_TOKEN`.

use std::fmt;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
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

/// `OWNER_FILE/NAME` or `OWNER_FILE/NAME@REVISION`.
pub struct Repository<'a> {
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
    pub fn parse(text: &'a str) -> Option<Repository<'a>> {
        let (path, revision) = text.split_once('@').unwrap_or((text, "main"));
        let is_plain = |part: &str| {
            let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            !part.is_empty() && !part.starts_with('.') && part.chars().all(allowed)
        };
        let (owner, name) = path.split_once('/')?;
        let is_valid = is_plain(owner) && is_plain(name) && revision.split('/').all(is_plain);
        is_valid.then_some(Repository { owner, name, revision })
    }

    fn error(&self, reason: String) -> ClientError {
        ClientError::local(self.to_string(), reason)
    }

    /// Downloads the model and its companion files. Returns the temporary directory that holds them
    /// and the path of the ONNX file.
    pub fn download(&self) -> Result<(TempDir, PathBuf), ClientError> {
        let Repository { owner, name, .. } = self;
        let interruptible = Interruptible::begin();
        let io_error = |error| self.error(write_error(error));
        let directory = TempDir::new().map_err(io_error)?;
        // `import` falls back to this directory's name if the model's own name is taken.
        let files = directory.path().join(format!("{owner}-{name}"));
        std::fs::create_dir_all(files.join("onnx")).map_err(io_error)?;
        let model_path = files.join("onnx").join(format!("{name}.onnx"));
        if !self.fetch(MODEL_FILE, &model_path, FILE_BYTES_MAX, &interruptible)? {
            return Err(self.error(format!(
                "has no file {MODEL_FILE}: check the name, or export the model with `optimum-cli \
                 export onnx --model {owner}/{name} DIR` and use DIR/model.onnx"
            )));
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
        let path = path.to_path_buf();
        let thread_bar = bar.clone();
        // A read can block forever and cannot be interrupted, so it gets its own thread.
        std::thread::spawn(move || {
            sender.send(save(&endpoint, &url, &path, bytes_max, &thread_bar))
        });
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
                let seconds = STALL_TIMEOUT.as_secs();
                break Err(format!(
                    "the download stalled for {seconds} s: run the same command again"
                ));
            }
        };
        bar.finish_and_clear();
        interruptible.check()?;
        result.map_err(|reason| self.error(reason))
    }
}

fn write_error(error: std::io::Error) -> String {
    format!("cannot be stored on this machine: {error}")
}

/// Writes the file at `url` to `path`, and returns whether it exists. Finishing `bar` cancels the
/// download.
fn save(
    endpoint: &str,
    url: &str,
    path: &Path,
    bytes_max: u64,
    bar: &ProgressBar,
) -> Result<bool, String> {
    let mut request = agent().get(url);
    if let Ok(token) = std::env::var("HF_TOKEN") {
        request = request.header("Authorization", format!("Bearer {token}"));
    }
    let response = request.call().map_err(|error| {
        format!(
            "cannot be fetched, because {endpoint} is unreachable ({error}): check the network \
             connection, or set HF_ENDPOINT to a mirror"
        )
    })?;
    let error_code = response.headers().get("x-error-code");
    match (response.status(), error_code.map(|error_code| error_code.as_bytes())) {
        (StatusCode::OK, _) => {}
        (StatusCode::NOT_FOUND, None | Some(b"EntryNotFound")) => return Ok(false),
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, _) => {
            return Err(format!(
                "does not exist at {endpoint}, or is private: check the name and the revision, or \
                 set HF_TOKEN"
            ));
        }
        (status, _) => return Err(format!("cannot be fetched: {endpoint} returned {status}")),
    }
    let mut body = response.into_body();
    bar.set_length(body.content_length().unwrap_or(0));
    let mut file = File::create(path).map_err(write_error)?;
    let mut reader = body.as_reader();
    let mut chunk = vec![0; CHUNK_BYTES];
    let read_error =
        |error| format!("the download was interrupted: {error}. Run the same command again");
    while !bar.is_finished()
        && let count @ 1.. = reader.read(&mut chunk).map_err(read_error)?
    {
        if bar.length().unwrap_or(0).max(bar.position() + count as u64) > bytes_max {
            return Err(format!(
                "is too large ({url}): the limit is 2 GB for a model and 32 MB for a \
                 configuration file. Choose a smaller model"
            ));
        }
        file.write_all(&chunk[..count]).map_err(write_error)?;
        bar.inc(count as u64);
    }
    Ok(true)
}

fn agent() -> ureq::Agent {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(tls_provider()))
        .root_certs(RootCerts::PlatformVerifier);
    let agent = ureq::Agent::config_builder().tls_config(tls.build());
    agent.http_status_as_error(false).build().into()
}
