//! `--sort-into`: copies or links each image into a directory that is named after its label.
//!
//! It only adds files, and never overwrites, moves or deletes one. An image that is already in its
//! directory is skipped, so the same command can run again.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use dlc_client::ClientError;
use dlc_client::images::files::{InputError, InputFile};
use dlc_util::signals::Interruptible;
use dlc_util::{progress, terminal};
use tempfile::NamedTempFile;

use super::classified::ClassifiedImage;
use crate::CommandError;
use crate::error::ImagesError;

/// How many failures are reported individually. The rest are only counted.
const REPORTED_FAILURES_MAX: usize = 10;
/// The longest file name that common file systems allow, in bytes.
const NAME_BYTES_MAX: usize = 255;
/// The number of hexadecimal digits that tell images with the same name apart.
const DIGEST_DIGITS: usize = 12;

/// How an image gets into its directory.
#[derive(Clone, Copy)]
pub(super) enum Placement {
    /// As a copy with the same permissions and modification time.
    Copy,
    /// As a hard link, or a symbolic link across file systems.
    Link,
}

/// The directory of `--sort-into`. It is created only when there is something to sort.
pub(super) struct SortedDirectory {
    path: PathBuf,
    /// `None` if it does not exist yet.
    canonical: Option<PathBuf>,
    placement: Placement,
}

impl SortedDirectory {
    /// Checks that the images under `inputs` can be sorted into `path`.
    ///
    /// # Errors
    /// The directory contains one of `inputs`, or is not writable.
    pub(super) fn open(
        path: &Path,
        inputs: &[PathBuf],
        placement: Placement,
    ) -> Result<SortedDirectory, ImagesError> {
        let _watch = progress::watch(path);
        let canonical = path.canonicalize().ok();
        let sorted = SortedDirectory { path: path.into(), canonical, placement };
        if inputs.iter().flat_map(|input| input.canonicalize()).any(|input| sorted.has(&input)) {
            return Err(ImagesError::SortedContainsInput(path.into()));
        }
        let existing = path.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok());
        tempfile::tempfile_in(existing.unwrap_or(".".as_ref()))
            .map_err(|cause| sorted.error(cause))?;
        Ok(sorted)
    }

    /// Removes what earlier runs have sorted from `files`. The directory may be below an input.
    pub(super) fn exclude_from(&self, files: &mut Vec<InputFile>) {
        files.retain(|file| !self.has(&file.canonical_path()));
    }

    fn has(&self, canonical_path: &Path) -> bool {
        self.canonical.as_ref().is_some_and(|directory| canonical_path.starts_with(directory))
    }

    /// Sorts those of `images` that have a label. Reports the ones that could not be sorted, and
    /// returns their number.
    ///
    /// # Errors
    /// The disk is full, an input directory is lost, or the user interrupts the command.
    pub(super) fn sort(
        &self,
        images: &[ClassifiedImage],
        interruptible: &Interruptible,
    ) -> Result<usize, CommandError> {
        std::fs::create_dir_all(&self.path).map_err(|cause| self.error(cause))?;
        let bar = progress::files(images.len() as u64, "sort");
        let mut sorted = 0;
        let mut failed = 0;
        for image in bar.wrap_iter(images.iter()) {
            interruptible.check().map_err(ClientError::from)?;
            let Ok((label, _)) = image.prediction else { continue };
            let Some(problem) = self.add_if_unchanged(image.file, label)? else {
                sorted += 1;
                continue;
            };
            failed += 1;
            if failed <= REPORTED_FAILURES_MAX {
                progress::notice(&format!("cannot sort {}: {problem}", image.file.path.display()));
            }
        }
        // The user may delete the originals as soon as the command has ended.
        let synced = File::open(&self.path).and_then(|path| Ok(rustix::fs::syncfs(path)?));
        synced.map_err(|cause| self.error(cause))?;
        bar.finish_and_clear();
        let sorted = terminal::counted(sorted, "image");
        terminal::notice(&format!("sorted {sorted} into {}", self.path.display()));
        Ok(failed)
    }

    /// Adds a file if it is still the one that was classified. Returns why it was not added, or an
    /// error if no other file can be added either.
    fn add_if_unchanged(
        &self,
        file: &InputFile,
        label: &str,
    ) -> Result<Option<String>, CommandError> {
        match file.check_unchanged() {
            Ok(()) => {}
            Err(lost @ InputError::Lost { .. }) => return Err(lost.into()),
            Err(error) => return Ok(Some(error.to_string())),
        }
        let _watch = progress::watch(&file.path);
        match add(&file.path, &self.path.join(directory_name(label)), self.placement) {
            Err(cause)
                if matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                Err(self.error(cause).into())
            }
            result => Ok(result.err().map(|error| error.to_string())),
        }
    }

    fn error(&self, cause: io::Error) -> ImagesError {
        ImagesError::Sort { path: self.path.clone(), cause }
    }
}

/// Turns a label, which an untrusted model may have chosen, into one visible path component.
fn directory_name(label: &str) -> String {
    let is_forbidden =
        |character: char| character.is_control() || r#"/\:*?"<>|"#.contains(character);
    let name = label.replace(is_forbidden, "_");
    match name[..name.floor_char_boundary(NAME_BYTES_MAX)].trim_matches(['.', ' ']) {
        "" => "_".into(),
        name => name.into(),
    }
}

/// Adds `original` to `directory` under its own name, or as `STEM-DIGEST.EXTENSION` if another file
/// has that name. Unlike a counter, a digest needs no search and is the same in every run.
fn add(original: &Path, directory: &Path, placement: Placement) -> io::Result<()> {
    std::fs::create_dir_all(directory).map_err(|cause| {
        let reason = format!("cannot create the directory {}: {cause}", directory.display());
        io::Error::new(cause.kind(), reason)
    })?;
    let mut target = directory.join(original.file_name().unwrap_or_default());
    if is_other_file(&target, original)? {
        let mut name = original.file_stem().unwrap_or_default().to_os_string();
        name.push(format!("-{}", &digest(original)?.to_hex()[..DIGEST_DIGITS]));
        target.set_file_name(name);
        target.add_extension(original.extension().unwrap_or_default());
        if is_other_file(&target, original)? {
            let reason = format!("{} exists with other content", target.display());
            return Err(io::Error::new(ErrorKind::AlreadyExists, reason));
        }
    }
    match placement {
        _ if target.exists() => Ok(()),
        Placement::Copy => {
            copy(original, directory)?.persist_noclobber(target)?;
            Ok(())
        }
        Placement::Link => {
            // A hard link to a symbolic link would link that, not the image.
            let original = original.canonicalize()?;
            std::fs::hard_link(&original, &target).or_else(|_| symlink(&original, &target))
        }
    }
}

/// Returns whether something is at `target` that does not have the content of `original`.
fn is_other_file(target: &Path, original: &Path) -> io::Result<bool> {
    let Ok(found) = target.metadata() else {
        return Ok(target.is_symlink());
    };
    let wanted = original.metadata()?;
    if (found.dev(), found.ino()) == (wanted.dev(), wanted.ino()) {
        return Ok(false);
    }
    Ok(!found.is_file() || found.len() != wanted.len() || digest(target)? != digest(original)?)
}

fn digest(path: &Path) -> io::Result<blake3::Hash> {
    Ok(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize())
}

/// Copies `original` to a hidden file in `directory`. On btrfs and XFS the two share their blocks.
fn copy(original: &Path, directory: &Path) -> io::Result<NamedTempFile> {
    let mut original = File::open(original)?;
    let mut copy = NamedTempFile::new_in(directory)?;
    io::copy(&mut original, copy.as_file_mut())?;
    let metadata = original.metadata()?;
    // Best effort: some file systems have no permissions, or do not let users set times.
    let _ = copy.as_file().set_permissions(metadata.permissions());
    let _ = copy.as_file().set_modified(metadata.modified()?);
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sorted contents of the regular files in `directory`.
    fn contents(directory: &Path) -> Vec<String> {
        let entries = directory.read_dir().unwrap().map(|entry| entry.unwrap().path());
        let mut contents = Vec::from_iter(entries.flat_map(std::fs::read_to_string));
        contents.sort();
        contents
    }

    #[test]
    fn nothing_is_overwritten_and_a_second_run_adds_nothing() {
        for placement in [Placement::Copy, Placement::Link] {
            let root = tempfile::tempdir().unwrap();
            let at = |path: &str| root.path().join(path);
            for (directory, content) in [("a", "one"), ("b", "two"), ("cat", "own")] {
                std::fs::create_dir(at(directory)).unwrap();
                std::fs::write(at(directory).join("1.jpg"), content).unwrap();
            }
            std::fs::write(at("a/2.jpg"), "three").unwrap();
            symlink(at("elsewhere"), at("cat/2.jpg")).unwrap();
            for _ in 0..2 {
                for original in ["a/1.jpg", "b/1.jpg", "a/2.jpg"] {
                    add(&at(original), &at("cat"), placement).unwrap();
                }
                assert_eq!(contents(&at("cat")), ["one", "own", "three", "two"]);
            }
            assert!(at("cat/2.jpg").is_symlink() && !at("elsewhere").exists());
            let links = at("a/1.jpg").metadata().unwrap().nlink();
            assert_eq!(links == 2, matches!(placement, Placement::Link));

            let renamed = at(&format!("cat/1-{}.jpg", &blake3::hash(b"one").to_hex()[..12]));
            std::fs::remove_file(&renamed).unwrap();
            std::fs::write(&renamed, "edited").unwrap();
            assert!(add(&at("a/1.jpg"), &at("cat"), placement).is_err());
            assert_eq!(contents(&at("cat")), ["edited", "own", "three", "two"]);
        }
    }

    #[test]
    fn a_label_cannot_leave_the_directory() {
        for (label, name) in [
            ("Getränk 1", "Getränk 1"),
            ("..", "_"),
            ("", "_"),
            ("../../etc", "_.._etc"),
            ("/etc", "_etc"),
            (".ssh", "ssh"),
            ("a\0\nb", "a__b"),
            (&"ü".repeat(200), &"ü".repeat(127)),
        ] {
            assert_eq!(directory_name(label), name);
        }
    }
}
