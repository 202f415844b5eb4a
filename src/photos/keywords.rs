//! `classify --keywords`: writes labels as XMP keywords, where photo managers look for them.
//!
//! Keywords go into a sidecar (`IMG.jpg.xmp`) or into the photo itself. All other metadata is
//! preserved. Photo managers read a sidecar instead of the embedded metadata, so a new sidecar
//! starts as a copy of that metadata.

use std::ffi::OsString;
use std::fs::{File, FileTimes};
use std::io::{ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};

use dlc_client::ClientError;
use dlc_client::images::files;
use dlc_client::images::files::UNCONVERTED_BYTES_MAX;
use dlc_protocol::types::Digest;
use dlc_util::atomic_file::AtomicFile;
use dlc_util::signals::Interruptible;
use dlc_util::{progress, terminal};

use crate::jpeg_metadata::NOTES;
use crate::xmp::{EMPTY, SEAL};
use crate::{jpeg_metadata, xmp};

/// Larger sidecars are left alone.
const SIDECAR_BYTES_MAX: u64 = 64 << 20;
/// The property that gives the extension of the raw file to which an `IMG.xmp` belongs.
const ENDING: xmp::Name =
    ("http://ns.adobe.com/photoshop/1.0/", "photoshop", "SidecarForExtension");

/// Where `--keywords` writes. The variant names are the option's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Place {
    /// In a sidecar file.
    Beside,
    /// In the photo itself if it is a JPEG file, otherwise in a sidecar.
    Inside,
    /// Remove the keywords that earlier runs added.
    Remove,
}

/// Writes keywords for the photos below the paths on the command line.
pub struct Keywords {
    place: Place,
    /// The canonical paths that the user named. Nothing outside them is touched, even via symlinks.
    named: Vec<PathBuf>,
}

impl Keywords {
    /// Creates a writer that is confined to `paths` and, for a file, to its directory.
    pub fn new(place: Place, paths: &[PathBuf]) -> Keywords {
        let real = |path: &Path| path.canonicalize().ok();
        let folder = |path: &PathBuf| real(std::path::absolute(path).ok()?.parent()?);
        // A file's sidecar is in the same directory.
        let folders = paths.iter().filter(|path| path.is_file()).filter_map(folder);
        let named = paths.iter().filter_map(|path| real(path));
        Keywords { place, named: named.chain(folders).collect() }
    }

    /// Replaces the keywords that earlier runs gave the photo at `path` with `keywords`. Returns
    /// the photo's new digest if the photo itself was modified.
    ///
    /// # Errors
    ///
    /// The message names the file that was left unchanged, and the reason.
    pub fn write(&self, path: &Path, words: &[&str]) -> Result<Option<Digest>, String> {
        let mut name = OsString::from(path);
        name.push(".xmp");
        let sidecar = Path::new(&name);
        let is_inside = self.place != Place::Beside && is_jpeg(path);
        let about = |path: &Path| {
            let path = path.display().to_string();
            move |why: String| format!("{path} {why}: it was left unchanged")
        };
        let changed = match is_inside {
            true => self.write_inside(path, words).map_err(about(path))?,
            false => None,
        };
        // An existing sidecar overrides the embedded metadata, so it needs the keywords too.
        if !is_inside || sidecar.exists() {
            self.write_beside(path, sidecar, words).map_err(about(sidecar))?;
        }
        Ok(changed)
    }

    fn write_beside(&self, path: &Path, sidecar: &Path, words: &[&str]) -> Result<(), String> {
        let old = self.read(sidecar, SIDECAR_BYTES_MAX)?;
        // A full disk can leave an empty file behind; treat it as missing.
        let old = old.filter(|old| !old.is_empty());
        let old = old.map(|old| xmp::decode(&old)).transpose()?;
        let (old, wide) = old.map_or((None, None), |(text, wide)| (Some(text), wide));
        let start = || self.said(path);
        let new = change(old.as_deref(), start, words)?;
        match &new {
            _ if new == old => Ok(()),
            None => std::fs::remove_file(sidecar).map_err(|error| error.to_string()),
            Some(new) => save(sidecar, &xmp::encode(new, wide), path),
        }
    }

    /// Rewrites the XMP segment of a JPEG file, and preserves all other bytes.
    fn write_inside(&self, path: &Path, words: &[&str]) -> Result<Option<Digest>, String> {
        let jpeg = self.read(path, UNCONVERTED_BYTES_MAX)?;
        let jpeg = jpeg.ok_or("no longer exists")?;
        let mut old = jpeg_metadata::xmp_data(&jpeg)?;
        // Readers ignore IPTC and EXIF keywords once the XMP packet has any, so carry them over.
        let hidden = jpeg_metadata::notes(&jpeg, &NOTES[..1]);
        if let Some(text) = &mut old
            && !words.is_empty()
            && !text.contains(xmp::OWN)
        {
            *text = xmp::merge(text, &hidden)?;
        }
        let new = change(old.as_deref(), || xmp::merge(EMPTY, &hidden), words)?;
        if new == old {
            return Ok(None);
        }
        if path.metadata().is_ok_and(|it| it.permissions().readonly()) {
            return Err("is read-only".into());
        }
        let changed = jpeg_metadata::replace(&jpeg, new.as_deref())?;
        if jpeg_metadata::xmp_data(&changed)? != new {
            return Err("cannot store embedded keywords".into());
        }
        save(path, &changed, path)?;
        Ok(Some(Digest::of(&changed)))
    }

    /// Collects the metadata of a photo that has no sidecar yet into one XMP packet: embedded XMP,
    /// IPTC and EXIF, and an Adobe-style `IMG.xmp`.
    fn said(&self, path: &Path) -> Result<String, String> {
        let photograph = self.read(path, UNCONVERTED_BYTES_MAX)?;
        let photograph = photograph.ok_or("belongs to a photo that no longer exists")?;
        let inside = xmp::merge(
            jpeg_metadata::xmp_data(&photograph)?.as_deref().unwrap_or(EMPTY),
            &jpeg_metadata::notes(&photograph, &NOTES),
        )?;
        let Some(older) = self.read(&path.with_extension("xmp"), SIDECAR_BYTES_MAX)? else {
            return xmp::complete(&inside);
        };
        let older = xmp::decode(&older)?.0;
        // `IMG.xmp` may belong to a raw file with the same stem.
        let ending = path.extension().unwrap_or_default();
        let is_other = |it: &String| !ending.eq_ignore_ascii_case(it);
        if xmp::words(&older, ENDING)?.iter().any(is_other) {
            return xmp::complete(&inside);
        }
        xmp::complete(&xmp::merge(&older, &inside)?)
    }

    /// Reads a file, or returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails if it is outside the allowed paths, not a regular file, too large or unreadable.
    fn read(&self, path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>, String> {
        let failed = |error: std::io::Error| format!("cannot be read ({error})");
        let folder = path.parent().filter(|it| *it != Path::new(""));
        let folder = folder.unwrap_or(Path::new(".")).canonicalize();
        let real = match path.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            real => real.map_err(failed)?,
        };
        let is_named = |path: &Path| self.named.iter().any(|it| path.starts_with(it));
        if !is_named(&real) || !is_named(&folder.map_err(failed)?) {
            return Err("is behind a symlink that leads outside the given folders".into());
        }
        let found = real.metadata().map_err(failed)?;
        // Reading a FIFO would block, and reading a device might never end.
        if !found.is_file() || found.len() > bytes_max {
            return Err("is too large or not a regular file".into());
        }
        std::fs::read(&real).map(Some).map_err(failed)
    }
}

/// `classify --keywords=remove`: removes the keywords that earlier runs added. Needs no node.
///
/// # Errors
///
/// Fails if `paths` cannot be scanned, if the user interrupts the command, or if some photos could
/// not be updated. Each of those is reported on the terminal.
pub fn remove(paths: &[PathBuf]) -> Result<usize, ClientError> {
    let mut files = files::find(paths)?;
    files.retain(|file| files::is_photograph(&file.path));
    let (bar, mut failed) = (progress::files(files.len() as u64, "remove keywords"), 0);
    let (keywords, interruptible) = (Keywords::new(Place::Remove, paths), Interruptible::begin());
    for file in &files {
        interruptible.check()?;
        if let Err(why) = keywords.write(&file.path, &[]) {
            failed += 1;
            bar.suspend(|| terminal::notice(&why));
        }
        bar.inc(1);
    }
    let photographs = files.len();
    if failed > 0 {
        let why = format!(
            "{failed} of {photographs} photos may still have keywords: see the errors above"
        );
        return Err(ClientError::Other(why));
    }
    Ok(photographs)
}

/// Returns the XMP packet `old` with its keywords updated, or `None` if no packet is needed.
///
/// A packet that we created is sealed with its own digest. While the seal matches, nobody else has
/// edited it, so it is rebuilt from `initial` like a missing one. Others are edited in place.
fn change(
    old: Option<&str>,
    start: impl FnOnce() -> Result<String, String>,
    words: &[&str],
) -> Result<Option<String>, String> {
    let digest = |text: &str| Digest::of(text.as_bytes()).to_string();
    if let Some(old) = old {
        let unsealed = xmp::seal(old, None)?;
        if xmp::words(old, SEAL)? != [digest(&unsealed)] {
            let text = if words.is_empty() { &unsealed } else { old };
            return xmp::set_keywords(text, words).map(Some);
        }
    }
    if words.is_empty() {
        return Ok(None);
    }
    let start = start()?;
    let new = xmp::set_keywords(&start, words)?;
    let seal = (new != start).then(|| xmp::seal(&new, Some(digest(&new))));
    seal.transpose()
}

/// Writes `target` atomically, and syncs it first if it replaces a file. A new file gets the owner
/// of the photo at `path`. If `target` is that photo, it keeps its modification time.
fn save(target: &Path, bytes: &[u8], path: &Path) -> Result<(), String> {
    let write = || {
        let photograph = path.metadata()?;
        let modified = FileTimes::new().set_modified(photograph.modified()?);
        let is_new = !target.exists();
        let new = AtomicFile::new(target)?.like(photograph);
        let mut file = new.create()?;
        file.write_all(bytes)?;
        if target == path {
            file.set_times(modified)?;
        }
        if !is_new {
            file.sync_all()?;
        }
        anyhow::Ok(new.commit()?)
    };
    write().map_err(|error| format!("cannot be written ({error})"))
}

fn is_jpeg(path: &Path) -> bool {
    let mut start = [0; 3];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    read.is_ok() && jpeg_metadata::is_jpeg(&start)
}

#[cfg(test)]
mod tests;
