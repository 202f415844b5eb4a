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

use super::directory::SETTINGS_BYTES_MAX;
use crate::ClientError;

const ENDPOINT: &str = "https://huggingface.co";
/// A download fails if it receives no data for this long.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks for Ctrl-C during a download.
const POLL_PERIOD: Duration = Duration::from_millis(100);
const NETWORK: &str = "onnx/model.onnx";
/// Optional configuration files in the root of the repository.
const SETTINGS: [&str; 2] = ["config.json", "preprocessor_config.json"];
/// Optional ONNX external data.
const WEIGHTS: &str = "onnx/model.onnx_data";
const PART_BYTES: usize = 1 << 20;

/// `OWNER/NAME` or `OWNER/NAME@REVISION`.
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

    fn error(&self, why: String) -> ClientError {
        ClientError::local(self.to_string(), why)
    }

    /// Downloads the model and its companion files. Returns the temporary directory that holds them
    /// and the path of the ONNX file.
    pub fn download(&self) -> Result<(TempDir, PathBuf), ClientError> {
        let Repository { owner, name, .. } = self;
        let interruptible = Interruptible::begin();
        let local = |error| self.error(unstored(error));
        let folder = TempDir::new().map_err(local)?;
        // `import` falls back to this directory's name if the model's own name is taken.
        let files = folder.path().join(format!("{owner}-{name}"));
        std::fs::create_dir_all(files.join("onnx")).map_err(local)?;
        let network = files.join("onnx").join(format!("{name}.onnx"));
        if !self.fetch(NETWORK, &network, FILE_BYTES_MAX, &interruptible)? {
            return Err(self.error(format!(
                "has no file {NETWORK}: check the name, or export the model with `optimum-cli \
                 export onnx --model {owner}/{name} DIR` and use DIR/model.onnx"
            )));
        }
        for name in SETTINGS {
            self.fetch(name, &files.join(name), SETTINGS_BYTES_MAX, &interruptible)?;
        }
        let left = FILE_BYTES_MAX - network.metadata().map_err(local)?.len();
        self.fetch(WEIGHTS, &files.join(WEIGHTS), left, &interruptible)?;
        Ok((folder, network))
    }

    /// Downloads the file `name`, of at most `bytes_max`, to `path`. Returns whether it exists.
    fn fetch(
        &self,
        name: &str,
        path: &Path,
        most: u64,
        interruptible: &Interruptible,
    ) -> Result<bool, ClientError> {
        let endpoint = std::env::var("HF_ENDPOINT").unwrap_or_else(|_| ENDPOINT.into());
        let endpoint = endpoint.trim_end_matches('/').to_string();
        let revision = self.revision.replace('/', "%2F");
        let url = format!("{endpoint}/{}/{}/resolve/{revision}/{name}", self.owner, self.name);
        let bar = progress::bytes(0, "download");
        let (sender, ended) = bounded(1);
        let (path, shown) = (path.to_path_buf(), bar.clone());
        // A read can block forever and cannot be interrupted, so it gets its own thread.
        std::thread::spawn(move || sender.send(save(&endpoint, &url, &path, most, &shown)));
        let (mut bytes, mut heard) = (0, Instant::now());
        let result = loop {
            if let Ok(result) = ended.recv_timeout(POLL_PERIOD) {
                break result;
            } else if bar.position() > bytes {
                (bytes, heard) = (bar.position(), Instant::now());
            }
            if heard.elapsed() > TIMEOUT || interruptible.check().is_err() {
                let seconds = TIMEOUT.as_secs();
                break Err(format!(
                    "the download stalled for {seconds} s: run the same command again"
                ));
            }
        };
        bar.finish_and_clear();
        interruptible.check()?;
        result.map_err(|why| self.error(why))
    }
}

fn unstored(error: std::io::Error) -> String {
    format!("cannot be stored on this machine: {error}")
}

/// Writes the file at `url` to `path`, and returns whether it exists. Finishing `bar` cancels the
/// download.
fn save(
    endpoint: &str,
    url: &str,
    path: &Path,
    most: u64,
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
    let reason = response.headers().get("x-error-code");
    match (response.status(), reason.map(|reason| reason.as_bytes())) {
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
    let mut file = File::create(path).map_err(unstored)?;
    let (mut reader, mut part) = (body.as_reader(), vec![0; PART_BYTES]);
    let cut = |error| format!("the download was interrupted: {error}. Run the same command again");
    while !bar.is_finished()
        && let count @ 1.. = reader.read(&mut part).map_err(cut)?
    {
        if bar.length().unwrap_or(0).max(bar.position() + count as u64) > most {
            return Err(format!(
                "is too large ({url}): the limit is 2 GB for a model and 32 MB for a configuration \
                 file. Choose a smaller model"
            ));
        }
        file.write_all(&part[..count]).map_err(unstored)?;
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
