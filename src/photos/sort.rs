//! `--sort-into`: copies photos into folders named after their labels: `GROUP/LABEL`, or `LABEL`
//! for a label without a group.
//!
//! An index in the output folder maps each original to its copy, so that a later run can move the
//! photos whose label has changed. Copies that the user has edited, moved or deleted are left alone
//! and are not copied again, unless the whole folder was emptied. Only unmodified copies are
//! overwritten. The only files that are deleted are unedited sidecars of `--keywords` whose
//! originals are gone.
//!
//! | module | responsibility |
//! |---|---|
//! | `companions` | groups the raw file, JPEG and sidecars of one photo |
//! | `index` | reads and writes the index |
//! | `folder_names` | turns labels into portable folder names |
//! | `file_ops` | creates and compares copies and links |

mod companions;
mod file_ops;
mod folder_names;
mod index;

use std::collections::HashMap;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dlc_client::images::files::InputError;
use dlc_util::file_lock::FileLock;
use dlc_util::signals::Interruptible;
use dlc_util::{progress, terminal};
use walkdir::WalkDir;

use self::companions::{Photo, is_sidecar, stem, with_extensions_of};
use self::file_ops::{create_folder, has_same_content, has_same_image_data, is_linked, stamp};
use self::folder_names::{LabelFolders, fold_case, folders_of, numbered};
use self::index::{Index, IndexEntry};
use crate::report::ClassifiedImage;
use crate::{PhotoError, keywords};

/// The number of components in a copy's relative path: `LABEL/FILE` or `GROUP/LABEL/FILE`.
const COPY_DEPTHS: RangeInclusive<usize> = 2..=3;
/// How often the index is saved, which bounds the work that a crash can lose.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// How many failures are reported individually. The rest are only counted.
const REPORTED_FAILURES_MAX: usize = 10;

/// How a photo gets into the output folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// As a copy, or a reflink where possible.
    Copy,
    /// As a hard link, or a symbolic link across file systems.
    Link,
}

/// An open and locked output folder.
pub struct OutputFolder {
    /// The folder as the user typed it, for messages.
    display_path: PathBuf,
    folder: PathBuf,
    /// An exclusive lock on the folder.
    lock: FileLock,
    placement: Placement,
    copies: Index,
    /// Maps each lowercase stem in the output folder to the stem of its original, or to `None` if
    /// some file with that stem was not created by us.
    stem_owners: HashMap<String, Option<PathBuf>>,
    folders: LabelFolders,
    /// The number of photos that were skipped because the user has touched their copies.
    left_alone: usize,
    /// The number of photos whose earlier copies were in another label's folder.
    moved: usize,
}

impl OutputFolder {
    /// Creates and locks the output `folder` for the images under `paths`, and loads its index.
    ///
    /// # Errors
    ///
    /// Fails if the folder contains one of `paths`, is locked by another command, or is not
    /// writable.
    pub fn open(
        folder: &Path,
        paths: &[PathBuf],
        placement: Placement,
    ) -> Result<OutputFolder, PhotoError> {
        let io_error = |cause| PhotoError::Folder { path: folder.into(), cause };
        create_folder(folder).map_err(io_error)?;
        let canonical = folder.canonicalize().map_err(io_error)?;
        let is_inside =
            |path: &PathBuf| path.canonicalize().is_ok_and(|it| it.starts_with(&canonical));
        if paths.iter().any(is_inside) {
            return Err(PhotoError::FolderContainsInput(folder.into()));
        }
        let lock = File::open(&canonical).map_err(io_error)?;
        // Other errors are ignored, because some network file systems do not support locks.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(PhotoError::FolderLocked(folder.into()));
        }
        let sorted = OutputFolder {
            display_path: folder.into(),
            copies: index::read(&canonical).map_err(io_error)?,
            folder: canonical,
            lock: FileLock(lock),
            placement,
            stem_owners: HashMap::new(),
            folders: LabelFolders::default(),
            left_alone: 0,
            moved: 0,
        };
        // Once the index exists, directory scans for images skip this folder.
        sorted.save_index()?;
        Ok(sorted)
    }

    /// Fills `stem_owners` from the index and the files on disk.
    fn scan_stems(&mut self) {
        let mut owners = HashMap::new();
        for (original, copy) in &self.copies {
            owners.insert(&copy.path, stem(original));
            self.folders.add(&copy.path);
        }
        let files = WalkDir::new(&self.folder).min_depth(*COPY_DEPTHS.start());
        let files = files.max_depth(*COPY_DEPTHS.end()).into_iter().flatten();
        // The folder `animals/dog` is not a companion of the copy `animals/dog.jpg`.
        for file in files.filter(|it| !it.file_type().is_dir()) {
            let path = file.path().strip_prefix(&self.folder);
            let path = path.expect("the walk stays below the folder").to_path_buf();
            let owner = owners.get(&path);
            let name = self.stem_owners.entry(fold_case(&stem(&path)));
            let name = name.or_insert_with(|| owner.cloned());
            if name.as_ref() != owner {
                *name = None;
            }
        }
    }

    /// Sorts `images` into the folder. Reports the photos that could not be sorted, and returns
    /// their number.
    ///
    /// # Errors
    ///
    /// Fails if the disk is too small, the index cannot be written, an input directory is lost, or
    /// the user interrupts the command.
    pub fn sort(
        mut self,
        images: &[ClassifiedImage],
        interruptible: &Interruptible,
    ) -> Result<usize, PhotoError> {
        let mut photos = companions::group(images);
        // An input may have been reached through a symlink into the output folder.
        photos.retain(|it| !it.files[0].starts_with(&self.folder));
        let parent = self.original_path(Path::new(""));
        for file in photos.iter_mut().flat_map(|it| &mut it.files) {
            if let Ok(path) = file.strip_prefix(&parent) {
                *file = path.into();
            }
        }
        let files = photos.iter().flat_map(|it| &it.files);
        index::track_moves(&mut self.copies, files, &parent);
        self.scan_stems();
        for photo in &photos {
            self.folders.announce(photo.label_group, photo.label());
        }
        if self.placement == Placement::Copy {
            self.check_free_space(&photos)?;
        }
        let result = self.add_all(&photos, interruptible);
        let saved = self.save_index();
        let failed = result?;
        saved?;
        terminal::notice(&self.summary(photos.len() - failed));
        Ok(failed)
    }

    fn summary(&self, count: usize) -> String {
        let mut text = format!("Photos sorted into {}: {count}", self.display_path.display());
        match self.moved {
            0 => {}
            1 => text += " (1 moved from another of its directories)",
            moved => text += &format!(" ({moved} moved from its other directories)"),
        }
        if self.left_alone > 0 {
            let count = self.left_alone;
            let copies = if count == 1 { "its copy was" } else { "their copies were" };
            text += &format!(" ({count} left alone, because {copies} edited, moved or deleted)");
        }
        text
    }

    fn add_all(
        &mut self,
        photos: &[Photo],
        interruptible: &Interruptible,
    ) -> Result<usize, PhotoError> {
        let bar = progress::files(photos.len() as u64, "sort");
        let mut failed = 0;
        let mut saved = Instant::now();
        for photo in photos {
            interruptible.check()?;
            if let Some(problem) = self.add_if_unchanged(photo)? {
                failed += 1;
                if failed <= REPORTED_FAILURES_MAX {
                    let file = self.original_path(&photo.files[0]);
                    progress::notice(&format!("{}: cannot be sorted: {problem}", file.display()));
                }
            }
            if saved.elapsed() > SAVE_INTERVAL {
                self.save_index()?;
                saved = Instant::now();
            }
            bar.inc(1);
        }
        Ok(failed)
    }

    /// Adds a photo if it is still the one that was classified. Returns why it was not added, or
    /// an error if no other photo can be added either.
    fn add_if_unchanged(&mut self, photo: &Photo) -> Result<Option<String>, PhotoError> {
        match photo.classified.iter().try_for_each(|file| file.check_unchanged()) {
            Ok(()) => {}
            Err(lost @ InputError::Lost { .. }) => return Err(lost.into()),
            Err(error) => return Ok(Some(error.to_string())),
        }
        let _watch = progress::watch(&self.original_path(&photo.files[0]));
        match self.add(photo) {
            Err(cause)
                if matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                Err(PhotoError::DiskFull { path: self.display_path.clone(), cause })
            }
            result => Ok(result.err().map(|error| error.to_string())),
        }
    }

    /// Places all files of a photo in its label's folder, unless the user has touched its copies.
    fn add(&mut self, photo: &Photo) -> io::Result<()> {
        let files = &photo.files;
        if files.iter().any(|file| self.was_replaced(file)) {
            self.disown(&stem(&files[0]));
        }
        if !files.iter().all(|file| self.is_unchanged(file)) {
            self.left_alone += 1;
            return Ok(());
        }
        let folder = self.folders.folder_for(photo.label_group, photo.label());
        let owner = stem(&files[0]);
        let known = files.iter().filter_map(|file| self.copies.get(file));
        let mut names = known.map(|copy| stem(&copy.path));
        let is_move = names.clone().any(|name| name.parent() != Some(&folder));
        let name = names.find(|name| name.parent() == Some(&folder));
        let name = name.unwrap_or_else(|| self.unused_stem(&folder, photo));
        let taken = self.stem_owners.entry(fold_case(&name)).or_default();
        if taken.as_ref().is_some_and(|other| *other != owner) {
            // A duplicate of this photo from another source folder is already there.
            return Ok(());
        }
        *taken = Some(owner);
        create_folder(&self.folder.join(&folder))?;
        for file in files {
            self.place(file, with_extensions_of(&name, file))?;
        }
        for sidecar in self.lost_sidecars(photo) {
            self.place_orphan(&sidecar, with_extensions_of(&name, &sidecar))?;
        }
        self.moved += usize::from(is_move);
        Ok(())
    }

    /// Returns the sidecars of `photo` that were copied, but no longer exist.
    fn lost_sidecars(&self, photo: &Photo) -> Vec<PathBuf> {
        let owner = stem(&photo.files[0]);
        let mut prefix = owner.clone().into_os_string();
        prefix.push(".");
        let has_prefix = |file: &&PathBuf| {
            file.as_os_str().as_encoded_bytes().starts_with(prefix.as_encoded_bytes())
        };
        let is_lost = |file: &&PathBuf| {
            let image = file.with_extension("");
            is_sidecar(file)
                && (image == owner || photo.files.contains(&image))
                && self.original_path(file).try_exists().is_ok_and(|exists| !exists)
        };
        let files = self.copies.range(PathBuf::from(&prefix)..).map(|(file, _)| file);
        files.take_while(has_prefix).filter(is_lost).cloned().collect()
    }

    /// Deletes the copy of a lost `sidecar` if it has only our stale keywords. Any other copy may
    /// be all that is left of somebody's edits, and follows its photo to `path`.
    fn place_orphan(&mut self, sidecar: &Path, path: PathBuf) -> io::Result<()> {
        let entry = self.copies.get_mut(sidecar).expect("a lost sidecar is in the index");
        let copy = self.folder.join(&entry.path);
        if copy.try_exists()? && !keywords::is_generated(&copy) {
            return move_copy(&self.folder, entry, &path);
        }
        // The user may have deleted it, or it may be a dangling link of `--link`.
        if copy.symlink_metadata().is_ok() {
            std::fs::remove_file(copy)?;
        }
        remove_empty_folders(&self.folder, &entry.path);
        self.copies.remove(sidecar);
        Ok(())
    }

    /// Whether `file` now holds a different picture than the one that was copied. Cameras reuse
    /// file names after the card is erased, so the copy may be all that is left of the old one.
    fn was_replaced(&self, file: &Path) -> bool {
        let Some(copy) = self.copies.get(file).filter(|_| !is_sidecar(file)) else {
            return false;
        };
        let original = self.original_path(file);
        let path = self.folder.join(&copy.path);
        let is_current = stamp(&original).is_ok_and(|stamp| stamp == copy.original_stamp);
        !is_current && has_same_image_data(&original, &path).is_ok_and(|is_same| !is_same)
    }

    /// Drops a photo and its sidecars from the index, so that their copies count as the user's.
    fn disown(&mut self, owner: &Path) {
        self.copies.retain(|file, _| stem(file) != owner);
        let names = self.stem_owners.values_mut();
        names.filter(|it| it.as_deref() == Some(owner)).for_each(|it| *it = None);
    }

    /// Whether the copy of `file` is as we left it. True if `file` was never copied.
    fn is_unchanged(&self, file: &Path) -> bool {
        let Some(copy) = self.copies.get(file) else {
            return true;
        };
        let path = self.folder.join(&copy.path);
        let has_stamp = stamp(&path).is_ok_and(|stamp| stamp == copy.copy_stamp);
        // An unknown file with the same stem may be a sidecar that someone created for the copy.
        let is_alone =
            self.stem_owners.get(&fold_case(&stem(&copy.path))) == Some(&Some(stem(file)));
        // Fall back to comparing contents, because some file systems round modification times.
        is_alone
            && (has_stamp || has_same_content(&self.original_path(file), &path).unwrap_or(false))
    }

    /// Picks an unused stem in `folder` for a photo. Collisions are common, because many cameras
    /// restart at `IMG_0001`.
    fn unused_stem(&self, folder: &Path, photo: &Photo) -> PathBuf {
        let owner = stem(&photo.files[0]);
        let is_new = !photo.files.iter().any(|it| self.copies.contains_key(it));
        let is_free = |name: &PathBuf| match self.stem_owners.get(&fold_case(name)) {
            None => true,
            Some(Some(other)) if *other == owner => true,
            Some(_) => is_new && self.has_copy(name, photo),
        };
        let hits_folder = |name: &PathBuf| {
            let mut copies = photo.files.iter().map(|file| with_extensions_of(name, file));
            copies.any(|copy| self.folder.join(copy).is_dir())
        };
        let name = folder.join(owner.file_name().unwrap_or_default());
        let mut names = (1..).map(|number| numbered(&name, number));
        names.find(|name| is_free(name) && !hits_folder(name)).expect("the sequence is infinite")
    }

    /// Whether the files with the stem `name` are copies of `photo`. After a crash, they may be
    /// missing from the index.
    fn has_copy(&self, name: &Path, photo: &Photo) -> bool {
        let images = photo.files.iter().filter(|file| !is_sidecar(file));
        let compare = |file: &PathBuf| {
            let copy = self.folder.join(with_extensions_of(name, file));
            has_same_content(&self.original_path(file), &copy).ok()
        };
        let found: Vec<bool> = images.filter_map(compare).collect();
        !found.is_empty() && found.iter().all(|is_same| *is_same)
    }

    /// Moves the existing copy of `file` to `path`, or creates one. Replaces a stale copy.
    fn place(&mut self, file: &Path, path: PathBuf) -> io::Result<()> {
        let original = self.original_path(file);
        let target = self.folder.join(&path);
        let mut old = self.copies.get_mut(file);
        if let Some(old) = &mut old {
            move_copy(&self.folder, old, &path)?;
        }
        let make = match self.placement {
            Placement::Link => file_ops::link,
            Placement::Copy => file_ops::copy,
        };
        let current_stamp = stamp(&original)?;
        let folder = target.parent().expect("a label's folder");
        if !target.exists() {
            make(&original, folder)?.persist_noclobber(&target)?;
        } else if old.is_none() && !has_same_content(&original, &target)? {
            // The target is a sidecar that we did not create.
            return Ok(());
        } else {
            let is_current = old.is_some_and(|old| old.original_stamp == current_stamp)
                || stamp(&target)? == current_stamp;
            if !is_current || is_linked(&original, &target)? != (self.placement == Placement::Link)
            {
                make(&original, folder)?.persist(&target)?;
            }
        }
        let copy = IndexEntry { path, original_stamp: current_stamp, copy_stamp: stamp(&target)? };
        self.copies.insert(file.into(), copy);
        Ok(())
    }

    /// Fails if the copies would not fit on the disk. Reflinks count as free.
    fn check_free_space(&mut self, photos: &[Photo]) -> Result<(), PhotoError> {
        let mut needed = 0;
        let mut reflinks = HashMap::new();
        for photo in photos {
            let folder = self.folders.folder_for(photo.label_group, photo.label());
            for file in &photo.files {
                let original = self.original_path(file);
                let Ok(metadata) = original.metadata() else {
                    continue;
                };
                let known = self.copies.get(file).map(|copy| copy.path.clone());
                let name = || folder.join(file.file_name().unwrap_or_default());
                let copy = self.folder.join(known.clone().unwrap_or_else(name));
                let is_present = match copy.metadata() {
                    Ok(copy) => copy.len() == metadata.len() && copy.ino() != metadata.ino(),
                    // A copy that the user has deleted is not created again.
                    Err(_) => known.is_some(),
                };
                let reflinks = reflinks.entry(metadata.dev());
                let can_reflink = || file_ops::can_reflink(&original, &self.folder);
                if !is_present && !*reflinks.or_insert_with(can_reflink) {
                    needed += metadata.len();
                }
            }
        }
        let space = rustix::fs::statvfs(&self.folder);
        let space = space.map_err(|errno| PhotoError::Folder {
            path: self.display_path.clone(),
            cause: errno.into(),
        })?;
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        // Some network file systems report a size of zero.
        if needed > free && space.f_blocks > 0 {
            return Err(PhotoError::NoSpace { path: self.display_path.clone(), needed, free });
        }
        Ok(())
    }

    /// Resolves an original's path in the index, which may be relative to the folder's parent.
    fn original_path(&self, file: &Path) -> PathBuf {
        self.folder.parent().unwrap_or(&self.folder).join(file)
    }

    fn save_index(&self) -> Result<(), PhotoError> {
        // The copies must be durable before the index that refers to them.
        let _ = rustix::fs::syncfs(&*self.lock);
        let written = index::write(&self.folder, &self.copies);
        written.map_err(|cause| PhotoError::Index { path: self.display_path.clone(), cause })
    }
}

/// Moves `copy` to `path`, which is relative to the output folder `root`, unless it is there.
fn move_copy(root: &Path, copy: &mut IndexEntry, path: &Path) -> io::Result<()> {
    if copy.path != path {
        file_ops::rename_no_replace(&root.join(&copy.path), &root.join(path))?;
        remove_empty_folders(root, &copy.path);
        copy.path = path.into();
    }
    Ok(())
}

fn remove_empty_folders(root: &Path, former_copy: &Path) {
    for folder in folders_of(former_copy) {
        // This only succeeds if the folder is empty.
        let _ = std::fs::remove_dir(root.join(folder));
    }
}

#[cfg(test)]
mod tests;
