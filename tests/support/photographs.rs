//! Test images from the flowers dataset, if it is available on this machine.

use std::path::{Path, PathBuf};

use image::ImageFormat;

use crate::root;
use crate::synthetic_flowers::draw_flower;

/// Returns the dataset directory, which has one subdirectory per class: the first that exists of
/// `$FLOWERS`, `data/flowers` and `../shared/data/flowers`.
pub fn flowers_dir() -> Option<PathBuf> {
    let named = std::env::var_os("FLOWERS").map(PathBuf::from);
    let usual = ["data/flowers", "../shared/data/flowers"].map(|dir| root().join(dir));
    let mut candidates = named.into_iter().chain(usual);
    candidates.find(|dir| dir.is_dir())
}

/// Writes `count` images of one class into `dir` as `0-CLASS.jpg`, `1-CLASS.jpg` and so on, and
/// returns their paths. The images are synthetic if the dataset is missing.
pub fn write_examples(class: &str, count: usize, dir: &Path) -> Vec<PathBuf> {
    let images: Vec<Vec<u8>> = match flowers_dir() {
        Some(dataset) => {
            let files = std::fs::read_dir(dataset.join(class)).expect("unknown flower class");
            let mut paths: Vec<PathBuf> = files.flatten().map(|file| file.path()).collect();
            paths.sort();
            let read = |path| std::fs::read(path).expect("failed to read the image");
            paths[..count].iter().map(read).collect()
        }
        None => {
            let synthetic = (0..).map(draw_flower).filter(|(name, _)| *name == class);
            synthetic.take(count).map(|(_, bytes)| bytes).collect()
        }
    };
    std::fs::create_dir_all(dir).expect("failed to create the directory");
    let write = |(index, bytes)| {
        let path = dir.join(format!("{index}-{class}.jpg"));
        std::fs::write(&path, bytes).expect("written");
        path
    };
    images.iter().enumerate().map(write).collect()
}

/// Returns the JPEG and PNG files in the subdirectories of `dir`, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let images = entries(dir).flat_map(|class| entries(&class.path()));
    let mut paths: Vec<PathBuf> = images.map(|entry| entry.path()).collect();
    paths.retain(|path| {
        matches!(ImageFormat::from_path(path), Ok(ImageFormat::Jpeg | ImageFormat::Png))
    });
    paths.sort();
    paths
}

/// Returns the class and bytes of each image in the test split of `dir`.
///
/// An image is in the test split if its Flickr id, the number before the first `_` in its file
/// name, is divisible by 5. See `models/resnet50.md`.
pub fn test_split(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let read = |path: PathBuf| {
        let id = path.file_name()?.to_str()?.split('_').next()?;
        let class = path.parent()?.file_name()?.to_string_lossy().into();
        id.ends_with(['0', '5']).then(|| (class, std::fs::read(&path).expect("unreadable image")))
    };
    files(dir).into_iter().filter_map(read).collect()
}

/// Returns about `count` images, spread over all classes. Empty if the dataset is missing.
pub fn sample_images(count: usize) -> Vec<PathBuf> {
    let mut paths = flowers_dir().map_or(Vec::new(), |dir| files(&dir));
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "jpg"));
    let step = paths.len().div_ceil(count).max(1);
    paths.into_iter().step_by(step).collect()
}
