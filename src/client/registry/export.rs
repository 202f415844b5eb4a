//! Exports a transformers or timm model to ONNX on its first use, and verifies the export.
//!
//! The exporter itself is the Python package in `models/export/dlc_export`. It runs offline on a
//! local directory. Its output goes through the ordinary [`prepare`](fn@prepare), so that processor settings
//! have one interpreter. The result is `NAME.onnx` with its verified manifest `NAME.toml`.
//!
//! | module | purpose |
//! |---|---|
//! | [`checkpoint`] | downloads and checks the model's files, without Python |
//! | [`python`] | finds an interpreter, and runs the exporter in it |
//! | [`environment`] | creates an environment if no interpreter has the packages |
//! | [`verify`] | compares dlc with the original pipeline, from file to row |
//! | [`labels`] | embeds zero-shot labels with the model's text tower |
//! | [`cache`] | keeps all of these results, whatever is interrupted |

mod cache;
mod checkpoint;
mod environment;
pub(crate) mod labels;
mod python;
mod verify;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dlc_model::manifest::TextEncoder;
use dlc_model::postprocess::OutputRequest;
use dlc_protocol::types::Digest;
use dlc_util::{atomic_file, progress, signals};

use self::cache::Entry;
pub(crate) use self::checkpoint::has_safetensors;
use self::verify::Reference;
use super::hub::{self, Repository};
use super::prepare::{PreparedModel, prepare};
use super::preprocessor::Strictness;
use crate::error::{ExportError, RegistryError};
use crate::{Client, ClientError};

/// How long the hub may take to resolve a revision, if an earlier export can stand in.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// The subdirectory in which `dlc.Model.from_torch` leaves the exporter's files.
const UNVERIFIED: &str = "unverified";

/// Why a step of an export has ended early.
enum Failure {
    /// The message still lacks the model's name.
    Export(ExportError),
    /// A failed download, or Ctrl-C.
    Other(ClientError),
}

impl From<ExportError> for Failure {
    fn from(error: ExportError) -> Failure {
        Failure::Export(error)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Failure::Other(error)
    }
}

impl From<signals::Interrupted> for Failure {
    fn from(interrupted: signals::Interrupted) -> Failure {
        Failure::Other(interrupted.into())
    }
}

impl Failure {
    fn of_export(self, model: &str) -> ClientError {
        match self {
            Failure::Export(cause) => RegistryError::Export { model: model.into(), cause }.into(),
            Failure::Other(error) => error,
        }
    }
}

/// Returns the verified ONNX file of a repository, or `None` if the repository has no checkpoint
/// to export. It may still have an ONNX file of its own.
///
/// # Errors
/// The download fails, or the model cannot be exported or differs from the original.
pub(crate) fn of_repository(
    client: &mut Client,
    repository: Repository,
) -> Result<Option<PathBuf>, ClientError> {
    export_repository(client, repository)
        .map_err(|failure| failure.of_export(&repository.to_string()))
}

/// The ONNX file that stands for a directory.
pub(crate) enum DirectoryModel {
    /// The verified export of its checkpoint.
    Exported(PathBuf),
    /// Its own `model.onnx`, since it has no checkpoint to export.
    Onnx(PathBuf),
}

/// Returns the model in `directory`, whose path is absolute, and exports it if necessary.
///
/// # Errors
/// The directory has no model, or one that cannot be exported or differs from the original.
pub(crate) fn of_directory(
    client: &mut Client,
    directory: &Path,
    display_name: &str,
) -> Result<DirectoryModel, ClientError> {
    export_directory(client, directory, display_name)
        .map_err(|failure| failure.of_export(display_name))
}

fn export_repository(
    client: &mut Client,
    repository: Repository,
) -> Result<Option<PathBuf>, Failure> {
    let display_name = repository.to_string();
    let export_of = |commit: &str| Export::new(&display_name, repository.name(), commit);
    // A repository with an ONNX file needs no cache.
    let last_commit_file = cache::file("revisions", &display_name.replace('/', "--"));
    let last_commit = last_commit_file.as_ref().ok().and_then(|file| fs::read_to_string(file).ok());
    let has_export = |commit: &String| export_of(commit).is_ok_and(|last| last.entry.is_complete());
    let commit = match (repository.pinned_commit(), last_commit.filter(has_export)) {
        (Some(commit), _) => Some(commit),
        (None, None) => repository.commit(None)?,
        (None, last) => repository.commit(Some(REFRESH_TIMEOUT)).ok().flatten().or(last),
    };
    let Some(commit) = commit else {
        return Ok(None);
    };
    let pinned = repository.at(&commit);
    if !has_export(&commit) && !checkpoint::is_exportable(pinned)? {
        return Ok(None);
    }
    let export = export_of(&commit)?;
    export.entry.ensure(|out| {
        let source = checkpoint::download(pinned)?;
        // Only zero-shot labels need the checkpoint again.
        if export.create(client, source.path(), out)?.is_none() {
            source.remove();
        }
        Ok(())
    })?;
    // Without this file, the next use only needs the hub again.
    let _ = atomic_file::write(last_commit_file?, commit.as_bytes());
    Ok(Some(export.file()))
}

fn export_directory(
    client: &mut Client,
    directory: &Path,
    display_name: &str,
) -> Result<DirectoryModel, Failure> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let unverified = directory.join(UNVERIFIED);
    if Reference::exists(&unverified) {
        let file = directory.join(format!("{name}.onnx"));
        // The manifest is written last.
        if !file.with_extension("toml").exists() {
            verify_and_save(client, &name, "", &unverified, &file)?;
        }
        return Ok(DirectoryModel::Exported(file));
    }
    if let Err(refusal) = checkpoint::check_directory(directory) {
        let mut files =
            ["model.onnx", hub::MODEL_FILE].map(|name| directory.join(name)).into_iter();
        return Ok(DirectoryModel::Onnx(files.find(|file| file.exists()).ok_or(refusal)?));
    }
    let export = Export::new(display_name, &name, &checkpoint::digest(directory)?)?;
    export.entry.ensure(|out| export.create(client, directory, out).map(drop))?;
    Ok(DirectoryModel::Exported(export.file()))
}

/// One revision of a model, as this version of the exporter converts it.
struct Export {
    display_name: String,
    /// The stem of its files, from which the published model gets its name.
    name: String,
    /// A commit, or the digest of a directory.
    revision: String,
    entry: Entry,
}

impl Export {
    fn new(display_name: &str, name: &str, revision: &str) -> Result<Export, ExportError> {
        Ok(Export {
            display_name: display_name.into(),
            name: name.into(),
            revision: revision.into(),
            entry: Entry::new("exports", name, &[revision, &python::exporter_version()])?,
        })
    }

    fn file(&self) -> PathBuf {
        self.entry.path().join(format!("{}.onnx", self.name))
    }

    /// Exports and verifies the checkpoint in `source`. Returns the model's text encoder, if any.
    fn create(
        &self,
        client: &mut Client,
        source: &Path,
        out: &Path,
    ) -> Result<Option<TextEncoder>, Failure> {
        let display_name = &self.display_name;
        let work = tempfile::tempdir_in(out).map_err(ExportError::io(out))?;
        let work = work.path();
        python::run(python::Task::Export, display_name, source, work)?;
        verify_and_save(client, display_name, &self.revision, work, &self.file())
    }
}

/// Verifies the exporter's files in `work`, and writes the model to `target`, with its manifest beside
/// it. Returns the model's text encoder, if any.
fn verify_and_save(
    client: &mut Client,
    display_name: &str,
    revision: &str,
    work: &Path,
    target: &Path,
) -> Result<Option<TextEncoder>, Failure> {
    let reference = Reference::read(work)?;
    let request = OutputRequest::default();
    let prepared = prepare(client, &work.join("model.onnx"), &request, Strictness::Verified);
    let PreparedModel { file, mut manifest, .. } = prepared.map_err(ExportError::from)?;
    manifest.digest = Some(Digest::of(&file).to_string());
    if let Some(detector) = &mut manifest.detector {
        detector.boxes_max = reference.boxes_max;
    }
    let revision = revision.into();
    manifest.text_encoder =
        reference.text_activation.map(|activation| TextEncoder { activation, revision });
    progress::notice(&format!("{display_name}: verifying the export"));
    let agreement = verify::verify(&mut manifest, &file, &reference, work)?;
    progress::notice(&format!("{display_name} {agreement}"));
    for (extension, bytes) in [("onnx", file), ("toml", manifest.to_bytes())] {
        let path = target.with_extension(extension);
        atomic_file::write(&path, &bytes)
            .map_err(std::io::Error::other)
            .map_err(ExportError::io(path))?;
    }
    Ok(manifest.text_encoder)
}
