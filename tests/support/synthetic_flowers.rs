//! Synthetic flower images, so that the demo and the tests can run without the flowers dataset.
//!
//! The five classes have the same names as in the dataset, and the images are deterministic.
//! Accuracy on them is meaningless: the committed models were not trained on them.

use std::f32::consts::TAU;

use image::codecs::jpeg::JpegEncoder;
use image::{Rgb, RgbImage};

const SIZE: (u32, u32) = (320, 240);
const QUALITY: u8 = 90;

type Colour = [u8; 3];

/// Name, number of petals, depth of the gaps between them, radius of the centre, petal colour and
/// centre colour. Depth and radius are fractions of the flower's radius.
const CLASSES: [(&str, f32, f32, f32, Colour, Colour); 5] = [
    ("daisy", 14.0, 0.25, 0.3, [245, 245, 240], [240, 200, 40]),
    ("dandelion", 40.0, 0.1, 0.6, [250, 215, 30], [240, 190, 20]),
    ("roses", 5.0, 0.08, 0.5, [200, 30, 60], [140, 10, 30]),
    ("sunflowers", 22.0, 0.2, 0.5, [250, 190, 20], [90, 50, 20]),
    ("tulips", 3.0, 0.35, 0.2, [230, 80, 150], [250, 160, 60]),
];

/// Draws flower `index`, and returns its class name and JPEG bytes.
pub fn draw_flower(index: usize) -> (&'static str, Vec<u8>) {
    let (name, petals, depth, centre_radius, petal, centre) = CLASSES[index % CLASSES.len()];
    let mut seed = index as f32;
    let mut random = || {
        seed += 0.7;
        (seed.sin() * 43_758.547).abs().fract()
    };
    let width = SIZE.0 as f32;
    let height = SIZE.1 as f32;
    let radius = height * (0.25 + 0.2 * random());
    let left = width * (0.35 + 0.3 * random());
    let top = height * (0.4 + 0.2 * random());
    let rotation = TAU * random();
    let background = [40.0 + 60.0 * random(), 90.0 + 60.0 * random(), 40.0 + 40.0 * random()];
    let image = RgbImage::from_fn(SIZE.0, SIZE.1, |x, y| {
        let right = x as f32 - left;
        let down = y as f32 - top;
        let wave = (petals * (down.atan2(right) + rotation)).cos();
        let distance = right.hypot(down) / radius / (1.0 + depth * wave);
        let colour = match distance {
            distance if distance < centre_radius => centre.map(f32::from),
            distance if distance < 1.0 => petal.map(f32::from),
            _ => background,
        };
        // Shade the flower: darker outwards and between the petals.
        let light = 1.0 - 0.25 * distance.min(1.0) + 0.1 * wave;
        Rgb(colour.map(|value| (value * light).clamp(0.0, 255.0) as u8))
    });
    let mut bytes = Vec::new();
    JpegEncoder::new_with_quality(&mut bytes, QUALITY)
        .encode_image(&image)
        .expect("encoding a valid image into memory cannot fail");
    (name, bytes)
}
