//! Turns a checkpoint into an ONNX model on its first use. If no shipped graph fits the checkpoint,
//! it is exported, and the export is verified.
//!
//! The exporter itself is the Python package in `src/inference/import/python/dlc_export`. It runs
//! in a sandbox on a local directory, measures the preprocessing, and describes the model.
//! `dlc.Model` runs the same package in the user's interpreter. The result is `NAME.onnx` with its
//! verified manifest
//! `NAME.toml`.
//!
//! | module | purpose |
//! |---|---|
//! | [`checkpoint`] | downloads and checks the model's files, without Python |
//! | [`shipped`] | gives a popular model a graph that was exported in advance, without Python |
//! | [`python`] | finds an interpreter, and runs the exporter in it |
//! | [`limits`] | bounds the exporter's memory and CPU time |
//! | [`confinement`] | decides which files and variables the exporter gets in its sandbox |
//! | [`environment`] | creates an environment if no interpreter has the packages |
//! | [`description`] | turns what the exporter has measured into a manifest |
//! | [`verify`], [`compare`] | compares dlc with the original pipeline from file to row, within fixed limits |
//! | [`text`] | embeds texts and zero-shot labels with the model's text tower |
//! | [`onnx_download`] | downloads the ONNX file of a repository that has nothing to export |
//! | [`cache`] | caches all of these results, and survives interruptions |
//!
//! An export's *verdict* is the sentence that tells the user how closely the export matches the
//! original.

mod cache;
mod checkpoint;
mod compare;
mod confinement;
mod description;
mod environment;
mod error;
mod limits;
pub(crate) mod onnx_download;
mod python;
mod shipped;
pub(crate) mod text;
mod verify;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use dlc_model::manifest::TextEncoder;
use dlc_model::postprocess::OutputRequest;
use dlc_model::weights::WeightsCache;
use dlc_os::progress::StepClock;
use dlc_os::terminal::detail;
use dlc_os::units::format_bytes;
use dlc_os::{atomic_file, progress};
use dlc_types::Digest;
use dlc_types::model::HubCommit;
use dlc_types::outcome::DECODER_VERSION;

use self::cache::Entry;
pub(crate) use self::cache::record_use;
use self::checkpoint::Checkpoint;
use self::description::Description;
pub use self::error::ExportError;
use self::shipped::{NeedsPython, ShippedCheckpoint};
pub use self::shipped::{ShippedModel, shipped_models};
use crate::file_names::{MODULE_FILE, ONNX_FILES};
use crate::hub::Repository;
use crate::prepare::{PrepareError, PreparedModel, prepare};
use crate::{copies, identity};

/// The number of steps in an export's progress display: loading the model, three steps that Python
/// reports, and the verification.
const EXPORT_STEPS: usize = 5;

/// Returns the commit that `repository` stood for at its last use, if that model is in the cache.
pub(crate) fn last_commit(repository: Repository) -> Option<String> {
    let commit = fs::read_to_string(last_commit_file(repository).ok()?).ok()?;
    let is_exported = Export::of_commit(repository, &commit).ok()?.entry.is_complete();
    let pinned = repository.at(&commit);
    let is_cached =
        repository.file().is_none() && (is_exported || checkpoint::is_downloaded(pinned));
    (is_cached || onnx_download::is_cached(pinned)).then_some(commit)
}

/// Records the commit that `repository` has resolved to, for [`last_commit`]. Errors are ignored,
/// because the next use can ask the hub again.
pub(crate) fn record_commit(repository: Repository, commit: &str) {
    if let Ok(path) = last_commit_file(repository) {
        let _ = atomic_file::write(path, commit.as_bytes());
    }
}

fn last_commit_file(repository: Repository) -> Result<PathBuf, ExportError> {
    cache::file("revisions", &repository.to_string().replace('/', "--"))
}

/// The model that a directory stands for.
pub(crate) enum DirectoryModel {
    /// The verified export of the directory's checkpoint, or of a module that `dlc.Model.save` has
    /// written.
    Exported(Box<PreparedModel>),
    /// The path of the directory's ONNX file, which is used if there is no checkpoint to export.
    Onnx(PathBuf),
}

/// Returns the verified export of a commit, or `None` if the commit has no checkpoint to export.
/// The repository may then still have an ONNX file.
///
/// # Errors
/// The download fails, or the model cannot be exported or differs from the original.
pub(crate) fn of_repository(
    repository: Repository,
    commit: &str,
) -> Result<Option<PreparedModel>, ExportError> {
    let pinned = repository.at(commit);
    if repository.file().is_some() || onnx_download::is_cached(pinned) {
        return Ok(None);
    }
    // Defer the error of a missing cache directory, because a repository with an ONNX file needs no
    // cache.
    let export = Export::of_commit(repository, commit);
    let is_cached = export.as_ref().is_ok_and(|export| export.entry.is_complete());
    // `embed-text` downloads a checkpoint without exporting it.
    let is_cached = is_cached || checkpoint::is_downloaded(pinned);
    if !is_cached && !checkpoint::is_exportable(pinned).map_err(blame_download)? {
        return Ok(None);
    }
    let export = export?;
    export.entry.ensure(|out| {
        let source = checkpoint::download(pinned).map_err(blame_download)?;
        let checkpoint = Checkpoint::open_downloaded(source.path());
        match checkpoint.and_then(|checkpoint| export.create(&checkpoint, out)) {
            // Keep the checkpoint only if it has a text encoder, which zero-shot labels will need.
            Ok(Some(_)) => {}
            Ok(None) => source.remove(),
            // A damaged download would otherwise stay in the cache, and break every later run.
            Err(error @ ExportError::InvalidFile { .. }) => {
                source.remove();
                return Err(blame_download(error));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    })?;
    Ok(Some(export.read()?))
}

/// Converts an error about an invalid file into an error about an invalid download, which does not
/// advise the user to save the model again. Other errors stay unchanged.
fn blame_download(error: ExportError) -> ExportError {
    match error {
        ExportError::InvalidFile { name, reason } => ExportError::InvalidDownload { name, reason },
        error => error,
    }
}

/// Returns the model in the directory at the absolute `path`, and exports it if necessary.
///
/// # Errors
/// The directory has no model, or its model cannot be exported, or the export differs from the
/// original.
pub(crate) fn of_directory(path: &Path, display_name: &str) -> Result<DirectoryModel, ExportError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let directory = checkpoint::open_directory(path)?;
    let checked = checkpoint::check_directory(&directory);
    if directory.has(MODULE_FILE) {
        if checked.is_ok() {
            progress::notice(&format!(
                "{display_name}: the model that `dlc.Model.save` has written there runs, and not the \
                 checkpoint beside it"
            ));
        }
        let target = directory.resolve(MODULE_FILE).map_err(ExportError::file(MODULE_FILE))?;
        let verified = prepare_verified("", &target, &copies::weights_cache())?;
        if verified.is_new {
            verified.announce(&name);
        } else {
            detail(&format!("{name} {}", verified.verdict));
        }
        if verified.differs_from_python {
            progress::notice(&verified.preprocessing);
        }
        let mut module = verified.model;
        module.manifest.source = identity::of_onnx(&module.file).map_err(PrepareError::from)?;
        module.path = path.join(format!("{name}.onnx"));
        return Ok(DirectoryModel::Exported(module.into()));
    }
    // There is no checkpoint to export, but the directory may have a ready ONNX file.
    if let Err(refusal) = checked {
        if matches!(refusal, ExportError::UnsupportedFamily { .. }) {
            return Err(refusal);
        }
        let file = ONNX_FILES.into_iter().find(|file| directory.has(file)).ok_or(refusal)?;
        directory.resolve(file).map_err(ExportError::file(file))?;
        return Ok(DirectoryModel::Onnx(path.join(file)));
    }
    let checkpoint = Checkpoint::open(path)?;
    let digest = checkpoint.digest().expect("a local checkpoint has a digest");
    let export = Export::new(display_name, &name, digest)?;
    export.entry.ensure(|out| export.create(&checkpoint, out).map(drop))?;
    Ok(DirectoryModel::Exported(export.read()?.into()))
}

/// Checks that the outputs of a model suit its task, given the files that `dlc.Model` has written
/// into the directory `path`. The slow conversion to `model.onnx` need not have happened yet.
///
/// # Errors
/// The files are invalid, no output suits the task, or several outputs do.
pub fn check_description(path: &Path) -> Result<(), ExportError> {
    let directory = checkpoint::open_directory(path)?;
    let (description, _) = Description::read(&directory)?;
    let graph = path.join("model.onnx");
    let file = if graph.exists() {
        let file = directory.read_model(&graph, &copies::weights_cache());
        Some(file.map_err(PrepareError::from)?.map()?)
    } else {
        None
    };
    Ok(description.check(file.as_deref(), &description.read_outputs(&directory)?)?)
}

/// One revision of a model, as this version of the exporter converts it.
struct Export {
    display_name: String,
    /// The stem of the export's file names, from which the model gets its name in the cluster.
    name: String,
    /// A commit, or the digest of a directory.
    revision: String,
    /// The checkpoint's commit, if it comes from the hub.
    commit: Option<HubCommit>,
    /// The [verb](Repository::verb) for the notice, if the checkpoint comes from the hub.
    verb: Option<&'static str>,
    entry: Entry,
}

impl Export {
    fn new(display_name: &str, name: &str, revision: &str) -> Result<Export, ExportError> {
        Ok(Export {
            display_name: display_name.into(),
            name: name.into(),
            revision: revision.into(),
            commit: None,
            verb: None,
            entry: Entry::new(
                "exports",
                name,
                &[revision, &python::exporter_version(), &shipped::version()],
            )?,
        })
    }

    fn of_commit(repository: Repository, commit: &str) -> Result<Export, ExportError> {
        let export = Export::new(&repository.to_string(), repository.name(), commit)?;
        Ok(Export {
            commit: repository.at(commit).pinned_commit(),
            verb: Some(repository.verb()),
            ..export
        })
    }

    fn file(&self) -> PathBuf {
        self.entry.path().join(format!("{}.onnx", self.name))
    }

    /// Reads the cached export. Beside its ONNX file, `NAME.txt` says how it was verified, and an
    /// optional `NAME.warning` is printed at every use.
    fn read(&self) -> Result<PreparedModel, ExportError> {
        let mut prepared = prepare(&self.file(), &OutputRequest::default())?;
        // The entry has just been verified, so its weights need not be hashed again.
        if let Some(digest) = prepared.manifest.weights_digest() {
            prepared.file = prepared.file.with_digest(digest);
        }
        let path = self.file().with_extension("txt");
        let measured = fs::read_to_string(&path).map_err(ExportError::io(path))?;
        prepared.note = format!("{measured}; {}", prepared.note);
        if let Ok(warning) = fs::read_to_string(self.file().with_extension("warning")) {
            progress::notice(&warning);
        }
        Ok(prepared)
    }

    /// Saves the checkpoint as an ONNX file with a manifest in `out`, which must be the directory
    /// of `self.entry`. Returns the model's text encoder, if any.
    fn create(
        &self,
        checkpoint: &Checkpoint,
        out: &Path,
    ) -> Result<Option<TextEncoder>, ExportError> {
        // The model passes through up to three files, of which only the last is kept.
        let scratch = tempfile::tempdir_in(out).map_err(ExportError::io(out))?;
        // The untrusted exporter can write to `scratch`, so the copies need their own directory.
        let copies_directory = tempfile::tempdir_in(out).map_err(ExportError::io(out))?;
        let copies = WeightsCache::new(Some(copies_directory.path().into()));
        let verified = match shipped::find(checkpoint)? {
            Ok(shipped) => self.bind_shipped_graph(&shipped, scratch.path(), &copies)?,
            Err(reason) => self.run_exporter(checkpoint, &reason, scratch.path(), &copies)?,
        };
        let identity = checkpoint.identity()?;
        checkpoint.check_unchanged()?;
        let name = &self.display_name;
        match self.verb {
            Some(verb) => verified
                .announce(&format!("{verb} {name} ({}), which", format_bytes(checkpoint.bytes()))),
            None => verified.announce(name),
        }
        let PreparedModel { file, mut manifest, note, .. } = verified.model;
        manifest.source = identity;
        manifest.digest = Some(file.digest()?.to_string());
        let copied = File::create_new(self.file())
            .and_then(|mut out| io::copy(&mut file.reader(), &mut out));
        copied.map_err(ExportError::io(self.file()))?;
        let note = format!("it {}; {note}", verified.verdict);
        let mut files = vec![("toml", manifest.to_bytes()), ("txt", note.into())];
        if verified.differs_from_python {
            files.push(("warning", verified.preprocessing.into()));
        }
        for (extension, bytes) in files {
            let path = self.file().with_extension(extension);
            fs::write(&path, &bytes).map_err(ExportError::io(path))?;
        }
        Ok(manifest.text_encoder)
    }

    /// Puts the checkpoint's weights into an ONNX graph that ships with dlc, which needs no Python.
    fn bind_shipped_graph(
        &self,
        shipped: &ShippedCheckpoint,
        scratch: &Path,
        copies: &WeightsCache,
    ) -> Result<VerifiedModel, ExportError> {
        Ok(VerifiedModel {
            model: shipped.bind(&scratch.join("model.onnx"), copies, &self.revision)?,
            verdict: shipped.describe_verification(self.commit.as_ref()),
            preprocessing: shipped.description().brief().into(),
            differs_from_python: shipped.description().differs_from_python(),
            is_new: true,
        })
    }

    fn run_exporter(
        &self,
        checkpoint: &Checkpoint,
        reason: &NeedsPython,
        scratch: &Path,
        copies: &WeightsCache,
    ) -> Result<VerifiedModel, ExportError> {
        let name = &self.display_name;
        reason.announce(name);
        let mut clock = StepClock::new(format!("exporting {name}"), EXPORT_STEPS);
        python::run(python::Task::Export, name, checkpoint, scratch, &mut clock)?;
        clock.begin("verifying the export");
        prepare_verified(&self.revision, &scratch.join("model.onnx"), copies)
    }
}

/// An exported model that has been verified to give the same results as its Python original.
struct VerifiedModel {
    model: PreparedModel,
    /// Says how the model was verified. The text can follow the model's name.
    verdict: String,
    /// Says briefly how images are resized.
    preprocessing: String,
    /// Whether dlc preprocesses images differently from the original Python code. If so, the text
    /// `preprocessing` is printed as a warning each time the model is used.
    differs_from_python: bool,
    /// Whether this command has just produced `verdict`, as opposed to reading that text from the
    /// cache.
    is_new: bool,
}

impl VerifiedModel {
    /// Prints how the model was verified and how it resizes images, at a model's first use.
    fn announce(&self, subject: &str) {
        progress::notice(&format!("{subject} {}", self.verdict));
        // A difference from Python is omitted here, because each use prints it as a warning.
        if !self.differs_from_python {
            progress::notice(&self.preprocessing);
        }
    }
}

/// Reads the exported ONNX file at `path`, and verifies it with the exporter's files beside it.
/// `revision` is the checkpoint's commit or digest, or empty for a model from `dlc.Model.save`.
fn prepare_verified(
    revision: &str,
    path: &Path,
    copies: &WeightsCache,
) -> Result<VerifiedModel, ExportError> {
    let directory = checkpoint::open_directory(&path.with_file_name(""))?;
    let (description, text) = Description::read(&directory)?;
    let file = directory.read_model(path, copies).map_err(PrepareError::from)?;
    let mut model = description.prepare(
        &file,
        copies,
        &description.read_outputs(&directory)?,
        path,
        revision,
    )?;
    let PreparedModel { file, manifest, .. } = &mut model;
    manifest.digest = Some(file.digest()?.to_string());
    let preprocessing = description.brief().into();
    let differs_from_python = description.differs_from_python();

    // The verdict is kept in the user's cache, because a verdict in the model's directory could be
    // forged.
    let version = format!("{} {DECODER_VERSION}", python::exporter_version());
    let subject = Digest::of(&[text, manifest.to_bytes(), version.into()].concat());
    let cached = cache::file("verdicts", &subject.to_string()).ok();
    if let Some(Ok(verdict)) = cached.as_ref().map(fs::read_to_string) {
        return Ok(VerifiedModel {
            model,
            verdict,
            preprocessing,
            differs_from_python,
            is_new: false,
        });
    }
    let verdict = verify::verify(manifest, file, &description.samples, &directory)?.to_string();
    // Without this file, the next use only verifies the model again.
    if let Some(path) = cached {
        let _ = atomic_file::write(path, verdict.as_bytes());
    }
    Ok(VerifiedModel { model, verdict, preprocessing, differs_from_python, is_new: true })
}
