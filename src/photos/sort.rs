//! `--sort-into`: copies photographs into folders that are named after their labels.
//!
//! A record in the sorted folder says what was put where. With it, a second run moves the photographs that have another label now.
//! What a person has changed, moved or removed there stays so, and gets no second copy. Only an emptied folder is filled again.
//! No file is deleted, and nothing but unchanged copies is replaced.
//!
//! | file | what it does |
//! |---|---|
//! | [`photographs`] | finds the files that are one photograph, and stay together |
//! | [`record`] | knows which copy belongs to which photograph |
//! | [`labels`] | names the folders |
//! | [`copies`] | makes copies and links |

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

/// After a crash, the record lacks at most so much work.
const SAVE_TIME: Duration = Duration::from_secs(60);
/// Further photographs that cannot be sorted are only counted.
const FAILURES_MAX: usize = 10;
const NO_ROOM: &str = "free some space, name a folder on another disk, or use --link, which makes links in place of copies";

pub struct Sorted {
    /// As the user has typed it.
    shown: String,
    folder: PathBuf,
    /// The folder is locked while this exists.
    lock: Locked,
    has_links: bool,
    copies: Copies,
    /// The names in the sorted folder, without endings and in small letters. Each has the name of the original, or `None` if
    /// not all files with this name are ours.
    names: HashMap<String, Option<PathBuf>>,
    folders: Folders,
    /// Counts photographs that stay as a person has left them.
    left_alone: usize,
}

impl Sorted {
    /// Prepares `folder` for the images under `paths`.
    pub fn open(folder: &Path, paths: &[PathBuf], has_links: bool) -> Result<Sorted, ClientError> {
        let refuse = |why: &str| ClientError::local(folder, why);
        let failed = |error: io::Error| refuse(&error.to_string());
        make_folder(folder).map_err(failed)?;
        let real = folder.canonicalize().map_err(failed)?;
        let is_inside = |path: &PathBuf| path.canonicalize().is_ok_and(|it| it.starts_with(&real));
        if paths.iter().any(is_inside) {
            let why = "has the images that are to be sorted: name another folder after --sort-into";
            return Err(refuse(why));
        }
        let lock = File::open(&real).map_err(failed)?;
        // Some network file systems know no locks.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            let why = "another command sorts photographs into this folder: wait until it has ended";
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
        // From now on, `files::find` leaves this folder out.
        sorted.save()?;
        Ok(sorted)
    }

    fn find_names(&mut self) {
        let mut owners = HashMap::new();
        for (original, copy) in &self.copies {
            owners.insert(&copy.path, stem(original));
            self.folders.add(&copy.path);
        }
        let files = WalkDir::new(&self.folder).min_depth(2).max_depth(2);
        for file in files.into_iter().flatten() {
            let path = file.path().strip_prefix(&self.folder);
            let path = path.expect("it is inside").to_path_buf();
            let owner = owners.get(&path);
            let name = self.names.entry(small(&stem(&path)));
            let name = name.or_insert_with(|| owner.cloned());
            if name.as_ref() != owner {
                *name = None;
            }
        }
    }

    /// Sorts `images`. Names those that cannot be sorted, and returns their number.
    pub fn sort(mut self, images: &[Shown], waiting: &Interruptible) -> Result<usize, ClientError> {
        let mut photographs = companions::collect(images);
        // A symbolic link may have led into the sorted folder.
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
        let mut text = format!("{count} photographs are in the folders of {folder}");
        if self.left_alone > 0 {
            let count = self.left_alone;
            text += &format!(
                ", but {count} of them were changed, moved or removed there: these stay so"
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

    /// Puts all files of a photograph where they belong, unless a person has changed something there.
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
            // The same photograph has come from another folder.
            return Ok(());
        }
        *taken = Some(owner);
        make_folder(&self.folder.join(&folder))?;
        let mut files = files.iter();
        files.try_for_each(|file| self.place(file, with_endings(&name, file)))
    }

    /// Whether `file` is no longer the picture that was copied. Cameras use the names on an empty card again, and then the copy may
    /// be the only one.
    fn is_other_picture(&self, file: &Path) -> bool {
        let Some(copy) = self.copies.get(file).filter(|_| !is_sidecar(file)) else {
            return false;
        };
        let (original, path) = (self.original(file), self.folder.join(&copy.path));
        let is_current = stamp(&original).is_ok_and(|stamp| stamp == copy.original);
        !is_current && is_same_picture(&original, &path).is_ok_and(|is_same| !is_same)
    }

    /// Leaves the copies of a photograph, and of its sidecars, to the person.
    fn give_up(&mut self, owner: &Path) {
        self.copies.retain(|file, _| stem(file) != owner);
        let names = self.names.values_mut();
        names.filter(|it| it.as_deref() == Some(owner)).for_each(|it| *it = None);
    }

    /// Whether the copy of `file` is as we have left it. Also if there was none.
    fn is_unchanged(&self, file: &Path) -> bool {
        let Some(copy) = self.copies.get(file) else {
            return true;
        };
        let path = self.folder.join(&copy.path);
        let has_stamp = stamp(&path).is_ok_and(|stamp| stamp == copy.own);
        // Another file with its name may be a sidecar that somebody has made for the copy.
        let is_alone = self.names.get(&small(&stem(&copy.path))) == Some(&Some(stem(file)));
        // Some file systems round dates.
        is_alone && (has_stamp || is_same(&self.original(file), &path).unwrap_or(false))
    }

    /// A name in `folder`, without endings, for a photograph that is not there. Many cameras begin again with `IMG_0001`.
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
        names.find(is_free).expect("numbers do not end")
    }

    /// Whether the files `name` are copies of a photograph. The record may lack them after a crash.
    fn has_copy(&self, name: &Path, photograph: &Photograph) -> bool {
        let images = photograph.files.iter().filter(|file| !is_sidecar(file));
        let compare = |file: &PathBuf| {
            let copy = self.folder.join(with_endings(name, file));
            is_same(&self.original(file), &copy).ok()
        };
        let found: Vec<bool> = images.filter_map(compare).collect();
        !found.is_empty() && found.iter().all(|is_same| *is_same)
    }

    /// Moves the copy of `file` to `path`, or makes one. Replaces a copy that is out of date.
    fn place(&mut self, file: &Path, path: PathBuf) -> io::Result<()> {
        let (original, target) = (self.original(file), self.folder.join(&path));
        let mut old = self.copies.get_mut(file);
        if let Some(old) = old.as_mut().filter(|old| old.path != path) {
            let before = self.folder.join(&old.path);
            copies::rename(&before, &target)?;
            // Fails unless it is empty.
            let _ = std::fs::remove_dir(before.parent().expect("that of a label"));
            old.path = path.clone();
        }
        let make = match self.has_links {
            true => copies::link,
            false => copies::copy,
        };
        let (now, folder) = (stamp(&original)?, target.parent().expect("that of a label"));
        if !target.exists() {
            make(&original, folder)?.persist_noclobber(&target)?;
        } else if old.is_none() && !is_same(&original, &target)? {
            // Somebody else's sidecar.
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

    /// *Errors*: the copies do not fit on the disk.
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
                    // If a person has removed it, it stays away.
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
        // Some network file systems do not say how large they are.
        if needed > free && space.f_blocks > 0 {
            let (needed, free) = (needed.div_ceil(1_000_000), free / 1_000_000);
            let why = format!("the copies need {needed} MB, and {free} MB are free: {NO_ROOM}");
            return Err(self.refuse(why));
        }
        Ok(())
    }

    /// Where the original `file` is.
    fn original(&self, file: &Path) -> PathBuf {
        self.folder.parent().unwrap_or(&self.folder).join(file)
    }

    fn refuse(&self, why: String) -> ClientError {
        ClientError::local(&self.shown, why)
    }

    fn save(&self) -> Result<(), ClientError> {
        // The record must not be on the disk before the copies are.
        let _ = rustix::fs::syncfs(&*self.lock);
        let written = index::write(&self.folder, &self.copies);
        written.map_err(|error| self.refuse(format!("cannot write {RECORD}: {error}")))
    }
}

#[cfg(test)]
mod tests;
