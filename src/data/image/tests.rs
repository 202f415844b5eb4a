//! The images and the helpers that the tests of decoding and of preprocessing share.

mod decoding;
mod preprocessing;

use std::io::Cursor;

use image::codecs::jpeg::JpegEncoder;
use image::metadata::Orientation;
use image::{DynamicImage, GrayImage, ImageFormat, Luma, Rgb, RgbImage, Rgba, RgbaImage};
use test_support::forge;

use crate::decode::decode_for;
use crate::limits::PIXELS_MAX;
use crate::raw::extract_preview;
use crate::*;

fn decode(file: &[u8]) -> Result<DynamicImage, ImageError> {
    let DecodedImage { mut image, orientation, .. } = crate::decode(file)?;
    image.apply_orientation(orientation);
    Ok(image)
}

fn cropped(channels: u32, height: u32, width: u32, resize: u32) -> InputSpec {
    let resize = Some(Resize::Shorter(resize));
    InputSpec { channels, height, width, resize, ..InputSpec::default() }
}

fn fitted(fit: Fit, height: u32, width: u32) -> InputSpec {
    InputSpec { channels: 3, height, width, fit, ..InputSpec::default() }
}

fn normalization(input: &InputSpec) -> Normalization {
    let channels = input.channels as usize;
    Normalization::new(input, &vec![0.5; channels], &vec![0.25; channels])
}

fn preprocess(file: &[u8], input: &InputSpec) -> Result<(InputTensor, Geometry), ImageError> {
    let View { image, geometry, .. } = prepare(file, input)?;
    Ok((normalization(input).tensor(&image), geometry))
}

fn preprocess_image(file: &[u8], input: &InputSpec) -> Result<Vec<f32>, ImageError> {
    preprocess(file, input).map(|(tensor, _)| tensor.values)
}

fn encode(image: &DynamicImage, format: ImageFormat) -> Vec<u8> {
    let mut bytes = Cursor::new(Vec::new());
    image.write_to(&mut bytes, format).expect("encoded");
    bytes.into_inner()
}

fn png(image: impl Into<DynamicImage>) -> Vec<u8> {
    encode(&image.into(), ImageFormat::Png)
}

fn gradient(width: u32, height: u32) -> RgbImage {
    RgbImage::from_fn(width, height, |x, y| {
        Rgb([(x * 255 / width) as u8, (y * 255 / height) as u8, 90])
    })
}

/// Returns the tensor element to which `normalization` maps an 8-bit level.
fn value(byte: u8) -> f32 {
    f32::from(byte) * (1.0 / (255.0 * 0.25)) - 0.5 / 0.25
}

/// Normalizes interleaved 8-bit pixels into one plane per element of `mean`.
fn normalize(pixels: &[u8], mean: &[f32], std: &[f32]) -> Vec<f32> {
    let channels = mean.len() as u32;
    let samples = Samples::Pixels(channels as u8);
    let layout = Layout::new(1, pixels.len() as u32 / channels, samples);
    Normalization::new(&InputSpec::default(), mean, std)
        .batch(&[InputImage { layout, bytes: pixels.into() }])
}

/// Asserts that a solid-color image yields `values`, one per input channel.
#[track_caller]
fn assert_flat(file: &[u8], values: &[u8]) {
    let tensor = preprocess_image(file, &cropped(values.len() as u32, 4, 4, 4));
    let planes = values.iter().flat_map(|byte| [value(*byte); 16]);
    assert_eq!(tensor, Ok(planes.collect()));
}

/// An asymmetric image with fine and coarse detail.
fn textured(width: u32, height: u32) -> RgbImage {
    let mut rng = dlc_types::Rng::new(11);
    RgbImage::from_fn(width, height, |x, y| {
        let grain = rng.below(60) as u32;
        let value = |base: u32| ((base + grain) % 256) as u8;
        Rgb([value(x * 2), value(y * 3), value(x + y)])
    })
}

fn jpeg(image: &DynamicImage) -> Vec<u8> {
    let mut bytes = Vec::new();
    let encoder = JpegEncoder::new_with_quality(&mut bytes, 95);
    image.write_with_encoder(encoder).expect("encoded");
    bytes
}

fn png_with_orientation(image: &DynamicImage, orientation: u8) -> Vec<u8> {
    let mut bytes = png(image.clone());
    // The signature and the `IHDR` chunk take the first 33 bytes.
    bytes.splice(33..33, forge::chunk(b"eXIf", &forge::exif(orientation)));
    bytes
}

fn jpeg_with_orientation(image: &DynamicImage, orientation: u8) -> Vec<u8> {
    let mut bytes = jpeg(image);
    let body = [b"Exif\0\0", &forge::exif(orientation)[..]].concat();
    bytes.splice(2..2, forge::segment(0xe1, &body));
    bytes
}

/// Returns the maximum difference between two input tensors, in 8-bit levels.
fn max_difference(left: &[f32], right: &[f32]) -> f32 {
    assert_eq!(left.len(), right.len());
    let differences = left.iter().zip(right).map(|(left, right)| (left - right).abs());
    differences.fold(0.0, f32::max) * 0.25 * 255.0
}
