//! An image at the size of a model's input, and its conversion to floats.
//!
//! Pixels stay 8-bit from the decoder to the runner, which converts each batch just before it runs.
//! They take a third of the memory, and the floats are still in the processor's cache.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::input_spec::InputSpec;

/// An upright image that is resized, and cropped or padded.
#[derive(Clone, Debug, PartialEq)]
pub struct InputImage<'a> {
    /// How to read `bytes`.
    pub layout: Layout,
    /// In row-major order.
    pub bytes: Cow<'a, [u8]>,
}

/// The size and the encoding of an [`InputImage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The number of rows.
    pub height: u32,
    /// The number of columns.
    pub width: u32,
    /// What its bytes are.
    pub samples: Samples,
}

/// The encoding of an [`InputImage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Samples {
    /// `[height, width, channels]` bytes, with this many channels: 1 for gray, 3 for RGB, or 4 for
    /// RGB and a byte that is ignored.
    Pixels(u8),
    /// The values of an [`InputTensor`], in this machine's byte order. Checks of a model need them.
    Floats,
}

impl InputImage<'_> {
    /// Returns the size in bytes of the largest one that a decoder returns for `input`.
    pub fn decoded_bytes_max(input: &InputSpec) -> usize {
        4 * input.height as usize * input.width as usize
    }
}

/// A preprocessed image, as a model takes it.
#[derive(Clone, Debug, PartialEq)]
pub struct InputTensor {
    /// The number of rows.
    pub height: u32,
    /// The number of columns.
    pub width: u32,
    /// `[channels, height, width]`, in row-major order.
    pub values: Vec<f32>,
}

impl From<InputTensor> for InputImage<'_> {
    fn from(InputTensor { height, width, values }: InputTensor) -> Self {
        let bytes = values.into_iter().flat_map(f32::to_ne_bytes).collect();
        InputImage { layout: Layout { height, width, samples: Samples::Floats }, bytes }
    }
}

/// How a model's input values follow from pixels: `(pixel / 255 - mean) / std`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Normalization {
    /// One for each channel of the model.
    planes: Vec<Plane>,
}

/// The formula is rearranged to avoid slow divisions. The result differs by one or two ulps.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Plane {
    /// The index of the color among red, green and blue.
    color: usize,
    scale: f32,
    shift: f32,
}

impl Normalization {
    /// Takes one `mean` and one `std` for each channel of `input`.
    pub fn new(input: &InputSpec, mean: &[f32], std: &[f32]) -> Normalization {
        let plane = |(index, (mean, std)): (usize, (&f32, &f32))| Plane {
            color: if input.is_bgr { 2 - index.min(2) } else { index.min(2) },
            scale: 1.0 / (255.0 * std),
            shift: -mean / std,
        };
        Normalization { planes: mean.iter().zip(std).enumerate().map(plane).collect() }
    }

    /// Returns the input tensor of `image`.
    pub fn tensor(&self, image: &InputImage) -> InputTensor {
        let Layout { height, width, .. } = image.layout;
        InputTensor { height, width, values: self.batch(std::slice::from_ref(image)) }
    }

    /// Returns `[channels, height, width]` values for each of `images`, one after the other.
    pub fn batch(&self, images: &[InputImage]) -> Vec<f32> {
        let area = |image: &InputImage| image.layout.height as usize * image.layout.width as usize;
        let mut values =
            Vec::with_capacity(self.planes.len() * images.iter().map(area).sum::<usize>());
        for InputImage { layout, bytes } in images {
            match layout.samples {
                Samples::Pixels(channels) => self.append(bytes, channels, &mut values),
                Samples::Floats => {
                    values.extend(bytes.as_chunks().0.iter().copied().map(f32::from_ne_bytes))
                }
            }
        }
        values
    }

    /// A grayscale image is replicated to all planes. Color is converted to grayscale here, after
    /// resizing, because there are fewer pixels by then.
    fn append(&self, pixels: &[u8], channels: u8, values: &mut Vec<f32>) {
        for &Plane { color, scale, shift } in &self.planes {
            let normalize = |value: u8| f32::from(value) * scale + shift;
            let bits = 8 * color as u32;
            let rgb = pixels.as_chunks::<3>().0.iter();
            let rgba = pixels.as_chunks::<4>().0.iter();
            match (channels, self.planes.len()) {
                (1, _) => values.extend(pixels.iter().map(|pixel| normalize(*pixel))),
                (3, 1) => values.extend(rgb.map(|pixel| normalize(to_luma(pixel)))),
                (3, _) => values.extend(rgb.map(|pixel| normalize(pixel[color]))),
                (_, 1) => values.extend(rgba.map(|pixel| normalize(to_luma(pixel)))),
                // Extracting the channel from a 32-bit word with an unchecked shift lets the
                // compiler vectorize the loop.
                (_, _) => values.extend(rgba.map(|pixel| {
                    let value = u32::from_le_bytes(*pixel).wrapping_shr(bits) & 0xff;
                    value as i32 as f32 * scale + shift
                })),
            }
        }
    }
}

/// Converts RGB to luma with the ITU-R BT.601 weights, as Pillow and JPEG do. The `image` crate
/// uses BT.709 instead.
fn to_luma<const N: usize>(pixel: &[u8; N]) -> u8 {
    let [red, green, blue] = [pixel[0], pixel[1], pixel[2]].map(u32::from);
    // The result is below 256, because the weights sum to 65,536.
    ((red * 19_595 + green * 38_470 + blue * 7_471 + 0x8000) >> 16) as u8
}
