//! Groups the files that make up one photo: the raw file, the JPEG of the same shot, and sidecars.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use dlc_client::images::files::{InputFile, has_image_extension, has_raw_extension};
use dlc_util::progress;

use crate::report::ClassifiedImage;

/// The extensions of metadata sidecars: Apple Photos, DxO, RawTherapee and XMP.
const SIDECAR_EXTENSIONS: [&str; 4] = ["aae", "dop", "pp3", "xmp"];

/// The files of one shot, which are sorted together.
#[derive(Default)]
pub(crate) struct Photo<'a> {
    /// The images, followed by the sidecars.
    pub(crate) files: Vec<PathBuf>,
    /// The images that have a prediction.
    pub(crate) classified: Vec<&'a InputFile>,
    /// The most probable prediction among its images.
    best: Option<&'a (String, f32)>,
    /// The group of that prediction's label.
    pub(crate) label_group: Option<&'a str>,
}

impl Photo<'_> {
    /// Returns the label of the most probable prediction, or `""` if there is none.
    pub(crate) fn label(&self) -> &str {
        self.best.map_or("", |best| &best.0)
    }
}

/// Groups `images` and their sidecars into photos. Photos without any prediction are dropped.
pub(crate) fn group<'a>(images: &[ClassifiedImage<'a>]) -> Vec<Photo<'a>> {
    let images: BTreeMap<PathBuf, &ClassifiedImage> =
        images.iter().map(|image| (image.file.canonical_path(), image)).collect();
    let folders: BTreeSet<&Path> = images.keys().filter_map(|path| path.parent()).collect();
    let list_sidecars = |folder: &Path| {
        let _watch = progress::watch(folder);
        let siblings = folder.read_dir().into_iter().flatten().flatten().map(|it| it.path());
        siblings.filter(|it| is_sidecar(it)).collect::<Vec<_>>()
    };
    let files = images.keys().cloned().chain(folders.into_iter().flat_map(list_sidecars));
    let files: Vec<PathBuf> = files.collect();
    // `cat.jpg` and `cat.png` are separate photos, unless there is also a `cat.nef` or `cat.xmp`.
    let joins = |file: &&PathBuf| {
        has_raw_extension(file) || is_sidecar(file) && file.with_extension("") == stem(file)
    };
    let joined: HashSet<PathBuf> = files.iter().filter(joins).map(|it| stem(it)).collect();
    let mut photos: BTreeMap<PathBuf, Photo> = BTreeMap::new();
    for file in files {
        let key = match stem(&file) {
            stem if joined.contains(&stem) => stem,
            _ if is_sidecar(&file) => file.with_extension(""),
            _ => file.clone(),
        };
        let photo = photos.entry(key).or_default();
        let image = images.get(&file).filter(|image| image.prediction.is_ok());
        photo.classified.extend(image.map(|image| image.file));
        let best = image.and_then(|image| image.prediction.ok());
        let is_better = |best: &&(String, f32)| photo.best.is_none_or(|it| it.1 < best.1);
        if let Some(best) = best.filter(is_better) {
            photo.best = Some(best);
            photo.label_group = image.and_then(|image| image.group);
        }
        photo.files.push(file);
    }
    let photos = photos.into_values();
    photos.filter(|it| it.best.is_some()).collect()
}

/// Whether `path` has the extension of a sidecar.
pub(crate) fn is_sidecar(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    SIDECAR_EXTENSIONS.iter().any(|it| extension.eq_ignore_ascii_case(it))
}

/// Strips image and sidecar extensions: `IMG.jpg`, `IMG.jpg.xmp` and `IMG.xmp` all become `IMG`.
pub(crate) fn stem(path: &Path) -> PathBuf {
    let image = match is_sidecar(path) {
        true => path.with_extension(""),
        false => path.into(),
    };
    match has_image_extension(&image) {
        true => image.with_extension(""),
        false => image,
    }
}

/// Appends to `name` the extensions that [`stem`] strips from `file`.
pub(crate) fn with_extensions_of(name: &Path, file: &Path) -> PathBuf {
    let extensions = &file.as_os_str().as_bytes()[stem(file).as_os_str().len()..];
    let mut path = name.as_os_str().to_os_string();
    path.push(OsStr::from_bytes(extensions));
    path.into()
}
