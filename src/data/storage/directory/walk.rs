//! The directory traversal that both jobs and uploads use.
//!
//! On a node, links must stay within the [shares](crate::shares). `record_progress` shows that the
//! thread is not stuck in I/O, so that its caller keeps waiting.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_types::source::listing::RelativePath;
use dlc_types::source::patterns::compare_natural;
use rustix::fs::{Dir, FileType, OFlags};
use rustix::io::Errno;

use super::fresh::{self, Status};
use super::open;
use super::root::{Root, as_path};
use crate::error::{FileError, RootError, SourceError};
use crate::glob::{Glob, is_ignored};
use crate::names::{has_image_extension, is_hidden_by_spark, is_ignored_name};
use crate::progress::record_progress;
use crate::store::{Entry, EntryKind, Skip};

/// The longest path that the kernel opens.
const PATH_BYTES_MAX: usize = 4095;
/// Maximum size of [`Walk::allowed_directories`].
const ALLOWED_DIRECTORIES_MAX: usize = 100_000;
/// Maximum number of files whose attributes are requested together.
const PREFETCHED_FILES_MAX: usize = 256;

/// Iterates over the entries below a root: depth first, and each directory in natural order. The
/// position is just the last path, so another node can resume from it. For the same reason, whether
/// a link is followed never depends on the links that came before it.
///
/// - A link to a file is a file under its own name.
/// - A link to a directory is followed, unless its target is an ancestor, or is certainly listed
///   under its real name. Inside a linked directory a further such link is a failure, so the number
///   of entries cannot grow exponentially.
/// - A link that leaves the shares is a failure. So is a broken link without an extension: it may
///   lead to a directory that is not mounted.
/// - Whatever is left out is an entry too, with its [`Skip`], unless the glob does not match it.
///
/// An item is an error if the root fails, vanishes or is replaced, and is then the last one.
pub(crate) struct Walk {
    root: Arc<Root>,
    /// The root's path without symbolic links.
    real: PathBuf,
    glob: Option<Glob>,
    /// The directories from the root down to the current one.
    frames: Vec<Frame>,
    /// A cache of the directories of link targets that this node is known to be allowed to read.
    /// Each path is absolute, or relative to the root.
    allowed_directories: RefCell<HashSet<Vec<u8>>>,
    purpose: Purpose,
}

/// What the entries of a [`Walk`] are used for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The stamps decide which rows are computed, so all of them must be fresh.
    Listing,
    /// See [`Store::preview`](crate::Store::preview).
    Preview,
}

impl Purpose {
    fn trusts_cache(self, child: &Child) -> bool {
        self == Purpose::Preview && has_image_extension(child.name())
    }
}

/// A directory that is being walked.
struct Frame {
    directory: OwnedFd,
    /// The directory's path below the root with a trailing slash. Empty for the root.
    prefix: Vec<u8>,
    /// The children that are not visited yet, in reverse order.
    children: Vec<Child>,
    /// The real path of the link's target, if the walk has reached this directory through a link.
    link_target: Option<PathBuf>,
    /// The attributes of the next files. `None` unless overlapping the requests saves time.
    prefetched: Option<StatusByName>,
}

type StatusByName = HashMap<Box<[u8]>, Result<Status, Errno>>;

impl Frame {
    fn new(
        directory: OwnedFd,
        prefix: Vec<u8>,
        link_target: Option<PathBuf>,
    ) -> Result<Frame, Errno> {
        let children = in_order(list(&directory)?);
        let prefetched = fresh::is_worth_overlapping(&directory, children.len()).then(HashMap::new);
        Ok(Frame { directory, prefix, children, link_target, prefetched })
    }

    /// If the next child is a file whose attributes are still to be requested, requests those of
    /// the next files that match `glob` together.
    fn prefetch(&mut self, purpose: Purpose, glob: Option<&Glob>) {
        let Some(prefetched) = &mut self.prefetched else { return };
        let is_wanted = |child: &&Child| {
            let path = [&self.prefix[..], &child.name].concat();
            // NFS reports a type only for the first names of a large directory.
            matches!(child.file_type, FileType::RegularFile | FileType::Unknown)
                && !purpose.trusts_cache(child)
                && glob.is_none_or(|glob| glob.matches(as_path(&path)))
        };
        let next = self.children.last().filter(is_wanted);
        if next.is_none_or(|child| prefetched.contains_key(&child.name)) {
            return;
        }
        let files = self.children.iter().rev().filter(is_wanted);
        let files = Vec::from_iter(files.take(PREFETCHED_FILES_MAX));
        let names = Vec::from_iter(files.iter().map(|file| file.name()));
        let statuses = fresh::overlapped_statuses(self.directory.as_fd(), &names);
        *prefetched = files.iter().map(|file| file.name.clone()).zip(statuses).collect();
    }

    fn status(&self, purpose: Purpose, child: &Child) -> Result<Status, Errno> {
        if purpose.trusts_cache(child) {
            let status = fresh::cached_status(&self.directory, child.name());
            // A directory may be named like an image, and its names must be fresh.
            if status.is_ok_and(|status| status.file_type == FileType::RegularFile) {
                return status;
            }
        }
        match self.prefetched.as_ref().and_then(|statuses| statuses.get(&child.name)) {
            Some(status) => *status,
            None => fresh::status(&self.directory, child.name()),
        }
    }
}

struct Child {
    name: Box<[u8]>,
    /// The type from the directory entry. Some file systems report every type as unknown.
    file_type: FileType,
}

impl Child {
    fn name(&self) -> &Path {
        as_path(&self.name)
    }

    fn may_be_directory(&self) -> bool {
        match self.file_type {
            FileType::Directory => true,
            FileType::Symlink => self.name().extension().is_none(),
            _ => false,
        }
    }
}

enum Visit {
    Entry(EntryKind),
    Directory(Frame),
}

impl From<Skip> for Visit {
    fn from(skip: Skip) -> Visit {
        Visit::Entry(EntryKind::Skipped(skip))
    }
}

impl Walk {
    /// Starts at the beginning, or after the entry `after`, which need not exist any more. Fails if
    /// the root is unreadable or empty.
    pub(super) fn new(
        root: Arc<Root>,
        after: Option<&RelativePath>,
        glob: Option<Glob>,
        purpose: Purpose,
    ) -> Result<Walk, RootError> {
        let _watch = root.watch(b"");
        root.check_present()?;
        let failed = |cause| RootError::of_directory(&root.path, cause);
        let real = open::real_path(&root.handle).map_err(failed)?;
        let directory = root.open_at(&root.handle, Path::new("."), open::LIST).map_err(failed)?;
        let frames = vec![Frame::new(directory, Vec::new(), None).map_err(failed)?];
        let allowed_directories = RefCell::default();
        let mut walk = Walk { root, real, glob, frames, allowed_directories, purpose };
        if let Some(after) = after {
            walk.skip_through(after)?;
        }
        Ok(walk)
    }

    /// Descends along `cursor`, and drops all entries up to and including it.
    fn skip_through(&mut self, cursor: &RelativePath) -> Result<(), RootError> {
        let mut names = cursor.0.split(|byte| *byte == b'/').peekable();
        while let Some(name) = names.next() {
            let depth = self.frames.len() - 1;
            let children = &mut self.frames[depth].children;
            let later =
                children.partition_point(|child| compare_natural(&child.name, name).is_gt());
            let child = children.drain(later..).next();
            let Some(child) = child.filter(|child| *child.name == *name && names.peek().is_some())
            else {
                break;
            };
            match self.visit(&self.frames[depth], &child) {
                Ok(Visit::Directory(frame)) => self.frames.push(frame),
                Err(SourceError::Root(error)) => return Err(error),
                // The directory can no longer be entered. Visit it again, so that the next entry
                // reports it.
                _ => {
                    self.frames[depth].children.push(child);
                    break;
                }
            }
        }
        Ok(())
    }

    fn next_entry(&mut self) -> Result<Option<Entry>, RootError> {
        while let Some(depth) = self.frames.len().checked_sub(1) {
            self.frames[depth].prefetch(self.purpose, self.glob.as_ref());
            let Some(child) = self.frames[depth].children.pop() else {
                self.frames.pop();
                if depth == 0 {
                    // If the root has vanished, its open directories look empty. That must not pass
                    // for a complete listing.
                    self.root.check_present()?;
                }
                continue;
            };
            record_progress();
            let frame = &self.frames[depth];
            let path = RelativePath([&frame.prefix[..], &child.name].concat().into());
            match self.examine(frame, &child, &path)? {
                Some(Visit::Entry(kind)) => return Ok(Some(Entry { path, kind })),
                Some(Visit::Directory(frame)) => self.frames.push(frame),
                None => {}
            }
        }
        Ok(None)
    }

    /// Visits the child at `path`. Returns `None` if the glob rules it out.
    fn examine(
        &self,
        parent: &Frame,
        child: &Child,
        path: &RelativePath,
    ) -> Result<Option<Visit>, RootError> {
        let glob = self.glob.as_ref();
        let is_match = glob.is_none_or(|glob| glob.matches(path.as_path()));
        let may_have_matches = glob.is_none_or(|glob| glob.may_match_below(path.as_path()));
        if !is_match && (!may_have_matches || child.file_type == FileType::RegularFile) {
            return Ok(None);
        }
        let _watch = self.root.watch(&path.0);
        let kind = match self.visit(parent, child) {
            Ok(Visit::Entry(kind)) => kind,
            Ok(Visit::Directory(frame)) if may_have_matches && self.has_only_strays(&frame) => {
                EntryKind::Skipped(Skip::NoImages)
            }
            Ok(directory) if may_have_matches => return Ok(Some(directory)),
            Ok(_) => EntryKind::Skipped(Skip::MatchedDirectory),
            Err(SourceError::File(error @ (FileError::Missing | FileError::NotRegular)))
                if !child.may_be_directory() =>
            {
                EntryKind::Skipped(Skip::Unusable(error))
            }
            Err(SourceError::File(error)) => EntryKind::Failed(error),
            Err(SourceError::Root(error)) => return Err(error),
        };
        // An entry that does not match the glob is still reported if it may be a directory that was
        // not entered, because matching files could be below it.
        let may_hide_matches = match kind {
            EntryKind::Skipped(Skip::Unusable(FileError::Missing)) if !is_match => {
                return Ok(Some(Skip::BrokenLink.into()));
            }
            EntryKind::Failed(_) | EntryKind::Skipped(Skip::Hidden) => child.may_be_directory(),
            EntryKind::Skipped(Skip::EmptyDirectory | Skip::RedundantLink) => true,
            EntryKind::Skipped(Skip::NoImages) => true,
            _ => false,
        };
        Ok((is_match || may_hide_matches).then_some(Visit::Entry(kind)))
    }

    /// Returns whether the glob rules out everything in `frame`, which has no images for a list
    /// either. The listing would otherwise not show that the directory exists.
    fn has_only_strays(&self, frame: &Frame) -> bool {
        let Some(glob) = self.glob.as_ref().filter(|_| self.purpose != Purpose::Preview) else {
            return false;
        };
        frame.children.iter().all(|child| {
            child.file_type == FileType::RegularFile
                && !has_image_extension(child.name())
                && !glob.matches(&as_path(&frame.prefix).join(child.name()))
        })
    }

    fn is_hidden(&self, child: &Child) -> bool {
        is_ignored(child.name().as_os_str(), self.glob.as_ref())
    }

    fn visit(&self, parent: &Frame, child: &Child) -> Result<Visit, SourceError> {
        if self.is_hidden(child) {
            return Ok(Skip::Hidden.into());
        }
        let name = child.name();
        if child.file_type == FileType::Symlink {
            return self.visit_link(parent, name);
        }
        // For a directory, this also refreshes the names that it is about to list.
        let status = parent.status(self.purpose, child).map_err(|cause| self.root.blame(cause))?;
        match status.file_type {
            FileType::Symlink => self.visit_link(parent, name),
            FileType::Directory => {
                self.enter(parent, name, open::LIST | OFlags::NOFOLLOW, parent.link_target.clone())
            }
            _ => visit_file(status),
        }
    }

    fn visit_link(&self, parent: &Frame, name: &Path) -> Result<Visit, SourceError> {
        if let Some(status) = self.stat_linked_file(parent, name) {
            return visit_file(status);
        }
        fresh::refresh_below(&parent.directory, name);
        let failed = |cause| self.root.blame(cause);
        let handle = open::anywhere(&parent.directory, name, open::HANDLE).map_err(failed)?;
        let target = open::real_path(&handle).map_err(failed)?;
        if !self.root.allows(&target) {
            return Err(FileError::LeavesShares.into());
        }
        let status = fresh::status(&handle, "".as_ref()).map_err(failed)?;
        if status.file_type != FileType::Directory {
            return visit_file(status);
        }
        let mut walked = std::iter::once(&self.real).chain(&parent.link_target);
        // A glob may match the files under the name of the link, and not under their real names.
        let is_listed = |walked: &Path| self.glob.is_none() && is_listed_below(&target, walked);
        if walked.any(|walked| walked.starts_with(&target) || is_listed(walked)) {
            return Ok(Skip::RedundantLink.into());
        }
        if parent.link_target.is_some() {
            return Err(FileError::NestedLink.into());
        }
        self.enter(parent, name, open::LIST, Some(target))
    }

    /// Returns the metadata of a link's target, if that is a regular file in an allowed directory.
    /// `None` means that the caller must resolve the link in full. This fast path resolves each
    /// directory only once, which makes it three times as fast. A read checks the link again.
    fn stat_linked_file(&self, parent: &Frame, name: &Path) -> Option<Status> {
        let target = rustix::fs::readlinkat(&parent.directory, name, Vec::new()).ok()?;
        let target = target.as_bytes();
        let end = target.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        let base = if target.starts_with(b"/") { &[][..] } else { &parent.prefix };
        let key = [base, &target[..end]].concat();
        let mut allowed = self.allowed_directories.borrow_mut();
        if !allowed.contains(&key) {
            let directory = as_path(&target[..end]).join(".");
            fresh::refresh_below(&parent.directory, &directory);
            let handle = open::anywhere(&parent.directory, &directory, open::HANDLE).ok()?;
            let real = open::real_path(&handle).ok()?;
            if !self.root.allows(&real) {
                return None;
            }
            if allowed.len() == ALLOWED_DIRECTORIES_MAX {
                allowed.clear();
            }
            allowed.insert(key);
        }
        let status = fresh::status(&parent.directory, as_path(target)).ok();
        status.filter(|status| status.file_type == FileType::RegularFile)
    }

    fn enter(
        &self,
        parent: &Frame,
        name: &Path,
        flags: OFlags,
        link_target: Option<PathBuf>,
    ) -> Result<Visit, SourceError> {
        let prefix = [&parent.prefix[..], name.as_os_str().as_encoded_bytes(), b"/"].concat();
        if prefix.len() >= PATH_BYTES_MAX {
            return Err(FileError::Unreadable(Errno::NAMETOOLONG).into());
        }
        let failed = |cause| self.root.blame(cause);
        let directory = self.root.open_at(&parent.directory, name, flags).map_err(failed)?;
        let frame = Frame::new(directory, prefix, link_target).map_err(failed)?;
        if frame.children.iter().all(|child| self.is_hidden(child)) {
            return Ok(Skip::EmptyDirectory.into());
        }
        Ok(Visit::Directory(frame))
    }
}

impl Iterator for Walk {
    type Item = Result<Entry, RootError>;

    fn next(&mut self) -> Option<Result<Entry, RootError>> {
        self.next_entry().inspect_err(|_| self.frames.clear()).transpose()
    }
}

fn visit_file(status: Status) -> Result<Visit, SourceError> {
    if status.file_type != FileType::RegularFile {
        return Err(FileError::NotRegular.into());
    }
    Ok(Visit::Entry(EntryKind::File(status.stamp, status.change_time)))
}

/// Returns whether `target` is in the directory tree `walked`, with no component below `walked`
/// that a listing may skip as hidden. Both paths are canonical.
fn is_listed_below(target: &Path, walked: &Path) -> bool {
    let is_hidden = |name| is_ignored_name(name) || is_hidden_by_spark(name);
    target.strip_prefix(walked).is_ok_and(|rest| !rest.iter().any(is_hidden))
}

fn list(directory: &OwnedFd) -> Result<Vec<Child>, Errno> {
    let mut children = Vec::new();
    for entry in Dir::new(rustix::io::fcntl_dupfd_cloexec(directory, 0)?)? {
        let entry = entry?;
        record_progress();
        children.push(Child {
            name: entry.file_name().to_bytes().into(),
            file_type: entry.file_type(),
        });
    }
    Ok(children)
}

/// Drops `.` and `..`, and sorts the other children in reverse natural order, for popping.
fn in_order(mut children: Vec<Child>) -> Vec<Child> {
    children.retain(|child| !matches!(&*child.name, b"." | b".."));
    let mut comparisons = 0_u16;
    children.sort_unstable_by(|a, b| {
        // Record progress, because sorting ten million names would otherwise count as a stall.
        comparisons = comparisons.wrapping_add(1);
        if comparisons == 0 {
            record_progress();
        }
        compare_natural(&b.name, &a.name)
    });
    // A directory that changes while it is read may report a name twice.
    children.dedup_by(|a, b| a.name == b.name);
    children
}
