//! Turns the user's paths into input files. The walk is that of a job: see [`local_images`].

use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_protocol::listing::is_in_bucket;
use dlc_source::{Entry, EntryKind, RootError, Skip, local_images};
use dlc_util::progress;
use indicatif::ProgressBar;

use super::input::{Directory, InputError, InputFile};
use crate::skipped::SkippedPaths;

/// Lists the files among `paths` and the images below them, in the order of the paths, and each
/// directory in natural order. Prints what it skips.
///
/// # Errors
/// One of the paths does not exist or is a directory without files, or its file system fails.
pub fn find(paths: &[PathBuf]) -> Result<Vec<InputFile>, InputError> {
    let mut finder = Finder::new(paths)?;
    let mut files = Vec::new();
    let mut seen = HashSet::new();
    for path in paths {
        let mut found = finder.list(path)?;
        if paths.len() > 1 {
            // A file may be named twice, or together with its directory.
            found.retain(|file| !seen.contains(&file.canonical_path()));
            seen.extend(found.iter().map(InputFile::canonical_path));
        }
        files.append(&mut found);
    }
    finder.finish();
    Ok(files)
}

/// Like [`find`], but returns one list per directory, which may be empty.
pub(crate) fn find_each(directories: &[PathBuf]) -> Result<Vec<Vec<InputFile>>, InputError> {
    let mut finder = Finder::new(directories)?;
    let list = |directory: &PathBuf| match finder.list(directory) {
        Err(InputError::EmptyDirectory(_)) => Ok(Vec::new()),
        files => files,
    };
    let lists = directories.iter().map(list).collect::<Result<_, _>>()?;
    finder.finish();
    Ok(lists)
}

struct Finder {
    /// Those of the user's paths that are directories.
    roots: HashSet<PathBuf>,
    /// Their real paths.
    real_roots: Arc<[PathBuf]>,
    /// The directories of the files so far.
    parents: HashMap<PathBuf, Arc<Directory>>,
    skipped: SkippedPaths,
    bar: ProgressBar,
}

impl Finder {
    fn new(paths: &[PathBuf]) -> Result<Finder, InputError> {
        let mut roots = HashSet::new();
        let mut real_roots = Vec::new();
        for path in paths {
            let failed = |cause: io::Error| match cause.kind() {
                ErrorKind::NotFound if path.to_str().is_some_and(is_in_bucket) => {
                    InputError::InBucket(path.clone())
                }
                ErrorKind::NotFound if paths.len() > 1 => {
                    InputError::NotFoundAmongSeveral(path.clone())
                }
                ErrorKind::NotFound => InputError::NotFound(path.clone()),
                _ => InputError::Unreadable { path: path.clone(), cause },
            };
            let _watch = progress::watch(path);
            if path.metadata().map_err(failed)?.is_dir() {
                real_roots.push(path.canonicalize().map_err(failed)?);
                roots.insert(path.clone());
            }
        }
        Ok(Finder {
            roots,
            real_roots: real_roots.into(),
            parents: HashMap::new(),
            skipped: SkippedPaths::default(),
            bar: progress::file_counter("scan"),
        })
    }

    /// Lists one of the user's paths.
    fn list(&mut self, path: &Path) -> Result<Vec<InputFile>, InputError> {
        if !self.roots.contains(path) {
            return Ok(vec![self.input(path.into())?]);
        }
        let entries = match local_images(path, self.real_roots.clone()) {
            Err(RootError::Empty(path)) => return Err(InputError::EmptyDirectory(path)),
            entries => entries?,
        };
        let mut files = Vec::new();
        let mut has_other_files = false;
        for entry in entries {
            let Entry { path: relative, kind } = entry?;
            let path = path.join(relative.as_path());
            self.bar.inc(1);
            match kind {
                EntryKind::File(_) => files.push(self.input(path)?),
                EntryKind::Failed(error) => files.push(self.input(path)?.with_problem(error)),
                EntryKind::Skipped(skip) => {
                    has_other_files |= !matches!(skip, Skip::Hidden | Skip::EmptyDirectory);
                    self.skipped.add(path, &skip);
                }
            }
        }
        if files.is_empty() && !has_other_files {
            return Err(InputError::EmptyDirectory(path.into()));
        }
        Ok(files)
    }

    fn input(&mut self, path: PathBuf) -> Result<InputFile, InputError> {
        let parent = path.parent().filter(|parent| *parent != Path::new(""));
        let parent = parent.unwrap_or(Path::new("."));
        if let Some(directory) = self.parents.get(parent) {
            return Ok(InputFile::new(path, directory.clone()));
        }
        let _watch = progress::watch(parent);
        let failed = |cause| InputError::Unreadable { path: parent.into(), cause };
        let directory = Arc::new(Directory::new(parent).map_err(failed)?);
        self.parents.insert(parent.into(), directory.clone());
        Ok(InputFile::new(path, directory))
    }

    fn finish(self) {
        self.bar.finish_and_clear();
        self.skipped.print();
    }
}
