//! `--sort-into`: copies photos into folders named after their labels.
//!
//! An index in the output folder maps each original to its copy, so that a later run can move the
//! photos whose label has changed. Copies that the user has edited, moved or deleted are left alone
//! and are not copied again, unless the whole folder was emptied. No file is ever deleted, and only
//! unmodified copies are overwritten.
//!
//! | module | responsibility |
//! |---|---|
//! | `companions` | groups the raw file, JPEG and sidecars of one photo |
//! | `index` | reads and writes the index |
//! | `labels` | turns labels into portable folder names |
//! | `copies` | creates and compares copies and links |

mod companions;
mod copies;
mod index;
mod labels;

use std::collections::HashMap;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dlc_client::ClientError;
use dlc_client::images::files::RECORD;
use dlc_util::file_lock::Locked;
use dlc_util::signals::Interruptible;
use dlc_util::{progress, terminal};
use walkdir::WalkDir;

use self::companions::{Photograph, is_sidecar, stem, with_endings};
use self::copies::{is_linked, is_same, is_same_picture, make_folder, stamp};
use self::index::{Copies, Copy};
use self::labels::{Folders, numbered, small};
use crate::report::Shown;

/// How often the index is saved, which bounds the work that a crash can lose.
const SAVE_TIME: Duration = Duration::from_secs(60);
/// How many failures are reported individually. The rest are only counted.
const FAILURES_MAX: usize = 10;
const NO_ROOM: &str = "free some space, choose a folder on another disk, or use --link to create \
                       links instead of copies";

/// An open and locked output folder.
pub struct Sorted {
    /// The folder as the user typed it, for messages.
    shown: String,
    folder: PathBuf,
    /// An exclusive lock on the folder.
    lock: Locked,
    has_links: bool,
    copies: Copies,
    /// Maps each lowercase stem in the output folder to the stem of its original, or to `None` if
    /// some file with that stem was not created by us.
    names: HashMap<String, Option<PathBuf>>,
    folders: Folders,
    /// The number of photos that were skipped because the user has touched their copies.
    left_alone: usize,
}

impl Sorted {
    /// Creates and locks the output `folder` for the images under `paths`, and loads its index.
    /// With `use_links`, photos are linked instead of copied.
    ///
    /// # Errors
    ///
    /// Fails if the folder contains one of `paths`, is locked by another command, or is not
    /// writable.
    pub fn open(folder: &Path, paths: &[PathBuf], has_links: bool) -> Result<Sorted, ClientError> {
        let refuse = |why: &str| ClientError::local(folder, why);
        let failed = |error: io::Error| refuse(&error.to_string());
        make_folder(folder).map_err(failed)?;
        let real = folder.canonicalize().map_err(failed)?;
        let is_inside = |path: &PathBuf| path.canonicalize().is_ok_and(|it| it.starts_with(&real));
        if paths.iter().any(is_inside) {
            let why = "contains the images to be sorted: choose another folder for --sort-into";
            return Err(refuse(why));
        }
        let lock = File::open(&real).map_err(failed)?;
        // Other errors are ignored, because some network file systems do not support locks.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            let why = "another command is sorting photos into this folder: wait for it to finish";
            return Err(refuse(why));
        }
        let sorted = Sorted {
            shown: folder.display().to_string(),
            copies: index::read(&real).map_err(failed)?,
            folder: real,
            lock: Locked(lock),
            has_links,
            names: HashMap::new(),
            folders: Folders::default(),
            left_alone: 0,
        };
        // Once the index exists, directory scans for images skip this folder.
        sorted.save()?;
        Ok(sorted)
    }

    /// Fills `stem_owners` from the index and the files on disk.
    fn find_names(&mut self) {
        let mut owners = HashMap::new();
        for (original, copy) in &self.copies {
            owners.insert(&copy.path, stem(original));
            self.folders.add(&copy.path);
        }
        let files = WalkDir::new(&self.folder).min_depth(2).max_depth(2);
        for file in files.into_iter().flatten() {
            let path = file.path().strip_prefix(&self.folder);
            let path = path.expect("the walk stays below the folder").to_path_buf();
            let owner = owners.get(&path);
            let name = self.names.entry(small(&stem(&path)));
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
    /// Fails if the disk is too small, the index cannot be written, or the user interrupts the
    /// command.
    pub fn sort(mut self, images: &[Shown], waiting: &Interruptible) -> Result<usize, ClientError> {
        let mut photographs = companions::collect(images);
        // An input may have been reached through a symlink into the output folder.
        photographs.retain(|it| !it.files[0].starts_with(&self.folder));
        let around = self.original(Path::new(""));
        for file in photographs.iter_mut().flat_map(|it| &mut it.files) {
            if let Ok(path) = file.strip_prefix(&around) {
                *file = path.into();
            }
        }
        let files = photographs.iter().flat_map(|it| &it.files);
        index::follow(&mut self.copies, files, &around);
        self.find_names();
        if !self.has_links {
            self.check_room(&photographs)?;
        }
        let result = self.add_all(&photographs, waiting);
        let saved = self.save();
        let failed = result?;
        saved?;
        let (count, folder) = (photographs.len() - failed, &self.shown);
        let mut text = format!("Photos sorted into {folder}: {count}");
        if self.left_alone > 0 {
            let count = self.left_alone;
            text += &format!(
                " ({count} left alone, because their copies were edited, moved or deleted)"
            );
        }
        terminal::notice(&text);
        Ok(failed)
    }

    fn add_all(
        &mut self,
        photographs: &[Photograph],
        waiting: &Interruptible,
    ) -> Result<usize, ClientError> {
        let bar = progress::files(photographs.len() as u64, "sort");
        let (mut failed, mut saved) = (0, Instant::now());
        for photograph in photographs {
            waiting.check()?;
            if let Err(error) = self.add(photograph) {
                if let ErrorKind::StorageFull | ErrorKind::QuotaExceeded = error.kind() {
                    return Err(self.refuse(format!("{error}: {NO_ROOM}")));
                }
                failed += 1;
                if failed <= FAILURES_MAX {
                    let file = self.original(&photograph.files[0]);
                    let text = format!("{}: cannot be sorted: {error}", file.display());
                    bar.suspend(|| terminal::notice(&text));
                }
            }
            if saved.elapsed() > SAVE_TIME {
                self.save()?;
                saved = Instant::now();
            }
            bar.inc(1);
        }
        Ok(failed)
    }

    /// Places all files of a photo in its label's folder, unless the user has touched its copies.
    fn add(&mut self, photograph: &Photograph) -> io::Result<()> {
        let files = &photograph.files;
        if files.iter().any(|file| self.is_other_picture(file)) {
            self.give_up(&stem(&files[0]));
        }
        if !files.iter().all(|file| self.is_unchanged(file)) {
            self.left_alone += 1;
            return Ok(());
        }
        let (folder, owner) = (self.folders.of(photograph.label()), stem(&files[0]));
        let known = files.iter().filter_map(|file| self.copies.get(file));
        let mut names = known.map(|copy| stem(&copy.path));
        let name = names.find(|name| name.starts_with(&folder));
        let name = name.unwrap_or_else(|| self.free_name(&folder, photograph));
        let taken = self.names.entry(small(&name)).or_default();
        if taken.as_ref().is_some_and(|other| *other != owner) {
            // A duplicate of this photo from another source folder is already there.
            return Ok(());
        }
        *taken = Some(owner);
        make_folder(&self.folder.join(&folder))?;
        let mut files = files.iter();
        files.try_for_each(|file| self.place(file, with_endings(&name, file)))
    }

    /// Whether `file` now holds a different picture than the one that was copied. Cameras reuse
    /// file names after the card is erased, so the copy may be all that is left of the old one.
    fn is_other_picture(&self, file: &Path) -> bool {
        let Some(copy) = self.copies.get(file).filter(|_| !is_sidecar(file)) else {
            return false;
        };
        let (original, path) = (self.original(file), self.folder.join(&copy.path));
        let is_current = stamp(&original).is_ok_and(|stamp| stamp == copy.original);
        !is_current && is_same_picture(&original, &path).is_ok_and(|is_same| !is_same)
    }

    /// Drops a photo and its sidecars from the index, so that their copies count as the user's.
    fn give_up(&mut self, owner: &Path) {
        self.copies.retain(|file, _| stem(file) != owner);
        let names = self.names.values_mut();
        names.filter(|it| it.as_deref() == Some(owner)).for_each(|it| *it = None);
    }

    /// Whether the copy of `file` is as we left it. True if `file` was never copied.
    fn is_unchanged(&self, file: &Path) -> bool {
        let Some(copy) = self.copies.get(file) else {
            return true;
        };
        let path = self.folder.join(&copy.path);
        let has_stamp = stamp(&path).is_ok_and(|stamp| stamp == copy.own);
        // An unknown file with the same stem may be a sidecar that someone created for the copy.
        let is_alone = self.names.get(&small(&stem(&copy.path))) == Some(&Some(stem(file)));
        // Fall back to comparing contents, because some file systems round modification times.
        is_alone && (has_stamp || is_same(&self.original(file), &path).unwrap_or(false))
    }

    /// Picks an unused stem in `folder` for a photo. Collisions are common, because many cameras
    /// restart at `IMG_0001`.
    fn free_name(&self, folder: &str, photograph: &Photograph) -> PathBuf {
        let owner = stem(&photograph.files[0]);
        let is_new = !photograph.files.iter().any(|it| self.copies.contains_key(it));
        let is_free = |name: &PathBuf| match self.names.get(&small(name)) {
            None => true,
            Some(Some(other)) if *other == owner => true,
            Some(_) => is_new && self.has_copy(name, photograph),
        };
        let name = Path::new(folder).join(owner.file_name().unwrap_or_default());
        let mut names = (1..).map(|number| numbered(&name, number));
        names.find(is_free).expect("the sequence is infinite")
    }

    /// Whether the files with the stem `name` are copies of `photo`. After a crash, they may be
    /// missing from the index.
    fn has_copy(&self, name: &Path, photograph: &Photograph) -> bool {
        let images = photograph.files.iter().filter(|file| !is_sidecar(file));
        let compare = |file: &PathBuf| {
            let copy = self.folder.join(with_endings(name, file));
            is_same(&self.original(file), &copy).ok()
        };
        let found: Vec<bool> = images.filter_map(compare).collect();
        !found.is_empty() && found.iter().all(|is_same| *is_same)
    }

    /// Moves the existing copy of `file` to `path`, or creates one. Replaces a stale copy.
    fn place(&mut self, file: &Path, path: PathBuf) -> io::Result<()> {
        let (original, target) = (self.original(file), self.folder.join(&path));
        let mut old = self.copies.get_mut(file);
        if let Some(old) = old.as_mut().filter(|old| old.path != path) {
            let before = self.folder.join(&old.path);
            copies::rename(&before, &target)?;
            // This only succeeds if the label's folder is now empty.
            let _ = std::fs::remove_dir(before.parent().expect("a copy is in a label's folder"));
            old.path = path.clone();
        }
        let make = match self.has_links {
            true => copies::link,
            false => copies::copy,
        };
        let (now, folder) = (stamp(&original)?, target.parent().expect("a label's folder"));
        if !target.exists() {
            make(&original, folder)?.persist_noclobber(&target)?;
        } else if old.is_none() && !is_same(&original, &target)? {
            // The target is a sidecar that we did not create.
            return Ok(());
        } else {
            let is_current = old.is_some_and(|old| old.original == now) || stamp(&target)? == now;
            if !is_current || is_linked(&original, &target)? != self.has_links {
                make(&original, folder)?.persist(&target)?;
            }
        }
        let copy = Copy { path, original: now, own: stamp(&target)? };
        self.copies.insert(file.into(), copy);
        Ok(())
    }

    /// Fails if the copies would not fit on the disk. Reflinks count as free.
    fn check_room(&mut self, photographs: &[Photograph]) -> Result<(), ClientError> {
        let (mut needed, mut shares) = (0, HashMap::new());
        for photograph in photographs {
            let folder = PathBuf::from(self.folders.of(photograph.label()));
            for file in &photograph.files {
                let original = self.original(file);
                let Ok(metadata) = original.metadata() else {
                    continue;
                };
                let known = self.copies.get(file).map(|copy| copy.path.clone());
                let name = || folder.join(file.file_name().unwrap_or_default());
                let copy = self.folder.join(known.clone().unwrap_or_else(name));
                let is_there = match copy.metadata() {
                    Ok(copy) => copy.len() == metadata.len() && copy.ino() != metadata.ino(),
                    // A copy that the user has deleted is not created again.
                    Err(_) => known.is_some(),
                };
                let shares = shares.entry(metadata.dev());
                let share = || copies::shares_blocks(&original, &self.folder);
                if !is_there && !*shares.or_insert_with(share) {
                    needed += metadata.len();
                }
            }
        }
        let space = rustix::fs::statvfs(&self.folder);
        let space = space.map_err(|error| self.refuse(error.to_string()))?;
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        // Some network file systems report a size of zero.
        if needed > free && space.f_blocks > 0 {
            let (needed, free) = (needed.div_ceil(1_000_000), free / 1_000_000);
            let why = format!("the copies need {needed} MB, but only {free} MB is free: {NO_ROOM}");
            return Err(self.refuse(why));
        }
        Ok(())
    }

    /// Resolves an original's path in the index, which may be relative to the folder's parent.
    fn original(&self, file: &Path) -> PathBuf {
        self.folder.parent().unwrap_or(&self.folder).join(file)
    }

    fn refuse(&self, why: String) -> ClientError {
        ClientError::local(&self.shown, why)
    }

    fn save(&self) -> Result<(), ClientError> {
        // The copies must be durable before the index that refers to them.
        let _ = rustix::fs::syncfs(&*self.lock);
        let written = index::write(&self.folder, &self.copies);
        written.map_err(|error| self.refuse(format!("cannot write {RECORD}: {error}")))
    }
}

#[cfg(test)]
mod tests;
