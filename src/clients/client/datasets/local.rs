//! Selects the local files of a dataset, and checks their names before anything is uploaded.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_datasets::{Labels, LabelsError, is_labels_file, local_images};
use dlc_image::{Format, ImageError};
use dlc_messages::datasets::{DATASET_FILES_MAX, UploadOrigin};
use dlc_storage::names::has_image_extension;
use dlc_storage::{Entry, EntryKind, FileError, Root, RootError};
use dlc_types::source::listing::RelativePath;
use dlc_types::source::patterns::{Pattern, compare_natural};
use dlc_types::{FileName, FileRole};

use crate::error::{ErrorKind, OperationError};
use crate::skipped::SkippedPaths;

/// The local files that [`upload`](super::upload()) stores as a dataset. Never empty.
#[derive(Debug)]
pub struct LocalDataset {
    /// The dataset's name.
    pub name: FileName,
    /// The directory that the files are below.
    pub directory: PathBuf,
    /// The number of files that the dataset's `labels.csv` lists, but that its directory lacks.
    pub(super) absent_files: u64,
    /// The prefix that turns a relative path into an SDFS name: `NAME/`, or an empty string.
    pub(super) prefix: String,
    pub(super) files: Vec<LocalFile>,
    pub(super) origin: UploadOrigin,
}

#[derive(Debug)]
pub(super) struct LocalFile {
    /// The file's name in SDFS.
    pub(super) name: FileName,
    /// The file's ground-truth label, if it has one.
    pub(super) truth: Option<String>,
}

/// A path below the directory, and the reason if it cannot be read.
struct Candidate {
    path: RelativePath,
    error: Option<FileError>,
}

impl LocalDataset {
    /// Selects the first `limit` images below `directory`, as a job that reads the directory
    /// without an upload would. Prints what it skips. The default `name` is the last component of
    /// `directory`.
    ///
    /// # Errors
    /// The directory cannot be listed or has no images, the name is invalid, or a selected file is
    /// unreadable or has a name that SDFS cannot hold.
    pub fn from_tree(
        directory: &Path,
        name: Option<&str>,
        limit: usize,
    ) -> Result<LocalDataset, DatasetError> {
        let name = parse_name(&name.map_or_else(|| last_component(directory), OsString::from))?;
        let mut candidates = Vec::new();
        let mut skipped = SkippedPaths::default();
        for entry in local_images(directory)? {
            if candidates.len() == limit {
                break;
            }
            let Entry { path, kind } = entry?;
            match kind {
                EntryKind::File(..) => candidates.push(Candidate { path, error: None }),
                EntryKind::Failed(error) => candidates.push(Candidate { path, error: Some(error) }),
                EntryKind::Skipped(_) if is_labels_file(&path) => {}
                EntryKind::Skipped(skip) => skipped.add(directory.join(path.as_path()), &skip),
            }
        }
        skipped.print();
        if candidates.is_empty() {
            return Err(DatasetError::NoImages(directory.into()));
        }
        let prefix = format!("{name}/");
        LocalDataset::new(directory, name, prefix, candidates, origin(directory, None, limit))
    }

    /// Selects the first `limit` files in `directory` that match `pattern`, in natural order. They
    /// keep their names in SDFS, with the prefix `name/` if `name` is given. The dataset is called
    /// `name`, or else `pattern`.
    ///
    /// # Errors
    /// As for [`LocalDataset::from_tree`].
    pub fn from_pattern(
        directory: &Path,
        pattern: &str,
        name: Option<&str>,
        limit: usize,
    ) -> Result<LocalDataset, DatasetError> {
        let candidates = find_matching(directory, pattern, limit)?;
        let dataset = parse_name(name.unwrap_or(pattern).as_ref())?;
        let prefix = if name.is_some() { format!("{dataset}/") } else { String::new() };
        let origin = origin(directory, Some(pattern), limit);
        LocalDataset::new(directory, dataset, prefix, candidates, origin)
    }

    fn new(
        directory: &Path,
        name: FileName,
        prefix: String,
        candidates: Vec<Candidate>,
        origin: UploadOrigin,
    ) -> Result<LocalDataset, DatasetError> {
        if candidates.len() > DATASET_FILES_MAX {
            return Err(DatasetError::TooManyFiles(directory.into()));
        }
        let labels = Labels::load(Arc::new(Root::local(directory)?))
            .map_err(|cause| DatasetError::Labels { directory: directory.into(), cause })?;
        let mut files = Vec::with_capacity(candidates.len());
        let mut unusable = Vec::new();
        for Candidate { path, error } in candidates {
            let truth = labels.get(&path.to_string());
            match (sdfs_name(&prefix, &path), error) {
                (_, Some(cause)) => unusable.push(UnusableFile::Unreadable { path, cause }),
                (None, None) => unusable.push(UnusableFile::Name(path)),
                (Some(_), None) if is_link_to_other_content(&directory.join(path.as_path())) => {
                    unusable.push(UnusableFile::Link(path))
                }
                (Some(name), None) => files.push(LocalFile { name, truth }),
            }
        }
        let absent_files = count_absent(directory, &labels, &files)?;
        let directory = directory.into();
        if !unusable.is_empty() {
            return Err(DatasetError::UnusableFiles { directory, files: unusable });
        }
        Ok(LocalDataset { name, directory, absent_files, prefix, files, origin })
    }

    /// Returns the number of files.
    pub fn file_count(&self) -> usize {
        self.files.len()
    }

    /// Returns the number of files with a ground-truth label.
    pub fn labelled_count(&self) -> usize {
        self.files.iter().filter(|file| file.truth.is_some()).count()
    }

    pub(super) fn path_of(&self, file: &LocalFile) -> PathBuf {
        self.directory.join(&file.name.as_str()[self.prefix.len()..])
    }
}

fn origin(directory: &Path, pattern: Option<&str>, limit: usize) -> UploadOrigin {
    let real = directory.canonicalize().unwrap_or(directory.into());
    UploadOrigin {
        directory: real.to_string_lossy().into(),
        pattern: pattern.map(Into::into),
        limit: (limit < usize::MAX).then_some(limit),
    }
}

/// Returns whether `path` is a link with the name of an image, to a file that is not an image. Such
/// a link in a stranger's dataset would upload any of the user's files.
fn is_link_to_other_content(path: &Path) -> bool {
    const HEADER_BYTES: u64 = 64;
    if !has_image_extension(path) || !path.is_symlink() {
        return false;
    }
    let mut header = Vec::new();
    let read = File::open(path).and_then(|file| file.take(HEADER_BYTES).read_to_end(&mut header));
    // The upload reports why it cannot read the file.
    read.is_ok() && matches!(Format::detect(&header), Err(ImageError::NotAnImage))
}

/// Counts the files that `labels` lists, but that do not exist below `directory`. A file that a
/// pattern or a limit has kept out of `selected` does not count as absent.
fn count_absent(
    directory: &Path,
    labels: &Labels,
    selected: &[LocalFile],
) -> Result<u64, DatasetError> {
    let labelled = selected.iter().filter(|file| file.truth.is_some()).count() as u64;
    if labelled >= labels.table_length() {
        return Ok(0);
    }
    let mut present = 0;
    for entry in local_images(directory)? {
        let Entry { path, kind } = entry?;
        let is_image = !matches!(kind, EntryKind::Skipped(_));
        present += u64::from(is_image && labels.get(&path.to_string()).is_some());
    }
    Ok(labels.table_length().saturating_sub(present.max(labelled)))
}

/// Returns the name of `directory`, even if it is given as `.`. Empty for the root directory.
fn last_component(directory: &Path) -> OsString {
    let name = |path: &Path| path.file_name().map(OsString::from);
    name(directory).or_else(|| name(&directory.canonicalize().ok()?)).unwrap_or_default()
}

/// Parses the name of a dataset. Rejects names that `infer` would mistake for a path or an address,
/// and reserved names, such as the result file of a job.
fn parse_name(text: &OsStr) -> Result<FileName, DatasetError> {
    let invalid = || DatasetError::InvalidName(text.into());
    let name = text.to_str().ok_or_else(invalid)?.trim_end_matches('/');
    let has_dot_component = name.split('/').any(|part| matches!(part, "." | ".."));
    if name.starts_with('/') || name.contains("://") || has_dot_component {
        return Err(invalid());
    }
    match FileName::new(name) {
        Ok(name) if name.role() == FileRole::User => Ok(name),
        _ => Err(invalid()),
    }
}

fn sdfs_name(prefix: &str, path: &RelativePath) -> Option<FileName> {
    let name = FileName::new(&format!("{prefix}{}", str::from_utf8(&path.0).ok()?)).ok()?;
    (name.role() == FileRole::User).then_some(name)
}

fn find_matching(
    directory: &Path,
    pattern: &str,
    limit: usize,
) -> Result<Vec<Candidate>, DatasetError> {
    let list_error = |cause| DatasetError::List { path: directory.into(), cause };
    let pattern = Pattern::new(pattern).map_err(|_| DatasetError::NotAPattern(pattern.into()))?;
    let mut names: Vec<OsString> = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(list_error)? {
        let name = entry.map_err(list_error)?.file_name();
        if pattern.matches(&name.to_string_lossy()) {
            names.push(name);
        }
    }
    names.sort_by(|a, b| compare_natural(a.as_bytes(), b.as_bytes()));
    let mut candidates = Vec::new();
    for name in names {
        if candidates.len() == limit {
            break;
        }
        let error = match std::fs::metadata(directory.join(&name)) {
            Ok(metadata) if metadata.is_dir() => continue,
            Ok(metadata) if metadata.is_file() => None,
            Ok(_) => Some(FileError::NotRegular),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(FileError::Missing),
            // The upload reports why it cannot open the file.
            Err(_) => None,
        };
        candidates.push(Candidate { path: RelativePath(name.as_bytes().into()), error });
    }
    if candidates.is_empty() {
        return Err(DatasetError::NoFiles { path: directory.into(), glob: pattern.to_string() });
    }
    Ok(candidates)
}

/// Why local files cannot become a dataset.
#[derive(Debug, thiserror::Error)]
pub enum DatasetError {
    /// The directory is missing, unreadable or empty, or was replaced while it was listed.
    #[error(transparent)]
    Root(#[from] RootError),
    /// The dataset's `labels.csv` is unusable.
    #[error("in {directory}, {cause}")]
    Labels {
        /// The dataset's directory.
        directory: PathBuf,
        /// What is wrong with the file.
        cause: LabelsError,
    },
    /// The directory of a pattern cannot be listed.
    #[error("cannot list the directory {path}: {cause}")]
    List {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// This argument of an upload is neither a directory nor a pattern.
    #[error("{0:?} is not a directory, and a pattern needs an extension or a `*`, as in cat.jpg")]
    NotAPattern(String),
    /// No local file matches the pattern.
    #[error("{path} has no file {glob}: check the directory and the dataset's name")]
    NoFiles {
        /// The directory.
        path: PathBuf,
        /// The pattern in shell syntax.
        glob: String,
    },
    /// This directory has files, but no images.
    #[error("there are no images in {0}: for other files, use a pattern such as DIR/notes.txt")]
    NoImages(PathBuf),
    /// More files of this directory were selected than a dataset can have.
    #[error(
        "{0} has more than {DATASET_FILES_MAX} files to upload: give a COUNT, or read them in \
         place with `node --share`"
    )]
    TooManyFiles(PathBuf),
    /// The given or the default name cannot be used.
    #[error(
        "{0:?} cannot be the name of a dataset: give --name with up to 1,024 bytes of UTF-8, \
         without control characters, a leading slash, `..` or ://, and unlike NUMBER.csv"
    )]
    InvalidName(OsString),
    /// Some of the selected files cannot be stored.
    #[error(
        "nothing was uploaded: rename, repair or remove {} in {directory}{}",
        if .files.len() == 1 { "1 file".into() } else { format!("{} files", .files.len()) },
        list(.files)
    )]
    UnusableFiles {
        /// The dataset's directory.
        directory: PathBuf,
        /// Every unusable file, with the reason.
        files: Vec<UnusableFile>,
    },
}

impl OperationError for DatasetError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

/// Why a local file cannot be part of a dataset.
#[derive(Debug, thiserror::Error)]
pub enum UnusableFile {
    /// SDFS cannot hold the name of this file.
    #[error(
        "{0:?}: an SDFS name has up to 1,024 bytes of UTF-8 without control characters, and does \
         not begin with the component NUMBER.csv"
    )]
    Name(RelativePath),
    /// This link has the name of an image, but its target is not an image.
    #[error("{0:?}: a symbolic link to a file that is not an image")]
    Link(RelativePath),
    /// The file or directory cannot be examined.
    #[error("{path:?}: {cause}")]
    Unreadable {
        /// The path, relative to the dataset's directory.
        path: RelativePath,
        /// The underlying error.
        cause: FileError,
    },
}

/// The number of unusable files that a message names.
const NAMED_FILES_MAX: usize = 10;

/// Formats the first `NAMED_FILES_MAX` files, and counts the rest. Every line starts with a line
/// break.
fn list(files: &[UnusableFile]) -> String {
    let lines: String =
        files.iter().take(NAMED_FILES_MAX).map(|file| format!("\n  {file}")).collect();
    match files.len().saturating_sub(NAMED_FILES_MAX) {
        0 => lines,
        more => format!("{lines}\n  and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory_with(files: &[&str]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for file in files {
            let path = directory.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "x").unwrap();
        }
        directory
    }

    /// Returns `NAME=LABEL` for each file.
    fn describe(dataset: &LocalDataset) -> Vec<String> {
        let line =
            |file: &LocalFile| format!("{}={}", file.name, file.truth.as_deref().unwrap_or(""));
        dataset.files.iter().map(line).collect()
    }

    #[test]
    fn a_pattern_selects_files_in_natural_order_under_their_own_names() {
        let root = directory_with(&["a10.png", "a2.png", "a.png", "a1.jpg", "b1.png", "a3.png/x"]);
        std::fs::write(root.path().join("labels.csv"), "file,label\na2.png,two\n").unwrap();
        let select = |pattern, name, limit| {
            let dataset = LocalDataset::from_pattern(root.path(), pattern, name, limit);
            dataset.map(|dataset| describe(&dataset)).map_err(|error| error.to_string())
        };
        assert_eq!(select("a.png", None, 9).unwrap(), ["a.png=", "a2.png=two", "a10.png="]);
        assert_eq!(select("a.png", Some("set/"), 2).unwrap(), ["set/a.png=", "set/a2.png=two"]);
        assert_eq!(select("*1.*", None, 9).unwrap(), ["a1.jpg=", "b1.png="]);
        assert!(select("a", None, 9).unwrap_err().contains("needs an extension"));
        assert!(select("rose.png", None, 9).unwrap_err().contains("rose*.png"));
        for name in ["", "/data", "s3://bucket", "a\nb", "../up", "0.csv"] {
            assert!(select("a.png", Some(name), 9).unwrap_err().contains("--name"), "{name}");
        }
    }

    #[test]
    fn a_tree_is_named_after_its_directory_and_labelled_by_its_subdirectories() {
        let root = directory_with(&["pets/dog/1.jpg", "pets/cat/x/1.jpg", "pets/notes.txt"]);
        for path in ["pets", "pets/", "pets/.", "pets/dog/.."] {
            let dataset = LocalDataset::from_tree(&root.path().join(path), None, 9).unwrap();
            assert_eq!(describe(&dataset), ["pets/cat/x/1.jpg=cat", "pets/dog/1.jpg=dog"]);
        }
    }

    #[test]
    fn labelled_files_are_absent_only_if_the_directory_lacks_them() {
        let root = directory_with(&["a1.png", "a2.png", "b.png"]);
        let table = "file,label\na1.png,x\na2.png,x\nb.png,x\ngone.png,x\n";
        std::fs::write(root.path().join("labels.csv"), table).unwrap();
        let tree = |limit| LocalDataset::from_tree(root.path(), Some("set"), limit);
        for selected in
            [tree(9), tree(1), LocalDataset::from_pattern(root.path(), "a.png", None, 9)]
        {
            assert_eq!(selected.unwrap().absent_files, 1);
        }
    }

    #[test]
    fn a_link_with_the_name_of_an_image_must_lead_to_one() {
        let root = directory_with(&["secret", "set/a1.png"]);
        let set = root.path().join("set");
        std::fs::write(root.path().join("image"), b"\x89PNG\r\n\x1a\n").unwrap();
        std::os::unix::fs::symlink("../image", set.join("a2.png")).unwrap();
        std::os::unix::fs::symlink("../secret", set.join("a3.png")).unwrap();
        let tree = LocalDataset::from_tree(&set, None, 9);
        for selected in [tree, LocalDataset::from_pattern(&set, "a.png", None, 9)] {
            let error = selected.unwrap_err().to_string();
            assert!(error.contains("1 file") && error.contains("a3.png"), "{error}");
        }
    }

    #[test]
    fn files_that_cannot_be_stored_are_named() {
        let root = directory_with(&["a1.png", "a2\n.png"]);
        std::fs::write(root.path().join(OsStr::from_bytes(b"a3\xe9.png")), "x").unwrap();
        std::os::unix::fs::symlink("nowhere", root.path().join("a4.png")).unwrap();
        let tree = LocalDataset::from_tree(root.path(), Some("set"), 9);
        for selected in [tree, LocalDataset::from_pattern(root.path(), "a.png", None, 9)] {
            let error = selected.unwrap_err().to_string();
            assert!(
                ["a2", "a3", "a4"].iter().all(|name| error.contains(&format!("\"{name}"))),
                "{error}"
            );
            assert!(error.contains("3 files"), "{error}");
        }
    }
}
