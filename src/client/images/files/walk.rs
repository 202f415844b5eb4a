//! Finds the files under the user's paths.
//!
//! Each directory is entered once, however many symbolic links lead to it. Links are followed last,
//! so that a file keeps its real path if it has one under the user's paths. Directories are told
//! apart by their canonical paths, because some network file systems repeat inode numbers.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{DirEntry, FileType};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_protocol::listing::is_in_bucket;
use dlc_protocol::patterns::compare_natural;
use dlc_source::names::{is_ignored_name, is_metadata};
use dlc_util::progress;
use dlc_util::terminal::{counted, notice};
use indicatif::ProgressBar;

use super::input::{Directory, InputError, InputFile};
use super::{FileContent, unreadable_message};

/// Maximum number of empty directories, and of broken links, that are named. The rest are counted.
const NAMED_MAX: usize = 20;

/// Lists the files under `paths` recursively, without duplicates, each directory in natural order.
///
/// Skips XMP sidecars. Prints a notice if it skips hidden files or ignored directories, and names
/// empty directories and broken links, which is how a share looks when it is not mounted.
///
/// # Errors
/// One of the paths does not exist or is a directory without files, or a directory below them fails
/// for another reason than its permissions.
pub fn find(paths: &[PathBuf]) -> Result<Vec<InputFile>, InputError> {
    let mut walk = Walk::new();
    let mut entries = Vec::new();
    for path in paths {
        let reached = walk.reached;
        match walk.start(path, &mut entries) {
            Err(InputError::NotFound(path)) if path.to_str().is_some_and(is_in_bucket) => {
                return Err(InputError::InBucket(path));
            }
            Err(InputError::NotFound(path)) if paths.len() > 1 => {
                return Err(InputError::NotFoundAmongSeveral(path));
            }
            result => result?,
        }
        if walk.reached == reached {
            return Err(InputError::EmptyDirectory(path.clone()));
        }
    }
    let mut files = Vec::with_capacity(entries.len());
    walk.follow_links(entries, &mut files)?;
    walk.finish();
    if paths.len() > 1 {
        // A file may be named twice, or together with its directory.
        let mut seen = HashSet::new();
        files.retain(|file| seen.insert(file.canonical_path()));
    }
    Ok(files)
}

/// Like [`find`], but returns one list per directory, which may be empty.
pub(crate) fn find_each(directories: &[PathBuf]) -> Result<Vec<Vec<InputFile>>, InputError> {
    let mut walk = Walk::new();
    let mut listings = Vec::new();
    for directory in directories {
        let mut entries = Vec::new();
        walk.start(directory, &mut entries)?;
        listings.push(entries);
    }
    let mut lists = Vec::new();
    for entries in listings {
        let mut files = Vec::new();
        walk.follow_links(entries, &mut files)?;
        lists.push(files);
    }
    walk.finish();
    Ok(lists)
}

enum Entry {
    File(InputFile),
    /// A symbolic link to a directory.
    Link(InputFile),
}

/// An item of a directory listing.
struct Child {
    name: OsString,
    file_type: FileType,
}

struct Walk {
    /// The canonical paths of the directories that were entered.
    entered: HashSet<PathBuf>,
    /// The directories of the files that the user has named.
    parents: HashMap<PathBuf, Arc<Directory>>,
    /// Counts entries, and directories that were entered before.
    reached: usize,
    ignored: usize,
    empty_directories: Vec<PathBuf>,
    broken_links: Vec<PathBuf>,
    bar: ProgressBar,
}

impl Walk {
    fn new() -> Walk {
        Walk {
            entered: HashSet::new(),
            parents: HashMap::new(),
            reached: 0,
            ignored: 0,
            empty_directories: Vec::new(),
            broken_links: Vec::new(),
            bar: progress::file_counter("scan"),
        }
    }

    /// Lists one of the user's paths, without following links below it.
    fn start(&mut self, path: &Path, entries: &mut Vec<Entry>) -> Result<(), InputError> {
        let failed = |cause: io::Error| match cause.kind() {
            ErrorKind::NotFound => InputError::NotFound(path.into()),
            _ => InputError::Unreadable { path: path.into(), cause },
        };
        let watch = progress::watch(path);
        if path.metadata().map_err(failed)?.is_dir() {
            let canonical = path.canonicalize().map_err(failed)?;
            drop(watch);
            return self.enter(path, canonical, entries);
        }
        let parent = path.parent().filter(|it| *it != Path::new("")).unwrap_or(Path::new("."));
        if !self.parents.contains_key(parent) {
            let directory = parent.canonicalize().and_then(|it| Directory::new(parent.into(), it));
            self.parents.insert(parent.into(), directory.map_err(failed)?.into());
        }
        self.reached += 1;
        entries.push(Entry::File(InputFile::new(path.into(), &self.parents[parent])));
        Ok(())
    }

    fn enter(
        &mut self,
        path: &Path,
        canonical: PathBuf,
        entries: &mut Vec<Entry>,
    ) -> Result<(), InputError> {
        if !self.entered.insert(canonical.clone()) {
            self.reached += 1;
            return Ok(());
        }
        let failed = |cause| InputError::Unreadable { path: path.into(), cause };
        let watch = progress::watch(path);
        let directory = Arc::new(Directory::new(path.into(), canonical).map_err(failed)?);
        let mut children = list(path).map_err(failed)?;
        drop(watch);
        children.retain(|child| !is_metadata(&child.name));
        let count = children.len();
        children.retain(|child| !is_ignored_name(&child.name));
        self.ignored += count - children.len();
        if children.is_empty() {
            self.empty_directories.push(path.into());
        }
        self.bar.inc(children.iter().filter(|child| !child.file_type.is_dir()).count() as u64);
        children.sort_by(|a, b| compare_natural(a.name.as_bytes(), b.name.as_bytes()));
        for child in children {
            let file = InputFile::new(path.join(child.name), &directory);
            self.visit(file, child.file_type, entries)?;
        }
        Ok(())
    }

    fn visit(
        &mut self,
        file: InputFile,
        file_type: FileType,
        entries: &mut Vec<Entry>,
    ) -> Result<(), InputError> {
        let entry = if file_type.is_dir() || file_type.is_symlink() {
            let watch = progress::watch(&file.path);
            match file.path.metadata() {
                _ if file_type.is_dir() => {
                    drop(watch);
                    let canonical = file.canonical_path();
                    return self.enter_subdirectory(file, canonical, entries);
                }
                Ok(target) if target.is_dir() => Entry::Link(file),
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    self.broken_links.push(file.path);
                    return Ok(());
                }
                _ => Entry::File(file),
            }
        } else {
            Entry::File(file)
        };
        self.reached += 1;
        entries.push(entry);
        Ok(())
    }

    /// A directory that the user may not read gets an error row.
    fn enter_subdirectory(
        &mut self,
        directory: InputFile,
        canonical: PathBuf,
        entries: &mut Vec<Entry>,
    ) -> Result<(), InputError> {
        match self.enter(&directory.path, canonical, entries) {
            Err(InputError::Unreadable { cause, .. })
                if cause.kind() == ErrorKind::PermissionDenied =>
            {
                self.reached += 1;
                let problem = FileContent::Invalid(unreadable_message(&cause));
                entries.push(Entry::File(directory.with_problem(problem)));
                Ok(())
            }
            result => result,
        }
    }

    /// Appends `entries` to `files`, with each link replaced by the files behind it.
    fn follow_links(
        &mut self,
        entries: Vec<Entry>,
        files: &mut Vec<InputFile>,
    ) -> Result<(), InputError> {
        for entry in entries {
            match entry {
                Entry::File(file) => files.push(file),
                Entry::Link(link) => self.follow(link, files)?,
            }
        }
        Ok(())
    }

    fn follow(&mut self, link: InputFile, files: &mut Vec<InputFile>) -> Result<(), InputError> {
        let target = link.path.canonicalize();
        let target =
            target.map_err(|cause| InputError::Unreadable { path: link.path.clone(), cause })?;
        if self.entered.contains(&target) {
            let reason = format!("symbolic link to {}, which is included", target.display());
            files.push(link.with_problem(FileContent::NotImage(reason)));
            return Ok(());
        }
        let mut entries = Vec::new();
        self.enter_subdirectory(link, target, &mut entries)?;
        self.follow_links(entries, files)
    }

    /// Tells the user what was left out.
    fn finish(self) {
        self.bar.finish_and_clear();
        name_paths(self.empty_directories, "empty directory");
        name_paths(self.broken_links, "broken symbolic link");
        if self.ignored > 0 {
            notice(&format!(
                "hidden or generated paths are skipped unless you name them: {} here",
                self.ignored
            ));
        }
    }
}

/// Names the paths that are nearest to the root, where mount points usually are.
fn name_paths(mut paths: Vec<PathBuf>, kind: &str) {
    paths.sort_by_cached_key(|path| path.components().count());
    for path in paths.iter().take(NAMED_MAX) {
        notice(&format!(
            "skipped {}: {kind}. If it is a share, check that it is mounted",
            path.display()
        ));
    }
    if let more @ 1.. = paths.len().saturating_sub(NAMED_MAX) {
        notice(&format!("skipped {} for the same reason", counted(more as u64, "more path")));
    }
}

fn list(directory: &Path) -> io::Result<Vec<Child>> {
    let child = |entry: io::Result<DirEntry>| {
        let entry = entry?;
        Ok(Child { name: entry.file_name(), file_type: entry.file_type()? })
    };
    directory.read_dir()?.map(child).collect()
}
