//! Exports a transformers or timm model to ONNX on its first use, and verifies the export.
//!
//! The exporter itself is the Python package in `src/python/dlc_export`. It runs offline on a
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
mod error;
pub(crate) mod labels;
mod python;
mod verify;

use std::fs;
use std::path::{Path, PathBuf};

use dlc_model::manifest::TextEncoder;
use dlc_model::postprocess::OutputRequest;
use dlc_protocol::types::Digest;
use dlc_util::{atomic_file, progress};

use self::cache::Entry;
use self::checkpoint::Checkpoint;
pub use self::error::ExportError;
use self::verify::Reference;
use crate::file_names::{MODULE_FILE, ONNX_FILES};
use crate::hub::Repository;
use crate::identity;
use crate::prepare::{PrepareError, PreparedModel, prepare};
use crate::preprocessor::Strictness;

/// Returns the commit that `repository` stood for at its last use, if its export is in the cache.
pub(crate) fn last_commit(repository: Repository) -> Option<String> {
    let commit = fs::read_to_string(last_commit_file(repository).ok()?).ok()?;
    Export::of_commit(repository, &commit).ok()?.entry.is_complete().then_some(commit)
}

fn last_commit_file(repository: Repository) -> Result<PathBuf, ExportError> {
    cache::file("revisions", &repository.to_string().replace('/', "--"))
}

/// The model that a directory stands for.
pub(crate) enum DirectoryModel {
    /// The verified export of its checkpoint, or of a module.
    Exported(Box<PreparedModel>),
    /// Its own `model.onnx`, since it has no checkpoint to export.
    Onnx(PathBuf),
}

/// Returns the verified export of a commit, or `None` if it has no checkpoint to export. It may
/// still have an ONNX file of its own.
///
/// # Errors
/// The download fails, or the model cannot be exported or differs from the original.
pub(crate) fn of_repository(
    repository: Repository,
    commit: &str,
) -> Result<Option<PreparedModel>, ExportError> {
    let pinned = repository.at(commit);
    // A repository with an ONNX file needs no cache.
    let export = Export::of_commit(repository, commit);
    let is_cached = export.as_ref().is_ok_and(|export| export.entry.is_complete());
    if !is_cached && !checkpoint::is_exportable(pinned)? {
        return Ok(None);
    }
    let export = export?;
    export.entry.ensure(|out| {
        let source = checkpoint::download(pinned)?;
        // Only zero-shot labels need the checkpoint again.
        if export.create(&Checkpoint::open(source.path())?, out)?.is_none() {
            source.remove();
        }
        Ok(())
    })?;
    // Without this file, the next use only needs the hub again.
    let _ = atomic_file::write(last_commit_file(repository)?, commit.as_bytes());
    Ok(Some(export.read()?))
}

/// Returns the model in `directory`, whose path is absolute, and exports it if necessary.
///
/// # Errors
/// The directory has no model, or one that cannot be exported or differs from the original.
pub(crate) fn of_directory(path: &Path, display_name: &str) -> Result<DirectoryModel, ExportError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let directory = checkpoint::open_directory(path)?;
    if let Err(refusal) = checkpoint::check_directory(&directory) {
        let mut files = ONNX_FILES.into_iter().chain([MODULE_FILE]);
        let file = files.find(|file| directory.has(file)).ok_or(refusal)?;
        let target = directory.resolve(file).map_err(ExportError::file(file))?;
        if file != MODULE_FILE {
            return Ok(DirectoryModel::Onnx(path.join(file)));
        }
        // A module is verified at each use: it is too short-lived for the cache, and a result in
        // its directory could be forged.
        let mut module = prepare_verified(&name, "", &target)?;
        let source = identity::of_onnx(&module.file).map_err(PrepareError::from);
        module.manifest.source = source?;
        module.path = path.join(format!("{name}.onnx"));
        return Ok(DirectoryModel::Exported(module.into()));
    }
    let checkpoint = Checkpoint::open(path)?;
    let export = Export::new(display_name, &name, &checkpoint.digest)?;
    export.entry.ensure(|out| export.create(&checkpoint, out).map(drop))?;
    Ok(DirectoryModel::Exported(export.read()?.into()))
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

    fn of_commit(repository: Repository, commit: &str) -> Result<Export, ExportError> {
        Export::new(&repository.to_string(), repository.name(), commit)
    }

    fn file(&self) -> PathBuf {
        self.entry.path().join(format!("{}.onnx", self.name))
    }

    fn read(&self) -> Result<PreparedModel, ExportError> {
        Ok(prepare(&self.file(), &OutputRequest::default(), Strictness::Strict)?)
    }

    /// Exports, verifies and saves the checkpoint. Returns the model's text encoder, if any.
    fn create(
        &self,
        checkpoint: &Checkpoint,
        out: &Path,
    ) -> Result<Option<TextEncoder>, ExportError> {
        let display_name = &self.display_name;
        let work = tempfile::tempdir_in(out).map_err(ExportError::io(out))?;
        let work = work.path();
        python::run(python::Task::Export, display_name, checkpoint, work)?;
        let PreparedModel { file, mut manifest, .. } =
            prepare_verified(display_name, &self.revision, &work.join("model.onnx"))?;
        manifest.source = checkpoint.identity()?;
        checkpoint.check_unchanged()?;
        for (extension, bytes) in [("onnx", file), ("toml", manifest.to_bytes())] {
            let path = self.file().with_extension(extension);
            fs::write(&path, &bytes).map_err(ExportError::io(path))?;
        }
        Ok(manifest.text_encoder)
    }
}

/// Reads the exported ONNX file at `path`, and verifies it with the exporter's files beside it.
fn prepare_verified(
    display_name: &str,
    revision: &str,
    path: &Path,
) -> Result<PreparedModel, ExportError> {
    let directory = checkpoint::open_directory(&path.with_file_name(""))?;
    let reference = Reference::read(&directory)?;
    let mut prepared = prepare(path, &OutputRequest::default(), Strictness::Verified)?;
    let PreparedModel { file, manifest, .. } = &mut prepared;
    manifest.digest = Some(Digest::of(file).to_string());
    if let Some(detector) = &mut manifest.detector {
        detector.boxes_max = reference.boxes_max;
    }
    let revision = revision.into();
    manifest.text_encoder =
        reference.text_activation.map(|activation| TextEncoder { activation, revision });
    progress::notice(&format!("{display_name}: verifying the export"));
    let agreement = verify::verify(manifest, file, &reference, &directory)?;
    progress::notice(&format!("{display_name} {agreement}"));
    Ok(prepared)
}
