//! Serves this node's model directory to clients, so that they can publish its models, and
//! to SDFS, which restores lost files from it.
//!
//! Requests carry a plain file name, never a path, so a client cannot read outside the directory.
//! The Python wheel ships without the pretrained weights, which are [fetched](fetch) when a client
//! first asks for them.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use dlc_messages::CHUNK_MAX;
use dlc_messages::client::{LocalModel, LocalWeights, Refusal, Reply};
use dlc_model::manifest::{Manifest, ManifestError};
use dlc_model::weights::WeightsFile;
use dlc_os::fetch;
use dlc_os::fetch::{Component, Fetch};
use dlc_types::{Blob, Digest, ModelFile, ModelName};

/// Why a model in the `--models` directory cannot be uploaded to the cluster.
#[derive(Debug, thiserror::Error)]
enum LocalModelError {
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("{0}: the weights are empty or not a file: {WEIGHTS_ADVICE}")]
    EmptyWeights(PathBuf),
    #[error("{path}: cannot read the weights: {cause}: {WEIGHTS_ADVICE}")]
    UnreadableWeights { path: PathBuf, cause: io::Error },
}

const WEIGHTS_ADVICE: &str = "run `make models`, or copy the weights there";

/// The model directory, as given by `--models`.
#[derive(Clone, Debug)]
pub(crate) struct LocalModels(pub PathBuf);

impl LocalModels {
    /// Lists all models, including those whose files are missing or invalid, each with the reason.
    pub(crate) fn list(&self) -> Reply {
        match list_models(&self.0) {
            Ok(models) => Reply::LocalModels(models),
            Err(error) => Reply::Refused(Refusal::Failed(error.to_string())),
        }
    }

    /// Returns the content of `blob`, if a local manifest or weights file has the same digest.
    pub(crate) fn find(&self, blob: &Blob) -> Option<WeightsFile> {
        list_models(&self.0).ok()?.into_iter().find_map(|model| {
            let manifest = Manifest::read(&self.0.join(model.name.file("toml"))).ok()?;
            // SDFS holds the reserialized manifest, whose bytes may differ from the local file.
            let published = manifest.to_bytes();
            if Digest::of(&published) == blob.digest {
                return WeightsFile::from_bytes(&published).ok();
            }
            let weights = WeightsFile::open(&self.0.join(&manifest.weights)).ok()?;
            (weights.bytes() == blob.bytes && weights.digest().ok()? == blob.digest)
                .then_some(weights)
        })
    }

    /// Returns the directory that contains `file`. If the file must first be downloaded, the error
    /// is a reply with the progress or the failure of that download.
    fn directory_of(&self, file: &Path) -> Result<PathBuf, Box<Reply>> {
        if let Some(python) = fetch::wheel_python()
            && let Some(component) = component_of(file)
            && !self.0.join(file).exists()
        {
            return poll(&python, component);
        }
        Ok(self.0.clone())
    }

    /// Returns the path, the size and the digest of the weights `file`.
    pub(crate) fn describe(&self, file: &ModelFile) -> Reply {
        // These weights need libtorch. Download it now, because the client cannot show progress
        // later, while the model warms up.
        if file.extension() == "safetensors"
            && let Some(python) = fetch::wheel_python()
            && let Err(reply) = poll(&python, Component::Libtorch)
        {
            return *reply;
        }
        let path = match self.directory_of(file.as_ref()) {
            Ok(directory) => directory.join(file),
            Err(reply) => return *reply,
        };
        let described = WeightsFile::open(&path).and_then(|weights| {
            let path = std::path::absolute(&path)?.to_string_lossy().into();
            Ok(LocalWeights { path, bytes: weights.bytes(), digest: weights.digest()? })
        });
        described.map_or_else(|error| refuse(&path, &error), Reply::LocalWeights)
    }

    /// Reads one chunk of `file`, starting at `offset`. The reply is empty at the end of the file.
    pub(crate) fn read(&self, file: &ModelFile, offset: u64) -> Reply {
        let path = match self.directory_of(file.as_ref()) {
            Ok(directory) => directory.join(file),
            Err(reply) => return *reply,
        };
        read_chunk(&path, offset).map_or_else(|error| refuse(&path, &error), Reply::Bytes)
    }
}

fn refuse(path: &Path, error: &io::Error) -> Reply {
    let reason = format!("cannot read {}: {error}: check the file and try again", path.display());
    Reply::Refused(Refusal::Failed(reason))
}

fn read_chunk(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(CHUNK_MAX as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the download that provides `file`, if the Python wheel ships without that file.
fn component_of(file: &Path) -> Option<Component> {
    match file.file_name()?.to_str()? {
        "imagenet.safetensors" => Some(Component::Resnet50),
        _ => None,
    }
}

/// Starts or polls the download of `component`, and returns its directory once it is complete.
/// Until then, the error is a reply for the client with the download's progress or failure.
fn poll(python: &Path, component: Component) -> Result<PathBuf, Box<Reply>> {
    match fetch::poll(python, component) {
        Ok(Fetch::Done(directory)) => Ok(directory),
        Ok(Fetch::Running(progress)) => Err(Reply::Fetching(progress).into()),
        Err(error) => Err(Reply::Refused(Refusal::Failed(error.to_string())).into()),
    }
}

/// Lists the models in `dir`, sorted by name.
fn list_models(dir: &Path) -> Result<Vec<LocalModel>, ManifestError> {
    let unreadable = |cause| ManifestError::Unreadable { path: dir.into(), cause };
    let mut models = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        let stem = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".toml"));
        if let Some(name) = stem.and_then(|stem| ModelName::new(stem).ok()) {
            let problem = check_files(&path).err().map(|error| error.to_string());
            models.push(LocalModel { name, problem });
        }
    }
    models.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(models)
}

/// Checks that the manifest at `path` is valid and that its weights file exists.
fn check_files(path: &Path) -> Result<(), LocalModelError> {
    let weights = path.with_file_name(Manifest::read(path)?.weights);
    match std::fs::metadata(&weights) {
        Ok(metadata) if metadata.is_file() && metadata.len() > 0 => Ok(()),
        Ok(_) => Err(LocalModelError::EmptyWeights(weights)),
        // The wheel downloads these weights when a client first reads them.
        Err(_) if fetch::wheel_python().and(component_of(&weights)).is_some() => Ok(()),
        Err(cause) => Err(LocalModelError::UnreadableWeights { path: weights, cause }),
    }
}

#[cfg(test)]
mod tests {
    use dlc_types::{BlobId, FileName, Term};

    use super::*;

    const VALID: &str = r#"
name = "net"
architecture = "resnet50"
weights = "net.safetensors"
input = { channels = 3, height = 224, width = 200, resize = 256 }
mean = [0.485, 0.456, 0.406]
std = [0.229, 0.224, 0.225]
labels = ["a", "b"]
"#;

    #[test]
    fn list_models_sorts_by_name_and_reports_missing_weights() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let write = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).expect("written");
        };
        write("net.toml", VALID);
        write("net.safetensors", "weights");
        write("bare.toml", &VALID.replace("\"net", "\"bare"));
        write("empty.toml", &VALID.replace("\"net", "\"empty"));
        write("empty.safetensors", "");
        write("broken.toml", "name = ");
        write("other.toml", VALID);
        write("readme.md", "not a model");
        let found = list_models(dir.path()).expect("directory");
        let names: Vec<_> =
            found.iter().map(|model| (model.name.as_str(), model.problem.is_none())).collect();
        let expected =
            [("bare", false), ("broken", false), ("empty", false), ("net", true), ("other", false)];
        assert_eq!(names, expected);
        let reason = found[0].problem.as_ref().expect("no weights");
        assert!(reason.contains("bare.safetensors"), "{reason}");
        let reason = found[4].problem.as_ref().expect("wrong name");
        assert!(reason.contains("net.toml"), "{reason}");
    }

    #[test]
    fn find_compares_digests() {
        let dir = tempfile::tempdir().expect("temporary directory");
        std::fs::write(dir.path().join("net.toml"), VALID).expect("written");
        std::fs::write(dir.path().join("net.safetensors"), "weights").expect("written");
        let is_found = |content: &[u8]| {
            let digest = Digest::of(content);
            let blob = Blob {
                id: BlobId { term: Term(1), counter: 0 },
                name: FileName::for_model(digest, "safetensors"),
                bytes: content.len() as u64,
                digest,
            };
            LocalModels(dir.path().into())
                .find(&blob)
                .is_some_and(|found| found.map().unwrap()[..] == *content)
        };
        let manifest = Manifest::parse(VALID.as_bytes(), "net.toml").expect("valid");
        assert!(is_found(&manifest.to_bytes()));
        assert!(is_found(b"weights"));
        assert!(!is_found(b"WEIGHTS"));
    }

    #[test]
    fn list_models_names_a_missing_directory() {
        let error = list_models(Path::new("no/such/models")).expect_err("missing");
        assert!(error.to_string().starts_with("no/such/models: "), "{error}");
    }
}
