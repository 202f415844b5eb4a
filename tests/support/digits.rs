//! Converts MNIST digits to PNG files.
//!
//! The IDX format is described in "The MNIST database of handwritten digits" (LeCun, Cortes and
//! Burges): a header, followed by one byte per pixel or label. `make data` verifies the digests.

use std::path::{Path, PathBuf};

use image::codecs::png::PngEncoder;
use image::{ExtendedColorType, ImageEncoder as _};

const IMAGE_SIZE: u32 = 28;
const IMAGES_HEADER: usize = 16;
const LABELS_HEADER: usize = 8;

/// A split of the MNIST dataset.
#[derive(Clone, Copy)]
pub enum Split {
    /// The 60,000 training digits.
    Training,
    /// The 10,000 test digits.
    Test,
}

/// Returns the MNIST directory. If it is missing, reports the test as skipped and returns `None`.
pub fn mnist_dir() -> Option<PathBuf> {
    let directory = crate::root().join("data/mnist");
    if !directory.is_dir() {
        crate::skipped("data/mnist is missing; `make data` fetches it");
        return None;
    }
    Some(directory)
}

/// Returns the label and PNG bytes of the first `count` digits, or `None` like [`mnist_dir`].
pub fn read_digits(split: Split, count: usize) -> Option<Vec<(u8, Vec<u8>)>> {
    let directory = mnist_dir()?;
    let stem = match split {
        Split::Training => "train",
        Split::Test => "t10k",
    };
    let read = |name| std::fs::read(directory.join(format!("{stem}-{name}-ubyte"))).expect(name);
    let images = read("images-idx3");
    let labels = read("labels-idx1");
    let files = images[IMAGES_HEADER..].chunks((IMAGE_SIZE * IMAGE_SIZE) as usize).map(|pixels| {
        let mut file = Vec::new();
        let written = PngEncoder::new(&mut file).write_image(
            pixels,
            IMAGE_SIZE,
            IMAGE_SIZE,
            ExtendedColorType::L8,
        );
        written.expect("failed to encode the digit");
        file
    });
    let labels = labels.into_iter().skip(LABELS_HEADER);
    Some(labels.zip(files).take(count).collect())
}

/// Writes the first `count` digits as `digit0.png`, `digit1.png` and so on, plus `labels.csv`.
/// Returns their labels, or `None` like [`mnist_dir`].
pub fn write_digits(dir: &Path, split: Split, count: usize) -> Option<Vec<u8>> {
    let digits = read_digits(split, count)?;
    std::fs::create_dir_all(dir).expect("failed to create the directory");
    let mut csv = String::from("file,label\n");
    for (index, (label, file)) in digits.iter().enumerate() {
        std::fs::write(dir.join(format!("digit{index}.png")), file).expect("written");
        csv += &format!("digit{index}.png,{label}\n");
    }
    std::fs::write(dir.join("labels.csv"), csv).expect("written");
    Some(digits.into_iter().map(|(label, _)| label).collect())
}
