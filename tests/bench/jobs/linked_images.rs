//! A million inputs that need little disk, and a model for them that costs nothing.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use image::{Rgb, RgbImage};
use test_support::onnx::columns;

/// The number of distinct images. Every directory of a job links to all of them.
pub const IMAGES: usize = 1_000;
/// The width and height of each image, in pixels.
const SIDE: u32 = 16;

/// Writes images with a single bright value, whose position and level make them distinct.
pub fn write_images(dir: &Path) {
    std::fs::create_dir_all(dir).expect("create the directory");
    let values = 3 * SIDE * SIDE;
    for number in 0..IMAGES as u32 {
        let position = number % values;
        let mut color = [0; 3];
        color[(position / (SIDE * SIDE)) as usize] = 255 - (number / values) as u8;
        let mut image = RgbImage::new(SIDE, SIDE);
        image.put_pixel(number % SIDE, position / SIDE % SIDE, Rgb(color));
        image.save(dir.join(format!("{number}.png"))).expect("write the image");
    }
}

/// Writes `columns.onnx`, whose label is the brightest column.
pub fn write_model(dir: &Path) {
    std::fs::write(dir.join("columns.onnx"), columns(3, SIDE.into())).expect("write the model");
    let settings = format!(r#"{{"size": {SIDE}, "do_normalize": false}}"#);
    std::fs::write(dir.join("preprocessor_config.json"), settings).expect("write the settings");
}

/// Returns a directory with `inputs` images, in subdirectories that are links.
pub fn link_images(share: &Path, inputs: usize) -> PathBuf {
    let root = share.join(inputs.to_string());
    if std::fs::create_dir(&root).is_ok() {
        for number in 0..inputs / IMAGES {
            symlink("../images", root.join(number.to_string())).expect("create the link");
        }
    }
    root
}
