//! Decides what kind of model a name stands for, and imports it.

use std::io;
use std::path::{Path, PathBuf};

use dlc_model::linear::LinearHead;
use dlc_model::manifest::{Manifest, TextEncoder};
use dlc_model::postprocess::OutputRequest;
use dlc_model::weights::WeightsFile;
use dlc_os::terminal::{detail, is_verbose};
use dlc_types::Digest;
use dlc_types::model::{ModelOrigin, OutputKind};

use crate::commits::Snapshot;
use crate::directory::ReadError;
use crate::export::{self, DirectoryModel, ExportError, onnx_download};
use crate::file_names::{has_model, is_onnx_path};
use crate::hub::address::{self, AddressError};
use crate::hub::{DownloadError, HubError, Repository};
use crate::identity;
use crate::prepare::{PrepareError, PreparedModel, prepare};

/// The weights of a model and the manifest that describes it, ready for a node to load.
pub struct ImportedModel {
    /// One ONNX file, without external data.
    pub weights: WeightsFile,
    /// The validated manifest, with the digest of the weights. Its fields `name` and `weights` may
    /// be placeholders.
    pub manifest: Manifest,
    /// Where the model has come from.
    pub origin: ModelOrigin,
    /// A path from which a name for the model can be derived. It need not exist.
    pub path: PathBuf,
    /// A message about what dlc has assumed for an unverified ONNX file, to be shown once the model
    /// runs.
    pub notice: Option<String>,
    /// Whether the job's options, rather than the model's files, have decided the task or the
    /// output.
    pub is_chosen: bool,
}

impl ImportedModel {
    fn new(prepared: PreparedModel, name: &str, origin: ModelOrigin) -> Result<Self, ImportError> {
        let PreparedModel { path, file, mut manifest, note, is_chosen, .. } = prepared;
        let digest = file.digest().map_err(|error| ImportError::io(name, error))?;
        manifest.digest = Some(digest.to_string());
        manifest.validate(name).map_err(|error| ImportError::onnx(name, error))?;
        detail(&format!("{name}: {note}"));
        Ok(ImportedModel { weights: file, manifest, origin, path, notice: None, is_chosen })
    }

    /// Creates the model for an ONNX file that dlc has not verified. Such a model gets a notice at
    /// its first use. It is refused if its preprocessing is a guess.
    fn unverified(
        prepared: PreparedModel,
        name: &str,
        origin: ModelOrigin,
    ) -> Result<Self, ImportError> {
        if let Some(settings) = prepared.guess {
            return Err(ImportError::onnx(name, PrepareError::UnknownPreprocessing(settings)));
        }
        let notice = format!("{name}: {}", prepared.note);
        let mut model = ImportedModel::new(prepared, name, origin)?;
        let subject = [model.origin.to_string().into_bytes(), model.manifest.to_bytes()].concat();
        let needs_notice = export::record_use(Digest::of(&subject));
        // With `--verbose`, the same line is printed already.
        if needs_notice && !is_verbose() {
            model.notice = Some(notice);
        }
        Ok(model)
    }
}

/// Imports a file `NAME.onnx`, a repository on Hugging Face, or a directory that `save_pretrained`
/// has written. Returns `None` if `name` is none of these.
///
/// `request` decides the task if the model's files are ambiguous. To verify an export, the calling
/// program must start with [`dlc_runners::run_if_sandboxed`].
///
/// # Errors
/// The model cannot be downloaded, read or exported, or its export differs from the original.
pub fn resolve(name: &str, request: &OutputRequest) -> Result<Option<ImportedModel>, ImportError> {
    let path = Path::new(name);
    if let Some(repository) = hub_repository(name) {
        return resolve_snapshot(&Snapshot::newest(repository)?, request).map(Some);
    }
    check_address(name)?;
    if is_onnx_path(name) {
        return resolve_file(path, name, request).map(Some);
    }
    if path.is_dir() && (name.contains('/') || has_model(path) || path.join("config.json").exists())
    {
        return resolve_directory(name, request).map(Some);
    }
    // Ultralytics downloads such a file on its first use, so the file need not exist.
    if path.extension().is_some_and(|extension| extension == "pt") {
        return Err(ImportError::PyTorchFile(path.into()));
    }
    if path.is_file() {
        return Err(ImportError::NotOnnx(path.into()));
    }
    Ok(None)
}

/// Returns the repository on Hugging Face that `name` stands for, as `OWNER/NAME` or as a web
/// address. A local path takes precedence.
pub fn hub_repository(name: &str) -> Option<Repository<'_>> {
    if let Some(parsed) = address::parse(name) {
        return parsed.ok().filter(|_| !Path::new(name).exists());
    }
    let repository = Repository::parse(name)?;
    // `DIR/NAME.onnx` looks like `OWNER/NAME`, but counts as a local path even if it is missing.
    let is_local = Path::new(name).exists() || is_onnx_path(name) && repository.file().is_none();
    (!is_local).then_some(repository)
}

/// Explains why [`hub_repository`] finds no repository at a web address on Hugging Face.
///
/// # Errors
/// `name` is such an address, but of a dataset or of another page that is not a model.
fn check_address(name: &str) -> Result<(), ImportError> {
    match address::parse(name) {
        Some(Err(cause)) if !Path::new(name).exists() => {
            Err(ImportError::Address { address: name.into(), cause })
        }
        _ => Ok(()),
    }
}

/// Imports the model in a Hugging Face repository, at a commit that the caller has chosen. See
/// [`resolve`].
///
/// # Errors
/// As for [`resolve`].
pub fn resolve_snapshot(
    snapshot: &Snapshot,
    request: &OutputRequest,
) -> Result<ImportedModel, ImportError> {
    match import_snapshot(snapshot, request) {
        // If the user or the table has named the commit, this was the first request to the hub.
        Err(ImportError::Download(error))
            if let Some(copy) = snapshot.pinned().fall_back_after(&error) =>
        {
            let repository = snapshot.repository.served_like(copy);
            import_snapshot(&Snapshot { repository, commit: snapshot.commit.clone() }, request)
        }
        result => result,
    }
}

fn import_snapshot(
    snapshot: &Snapshot,
    request: &OutputRequest,
) -> Result<ImportedModel, ImportError> {
    let name = snapshot.repository.to_string();
    let exported = match &snapshot.commit {
        Some(commit) => export::of_repository(snapshot.repository, commit)
            .map_err(|cause| ImportError::export(&name, cause))?,
        None => None,
    };
    let may_lack_files = exported.is_none() && snapshot.repository.is_fallback();
    let import = if exported.is_some() { ImportedModel::new } else { ImportedModel::unverified };
    let mut prepared = match exported {
        Some(prepared) => prepared,
        None => download_onnx(snapshot, request)?,
    };
    if let Some(commit) = &snapshot.commit {
        export::record_commit(snapshot.repository, commit);
    }
    prepared.manifest.source.commit = snapshot.commit();
    // A model with the origin `Hub` is reused by every job that names the repository. A task or an
    // output that this job has chosen must not carry over to those jobs, and neither must an ONNX
    // file whose companion files may be missing.
    let origin =
        if prepared.is_chosen || may_lack_files { ModelOrigin::OnnxFile } else { ModelOrigin::Hub };
    import(prepared, &name, origin(name.clone()))
}

fn download_onnx(
    snapshot: &Snapshot,
    request: &OutputRequest,
) -> Result<PreparedModel, ImportError> {
    let repository = snapshot.repository;
    let name = repository.to_string();
    let download =
        onnx_download::get(snapshot.pinned()).map_err(|cause| ImportError::export(&name, cause))?;
    let mut prepared =
        read_onnx(&download.path, request).map_err(|cause| ImportError::onnx(&name, cause))?;
    // The hub may have the files that would make a guess unnecessary.
    let has_classes = !matches!(
        prepared.manifest.task,
        OutputKind::Embedding | OutputKind::Matting | OutputKind::Depth
    );
    let lacks_labels = has_classes && !download.has_label_file();
    if repository.is_fallback() && (prepared.guess.is_some() || lacks_labels) {
        return Err(repository.error(HubError::IncompleteCache).into());
    }
    // The model is named like its repository, or else `OWNER-NAME` if that name is taken. Both
    // names are later derived from this made-up path.
    prepared.path =
        format!("{}/{}.onnx", repository.id().replace('/', "-"), repository.name()).into();
    Ok(prepared)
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
    ImportedModel::unverified(
        prepared,
        name,
        ModelOrigin::OnnxFile(absolute.to_string_lossy().into()),
    )
}

fn read_onnx(path: &Path, request: &OutputRequest) -> Result<PreparedModel, PrepareError> {
    let mut prepared = prepare(path, request)?;
    prepared.manifest.source = identity::of_onnx(&prepared.file)?;
    Ok(prepared)
}

/// Returns the linear head that computes the logits of `labels` from the L2-normalized image
/// embeddings of an exported CLIP or SigLIP model.
///
/// # Errors
/// The labels' embeddings are not cached, and the checkpoint is unavailable or its text tower
/// fails.
pub fn zero_shot_head(
    origin: &ModelOrigin,
    encoder: &TextEncoder,
    labels: &[String],
) -> Result<LinearHead, ImportError> {
    export::text::head(origin, &encoder.revision, labels)
        .map_err(|cause| ImportError::embed(&origin.to_string(), cause))
}

/// Returns a unit vector for each text, from the text tower of the repository or the directory
/// that a user has given as `name`. The texts get no prompt.
///
/// The calling program must start with [`dlc_runners::run_if_sandboxed`].
///
/// # Errors
/// The model is missing, has no text tower, or cannot be run.
pub fn embed_texts(name: &str, texts: &[String]) -> Result<Vec<Vec<f32>>, ImportError> {
    if let Some(repository) = hub_repository(name) {
        return embed_with_repository(name, repository, texts);
    }
    check_address(name)?;
    if !Path::new(name).is_dir() {
        return Err(ImportError::NoCheckpoint(name.into()));
    }
    embed_texts_from_directory(name, None, texts)
}

/// Works like [`embed_texts`], but `path` is never a repository. If there is a `digest`, the
/// directory must still have it.
///
/// # Errors
/// As for [`embed_texts`], or the model has changed.
pub fn embed_texts_from_directory(
    path: &str,
    digest: Option<&str>,
    texts: &[String],
) -> Result<Vec<Vec<f32>>, ImportError> {
    let absolute = std::path::absolute(path).map_err(|error| ImportError::io(path, error))?;
    export::text::of_directory(&absolute, digest, texts)
        .map_err(|cause| ImportError::embed(path, cause))
}

/// Works like [`embed_texts`], but `name` is never a directory.
///
/// # Errors
/// As for [`embed_texts`].
pub fn embed_texts_from_hub(name: &str, texts: &[String]) -> Result<Vec<Vec<f32>>, ImportError> {
    let repository =
        Repository::parse(name).ok_or_else(|| ImportError::NoCheckpoint(name.into()))?;
    embed_with_repository(name, repository, texts)
}

fn embed_with_repository(
    name: &str,
    repository: Repository,
    texts: &[String],
) -> Result<Vec<Vec<f32>>, ImportError> {
    let failed = |cause| ImportError::embed(name, cause);
    if repository.file().is_some() {
        return Err(failed(ExportError::NoTextTower));
    }
    let snapshot = Snapshot::newest(repository)?;
    // Without a commit, nothing would show that a cached download is current.
    let commit = snapshot.commit.as_ref().ok_or_else(|| repository.missing_model())?;
    let embeddings = export::text::of_repository(snapshot.pinned(), texts).map_err(failed)?;
    export::record_commit(repository, commit);
    Ok(embeddings)
}

/// Why a model cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The user has named a local file that is not an ONNX file.
    #[error(
        "{0} is not an ONNX file: name the directory that `save_pretrained` has written, load the \
         model in Python and use `dlc.Model.from_torch`, or export it with `torch.onnx.export`"
    )]
    NotOnnx(PathBuf),
    /// The user has named a `.pt` file, such as the pickled model that Ultralytics saves.
    #[error(
        "{0} is a PyTorch file: run `yolo export model={0} format=onnx` and name {onnx}, or use \
         `dlc.Model.from_torch` or `torch.onnx.export` if it is not a YOLO model",
        onnx = .0.with_extension("onnx").display()
    )]
    PyTorchFile(PathBuf),
    /// The model for texts is neither on Hugging Face nor in a directory.
    #[error(
        "{0} is not a directory, a .parquet file or a repository on Hugging Face: name a table, or \
         a CLIP or SigLIP model such as google/siglip2-base-patch16-224"
    )]
    NoCheckpoint(String),
    /// The user has named a page on Hugging Face that is not a model.
    #[error("{address} {cause}")]
    Address {
        /// The web address, as the user gave it.
        address: String,
        /// What the page is instead.
        cause: AddressError,
    },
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
    /// The text tower of a model cannot be run.
    #[error("cannot embed texts with {model}: {cause}")]
    Embed {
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

    fn embed(model: &str, cause: ExportError) -> ImportError {
        match ImportError::export(model, cause) {
            ImportError::Export { model, cause } => ImportError::Embed { model, cause },
            error => error,
        }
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
