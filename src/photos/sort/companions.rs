//! Groups the files that make up one photo: the raw file, the JPEG of the same shot, and sidecars.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use dlc_client::images::files::{is_photograph, is_raw};

use crate::report::Shown;

/// The extensions of metadata sidecars: Apple Photos, DxO, RawTherapee and XMP.
const SIDECARS: [&str; 4] = ["aae", "dop", "pp3", "xmp"];

/// The files of one shot, which are sorted together.
#[derive(Default)]
pub struct Photograph<'a> {
    /// The images, followed by the sidecars.
    pub files: Vec<PathBuf>,
    /// The most probable prediction among its images.
    best: Option<&'a (String, f32)>,
}

impl Photograph<'_> {
    /// Returns the label of the most probable prediction, or `""` if there is none.
    pub fn label(&self) -> &str {
        self.best.map_or("", |best| &best.0)
    }
}

/// Groups `images` and their sidecars into photos. Photos without any prediction are dropped.
pub fn collect<'a>(images: &[Shown<'a>]) -> Vec<Photograph<'a>> {
    let place = |image: &Shown<'a>| Some((real(&image.file.path).ok()?, image.best.ok()));
    let images: BTreeMap<PathBuf, _> = images.iter().filter_map(place).collect();
    let folders: BTreeSet<&Path> = images.keys().filter_map(|path| path.parent()).collect();
    let beside = folders.into_iter().flat_map(std::fs::read_dir).flatten();
    let beside = beside.flatten().map(|entry| entry.path());
    let files = images.keys().cloned().chain(beside.filter(|it| is_sidecar(it)));
    let files: Vec<PathBuf> = files.collect();
    // `cat.jpg` and `cat.png` are separate photos, unless there is also a `cat.nef` or `cat.xmp`.
    let joins =
        |file: &&PathBuf| is_raw(file) || is_sidecar(file) && file.with_extension("") == stem(file);
    let joined: HashSet<PathBuf> = files.iter().filter(joins).map(|it| stem(it)).collect();
    let mut photographs: BTreeMap<PathBuf, Photograph> = BTreeMap::new();
    for file in files {
        let key = match stem(&file) {
            stem if joined.contains(&stem) => stem,
            _ if is_sidecar(&file) => file.with_extension(""),
            _ => file.clone(),
        };
        let photograph = photographs.entry(key).or_default();
        let best = images.get(&file).copied().flatten();
        let is_better = |best: &&(String, f32)| photograph.best.is_none_or(|it| it.1 < best.1);
        photograph.best = best.filter(is_better).or(photograph.best);
        photograph.files.push(file);
    }
    let photographs = photographs.into_values();
    photographs.filter(|it| it.best.is_some()).collect()
}

/// Canonicalizes the parent directory only. If the file itself is a symlink, it keeps its own name.
fn real(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let folder = path.parent().unwrap_or(&path).canonicalize()?;
    Ok(folder.join(path.file_name().unwrap_or_default()))
}

/// Whether `path` has the extension of a sidecar.
pub fn is_sidecar(path: &Path) -> bool {
    let ending = path.extension().unwrap_or_default();
    SIDECARS.iter().any(|it| ending.eq_ignore_ascii_case(it))
}

/// Strips image and sidecar extensions: `IMG.jpg`, `IMG.jpg.xmp` and `IMG.xmp` all become `IMG`.
pub fn stem(path: &Path) -> PathBuf {
    let image = match is_sidecar(path) {
        true => path.with_extension(""),
        false => path.into(),
    };
    match is_photograph(&image) {
        true => image.with_extension(""),
        false => image,
    }
}

/// Appends to `name` the extensions that [`stem`] strips from `file`.
pub fn with_endings(name: &Path, file: &Path) -> PathBuf {
    let endings = &file.as_os_str().as_bytes()[stem(file).as_os_str().len()..];
    let mut path = name.as_os_str().to_os_string();
    path.push(OsStr::from_bytes(endings));
    path.into()
}
