//! Decides what kind of model a name stands for, and imports it.

use std::io;
use std::path::{Path, PathBuf};

use dlc_model::linear::LinearHead;
use dlc_model::manifest::{Manifest, TextEncoder};
use dlc_model::postprocess::OutputRequest;
use dlc_protocol::model::ModelOrigin;
use dlc_protocol::types::Digest;

use crate::commits::Snapshot;
use crate::directory::ReadError;
use crate::export::{self, DirectoryModel, ExportError};
use crate::file_names::has_model;
use crate::hub::{DownloadError, HubError, Repository};
use crate::identity;
use crate::prepare::{PrepareError, PreparedModel, prepare};

/// A model that a runner can load.
pub struct ImportedModel {
    /// One ONNX file, without external data.
    pub weights: Vec<u8>,
    /// It is valid, and has the digest of the weights. Its names may be placeholders.
    pub manifest: Manifest,
    /// Where the model has come from.
    pub origin: ModelOrigin,
    /// A path from which a name for the model can be derived. It need not exist.
    pub path: PathBuf,
    /// Tells the user which preprocessing, outputs and labels were assumed.
    pub note: String,
    /// Whether the request has decided the task or the output.
    pub is_chosen: bool,
}

impl ImportedModel {
    fn new(prepared: PreparedModel, name: &str, origin: ModelOrigin) -> Result<Self, ImportError> {
        let PreparedModel { path, file, mut manifest, note, is_chosen } = prepared;
        manifest.digest = Some(Digest::of(&file).to_string());
        manifest.validate(name).map_err(|error| ImportError::onnx(name, error))?;
        Ok(ImportedModel { weights: file, manifest, origin, path, note, is_chosen })
    }
}

/// Imports a file `NAME.onnx`, a repository on Hugging Face, or a directory that `save_pretrained`
/// has written. Returns `None` if `name` is none of these.
///
/// `request` decides the task if the model's files leave a choice. To verify an export, the calling
/// program must start with [`dlc_inference::run_if_sandboxed`].
///
/// # Errors
/// The model cannot be downloaded, read or exported, or its export differs from the original.
pub fn resolve(name: &str, request: &OutputRequest) -> Result<Option<ImportedModel>, ImportError> {
    let path = Path::new(name);
    if is_onnx_path(name) {
        return resolve_file(path, name, request).map(Some);
    }
    if let Some(repository) = hub_repository(name) {
        return resolve_snapshot(&Snapshot::newest(repository)?, request).map(Some);
    }
    if path.is_dir() && (name.contains('/') || has_model(path) || path.join("config.json").exists())
    {
        return resolve_directory(name, request).map(Some);
    }
    if path.is_file() {
        return Err(ImportError::NotOnnx(path.into()));
    }
    Ok(None)
}

/// Returns whether `name` has the extension `.onnx`, in any case.
pub fn is_onnx_path(name: &str) -> bool {
    let extension = Path::new(name).extension();
    extension.is_some_and(|extension| extension.eq_ignore_ascii_case("onnx"))
}

/// Returns the repository on Hugging Face that `name` stands for. A local path takes precedence.
pub fn hub_repository(name: &str) -> Option<Repository<'_>> {
    if is_onnx_path(name) || Path::new(name).exists() {
        return None;
    }
    Repository::parse(name)
}

/// Like [`resolve`], for a caller that has chosen the commit of a repository.
///
/// # Errors
/// As for [`resolve`].
pub fn resolve_snapshot(
    snapshot: &Snapshot,
    request: &OutputRequest,
) -> Result<ImportedModel, ImportError> {
    let name = snapshot.repository.to_string();
    let exported = match &snapshot.commit {
        Some(commit) => export::of_repository(snapshot.repository, commit)
            .map_err(|cause| ImportError::export(&name, cause))?,
        None => None,
    };
    let mut prepared = match exported {
        Some(prepared) => prepared,
        None => {
            let (_directory, path) = snapshot.pinned().download_onnx()?;
            read_onnx(&path, request).map_err(|cause| ImportError::onnx(&name, cause))?
        }
    };
    prepared.manifest.source.commit = snapshot.commit();
    // Every job that names the repository gets the model of its origin, but a choice is one job's.
    let origin = if prepared.is_chosen { ModelOrigin::OnnxFile } else { ModelOrigin::Hub };
    ImportedModel::new(prepared, &name, origin(name.clone()))
}

fn resolve_directory(name: &str, request: &OutputRequest) -> Result<ImportedModel, ImportError> {
    let directory = Path::new(name).canonicalize().map_err(|error| ImportError::io(name, error))?;
    match export::of_directory(&directory, name) {
        Ok(DirectoryModel::Exported(prepared)) => {
            let origin = ModelOrigin::Checkpoint(directory.to_string_lossy().into());
            ImportedModel::new(*prepared, name, origin)
        }
        Ok(DirectoryModel::Onnx(path)) => resolve_file(&path, name, request),
        Err(cause) => Err(ImportError::export(name, cause)),
    }
}

fn resolve_file(
    path: &Path,
    name: &str,
    request: &OutputRequest,
) -> Result<ImportedModel, ImportError> {
    let absolute = std::path::absolute(path).map_err(|error| ImportError::io(name, error))?;
    let prepared = read_onnx(path, request).map_err(|cause| ImportError::onnx(name, cause))?;
    ImportedModel::new(prepared, name, ModelOrigin::OnnxFile(absolute.to_string_lossy().into()))
}

fn read_onnx(path: &Path, request: &OutputRequest) -> Result<PreparedModel, PrepareError> {
    let mut prepared = prepare(path, request)?;
    prepared.manifest.source = identity::of_onnx(&prepared.file)?;
    Ok(prepared)
}

/// Returns the head that computes the logits of `labels` from the unit image embeddings of an
/// exported CLIP or SigLIP model.
///
/// # Errors
/// The labels are new, and the checkpoint is unavailable or Python fails.
pub fn zero_shot_head(
    origin: &ModelOrigin,
    encoder: &TextEncoder,
    labels: &[String],
) -> Result<LinearHead, ImportError> {
    export::labels::head(origin, &encoder.revision, labels).map_err(|cause| {
        match ImportError::export(&origin.to_string(), cause) {
            ImportError::Export { model, cause } => ImportError::EmbedLabels { model, cause },
            error => error,
        }
    })
}

/// Why a model cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The name is that of a local file of another format.
    #[error(
        "{0} is not an ONNX file: name the directory that `save_pretrained` has written, load the \
         model in Python and use `dlc.Model.from_torch`, or export it with `torch.onnx.export`"
    )]
    NotOnnx(PathBuf),
    /// A user's ONNX file, or one of its companion files, is unusable.
    #[error("cannot import {model}: {cause}")]
    Onnx {
        /// The path or repository, as the user gave it.
        model: String,
        /// The underlying error.
        cause: PrepareError,
    },
    /// A transformers or timm model is unsupported, or its export has failed.
    #[error("cannot export {model}: {cause}")]
    Export {
        /// The directory or repository, as the user gave it.
        model: String,
        /// The underlying error.
        cause: ExportError,
    },
    /// The text tower of an exported model cannot be run.
    #[error("cannot embed the labels with {model}: {cause}")]
    EmbedLabels {
        /// The directory or repository.
        model: String,
        /// The underlying error.
        cause: ExportError,
    },
    /// A model cannot be downloaded from Hugging Face.
    #[error(transparent)]
    Download(DownloadError),
    /// The user has pressed Ctrl-C.
    #[error("the import was interrupted: run the same command again to continue")]
    Interrupted,
}

impl ImportError {
    fn onnx(model: &str, cause: impl Into<PrepareError>) -> ImportError {
        ImportError::Onnx { model: model.into(), cause: cause.into() }
    }

    fn io(model: &str, cause: io::Error) -> ImportError {
        ImportError::onnx(model, ReadError::File(cause.into()))
    }

    fn export(model: &str, cause: ExportError) -> ImportError {
        match cause {
            ExportError::Download(error) => error.into(),
            ExportError::Interrupted(_) => ImportError::Interrupted,
            cause => ImportError::Export { model: model.into(), cause },
        }
    }
}

impl From<DownloadError> for ImportError {
    fn from(error: DownloadError) -> ImportError {
        match error.cause {
            HubError::Interrupted(_) => ImportError::Interrupted,
            _ => ImportError::Download(error),
        }
    }
}
