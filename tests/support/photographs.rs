//! Test images from the flowers dataset, if it is available on this machine.

use std::path::{Path, PathBuf};

use dlc_resize::{FilterType, Image, ResizeAlg};
use image::ImageFormat;
use jpeg_encoder::{ColorType, Encoder};

use crate::root;
use crate::synthetic_flowers::draw_flower;

/// Returns the dataset directory, which has one subdirectory per class: the first that exists of
/// `$FLOWERS`, `data/flowers` and `../shared/data/flowers`.
pub fn flowers() -> Option<PathBuf> {
    let named = std::env::var_os("FLOWERS").map(PathBuf::from);
    let usual = ["data/flowers", "../shared/data/flowers"].map(|folder| root().join(folder));
    let mut folders = named.into_iter().chain(usual);
    folders.find(|folder| folder.is_dir())
}

/// Writes `count` images of one class into `dir` as `0-CLASS.jpg`, `1-CLASS.jpg` and so on, and
/// returns their paths. The images are synthetic if the dataset is missing.
pub fn write_examples(kind: &str, count: usize, dir: &Path) -> Vec<PathBuf> {
    let pictures: Vec<Vec<u8>> = match flowers() {
        Some(folder) => {
            let files = std::fs::read_dir(folder.join(kind)).expect("unknown flower class");
            let mut paths: Vec<PathBuf> = files.flatten().map(|file| file.path()).collect();
            paths.sort();
            let read = |path| std::fs::read(path).expect("failed to read the image");
            paths[..count].iter().map(read).collect()
        }
        None => {
            let drawings = (0..).map(draw_flower).filter(|(name, _)| *name == kind);
            drawings.take(count).map(|(_, bytes)| bytes).collect()
        }
    };
    std::fs::create_dir_all(dir).expect("failed to create the directory");
    let write = |(number, bytes)| {
        let path = dir.join(format!("{number}-{kind}.jpg"));
        std::fs::write(&path, bytes).expect("written");
        path
    };
    pictures.iter().enumerate().map(write).collect()
}

/// Returns the JPEG and PNG files in the subdirectories of `dir`, sorted.
fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = |folder: &Path| std::fs::read_dir(folder).into_iter().flatten().flatten();
    let files = entries(folder).flat_map(|class| entries(&class.path()));
    let mut paths: Vec<PathBuf> = files.map(|entry| entry.path()).collect();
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
pub fn test_photographs(folder: &Path) -> Vec<(String, Vec<u8>)> {
    let read = |path: PathBuf| {
        let id = path.file_name()?.to_str()?.split('_').next()?;
        let class = path.parent()?.file_name()?.to_string_lossy().into();
        id.ends_with(['0', '5']).then(|| (class, std::fs::read(&path).expect("unreadable image")))
    };
    files(folder).into_iter().filter_map(read).collect()
}

/// Returns about `count` images, spread over all classes. Empty if the dataset is missing.
pub fn photographs(count: usize) -> Vec<PathBuf> {
    let mut paths = flowers().map_or(Vec::new(), |folder| files(&folder));
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "jpg"));
    let step = paths.len().div_ceil(count).max(1);
    paths.into_iter().step_by(step).collect()
}

/// Upscales the image at `path` to a 12-megapixel JPEG that resembles a camera's output, by adding
/// sensor noise with a standard deviation of 4/255.
pub fn enlarged(path: &Path) -> Vec<u8> {
    let small = image::open(path).expect("failed to open the image").into_rgb8();
    let sides = [small.width(), small.height()].map(f64::from);
    let scale = (12e6 / (sides[0] * sides[1])).sqrt();
    let size = (sides[0] * scale, sides[1] * scale);
    let size = (size.0 as u32, size.1 as u32);
    let image = Image { pixels: &small, channels: 3, size: small.dimensions() };
    let filter = ResizeAlg::Convolution(FilterType::CatmullRom);
    let scaled = dlc_resize::scale(&image, (0.0, 0.0), sides.into(), filter, size);
    let mut large = scaled.expect("the sizes are valid");
    let mut state = 1u32;
    for byte in &mut large {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let grain = (state >> 24) % 15;
        *byte = byte.saturating_add(grain as u8).saturating_sub(7);
    }
    let mut bytes = Vec::new();
    Encoder::new(&mut bytes, 92)
        .encode(&large, size.0 as u16, size.1 as u16, ColorType::Rgb)
        .expect("encoded");
    bytes
}
