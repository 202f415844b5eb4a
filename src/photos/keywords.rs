//! `classify --keywords`: writes labels as XMP keywords, where photo managers look for them.
//!
//! Keywords go into a sidecar (`IMG.jpg.xmp`) or into the photo itself. All other metadata is
//! preserved. Photo managers read a sidecar instead of the embedded metadata, so a new sidecar
//! starts as a copy of that metadata.

use std::ffi::OsString;
use std::fs::{File, FileTimes};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};

use dlc_client::images::files;
use dlc_model::convert::UNCONVERTED_BYTES_MAX;
use dlc_protocol::types::Digest;
use dlc_util::atomic_file::{AtomicFile, WriteError};
use dlc_util::signals::Interruptible;
use dlc_util::{progress, terminal};

use crate::jpeg_metadata::{LEGACY_FIELDS, MetadataError};
use crate::xmp::{EMPTY_PACKET, Encoding, SEAL, XmpError};
use crate::{PhotoError, jpeg_metadata, xmp};

/// Larger sidecars are left alone.
const SIDECAR_BYTES_MAX: u64 = 64 << 20;
/// The property that gives the extension of the raw file to which an `IMG.xmp` belongs.
const SIDECAR_FOR_EXTENSION: xmp::PropertyName = xmp::PropertyName::new(
    "http://ns.adobe.com/photoshop/1.0/",
    "photoshop",
    "SidecarForExtension",
);

/// Where `--keywords` writes. The variant names are the option's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum KeywordTarget {
    /// In a sidecar file.
    Beside,
    /// In the photo itself if it is a JPEG file, otherwise in a sidecar.
    Inside,
    /// Remove the keywords that earlier runs added.
    Remove,
}

/// A photo or sidecar whose keywords could not be updated.
#[derive(Debug, thiserror::Error)]
#[error("{path} was left unchanged: {cause}")]
pub struct KeywordError {
    /// The photo or sidecar.
    pub(crate) path: PathBuf,
    /// What went wrong.
    pub(crate) cause: UpdateError,
}

/// Why the keywords in a photo or sidecar could not be updated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpdateError {
    /// The XMP packet cannot be edited safely.
    #[error(transparent)]
    Xmp(#[from] XmpError),
    /// The photo's embedded metadata cannot be read or replaced.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The photo or a sidecar cannot be read.
    #[error("cannot read {path}: {cause}")]
    Read {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The photo was deleted in the meantime.
    #[error("the photo no longer exists")]
    PhotoMissing,
    /// A symbolic link leads out of the user's paths.
    #[error("{0} is behind a symlink that leads outside the given folders")]
    OutsidePaths(PathBuf),
    /// The file exceeds its size limit, or is a pipe or a device.
    #[error("{0} is too large or not a regular file")]
    TooLargeOrSpecial(PathBuf),
    /// The photo is write-protected.
    #[error("the photo is read-only")]
    ReadOnly,
    /// The edited photo does not yield the new packet when it is parsed again.
    #[error("the photo cannot store embedded keywords")]
    NotVerified,
    /// The new file cannot be created or renamed.
    #[error("it cannot be written ({0})")]
    Replace(#[from] WriteError),
    /// The new content cannot be written, or an empty sidecar cannot be removed.
    #[error("it cannot be written ({0})")]
    Write(#[from] io::Error),
}

/// Writes keywords for the photos below the paths on the command line.
pub struct KeywordWriter {
    target: KeywordTarget,
    /// The canonical paths that the user named. Nothing outside them is touched, even via
    /// symlinks.
    allowed_paths: Vec<PathBuf>,
}

/// The digests of a photo whose embedded keywords were changed. Its pixels are the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rewrite {
    /// Of the file that was read.
    pub before: Digest,
    /// Of the file that replaced it.
    pub after: Digest,
}

impl KeywordWriter {
    /// Creates a writer that is confined to `paths` and, for a file, to its directory.
    pub fn new(target: KeywordTarget, paths: &[PathBuf]) -> KeywordWriter {
        let canonicalize = |path: &Path| path.canonicalize().ok();
        let folder = |path: &PathBuf| canonicalize(std::path::absolute(path).ok()?.parent()?);
        // A file's sidecar is in the same directory.
        let folders = paths.iter().filter(|path| path.is_file()).filter_map(folder);
        let allowed_paths = paths.iter().filter_map(|path| canonicalize(path));
        KeywordWriter { target, allowed_paths: allowed_paths.chain(folders).collect() }
    }

    /// Replaces the keywords that earlier runs gave the photo at `path` with `keywords`. Returns
    /// the photo's digests if the photo itself was modified.
    ///
    /// # Errors
    ///
    /// The error names the file that was left unchanged, and the reason.
    pub fn write(&self, path: &Path, keywords: &[&str]) -> Result<Option<Rewrite>, KeywordError> {
        let _watch = progress::watch(path);
        let mut name = OsString::from(path);
        name.push(".xmp");
        let sidecar = Path::new(&name);
        let is_inside = self.target != KeywordTarget::Beside && is_jpeg(path);
        let error_for = |path: &Path| {
            let path = path.to_path_buf();
            move |cause| KeywordError { path, cause }
        };
        let changed = match is_inside {
            true => self.write_embedded(path, keywords).map_err(error_for(path))?,
            false => None,
        };
        // An existing sidecar overrides the embedded metadata, so it needs the keywords too.
        if !is_inside || sidecar.exists() {
            self.write_sidecar(path, sidecar, keywords).map_err(|cause| {
                // A sidecar that does not exist yet can only fail to be written. Any other error
                // comes from the metadata that it would inherit from the photo.
                let is_write = matches!(cause, UpdateError::Replace(_) | UpdateError::Write(_));
                error_for(if is_write || sidecar.exists() { sidecar } else { path })(cause)
            })?;
        }
        Ok(changed)
    }

    fn write_sidecar(
        &self,
        path: &Path,
        sidecar: &Path,
        keywords: &[&str],
    ) -> Result<(), UpdateError> {
        let old = self.read(sidecar, SIDECAR_BYTES_MAX)?;
        // A full disk can leave an empty file behind; treat it as missing.
        let old = old.filter(|old| !old.is_empty());
        let old = old.map(|old| xmp::decode(&old)).transpose()?;
        let (old, encoding) = old.unzip();
        let encoding = encoding.unwrap_or(Encoding::Utf8);
        let initial = || self.existing_metadata(path);
        let new = update_packet(old.as_deref(), initial, keywords)?;
        match &new {
            _ if new == old => Ok(()),
            None => Ok(std::fs::remove_file(sidecar)?),
            Some(new) => save(sidecar, &xmp::encode(new, encoding), path),
        }
    }

    /// Rewrites the XMP segment of a JPEG file, and preserves all other bytes.
    fn write_embedded(
        &self,
        path: &Path,
        keywords: &[&str],
    ) -> Result<Option<Rewrite>, UpdateError> {
        let jpeg = self.read(path, UNCONVERTED_BYTES_MAX)?;
        let jpeg = jpeg.ok_or(UpdateError::PhotoMissing)?;
        let mut old = match jpeg_metadata::read_xmp(&jpeg) {
            // We never write into such a photo, so only its sidecar can have keywords to remove.
            Err(MetadataError::UnsignedXmp) if keywords.is_empty() => return Ok(None),
            old => old?,
        };
        // Readers ignore IPTC and EXIF keywords once the XMP packet has any, so carry them over.
        let legacy_keywords = jpeg_metadata::legacy_fields_to_xmp(&jpeg, &LEGACY_FIELDS[..1]);
        if let Some(text) = &mut old
            && !keywords.is_empty()
            && !text.contains(xmp::DLC_NAMESPACE)
        {
            *text = xmp::merge(text, &legacy_keywords)?;
        }
        let new = update_packet(
            old.as_deref(),
            || Ok(xmp::merge(EMPTY_PACKET, &legacy_keywords)?),
            keywords,
        )?;
        if new == old {
            return Ok(None);
        }
        if path.metadata().is_ok_and(|it| it.permissions().readonly()) {
            return Err(UpdateError::ReadOnly);
        }
        let changed = jpeg_metadata::replace_xmp(&jpeg, new.as_deref())?;
        if jpeg_metadata::read_xmp(&changed)? != new {
            return Err(UpdateError::NotVerified);
        }
        save(path, &changed, path)?;
        Ok(Some(Rewrite { before: Digest::of(&jpeg), after: Digest::of(&changed) }))
    }

    /// Collects the metadata of a photo that has no sidecar yet into one XMP packet: embedded XMP,
    /// IPTC and EXIF, and an Adobe-style `IMG.xmp`.
    fn existing_metadata(&self, path: &Path) -> Result<String, UpdateError> {
        let photo = self.read(path, UNCONVERTED_BYTES_MAX)?;
        let photo = photo.ok_or(UpdateError::PhotoMissing)?;
        let embedded = xmp::merge(
            jpeg_metadata::read_xmp_leniently(&photo)?.as_deref().unwrap_or(EMPTY_PACKET),
            &jpeg_metadata::legacy_fields_to_xmp(&photo, &LEGACY_FIELDS),
        )?;
        let Some(adobe_sidecar) = self.read(&path.with_extension("xmp"), SIDECAR_BYTES_MAX)? else {
            return Ok(xmp::sync_keyword_lists(&embedded)?);
        };
        let adobe_sidecar = xmp::decode(&adobe_sidecar)?.0;
        // `IMG.xmp` may belong to a raw file with the same stem.
        let extension = path.extension().unwrap_or_default();
        let is_other = |it: &String| !extension.eq_ignore_ascii_case(it);
        if xmp::values(&adobe_sidecar, SIDECAR_FOR_EXTENSION)?.iter().any(is_other) {
            return Ok(xmp::sync_keyword_lists(&embedded)?);
        }
        Ok(xmp::sync_keyword_lists(&xmp::merge(&adobe_sidecar, &embedded)?)?)
    }

    /// Reads a file, or returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails if it is outside the allowed paths, not a regular file, too large or unreadable.
    fn read(&self, path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>, UpdateError> {
        let read_error = |cause| UpdateError::Read { path: path.into(), cause };
        let folder = path.parent().filter(|it| *it != Path::new(""));
        let folder = folder.unwrap_or(Path::new(".")).canonicalize();
        let canonical = match path.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            canonical => canonical.map_err(read_error)?,
        };
        let is_allowed = |path: &Path| self.allowed_paths.iter().any(|it| path.starts_with(it));
        if !is_allowed(&canonical) || !is_allowed(&folder.map_err(read_error)?) {
            return Err(UpdateError::OutsidePaths(path.into()));
        }
        let metadata = canonical.metadata().map_err(read_error)?;
        // Reading a FIFO would block, and reading a device might never end.
        if !metadata.is_file() || metadata.len() > bytes_max {
            return Err(UpdateError::TooLargeOrSpecial(path.into()));
        }
        std::fs::read(&canonical).map(Some).map_err(read_error)
    }
}

/// `classify --keywords=remove`: removes the keywords that earlier runs added. Needs no node.
///
/// # Errors
///
/// Fails if `paths` cannot be scanned, if the user interrupts the command, or if some photos could
/// not be updated. Each of those is reported on the terminal.
pub fn remove(paths: &[PathBuf]) -> Result<usize, PhotoError> {
    let mut files = files::find(paths)?;
    files.retain(|file| files::has_image_extension(&file.path));
    let bar = progress::files(files.len() as u64, "remove keywords");
    let mut failed = 0;
    let writer = KeywordWriter::new(KeywordTarget::Remove, paths);
    let interruptible = Interruptible::begin();
    for file in &files {
        interruptible.check()?;
        if let Err(error) = writer.write(&file.path, &[]) {
            failed += 1;
            bar.suspend(|| terminal::notice(&error.to_string()));
        }
        bar.inc(1);
    }
    let photos = files.len();
    if failed > 0 {
        return Err(PhotoError::KeywordsRemain { failed, photos });
    }
    Ok(photos)
}

/// Whether `--keywords` created the file `sidecar`, and nobody has edited it since.
pub(crate) fn is_generated(sidecar: &Path) -> bool {
    let is_small = sidecar.metadata().is_ok_and(|it| it.is_file() && it.len() <= SIDECAR_BYTES_MAX);
    let read = || xmp::decode(&std::fs::read(sidecar).ok()?).ok();
    is_small && read().is_some_and(|(packet, _)| is_sealed(&packet).unwrap_or(false))
}

fn is_sealed(packet: &str) -> Result<bool, XmpError> {
    Ok(xmp::values(packet, SEAL)? == [digest(&xmp::seal(packet, None)?)])
}

fn digest(packet: &str) -> String {
    Digest::of(packet.as_bytes()).to_string()
}

/// Returns the XMP packet `old` with its keywords updated, or `None` if no packet is needed.
///
/// A packet that we created is sealed with its own digest. While the seal matches, nobody else has
/// edited it, so it is rebuilt from `initial` like a missing one. Others are edited in place.
fn update_packet(
    old: Option<&str>,
    initial: impl FnOnce() -> Result<String, UpdateError>,
    keywords: &[&str],
) -> Result<Option<String>, UpdateError> {
    if let Some(old) = old
        && !is_sealed(old)?
    {
        let text = if keywords.is_empty() { &xmp::seal(old, None)? } else { old };
        return Ok(Some(xmp::set_keywords(text, keywords)?));
    }
    if keywords.is_empty() {
        return Ok(None);
    }
    let initial = initial()?;
    let new = xmp::set_keywords(&initial, keywords)?;
    let seal = (new != initial).then(|| xmp::seal(&new, Some(digest(&new))));
    Ok(seal.transpose()?)
}

/// Writes `target` atomically, and syncs it first if it replaces a file. A new file gets the owner
/// of the photo at `path`. If `target` is that photo, it keeps its modification time.
fn save(target: &Path, bytes: &[u8], path: &Path) -> Result<(), UpdateError> {
    let photo = path.metadata()?;
    let modified = FileTimes::new().set_modified(photo.modified()?);
    let is_new = !target.exists();
    let new = AtomicFile::new(target)?.inherit_from(photo);
    let mut file = new.create()?;
    file.write_all(bytes)?;
    if target == path {
        file.set_times(modified)?;
    }
    if !is_new {
        file.sync_all()?;
    }
    Ok(new.commit()?)
}

fn is_jpeg(path: &Path) -> bool {
    let mut magic = [0; 3];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    read.is_ok() && jpeg_metadata::is_jpeg(&magic)
}

#[cfg(test)]
mod tests;
